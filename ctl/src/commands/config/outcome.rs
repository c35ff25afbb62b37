//! After `pgctl config` has stored a change of the settings, waits for the nodes and reports what it has achieved on
//! each.
//!
//! A stored value can fail to take effect in several ways: it needs a restart, a server rejects it
//! (`ineffective_settings`), or another source such as `node.toml` overrides it (`overridden_settings`). An `Effect` is
//! the state of the change on one node, and `holder` marks the primary.

use crate::commands::CommandContext;
use crate::commands::effect::{self, Effect, Evidence};
use crate::commands::reload;
use crate::commands::select_agent::{Unsuitable, check_archiving};
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::output;
use agent_core::cluster::MemberKind;
use proto::control::{Assignment, Cluster, Member, Settings};

/// The schedules of the jobs that need a repository.
const JOB_SCHEDULES: [&str; 5] = [
    "backup_schedule",
    "drill_schedule",
    "dump_schedule",
    "expire_schedule",
    "verify_schedule",
];

/// Waits until the running nodes have applied `assignments`. Fails if a value cannot take effect.
pub(super) async fn confirm(ctx: &CommandContext, assignments: &[Assignment]) -> Result<(), Failure> {
    let changes_postgres = assignments.iter().any(|it| it.key.starts_with("postgres."));
    let changes_sync = assignments.iter().any(|it| it.key.starts_with("sync_"));
    // Every node's agent must have the change. PostgreSQL settings must also reach its server, and `sync_` settings the
    // primary's set of synchronous standbys.
    let cluster = effect::confirm(&ctx.session, |node| {
        let effect = match changes_postgres {
            true => applied_to_server(node),
            false => node.agent(),
        };
        match effect {
            Effect::Observed if changes_sync && node.member.holder => node.replication(),
            effect => effect,
        }
    })
    .await?;
    if let Some(sync) = cluster.sync.as_ref().filter(|sync| changes_sync && sync.degraded) {
        effect::warn(&format!(
            "too few standbys are available, so commits wait for {} instead of the configured number",
            sync.required
        ));
    }
    let assigned: Vec<&Assignment> = assignments.iter().filter(|it| !it.unset).collect();
    if let Some(schedule) = assigned.iter().find(|it| schedules_job(it)) {
        warn_about_archiving(ctx, &cluster, &schedule.key).await;
    }
    if changes_postgres {
        confirm_on_servers(ctx, &cluster, assignments, &assigned).await?;
    }
    Ok(())
}

/// An empty schedule turns its job off.
fn schedules_job(assignment: &Assignment) -> bool {
    JOB_SCHEDULES.contains(&assignment.key.as_str()) && !assignment.value.is_empty()
}

/// Checks the effect of PostgreSQL settings. `assigned` holds the `assignments` that set a value.
async fn confirm_on_servers(
    ctx: &CommandContext,
    cluster: &Cluster,
    assignments: &[Assignment],
    assigned: &[&Assignment],
) -> Result<(), Failure> {
    for list in assigned.iter().filter(|it| it.key == "postgres.hba") {
        super::shadowed_rejects::find(&list.value)
            .iter()
            .for_each(|warning| effect::warn(warning));
    }
    let servers: Vec<&Member> = cluster
        .members
        .iter()
        .filter(|it| {
            it.kind() == Some(MemberKind::Data) && effect::is_reporting(it) && effect::is_running(it)
        })
        .collect();
    print_pending_restarts(ctx, &servers)?;
    // Check every value before failing, so that all warnings are printed.
    let results: Vec<_> = assigned
        .iter()
        .map(|assignment| check_value(assignment, &servers))
        .collect();
    results.into_iter().collect::<Result<(), Failure>>()?;
    for assignment in assigned {
        warn_if_shadowed(ctx, &assignment.key, &servers).await;
    }
    if assignments.iter().any(|it| is_checked_on_use(&it.key)) {
        verify_files(ctx, &servers).await?;
    }
    Ok(())
}

/// Warns if another file, a role or a database has its own value for `key`. `check_value` covers the other sources.
async fn warn_if_shadowed(ctx: &CommandContext, key: &str, servers: &[&Member]) {
    let key = super::short_key(key);
    let Some(name) = key.strip_prefix("postgres.") else {
        return;
    };
    for server in servers {
        let found = super::get::effective(ctx, server, name).await.unwrap_or_default();
        let (source, node, owners) = (&found.source, &server.name, &found.overridden_for);
        // The source is a path if another file sets the value. While a restart is pending, it is that of the old value.
        if source.starts_with('/') && !found.pending_restart {
            effect::warn(&format!("file \"{source}\" overrides \"{key}\" on {node}"));
        }
        if server.holder && source == "ALTER ROLE ALL" {
            effect::warn(&format!(
                "\"{key}\" has no effect until you run \"ALTER ROLE ALL RESET {name}\""
            ));
        }
        if server.holder && !owners.is_empty() {
            effect::warn(&format!(
                "ALTER ROLE or ALTER DATABASE overrides \"{key}\" for {owners}"
            ));
        }
    }
}

/// Names the `pg_hba.conf` entries that an assignment has dropped, because it replaces the whole list.
pub(super) fn list_removed_entries(before: &Settings, assignments: &[Assignment]) {
    let old = before.settings.iter().find(|it| it.key == "postgres.hba");
    let new = assignments.iter().rfind(|it| it.key == "postgres.hba");
    let (Some(old), Some(new)) = (old, new) else {
        return;
    };
    let is_kept = |entry: &str| {
        let mut new_entries = new.value.lines();
        new_entries.any(|it| it.split_whitespace().eq(entry.split_whitespace()))
    };
    for entry in old.value.lines() {
        if !is_kept(entry) && !redact::has_placeholder(entry) {
            effect::warn(&format!("the new list no longer has the entry \"{entry}\""));
        }
    }
}

/// Returns whether PostgreSQL accepts any value for `key`, and only fails when it loads the TLS files or a library.
fn is_checked_on_use(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    key.strip_prefix("postgres.").is_some_and(|name| {
        name.starts_with("ssl") || ["session_preload_libraries", "local_preload_libraries"].contains(&name)
    })
}

/// Fails if one of `servers` cannot load the TLS files or libraries that its settings now name.
async fn verify_files(ctx: &CommandContext, servers: &[&Member]) -> Result<(), Failure> {
    for server in servers {
        match reload::verify_and_reload(&ctx.session, server).await {
            Ok(()) => {}
            Err(Failure::Refused { id, message, .. }) if id == reload::NOT_RELOADED => {
                return Err(not_in_effect(format!("the change is stored, but {message}")));
            }
            Err(failure) => effect::warn(&format!(
                "could not verify the change on node \"{}\": {}",
                server.name,
                failure.message()
            )),
        }
    }
    Ok(())
}

fn not_in_effect(message: String) -> Failure {
    Failure::Refused {
        id: "setting-not-in-effect".to_owned(),
        message,
        hint: "Correct the value or the node, or undo the change with \"pgctl config rollback\".".to_owned(),
    }
}

fn applied_to_server(node: Evidence<'_>) -> Effect {
    match node.server() {
        Effect::Observed if node.member.settings_applied == Some(false) => {
            Effect::Pending("has not reloaded PostgreSQL".to_owned())
        }
        effect => effect,
    }
}

fn print_pending_restarts(ctx: &CommandContext, servers: &[&Member]) -> Result<(), Failure> {
    let pending = servers.iter().filter(|server| !server.pending_restart.is_empty());
    let pending: Vec<String> = pending
        .map(|server| format!("{} ({})", server.name, server.pending_restart.join(", ")))
        .collect();
    if pending.is_empty() {
        return Ok(());
    }
    output::step(
        ctx.format,
        format!(
            "restart pending on {}; run \"pgctl restart --pending\"",
            pending.join(", ")
        ),
    )
}

/// Fails if one of `servers` rejects the value, or all override it. Warns if only some override it.
fn check_value(assignment: &Assignment, servers: &[&Member]) -> Result<(), Failure> {
    let key = assignment.key.to_ascii_lowercase();
    let Some(name) = key.strip_prefix("postgres.") else {
        return Ok(());
    };
    // A lowered limit, such as `max_connections`, is listed as ineffective, but only waits for the primary's restart.
    let is_lowered = servers
        .iter()
        .any(|server| server.lowered.iter().any(|it| it == name));
    if !is_lowered {
        reject_if_ineffective(&key, name, &assignment.value, servers)?;
    }
    check_overrides(&key, name, servers)
}

/// `name` is `key` without the prefix `postgres.`.
fn reject_if_ineffective(key: &str, name: &str, value: &str, servers: &[&Member]) -> Result<(), Failure> {
    // An entry of `ineffective_settings` begins with its subject.
    let subjects: Vec<String> = match name {
        "hba" => value
            .lines()
            .map(|line| format!("\"{}\" ", redact::text(line.trim())))
            .collect(),
        name => vec![format!("{name} ")],
    };
    for server in servers {
        let mut entries = server.ineffective_settings.iter();
        if let Some(entry) = entries.find(|entry| subjects.iter().any(|subject| entry.starts_with(subject))) {
            return Err(not_in_effect(format!(
                "setting \"{key}\" is stored, but has no effect on node \"{}\": {entry}",
                server.name
            )));
        }
    }
    Ok(())
}

fn check_overrides(key: &str, name: &str, servers: &[&Member]) -> Result<(), Failure> {
    let overriding = servers.iter().filter(|server| {
        server
            .overridden_settings
            .iter()
            .any(|it| it == name || it == key)
    });
    let overriding: Vec<&str> = overriding.map(|server| server.name.as_str()).collect();
    if overriding.is_empty() {
        return Ok(());
    }
    // These entries still apply to other clients.
    if name == "hba" {
        effect::warn(&format!(
            "the entries of \"{key}\" in node.toml come first on {}, and decide for the clients that they match; to \
             restrict access, remove them there and run \"sudo systemctl reload pgctl-agent\"",
            overriding.join(", ")
        ));
        return Ok(());
    }
    let message = format!(
        "setting \"{key}\" is stored, but node.toml or ALTER SYSTEM overrides it on {}",
        overriding.join(", ")
    );
    if overriding.len() < servers.len() {
        effect::warn(&message);
        return Ok(());
    }
    Err(Failure::Refused {
        id: "setting-overridden".to_owned(),
        message,
        hint: format!(
            "On each node, remove {name} from node.toml and reload the agent, or remove it from postgresql.auto.conf \
             and run \"pgctl reload\"."
        ),
    })
}

/// Warns about the nodes on which a scheduled job would fail.
async fn warn_about_archiving(ctx: &CommandContext, cluster: &Cluster, key: &str) {
    for member in cluster
        .members
        .iter()
        .filter(|it| it.kind() == Some(MemberKind::Data) && effect::is_reporting(it))
    {
        match check_archiving(&ctx.session, member).await {
            Ok(()) | Err(Unsuitable::Unreachable) => {}
            Err(why) => effect::warn(&format!(
                "\"{key}\" needs WAL archiving, but node \"{}\" {why}",
                member.name
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_id(key: &str, value: &str, servers: &[&Member]) -> Option<String> {
        let assignment = Assignment {
            key: key.to_owned(),
            value: value.to_owned(),
            unset: false,
        };
        match check_value(&assignment, servers) {
            Err(Failure::Refused { id, .. }) => Some(id),
            _ => None,
        }
    }

    #[test]
    fn a_value_fails_if_one_server_rejects_it_or_all_override_it() {
        let plain = Member::default();
        let odd = Member {
            overridden_settings: vec!["work_mem".to_owned()],
            ineffective_settings: vec![
                "ssl_ca_file of postgres.parameters: not found".to_owned(),
                "\"host all\" of postgres.hba: end of line".to_owned(),
            ],
            ..Member::default()
        };
        assert_eq!(error_id("postgres.work_mem", "1MB", &[&plain, &odd]), None);
        assert_eq!(error_id("postgres.work_mem", "1MB", &[]), None);
        assert_eq!(error_id("postgres.ssl", "on", &[&odd]), None);
        assert_eq!(
            error_id("postgres.Work_Mem", "1MB", &[&odd]).unwrap(),
            "setting-overridden"
        );
        for (key, value) in [("postgres.ssl_ca_file", "x"), ("postgres.hba", "host all")] {
            assert_eq!(
                error_id(key, value, &[&plain, &odd]).unwrap(),
                "setting-not-in-effect"
            );
        }
    }
}

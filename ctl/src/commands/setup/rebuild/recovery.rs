//! Recovers the restored files for `pgctl init --from-repository`, and adapts the new cluster's configuration to them.
//!
//! The *source* is the old cluster's archive, and its *cluster record* is a copy of that cluster's configuration. The
//! `Selection` holds the parts of it that the new cluster gets, and `omit` lists an item as not restored. `NodeFile` is
//! the new `node.toml`. A *clone* is an independent copy of a cluster that may keep running.

use super::RebuildArgs;
use super::configuration::Configuration;
use super::selection::{Selection, assigned_parameter};
use super::source::Source;
use crate::commands::restore::isolation;
use crate::commands::restore::recovered_copy::{
    Disabled, RecoveryOptions, RestoredCopy, selects_own_certificate,
};
use crate::commands::setup::node_file::NodeFile;
use crate::commands::setup::{InitArgs, previous_settings, setup_error};
use crate::failure::Failure;
use pg_conf_files::{Activity, PRELOADED, copy_settings};
use std::path::Path;

/// Recovers the restored files with the new cluster's parameters.
pub(super) async fn recover(
    args: &InitArgs,
    source: &Source,
    copy: RestoredCopy,
    configuration: &mut Configuration,
) -> Result<(), Failure> {
    let Configuration { file, selection, .. } = configuration;
    if source.record().is_none() {
        use_settings_of_backup(&args.rebuild, copy.data_dir(), file, selection)?;
    }
    let assigned = args.rebuild.set.iter();
    let mut changed = Vec::from_iter(assigned.filter_map(|(key, _)| assigned_parameter(key)));
    if args.rebuild.clone {
        let turned_off = turn_off_jobs(copy.data_dir(), &changed, file, selection);
        changed.extend(turned_off);
    }
    let options = RecoveryOptions {
        bin_dir: Path::new(file.required("postgres", "bin_dir")?),
        superuser: file.required("postgres", "superuser").unwrap_or("postgres"),
        parameters: selection.parameters(),
        changed,
        highest_timeline: configuration.highest_timeline,
        is_clone: args.rebuild.clone,
        lacks_certificate: selection.lacks_certificate,
    };
    let hint = "Fix the cause, or change a parameter with --set postgres.NAME=VALUE. Repeating the command reuses the \
                restored files.";
    let disabled = copy
        .recover(&options)
        .await
        .map_err(|failure| setup_error(failure.message(), hint))?;
    apply_disabled(disabled, file, selection);
    selection.omit(
        "replication slots, rows of unlogged tables, and edits of PostgreSQL's own files since the backup",
        "backups and WAL do not contain them",
    );
    Ok(())
}

/// Takes the settings from the restored files, for a repository that has no cluster record.
fn use_settings_of_backup(
    args: &RebuildArgs,
    data_dir: &Path,
    file: &mut NodeFile,
    selection: &mut Selection,
) -> Result<(), Failure> {
    let previous = previous_settings::read(data_dir)?;
    if let Some(superuser) = previous.superuser {
        file.set("postgres.superuser", superuser.into());
    }
    if file.get("postgres.hba").is_none() {
        file.set("postgres.hba", vec![crate::local_node::NO_HBA_ENTRY].into());
    }
    selection.add_settings(previous.settings, &|path| Path::new(path).exists());
    args.apply_overrides(selection)?;
    selection.omit(
        "schedules, other settings of pgctl, tags, revocations, hooks, poolers and virtual IPs",
        "the repository has no record of them; PostgreSQL's parameters and pg_hba.conf are those of the backup",
    );
    Ok(())
}

/// Turns off a clone's background jobs, and returns the names of the parameters that do so. Of the parameters that the
/// operator has `assigned`, it overrides only the preloaded libraries.
fn turn_off_jobs(
    data_dir: &Path,
    assigned: &[String],
    file: &mut NodeFile,
    selection: &mut Selection,
) -> Vec<String> {
    let mut original = isolation::original_settings(data_dir);
    original.extend(selection.parameters());
    // `RestoredCopy::recover` disables a clone's subscriptions one by one, and its archiving.
    let mut jobs = copy_settings(&original);
    jobs.retain(|it| it.activity == Activity::Jobs);
    jobs.retain(|it| it.name == PRELOADED || !assigned.iter().any(|name| name == it.name));
    update_node_parameters(file, selection.turn_off(&jobs, &original));
    jobs.iter().map(|it| it.name.to_owned()).collect()
}

/// Adapts the configuration to what the recovery has disabled, and lists that as not restored.
fn apply_disabled(disabled: Disabled, file: &mut NodeFile, selection: &mut Selection) {
    for (name, path) in disabled.parameters {
        selection.lacks_certificate |= selects_own_certificate(&name, &path);
        selection.omit(
            format!("{name} in PostgreSQL's own files"),
            format!("\"{path}\" is not on this machine"),
        );
    }
    update_node_parameters(file, selection.fall_back_to_cluster_certificate());
    for name in disabled.subscriptions {
        selection.omit(
            format!("subscription \"{name}\""),
            "it is disabled, because its slot belongs to the source",
        );
    }
}

/// Replaces `postgres.parameters` in the node's file, if the selection has `changed` them.
fn update_node_parameters(file: &mut NodeFile, changed: Option<&serde_json::Value>) {
    if let Some(changed) = changed
        && let Ok(parameters) = toml::Value::try_from(changed)
    {
        file.set("postgres.parameters", parameters);
    }
}

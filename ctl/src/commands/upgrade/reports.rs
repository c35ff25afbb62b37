//! Formats the output of `pgctl upgrade`, which upgrades PostgreSQL to a new major version.
//!
//! Some protobuf fields have unusual released names. In the upgrade's state, `to` is the target version, `order` the
//! pending request and `pause_ms` the write downtime of the last cutover or rollback.

use crate::failure::Failure;
use crate::output::{self, Format};
use crate::wall_time::{format_duration, utc};
use proto::upgrade::{Status, UpgradeState};

pub(super) fn print_cutover_result(
    format: Format,
    state: &UpgradeState,
    message: &str,
) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(state);
    }
    let pause = state.pause_ms.map_or_else(String::new, |pause| {
        format!(" (clients were rejected for {pause} ms)")
    });
    output::line(format!("{message}{pause}"))?;
    match state.note.as_str() {
        "" => Ok(()),
        note => output::line(note),
    }
}

pub(super) fn print_finished(state: &UpgradeState) -> Result<(), Failure> {
    if state.replace {
        return output::line(format!(
            "upgrade finished: every node runs PostgreSQL {} on the original ports. You can delete the old data directories.",
            state.to
        ));
    }
    output::line(format!(
        "upgrade finished. To replace the old agents with the new ones on port {}, run this on one node at a time:\n  cp {} {} && systemctl restart pgctl-agent",
        state
            .agents
            .first()
            .and_then(|agent| agent.rsplit(':').next())
            .unwrap_or("?"),
        state.node_file,
        // Agents before 0.6.0 do not report theirs.
        Some(state.old_node_file.as_str())
            .filter(|it| !it.is_empty())
            .unwrap_or(crate::local_node::DEFAULT_CONFIG)
    ))
}

pub(super) fn show(format: Format, status: &Status) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(status);
    }
    let Some(upgrade) = &status.upgrade else {
        return output::line(
            "no upgrade is in progress; check the prerequisites with `pgctl upgrade plan --to VERSION`",
        );
    };
    output::line(format!("to PostgreSQL {}: {}", upgrade.to, upgrade.phase))?;
    let print_field = |name: &str, value: String| output::line(format!("  {name:<12} {value}"));
    print_field("begun", utc(upgrade.since_unix_ms))?;
    if !upgrade.pg_upgrade.is_empty() {
        print_field("by", format!("pg_upgrade --{}", upgrade.pg_upgrade))?;
    }
    if upgrade.paused {
        print_field("paused", "until `pgctl upgrade resume`".to_owned())?;
    }
    if !upgrade.order.is_empty() {
        print_field("ordered", upgrade.order.clone())?;
    }
    if !upgrade.note.is_empty() && upgrade.note != upgrade.error {
        print_field("now", upgrade.note.clone())?;
    }
    if !upgrade.error.is_empty() {
        print_field("error", upgrade.error.clone())?;
    }
    if let Some(lag) = upgrade.lag_bytes {
        let lag_text = match lag {
            0 => "less than 1 MiB".to_owned(),
            bytes => units::Size(bytes).to_string(),
        };
        print_field("lag", lag_text)?;
    }
    if let Some(possible) = upgrade.can_roll_back {
        print_field(
            "rollback",
            if possible { "possible" } else { "not possible" }.to_owned(),
        )?;
    }
    if let Some(pause) = upgrade.pause_ms {
        print_field("write pause", format_duration(pause))?;
    }
    print_field("new agents", upgrade.agents.join(","))?;
    print_field("new servers", upgrade.servers.join(","))
}

/// Formats a `server_version_num`, for example 160004 as "16.4".
pub(super) fn version_name(number: u32) -> String {
    format!("{}.{}", number / 10_000, number % 10_000)
}

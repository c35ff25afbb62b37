//! Handles the parameters, such as `max_connections`, that must not be lower on a standby than on its primary.
//! PostgreSQL refuses to start a standby with a lower value.
//!
//! They are raised on the standbys first, and lowered on the primary first. Only a start outside recovery records a
//! lower value in the control file.

use crate::data_directory::control_file::ControlData;
use crate::processes::program::Program;
use crate::{ConfigFiles, PgError, ServerConf};
use pg_formats::ControlState;
use std::collections::BTreeMap;
use std::path::Path;

/// The number of WAL senders that a cluster of nine nodes needs, with backups and a spare.
pub(crate) const MIN_WAL_SENDERS: u32 = 16;

/// One such parameter, with PostgreSQL's default and an accessor for its value in the control file.
pub(crate) struct Limit {
    pub name: &'static str,
    /// PostgreSQL's default in a major version.
    default: fn(u32) -> u32,
    recorded: fn(&ControlData) -> u32,
}

const LIMITS: [Limit; 5] = [
    Limit {
        name: "max_connections",
        default: |_| 100,
        recorded: |control| control.limits.max_connections,
    },
    Limit {
        name: "max_worker_processes",
        default: |_| 8,
        recorded: |control| control.limits.max_worker_processes,
    },
    Limit {
        name: "max_prepared_transactions",
        default: |_| 0,
        recorded: |control| control.limits.max_prepared_transactions,
    },
    Limit {
        name: "max_locks_per_transaction",
        default: |major| if major >= 19 { 128 } else { 64 },
        recorded: |control| control.limits.max_locks_per_transaction,
    },
    Limit {
        name: "max_wal_senders",
        default: |_| 10,
        recorded: |control| control.limits.max_wal_senders,
    },
];

impl Limit {
    /// Returns the operator's value or the default, raised to the agent's minimum.
    fn wanted(&self, major: u32, user_settings: &BTreeMap<String, String>) -> u32 {
        let value = user_settings
            .get(self.name)
            .and_then(|value| pg_formats::parse_integer(value));
        let minimum = if self.name == "max_wal_senders" {
            MIN_WAL_SENDERS
        } else {
            0
        };
        value.unwrap_or((self.default)(major)).max(minimum)
    }
}

/// Returns each parameter that the operator wants lower than in the control file, with the control file's value.
pub(crate) fn lowered_limits<'a>(
    major: u32,
    user_settings: &'a BTreeMap<String, String>,
    control: &'a ControlData,
) -> impl Iterator<Item = (&'static str, u32)> + 'a {
    LIMITS
        .iter()
        .map(|limit| (limit, (limit.recorded)(control)))
        .filter(move |(limit, recorded)| limit.wanted(major, user_settings) < *recorded)
        .map(|(limit, recorded)| (limit.name, recorded))
}

/// Raises the recorded limits to those of the previous start. Each change in the WAL overwrites all of them, and a
/// recovery that starts again replays earlier changes too.
pub(crate) fn keep_raised_limits(control: &mut ControlData, previous: &BTreeMap<String, String>) {
    let limits = &mut control.limits;
    for (name, recorded) in [
        ("max_connections", &mut limits.max_connections),
        ("max_worker_processes", &mut limits.max_worker_processes),
        ("max_prepared_transactions", &mut limits.max_prepared_transactions),
        ("max_locks_per_transaction", &mut limits.max_locks_per_transaction),
        ("max_wal_senders", &mut limits.max_wal_senders),
    ] {
        if let Some(value) = previous
            .get(name)
            .and_then(|it| pg_formats::parse_integer::<u32>(it))
        {
            *recorded = value.max(*recorded);
        }
    }
}

impl ConfigFiles<'_> {
    /// Records the wanted limits in the control file, by running the server in single-user mode.
    pub(crate) async fn record_limits(
        self,
        data_dir: &Path,
        user_settings: &BTreeMap<String, String>,
    ) -> Result<(), PgError> {
        let program = Program::single_user(data_dir);
        let program = LIMITS.iter().fold(program, |program, limit| {
            program.arg("-c").arg(format!(
                "{}={}",
                limit.name,
                limit.wanted(self.instance.major(), user_settings)
            ))
        });
        self.instance
            .programs()
            .run(program.arg("template1"), |_| false)
            .await
            .map(drop)
    }

    /// Applies lowered limits, if the data directory is that of a cleanly shut down primary.
    pub(crate) async fn lower_limits(self, conf: &ServerConf) -> Result<(), PgError> {
        let user_settings = self.settings(conf);
        let Some(control) = self.instance.data_directory().control_data()? else {
            return Ok(());
        };
        let names: Vec<&str> = lowered_limits(self.instance.major(), &user_settings, &control)
            .map(|(name, _)| name)
            .collect();
        if control.file.state != ControlState::ShutDown || names.is_empty() {
            return Ok(());
        }
        let data_dir = self.config.data_dir.clone();
        self.record_limits(&data_dir, &user_settings).await?;
        tracing::info!(
            settings = names.join(", "),
            "lowered settings on the primary; standbys apply them at their next restart"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_senders_never_fall_below_the_minimum() {
        let senders = LIMITS
            .iter()
            .find(|limit| limit.name == "max_wal_senders")
            .expect("listed");
        let user_settings = |value: &str| BTreeMap::from([("max_wal_senders".to_owned(), value.to_owned())]);
        assert_eq!(senders.wanted(18, &user_settings("3")), MIN_WAL_SENDERS);
        assert_eq!(senders.wanted(18, &user_settings("40")), 40);
        assert_eq!(senders.wanted(18, &BTreeMap::new()), MIN_WAL_SENDERS);
    }
}

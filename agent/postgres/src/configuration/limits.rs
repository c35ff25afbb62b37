//! The settings that a standby must not have lower than its primary had: PostgreSQL does not start it then. They are raised on standbys
//! first and lowered on the primary first, and lowered only by a start that is not a standby's.

use crate::data_directory::control_file::ControlData;
use crate::processes::program::Program;
use crate::{Instance, PgError, ServerConf};
use agent_core::pg::ControlState;
use std::collections::BTreeMap;
use std::path::Path;

/// The fewest walsenders that a cluster of nine nodes with backups and a spare needs.
pub(crate) const SENDERS_MIN: u32 = 16;

/// One of them, with PostgreSQL's own default.
pub(crate) struct Limit {
    pub name: &'static str,
    default: u32,
    had: fn(&ControlData) -> u32,
}

const LIMITS: [Limit; 5] = [
    Limit {
        name: "max_connections",
        default: 100,
        had: |control| control.limits.max_connections,
    },
    Limit {
        name: "max_worker_processes",
        default: 8,
        had: |control| control.limits.max_worker_processes,
    },
    Limit {
        name: "max_prepared_transactions",
        default: 0,
        had: |control| control.limits.max_prepared_transactions,
    },
    Limit {
        name: "max_locks_per_transaction",
        default: 64,
        had: |control| control.limits.max_locks_per_transaction,
    },
    Limit {
        name: "max_wal_senders",
        default: 10,
        had: |control| control.limits.max_wal_senders,
    },
];

impl Limit {
    /// What people want of it.
    fn wanted(&self, said: &BTreeMap<String, String>) -> u32 {
        let value = said.get(self.name).and_then(|value| value.trim().parse().ok());
        let least = if self.name == "max_wal_senders" {
            SENDERS_MIN
        } else {
            0
        };
        value.unwrap_or(self.default).max(least)
    }
}

/// Those of which people want less than the primary had, with what it had.
pub(crate) fn lowered<'a>(
    said: &'a BTreeMap<String, String>,
    control: &'a ControlData,
) -> impl Iterator<Item = (&'static str, u32)> + 'a {
    LIMITS
        .iter()
        .map(|limit| (limit, (limit.had)(control)))
        .filter(|(limit, had)| limit.wanted(said) < *had)
        .map(|(limit, had)| (limit.name, had))
}

impl Instance {
    /// Has a control file record these limits, by a start of the server for nobody.
    pub(crate) async fn record_limits(
        &self,
        data_dir: &Path,
        said: &BTreeMap<String, String>,
    ) -> Result<(), PgError> {
        let program = Program::new("postgres").arg("--single").arg("-D").arg(data_dir);
        let program = LIMITS.iter().fold(program, |program, limit| {
            program
                .arg("-c")
                .arg(format!("{}={}", limit.name, limit.wanted(said)))
        });
        self.run(program.arg("template1"), |_| false).await.map(drop)
    }

    /// Lowers what people have lowered, if this was a primary that was shut down cleanly.
    pub(crate) async fn lower_limits(&self, conf: &ServerConf) -> Result<(), PgError> {
        let said = self.said(conf);
        let Some(control) = self.control_data()? else {
            return Ok(());
        };
        let names: Vec<&str> = lowered(&said, &control).map(|(name, _)| name).collect();
        if control.file.state != ControlState::ShutDown || names.is_empty() {
            return Ok(());
        }
        let data_dir = self.config().data_dir.clone();
        self.record_limits(&data_dir, &said).await?;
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
    fn a_wish_below_the_least_is_not_one() {
        let senders = LIMITS
            .iter()
            .find(|limit| limit.name == "max_wal_senders")
            .expect("listed");
        let said = |value: &str| BTreeMap::from([("max_wal_senders".to_owned(), value.to_owned())]);
        assert_eq!(senders.wanted(&said("3")), SENDERS_MIN);
        assert_eq!(senders.wanted(&said("40")), 40);
        assert_eq!(senders.wanted(&BTreeMap::new()), SENDERS_MIN);
    }
}

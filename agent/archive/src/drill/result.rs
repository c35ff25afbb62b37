//! The result of a restore drill, and its summaries.

use agent_core::cluster::DrilledBackup;
use agent_core::time::WallTime;
use pg_formats::Lsn;
use proto::archive::Comparison;
use repository::{RecoveryTarget, RestorePlan, show_time};
use serde::Serialize;
use std::time::Duration;
use units::HumanDuration;

/// The result of a drill, which is the operator's proof that a backup can be restored.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct DrillResult {
    pub id: String,
    pub node: String,
    pub succeeded: bool,
    /// Empty if the drill succeeded.
    pub error: String,
    pub repository: String,
    /// Which backup was restored: `newest` or `older`.
    pub which: String,
    pub backup: String,
    pub timeline: u32,
    /// The recovery target. Empty if the target was the end of the archive.
    pub target_lsn: String,
    pub reached_lsn: String,
    /// The LSN that recovery had to reach.
    pub expected_lsn: String,
    pub began_unix_ms: u64,
    pub restore_ms: u64,
    pub recovery_ms: u64,
    pub checks_ms: u64,
    pub files: u64,
    pub bytes: u64,
    pub wal_segments: u64,
    /// The outcome of `pg_verifybackup`: `ok`, or why it did not run. `amcheck` is the same for `pg_amcheck`.
    pub verified: String,
    pub amcheck: String,
    /// The newest epoch (the numbered tenure of a primary) recorded in the restored database. `newest_epoch_at` is when
    /// the primary wrote it.
    pub newest_epoch: String,
    pub newest_epoch_at: String,
    /// The newest timestamp of the commit probe in the restored database, in Unix milliseconds. The probe writes one on
    /// the primary every second.
    pub canary_unix_ms: Option<u64>,
    /// The time of the last replayed commit or `canary_unix_ms`, whichever is later.
    pub reached_unix_ms: Option<u64>,
    /// The rows that the operator's `drill_sql` returned.
    pub query_rows: Vec<String>,
    /// Known risks of this backup that a drill cannot detect.
    pub warnings: Vec<String>,
    /// `None` unless the drill was to compare the data.
    pub comparison: Option<Comparison>,
}

/// The result of a drill that did not succeed, as an error.
#[derive(Debug, thiserror::Error)]
#[error("the {} backup{}{}: {}", .0.which, prefix_unless_empty(" ", &.0.backup), prefix_unless_empty(" in ", &.0.repository), .0.error)]
pub(crate) struct FailedDrill(Box<DrillResult>);

/// Returns `text` after `prefix`, or nothing if `text` is empty.
fn prefix_unless_empty(prefix: &str, text: &str) -> String {
    if text.is_empty() {
        String::new()
    } else {
        format!("{prefix}{text}")
    }
}

impl DrillResult {
    pub(super) fn set_plan(&mut self, plan: &RestorePlan, required_lsn: Lsn) {
        self.timeline = plan.timeline.0;
        self.wal_segments = plan.segments;
        self.expected_lsn = required_lsn.to_string();
        if let RecoveryTarget::Lsn(lsn) = &plan.target {
            self.target_lsn = lsn.to_string();
        }
    }

    pub(super) fn into_result(self) -> Result<DrillResult, FailedDrill> {
        if self.succeeded {
            Ok(self)
        } else {
            Err(FailedDrill(Box::new(self)))
        }
    }

    /// Returns the summary that is stored in the cluster state.
    pub(crate) fn to_record(&self) -> DrilledBackup {
        DrilledBackup {
            repository: self.repository.clone(),
            which: self.which.clone(),
            backup: self.backup.clone(),
            reached: self.reached_unix_ms.map(WallTime),
        }
    }

    pub(crate) fn summary(&self) -> String {
        let until = self.reached_unix_ms.and_then(|at| i64::try_from(at).ok());
        let until = until.map_or_else(String::new, |at| format!(" ({})", show_time(at)));
        format!(
            "the {} backup {} of {} restored in {} and recovered in {} to {}{until} on timeline {}; \
             pg_verifybackup: {}; pg_amcheck: {}{}{}",
            self.which,
            self.backup,
            self.repository,
            HumanDuration(Duration::from_millis(self.restore_ms)),
            HumanDuration(Duration::from_millis(self.recovery_ms)),
            self.reached_lsn,
            self.timeline,
            self.verified,
            self.amcheck,
            prefix_unless_empty("; ", self.comparison.as_ref().map_or("", |it| &it.summary)),
            self.warnings
                .iter()
                .flat_map(|warning| ["; warning: ", warning.as_str()])
                .collect::<String>()
        )
    }
}

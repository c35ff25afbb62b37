//! Runs a restore drill that a client has requested, and streams its phases to that client.

use crate::Archive;
use crate::drill::drill_target::DrillTarget;
use crate::drill::{self, DrillResult, DrillScope};
use crate::scheduled_jobs::{self, JobResult};
use agent_core::api_states::DrillPhase;
use agent_core::cluster::JobKind;
use agent_ports::Consensus;
use proto::archive::{DrillOutcome, DrillProgress};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc;
use tonic::Status;

pub(super) struct ManualDrill {
    pub id: String,
    pub target: DrillTarget,
    /// Whether to compare the data with the primary.
    pub compares: bool,
    /// The first usable of these repositories is used.
    pub repositories: Vec<String>,
    pub begun: Instant,
}

impl ManualDrill {
    /// The drill is canceled if the client leaves.
    pub(super) async fn run(
        self,
        archive: Arc<Archive>,
        consensus: Arc<dyn Consensus>,
        sender: mpsc::Sender<Result<DrillProgress, Status>>,
    ) {
        let report_phase = |phase: DrillPhase| {
            // Progress messages are dropped rather than waited for.
            let _ = sender.try_send(Ok(self.progress(phase, None)));
        };
        let scope = DrillScope {
            which: self.target,
            compares: self.compares,
            repositories: &self.repositories,
        };
        let result = tokio::select! {
            result = drill::run(&archive, consensus.as_ref(), &self.id, scope, report_phase) => result,
            () = sender.closed() => return,
        };
        let phase = if result.succeeded {
            self.record_success(&consensus, &result).await;
            DrillPhase::Done
        } else {
            DrillPhase::Failed
        };
        let last = self.progress(phase, Some(result.into()));
        let _ = sender.send(Ok(last)).await;
    }

    fn progress(&self, phase: DrillPhase, outcome: Option<DrillOutcome>) -> DrillProgress {
        DrillProgress {
            phase: phase.name().to_owned(),
            elapsed_ms: u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX),
            outcome,
            ..Default::default()
        }
    }

    async fn record_success(&self, consensus: &Arc<dyn Consensus>, result: &DrillResult) {
        let done = JobResult {
            text: result.summary(),
            drilled: vec![result.to_record()],
            ..JobResult::default()
        };
        let began = result.began_unix_ms;
        scheduled_jobs::record_manual_job(consensus, JobKind::Drill, &self.id, done, began).await;
    }
}

impl From<DrillResult> for DrillOutcome {
    fn from(result: DrillResult) -> DrillOutcome {
        DrillOutcome {
            succeeded: result.succeeded,
            error: result.error,
            id: result.id,
            node: result.node,
            backup: result.backup,
            timeline: result.timeline,
            target_lsn: result.target_lsn,
            expected_lsn: result.expected_lsn,
            reached_lsn: result.reached_lsn,
            restore_ms: result.restore_ms,
            recovery_ms: result.recovery_ms,
            checks_ms: result.checks_ms,
            bytes: result.bytes,
            wal_segments: result.wal_segments,
            verified: result.verified,
            amcheck: result.amcheck,
            newest_epoch: result.newest_epoch,
            newest_epoch_at: result.newest_epoch_at,
            query_rows: result.query_rows,
            warnings: result.warnings,
            repository: result.repository,
            which: result.which,
            canary_unix_ms: result.canary_unix_ms,
            reached_unix_ms: result.reached_unix_ms,
            comparison: result.comparison,
        }
    }
}

//! The offline method of a major upgrade, with `pg_upgrade`. It runs on the primary's node and converts that node's
//! data directory. A `Successor` describes the new version's binaries and directories. The steps are:
//!
//! * `prepare_pg_upgrade` initializes the new data directory and checks compatibility.
//! * `stop_if_requested` begins to stop the old server once the operator requests the cutover.
//! * `convert` runs `pg_upgrade`.
//! * `activate_new_cluster` hands the converted directory to the new cluster's agent on this node.
//!
//! The new cluster's agents run from the start, without a data directory.
//!
//! `Successor::progress` tells how far this node has come: `NotStarted`, `Initialized` (ready for `pg_upgrade`),
//! `Converted` (`pg_upgrade` has succeeded), or `Installed` (handed to the new agent).

use super::agents::fetch_new_cluster;
use super::cutover::extension_updates::{self, UpdateMode};
use super::cutover::losses::{self, RESTRICTED_REFRESH_VERSION, RefreshTrial};
use super::cutover::reconcile::{Difference, describe, require_accepted};
use super::cutover::unconsumed_slots;
use super::endpoint::Endpoint;
use super::error::UpgradeError;
use super::executor::UpgradeExecutor;
use super::find_bin_dir;
use super::plan::method::Method;
use super::plan::rehearsal::Rehearsal;
use super::query::query_without_timeout;
use agent_core::cluster::{TransferMode, UPGRADE_OPTIONS_LEVEL, UpgradePhase, UpgradeRequest};
use agent_core::ids::NodeId;
use agent_core::view::{ClusterView, PgObservation, Server};
use agent_ports::wall_time::stamp;
use agent_postgres::{ConversionProgress, Successor};
use pg_formats::{ControlFile, ControlState};
use std::time::Duration;

/// A marker in the new agent's state directory: the work after the conversion is complete.
const DONE_FILE: &str = "pg_upgrade.done";
/// Selects the streaming synchronous standbys.
const SYNC_STANDBYS_SQL: &str =
    "SELECT pid FROM pg_stat_replication WHERE state = 'streaming' AND sync_state IN ('sync', 'quorum')";

impl super::Upgrades {
    /// Whether the extensions and statistics of the converted databases are up to date.
    pub(super) fn has_finished_conversion(&self, upgrade: &agent_core::cluster::Upgrade) -> bool {
        self.file.paths(upgrade.to).state_dir.join(DONE_FILE).exists()
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for this upgrade to own the new directories, or for a standby to report the shutdown checkpoint.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a running or stopped standby has WAL beyond the start of `primary`'s last checkpoint record.
fn has_checkpoint_of(standby: &PgObservation, primary: &ControlFile) -> bool {
    // A running standby reports its position. For any other, the minimum recovery point in its control file is used.
    let (timeline, lsn) = match (&standby.server, standby.control) {
        (Server::Standby(running), _) => (running.position.timeline, running.position.lsn),
        (_, Some(control)) => (control.min_recovery_timeline, control.min_recovery),
        (_, None) => return false,
    };
    standby.diverged.is_none() && timeline == primary.timeline && lsn > primary.checkpoint
}

/// Whether the reports show that the server of `primary` has shut down cleanly, and that another node has the
/// checkpoint that its control file names.
fn shutdown_is_replicated(view: &ClusterView, primary: NodeId) -> bool {
    let servers = || {
        view.reports
            .values()
            .filter_map(|(_, report)| Some((report.node, report.pg.as_ref()?)))
    };
    let primary_server = servers().find(|(node, _)| *node == primary);
    let Some(control) = primary_server.and_then(|(_, pg)| pg.control) else {
        return false;
    };
    control.state == ControlState::ShutDown
        && servers().any(|(node, pg)| node != primary && has_checkpoint_of(pg, &control))
}

impl UpgradeExecutor<'_> {
    /// Describes the new version's binaries and directories on this node, once this upgrade owns them.
    pub(super) async fn successor(&self) -> Result<Successor, UpgradeError> {
        let paths = self.upgrades.file.paths(self.upgrade.to);
        // Until this upgrade owns the directory, the files of an aborted one may still be being removed.
        let claimed = async {
            while paths.owner().as_ref() != Some(&self.upgrade.id.0) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(REPORT_TIMEOUT, claimed)
            .await
            .map_err(|_| UpgradeError::NewAgentNotStarted)?;
        Ok(Successor {
            major: self.upgrade.to,
            bin_dir: find_bin_dir(self.upgrade.bin_dir.as_deref(), self.upgrade.to).await?,
            data_dir: paths.data_dir.ok_or(UpgradeError::NoServer)?,
            state_dir: paths.state_dir,
            // A file copy exists only to be converted, so `pg_upgrade` can link its files.
            transfer: self.upgrade.transfer.unwrap_or(TransferMode::Link),
        })
    }

    /// Initializes the new data directory and runs `pg_upgrade --check`. Clients are unaffected.
    pub(super) async fn prepare_pg_upgrade(&self) -> Result<(), UpgradeError> {
        let successor = self.successor().await?;
        let result = self.server.pg_upgrade().begin_successor(&successor).await;
        result.map_err(UpgradeError::Preparation)?;
        self.check_compatibility(&successor).await?;
        self.advance_to(UpgradePhase::Ready).await
    }

    async fn check_compatibility(&self, successor: &Successor) -> Result<(), UpgradeError> {
        let checked = self.server.pg_upgrade().check_successor(successor).await;
        checked.map_err(UpgradeError::Preparation)
    }

    /// If the operator has requested the cutover, runs the last checks and begins to stop the old server. A failed
    /// check drops the request and reports why.
    pub(super) async fn stop_if_requested(&self) -> Result<(), UpgradeError> {
        let successor = self.successor().await?;
        if successor.progress() != ConversionProgress::Initialized {
            // Another node has become the primary.
            return self.advance_to(UpgradePhase::Building).await;
        }
        if self.upgrade.pending_request != Some(UpgradeRequest::Cutover) {
            return Ok(());
        }
        if let Err(why) = self.prepare_to_stop(&successor).await {
            self.drop_request(&format!("could not start the cutover: {why}"))
                .await;
            return Ok(());
        }
        self.begin_switch(UpgradePhase::Stopping, self.server.clients().tcp_backends())
            .await
            .map(drop)
    }

    /// Runs the last checks, and does the work that is possible while clients are still served.
    async fn prepare_to_stop(&self, successor: &Successor) -> Result<(), UpgradeError> {
        self.require_no_rollout()?;
        let cluster = fetch_new_cluster(self.upgrades, self.state, self.upgrade).await?;
        self.check_compatibility(successor).await?;
        let mut differences = self.decide_on_forwarding().await?.blockers;
        // While some agents are too old for `--accept`, the operator could not accept the losses.
        if self.state.level >= UPGRADE_OPTIONS_LEVEL {
            differences.extend(self.predict_losses(successor).await?);
        }
        require_accepted(self.upgrade, &differences)?;
        let local_name = &self.upgrades.file.config.node.name;
        let local_member = cluster.members.iter().find(|it| it.name == *local_name);
        let local_member = local_member.ok_or(UpgradeError::NotInNewCluster)?;
        // Send this cluster's newest state to the new cluster, and wait until it is committed there.
        self.confirm_inheritance(&local_member.peer).await?;
        let session = self.local_session().await?;
        // `Swap` moves the files out of the old data directory, so a standby must hold a copy.
        if successor.transfer == TransferMode::Swap && session.rows(SYNC_STANDBYS_SQL).await?.is_empty() {
            return Err(UpgradeError::NoStandbyForSwap);
        }
        let old = self.server.pg_upgrade().own_server();
        unconsumed_slots::require_consumed(Endpoint::Local(&old)).await?;
        // A checkpoint now shortens the shutdown, during which clients wait.
        session.rows("CHECKPOINT").await?;
        Ok(())
    }

    /// Rehearses the conversion, because there is no new server to inspect before the downtime begins.
    async fn predict_losses(&self, successor: &Successor) -> Result<Vec<Difference>, UpgradeError> {
        let rehearsal = Rehearsal {
            server: self.server.clone(),
            successor: successor.clone(),
            method: Method::Offline,
            minimums: self.upgrade.options.parameters.clone(),
            checks_compatibility: false,
        };
        let prediction = rehearsal.run().await;
        let failures = prediction.failures.into_iter();
        let mut differences: Vec<_> = failures
            .map(|why| Difference::new("rehearsal", format!("failed: {why}")))
            .collect();
        differences.extend(prediction.differences);
        // The old server shows these losses even if the rehearsal has failed, and only it has the rows.
        let old = self.server.pg_upgrade().own_server();
        let mut found = losses::by_pg_upgrade(Endpoint::Local(&old)).await?;
        let old_major = self.server.version_num() / 10_000;
        if old_major < RESTRICTED_REFRESH_VERSION && successor.major >= RESTRICTED_REFRESH_VERSION {
            found.extend(losses::unrefreshable_views(Endpoint::Local(&old), RefreshTrial::Execute).await?);
        }
        found.retain(|loss| differences.iter().all(|known| known.name != loss.name));
        Ok([differences, found].concat())
    }

    /// Whether a standby has the shutdown checkpoint. One that was in sync can lose its connection during the shutdown.
    async fn standby_has_shutdown_checkpoint(&self) -> bool {
        let me = self.upgrades.consensus.node_id();
        let replicated = async {
            while !shutdown_is_replicated(&(self.upgrades.reports)(), me) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(REPORT_TIMEOUT, replicated).await.is_ok()
    }

    /// Runs `pg_upgrade`, and reverts to the old version if it fails. Writes are unavailable until then.
    pub(super) async fn convert(&self) -> Result<(), UpgradeError> {
        let successor = self.successor().await?;
        let result = self.run_pg_upgrade(&successor).await;
        // On success, the new cluster takes over. Otherwise, discard its directory and build it again.
        let Err(why) = result else {
            return self.advance_to(UpgradePhase::Switched).await;
        };
        tracing::warn!(
            why = why.to_string(),
            "cutover failed; returning to the old version"
        );
        self.set_status(&format!(
            "cutover failed and was reverted to the old version: {why}"
        ))
        .await;
        self.server.pg_upgrade().clear_successor(&successor).await?;
        self.advance_to(UpgradePhase::Building).await
    }

    /// Runs `pg_upgrade`, unless an earlier attempt has completed it.
    async fn run_pg_upgrade(&self, successor: &Successor) -> Result<(), UpgradeError> {
        match successor.progress() {
            ConversionProgress::Converted => return Ok(()),
            ConversionProgress::Initialized => {}
            ConversionProgress::NotStarted | ConversionProgress::Installed => {
                return Err(UpgradeError::ConversionInterrupted);
            }
        }
        // `Swap` moves the files out of the old data directory, so a standby must first have all of the WAL.
        if successor.transfer == TransferMode::Swap && !self.standby_has_shutdown_checkpoint().await {
            return Err(UpgradeError::LastWalNotReplicated);
        }
        let converted = self.server.pg_upgrade().convert(successor).await;
        converted.map_err(UpgradeError::Postgres)
    }

    /// Hands the converted data directory to the new agent, and finishes the conversion once the new server accepts
    /// writes. Returns true when all of that is done.
    pub(super) async fn activate_new_cluster(&self) -> Result<bool, UpgradeError> {
        let successor = self.successor().await?;
        match successor.progress() {
            ConversionProgress::Converted => {
                self.server.pg_upgrade().install_successor(&successor)?;
                return Ok(false);
            }
            ConversionProgress::Installed => {}
            ConversionProgress::NotStarted | ConversionProgress::Initialized => {
                return Err(UpgradeError::NewDataMissing);
            }
        }
        if self.upgrades.has_finished_conversion(self.upgrade) {
            self.release_poolers(self.upgrade);
            return Ok(true);
        }
        let cluster = fetch_new_cluster(self.upgrades, self.state, self.upgrade).await?;
        // Wait until the new cluster's primary (`holder`) accepts writes (`gate_open`).
        let primary = cluster.members.iter().find(|member| member.holder);
        let Some(primary) = primary.filter(|member| member.gate_open == Some(true)) else {
            return Ok(false);
        };
        self.release_poolers(self.upgrade);
        // Record, once, how long clients have waited since the old server stopped.
        if self.upgrade.pause_ms.is_none()
            && let Some(since) = self.upgrade.stopped_at
        {
            self.record_pause(stamp().0.saturating_sub(since.0), "").await;
        }
        self.update_extensions_and_statistics(&successor, &primary.name)
            .await?;
        agent_ports::durable::replace(&successor.state_dir.join(DONE_FILE), b"")?;
        Ok(true)
    }

    /// Updates the new cluster's extensions and statistics if its primary, the node `primary_name`, is this node.
    /// Otherwise leaves that to the operator.
    async fn update_extensions_and_statistics(
        &self,
        successor: &Successor,
        primary_name: &str,
    ) -> Result<(), UpgradeError> {
        let is_local = primary_name == self.state.name_of(self.upgrades.consensus.node_id());
        let port = match self.upgrades.file.socket(self.upgrade) {
            Some((_, port)) if is_local => port,
            _ => {
                let note =
                    "the new cluster changed its primary: run ALTER EXTENSION ... UPDATE and ANALYZE there";
                self.set_status(note).await;
                return Ok(());
            }
        };
        let new = self.server.pg_upgrade().server_on_port(port);
        let failures = extension_updates::update(Endpoint::Local(&new), UpdateMode::Commit).await?;
        let analyzed = self.server.pg_upgrade().analyze_successor(successor, &new).await;
        analyzed.map_err(UpgradeError::StatisticsIncomplete)?;
        analyze_parents(Endpoint::Local(&new)).await?;
        self.set_status(&describe(&failures.iter().collect::<Vec<_>>()))
            .await;
        Ok(())
    }
}

/// Analyzes the partitioned tables, which `vacuumdb` and autovacuum skip.
async fn analyze_parents(server: Endpoint<'_>) -> Result<(), UpgradeError> {
    const ROOTS: &str = "SELECT format('ANALYZE %I.%I', nspname, relname) FROM pg_class \
        JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'p' AND NOT relispartition AND relpersistence <> 't'";
    for database in server.all_databases().await? {
        let session = server.open(&database).await?;
        for analyze in query_without_timeout(&session, ROOTS).await?.values::<String>()? {
            query_without_timeout(&session, &analyze).await?;
        }
    }
    Ok(())
}

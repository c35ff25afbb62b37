//! The steps of an upgrade by logical replication, on the old cluster's primary.

use super::health::Replication;
use super::link::{self, Begins, Link};
use super::primary::{Primary, asked, connect, new_cluster};
use super::schema::{self, Database, Programs};
use super::service::tell_new_side;
use super::{Upgrades, programs_of, room, takedown, turnover, unvalidated};
use agent_core::cluster::{
    ClusterState, ProcedureKind, StepError, Upgrade, UpgradeAct, UpgradeHealth, UpgradeOrder, UpgradePhase,
    WorkUnit,
};
use agent_core::ids::Epoch;
use agent_core::redact;
use agent_ports::{ProposeError, SchemaServer, SqlRole};
use agent_postgres::{Instance, role_for_upgrades};

/// The error for a lost slot after a file copy. The rows could be copied again, but that is what this method was chosen
/// to avoid.
pub(super) const LOST_ITS_SLOT: &str = "the old cluster changed its primary, and later writes are missing on the new cluster; \
    run `pgctl upgrade abort` and start again";

/// The context of one step: the local node, and the state that the step is based on.
pub(super) struct Job<'a> {
    pub room: &'a Upgrades,
    pub server: &'a Instance,
    pub state: &'a ClusterState,
    pub upgrade: &'a Upgrade,
    pub epoch: Epoch,
}

impl Job<'_> {
    /// Records the upgrade's status message for operators, unless it is unchanged. `order_dropped` also discards the
    /// pending request.
    pub(super) async fn note(&self, text: &str, order_dropped: bool, pause_ms: Option<u64>) {
        let text = redact::status_message(text);
        let known = self.upgrade.note.as_deref().unwrap_or_default();
        if known == text && !order_dropped && pause_ms.is_none() {
            return;
        }
        let act = UpgradeAct::Note {
            id: self.upgrade.id.clone(),
            text: text.clone(),
            order_dropped,
            pause_ms,
        };
        if let Err(error) = self.room.propose(None, act).await {
            tracing::info!(%error, text, "could not record the upgrade's status message");
        }
    }

    pub(super) async fn reach(&self, phase: UpgradePhase) -> Result<(), String> {
        self.reach_from(self.state.clients.turn, phase)
            .await
            .map_err(|error| error.to_string())
    }

    pub(super) async fn reach_from(&self, turn: u64, phase: UpgradePhase) -> Result<(), ProposeError> {
        let act = UpgradeAct::Reach {
            id: self.upgrade.id.clone(),
            epoch: self.epoch,
            turn,
            phase,
        };
        self.room.propose(None, act).await
    }

    pub(super) fn old(&self) -> Result<Primary, String> {
        Primary::old(self.state, self.upgrade)
    }

    pub(super) async fn new_side(&self) -> Result<Primary, String> {
        Primary::new(self.room, self.state, self.upgrade).await
    }

    pub(super) async fn databases(&self, old: &Primary) -> Result<Vec<Database>, String> {
        schema::databases(&old.open("postgres").await?).await
    }

    pub(super) async fn build(&self) -> Result<(), StepError> {
        let session = self.own_session().await?;
        let sql = role_for_upgrades(self.upgrade.password.expose());
        session.rows(&sql).await.map_err(|error| error.message)?;
        if self.upgrade.copies_files {
            self.bring_a_copy().await?;
        }
        let new = self.new_side().await?;
        new.open("postgres").await?;
        Ok(self.reach(UpgradePhase::Copying).await?)
    }

    pub(super) async fn own_session(&self) -> Result<Box<dyn agent_ports::SqlSession>, String> {
        let session = self.server.open("postgres", SqlRole::Agent, &[]).await;
        session.map_err(|error| error.message)
    }

    pub(super) async fn copy(&self) -> Result<(), StepError> {
        let (old, new) = (self.old()?, self.new_side().await?);
        let system_id = new_cluster(self.room, self.state, self.upgrade).await?.system_id;
        let folder = programs_of(self.upgrade.bin_dir.as_deref(), self.upgrade.to).await?;
        let programs = Programs {
            server: self.server,
            folder: &folder,
        };
        let databases = self.databases(&old).await?;
        if self.upgrade.copies_files {
            self.subscribe_after_the_copy(&old, &new, &databases).await?;
            return self.see_how_much_is_copied(&old, &new, &databases).await;
        }
        for database in &databases {
            let session = old.open(&database.name).await?;
            schema::prepare(&session, &system_id, self.upgrade.to, self.state.level).await?;
            programs.carry_schema(&old, &new, database).await?;
            link::publish(&session).await?;
            link::publish(&new.open(&database.name).await?).await?;
            let link = Link {
                from: &old,
                to: &new,
                database,
            };
            link.subscribe(Begins::WithACopy).await?;
            if let Some(gap) = link.gap().await? {
                tracing::warn!("copying the database again: {gap}");
                link.unsubscribe().await?;
                link.subscribe(Begins::WithACopy).await?;
            }
        }
        self.see_how_much_is_copied(&old, &new, &databases).await
    }

    async fn see_how_much_is_copied(
        &self,
        old: &Primary,
        new: &Primary,
        databases: &[Database],
    ) -> Result<(), StepError> {
        let (mut tables, mut ready, mut errors) = (0, 0, 0);
        for database in databases {
            let link = Link {
                from: old,
                to: new,
                database,
            };
            let copied = link.copied().await?;
            tables += copied.tables;
            ready += copied.ready;
            errors += copied.errors;
        }
        self.room
            .meters
            .update(ProcedureKind::Upgrade, WorkUnit::Tables, ready, Some(tables));
        if ready < tables {
            let seen = if errors > 0 {
                Replication::CopyHadErrors
            } else {
                Replication::Advances
            };
            self.report_health((old, new), seen, false).await?;
            self.note(&format!("{ready} of {tables} tables are copied"), false, None)
                .await;
            return Ok(());
        }
        for database in databases {
            let session = new.open(&database.name).await?;
            unvalidated::restore(&old.open(&database.name).await?, &session).await?;
            asked(&session, "ANALYZE").await?;
        }
        adapt_commits(old, new, databases).await?;
        Ok(self.reach(UpgradePhase::Following).await?)
    }

    /// Monitors replication after the initial copy. Returns to copying if the new cluster has missed changes.
    pub(super) async fn follow(&self) -> Result<(), StepError> {
        let (old, new) = (self.old()?, self.new_side().await?);
        let databases = self.databases(&old).await?;
        // After a rollback, the slots can survive such a failover. Without them, every database is copied again.
        if super::continuity::lost_commits_since(&old, self.upgrade.phase_since) {
            for database in &databases {
                link::drop_slot(&old.open(&database.name).await?, database).await?;
            }
        }
        for database in &databases {
            let link = Link {
                from: &old,
                to: &new,
                database,
            };
            if let Some(gap) = link.gap().await? {
                if self.upgrade.copies_files {
                    return Err(StepError::fatal(format!(
                        "{gap}; run `pgctl upgrade abort` and start again"
                    )));
                }
                return Ok(self.reach(UpgradePhase::Copying).await?);
            }
        }
        // Repair what a reverted cutover or an interrupted rollback may have left.
        turnover::reverse(&old, &new, &databases).await?;
        let seen = adapt_commits(&old, &new, &databases).await?;
        self.report_health((&old, &new), seen, false).await
    }

    fn out_of_room(&self) -> Option<String> {
        room::scarce(self.state, &(self.room.reports)())
    }

    /// Pauses before a disk fills up, or after a permanent error.
    pub(super) async fn pause_by_itself(&self) -> Result<(), String> {
        let pause = UpgradeAct::Order {
            order: UpgradeOrder::Pause,
        };
        let paused = self.room.propose(None, pause).await;
        paused.map_err(|error| error.to_string())
    }

    /// Keeps the subscriptions disabled while the upgrade is paused. The old cluster retains the WAL meanwhile.
    pub(super) async fn hold(&self) -> Result<(), String> {
        let (old, new) = (self.old()?, self.new_side().await?);
        for database in &self.databases(&old).await? {
            link::pause(&new.open(&database.name).await?).await?;
        }
        let error = self
            .upgrade
            .health
            .as_ref()
            .and_then(|health| health.error.as_ref());
        let text = match (self.out_of_room(), error) {
            (None, Some(error)) => format!(
                "paused while {error}; fix the cause and run `pgctl upgrade resume`, or run `pgctl upgrade abort`"
            ),
            (Some(full), _) => format!(
                "paused because {full}; free disk space and run `pgctl upgrade resume`, or run `pgctl upgrade abort`"
            ),
            (None, None) => {
                "paused: the old cluster retains WAL until you run `pgctl upgrade resume`".to_owned()
            }
        };
        self.note(&text, false, None).await;
        Ok(())
    }

    pub(super) fn has_no_rollout(&self) -> Result<(), String> {
        let busy = self
            .state
            .rollouts
            .current
            .as_ref()
            .filter(|rollout| !rollout.phase.ended());
        if let Some(rollout) = busy {
            return Err(format!(
                "rollout \"{}\" has not finished; see `pgctl ddl status`",
                rollout.plan.name
            ));
        }
        Ok(())
    }

    pub(super) async fn switched(&self, ordered: Option<UpgradeOrder>) -> Result<(), StepError> {
        let (old, new) = (self.old()?, self.new_side().await?);
        let line = connect(self.room, &new.agent).await?;
        tell_new_side(&line, &new, self.upgrade.new_side()).await?;
        self.release_poolers(self.upgrade);
        let databases = self.databases(&old).await?;
        turnover::reverse(&new, &old, &databases).await?;
        let diverged = super::continuity::lost_commits_since(&new, self.upgrade.phase_since);
        for database in &databases {
            let link = Link {
                from: &new,
                to: &old,
                database,
            };
            if ordered != Some(UpgradeOrder::Finish)
                && let Some(gap) = link
                    .gap()
                    .await?
                    .or_else(|| diverged.then(|| link::Gap::PublisherLostCommits(database.name.clone())))
            {
                let why = format!("rollback is no longer possible: {gap}; run `pgctl upgrade finish`");
                let health = UpgradeHealth {
                    lag_bytes: None,
                    error: Some(gap.to_string()),
                    can_roll_back: Some(false),
                };
                self.record_health(health).await;
                if ordered.is_some() {
                    self.note(&why, true, None).await;
                    return Ok(());
                }
                return Err(StepError::needs_operator(why));
            }
        }
        match ordered {
            Some(UpgradeOrder::Rollback) => Ok(self.roll_back().await?),
            Some(UpgradeOrder::Finish) if self.back_up_before_finish().await => {
                self.confirm_inheritance(&new.agent).await?;
                Ok(self.reach(UpgradePhase::Finishing).await?)
            }
            Some(UpgradeOrder::Finish) => Ok(()),
            _ => {
                let seen = adapt_commits(&new, &old, &databases).await?;
                self.report_health((&new, &old), seen, true).await
            }
        }
    }

    pub(super) async fn give_up(&self) -> Result<(), String> {
        if self.upgrade.copies_files {
            self.server
                .end_copying()
                .await
                .map_err(|error| error.to_string())?;
        }
        let session = self.own_session().await?;
        if takedown::is_there(session.as_ref()).await? {
            let old = self.old()?;
            let databases = self.databases(&old).await?;
            takedown::objects(&old, &databases).await?;
            takedown::role(session.as_ref()).await?;
        }
        let act = UpgradeAct::Gone {
            id: self.upgrade.id.clone(),
            epoch: self.epoch,
        };
        self.room
            .propose(None, act)
            .await
            .map_err(|error| error.to_string())
    }

    pub(super) async fn finish(&self) -> Result<(), String> {
        let session = self.own_session().await?;
        let mut remarks = Vec::new();
        if takedown::is_there(session.as_ref()).await? {
            let (old, new) = (self.old()?, self.new_side().await?);
            let databases = self.databases(&old).await?;
            takedown::objects(&old, &databases).await?;
            if self.upgrade.copies_files {
                let left = schema::update_extensions(&new, &databases).await?;
                remarks.extend(left.iter().map(|why| format!("could not update extension {why}")));
            }
            takedown::objects(&new, &databases).await?;
            takedown::role(session.as_ref()).await?;
        }
        self.reach_finished(remarks).await
    }

    /// Hands the old version's backups over to the new cluster's retention, and ends the upgrade.
    pub(super) async fn reach_finished(&self, mut remarks: Vec<String>) -> Result<(), String> {
        if let Err(why) = self.record_succession().await {
            remarks.push(format!(
                "scheduled retention will not expire the old version's backups: {why}"
            ));
        }
        self.reach(UpgradePhase::Finished).await?;
        if !remarks.is_empty() {
            self.note(&remarks.join("; "), false, None).await;
        }
        Ok(())
    }
}

/// Chooses the commit mode of each subscription: see [`super::continuity`].
async fn adapt_commits(from: &Primary, to: &Primary, databases: &[Database]) -> Result<Replication, String> {
    let mut seen = Replication::Advances;
    // Each database takes a connection on both primaries.
    for batch in databases.chunks(4) {
        let adapt = |database| async move { Link { from, to, database }.adapt_commits().await };
        if futures::future::try_join_all(batch.iter().map(adapt))
            .await?
            .contains(&false)
        {
            seen = Replication::Lags;
        }
    }
    Ok(seen)
}

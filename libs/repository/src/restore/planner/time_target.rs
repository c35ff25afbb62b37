//! Plans a restore to a point in time. Times are in Unix microseconds.
//!
//! As in PostgreSQL, recovery stops before the first commit after the target time. The search for that commit has
//! three possible results:
//!
//! | The archive has | Result |
//! |---|---|
//! | Commits before and after the time | A plan that stops before the later commit |
//! | Only a later commit | The same plan, if the backup is known to precede the time |
//! | No later commit | A refusal, which suggests the last archived commit as the target |
//!
//! Despite a refusal for lack of a commit, the exact time of a commit is a valid target: recovery stops after it.

use super::Planner;
use crate::restore::plan_error::PlanError;
use crate::restore::restore_plan::{RecoveryTarget, RestorePlan};
use crate::restore::stop_search::{Commit, Search, Side, TargetRecord};
use crate::timestamp::{format_micros, show_briefly};
use pg_formats::Lsn;

impl Planner<'_, '_> {
    /// Plans a recovery that stops before the first commit after `time`, in Unix microseconds.
    pub(super) async fn plan_time(&self, time: i64) -> Result<RestorePlan, PlanError> {
        let guess = self.likely_position_before(time);
        // An exclusive target also leaves out the commits at exactly that time.
        let until = time.saturating_sub(i64::from(self.request.exclusive));
        let search = self.history.find_time(until, guess).await?;
        let last_commit_at = search.last_commit.map(|commit| commit.at).unwrap_or_default();
        let refusal = match self.plan_found(time, search).await {
            Ok(plan) => return Ok(plan),
            Err(refusal) => refusal,
        };
        let lacks_commit = refusal.may_be_recent() || matches!(refusal, PlanError::NoEarlierCommit { .. });
        if !lacks_commit {
            return Err(refusal);
        }
        // No later commit is reachable, but the exact time of a commit names it.
        let Some(commit_at) = self.find_commit_at_exactly(until, guess).await? else {
            return Err(refusal);
        };
        // Concurrent commits with earlier times can follow the one with the latest.
        self.plan_lsn(commit_at.max(last_commit_at), Side::After).await
    }

    /// Returns the start of the newest backup that ended by `time`. The search for that time begins there.
    fn likely_position_before(&self, time: i64) -> Lsn {
        let backup = self
            .backups
            .iter()
            .rfind(|it| it.ended_ms <= time / 1_000 && it.can_reach(self.inventory, self.timeline));
        backup.map_or(Lsn(0), |it| it.start)
    }

    /// Returns the position of the first commit at or after `time`, provided that it has exactly that time.
    async fn find_commit_at_exactly(&self, time: i64, guess: Lsn) -> Result<Option<Lsn>, PlanError> {
        let search = self.history.find_time(time.saturating_sub(1), guess).await?;
        let commit = search.target.filter(|commit| commit.time == Some(time));
        Ok(commit.map(|commit| commit.at))
    }

    /// Turns the result of the search for `time` into a plan, or explains why that time is no possible target.
    async fn plan_found(&self, time: i64, search: Search) -> Result<RestorePlan, PlanError> {
        let Search { target, last_commit } = search;
        let Some(target) = target else {
            // A missing or incomplete backup is the more basic problem.
            self.reject_if_impossible(&RecoveryTarget::Immediate)?;
            return Err(PlanError::TargetNotArchived {
                target: show_briefly(time),
                is_in_future: time > jiff::Timestamp::now().as_microsecond(),
                reach: self.history.last_segment(),
                nearest: self.suggest(last_commit),
            });
        };
        if last_commit.is_some() {
            return self.plan_to(target).await;
        }
        self.plan_without_earlier_commit(time, target).await
    }

    /// Plans a recovery that stops before `target`, the first commit after `time`, if the WAL before that commit is
    /// missing. Only the backup's end time can then show that the backup precedes `time`.
    async fn plan_without_earlier_commit(
        &self,
        time: i64,
        target: TargetRecord,
    ) -> Result<RestorePlan, PlanError> {
        let prefer_metadata_error = |error| {
            self.reject_if_impossible(self.request.target)
                .err()
                .unwrap_or(error)
        };
        let plan = self.plan_to(target).await.map_err(prefer_metadata_error)?;
        let backup = self.backup_of(&plan)?;
        // A standby's clock is not the one that timed the commits.
        let is_known_to_precede = !backup.from_standby && backup.ended_ms <= time / 1_000;
        if !is_known_to_precede {
            return Err(prefer_metadata_error(PlanError::NoEarlierCommit {
                target: show_briefly(time),
                backup: plan.backup,
                nearest: target.time.map(format_micros).unwrap_or_default(),
            }));
        }
        Ok(plan)
    }

    /// Names the last archived commit as a target, if a recovery can stop there.
    fn suggest(&self, last_commit: Option<Commit>) -> String {
        let is_possible = |commit: &Commit| self.plan_unresolved(&RecoveryTarget::Lsn(commit.at)).is_ok();
        let Some(Commit { at, time_us }) = last_commit.filter(is_possible) else {
            return "Omit the target to recover all archived WAL.".to_owned();
        };
        let needs_timeline = self.request.timeline.is_some() || self.inventory.has_wal_outside(self.timeline);
        let timeline = if needs_timeline {
            format!(" --timeline {}", self.timeline)
        } else {
            String::new()
        };
        format!(
            "To recover up to the last archived commit, of {}, use --to-lsn {at}{timeline} as the target.",
            format_micros(time_us)
        )
    }
}

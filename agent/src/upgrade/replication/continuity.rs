//! Proves that the subscribing cluster of a major upgrade has missed no change across its own failovers.
//!
//! A subscriber confirms what its primary has flushed. If its next primary lacks some of that, the publisher's slot has
//! moved on, and PostgreSQL skips the difference without an error. A subscription with `synchronous_commit = on`
//! confirms only what survives a failover, but it cannot keep up with every load.
//!
//! So a subscription is synchronous while it keeps up, and asynchronous while it does not. A [`Baseline`] in the
//! subscriber's database records the mode and the timeline on which the subscriber was last known to be complete. The
//! lag is measured with a marker: a write on the publisher whose arrival at the subscriber is awaited.

use crate::upgrade::error::UpgradeError;
use crate::upgrade::primary::Primary;
use crate::upgrade::promotion::Promotion;
use crate::upgrade::replication::marker::{MarkerKind, wait_for_marker};
use crate::upgrade::replication::wal_marker;
use crate::upgrade::replication::{self, ReplicationLink, UPGRADE_OBJECT_NAME, query_text};

use agent_core::time::WallTime;
use agent_postgres::{Session, sql_literal};

use serde::{Deserialize, Serialize};
use std::time::Duration;

const ACTION: &str = "check the continuity of replication";
/// A subscription with more lag than this becomes asynchronous.
const MAX_SYNCHRONOUS_LAG: Duration = Duration::from_secs(2);

/// How a subscription commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(in crate::upgrade) enum CommitMode {
    Synchronous,
    Asynchronous,
}

/// The last timeline on which the subscriber was known to be complete, and its commit mode since then. It is stored as
/// the comment of `pgctl_upgrade.mark`, which reaches the subscriber's standbys but not the other cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Baseline {
    timeline: u32,
    commits: CommitMode,
}

impl Baseline {
    /// Whether every promotion since this baseline kept all that the subscriber had confirmed.
    fn holds(self, promotions: &[Promotion]) -> bool {
        let Some(start) = promotions
            .iter()
            .rposition(|promotion| promotion.timeline == self.timeline)
        else {
            return false;
        };
        // A `lossy` promotion may have lost even synchronous commits. Asynchronous commits survive only a clean
        // switchover, or another promotion of the same node.
        promotions[start..].windows(2).all(|pair| {
            let (before, after) = (&pair[0], &pair[1]);
            !after.lossy
                && (self.commits == CommitMode::Synchronous
                    || after.clean_switchover
                    || after.node == before.node)
        })
    }

    /// Returns the baseline to assume if none is stored, because an earlier release of pgctl started the upgrade:
    /// asynchronous commits since the timeline on which the upgrade began.
    fn assumed(subscriber: &Primary) -> Option<Baseline> {
        let promotions = &subscriber.promotions;
        let at_start = promotions
            .iter()
            .rfind(|promotion| promotion.at < subscriber.upgrade_started);
        Some(Baseline {
            timeline: at_start.or(promotions.first())?.timeline,
            commits: CommitMode::Asynchronous,
        })
    }

    /// Reads the baseline that is stored in the subscriber's database, if any.
    async fn read(session: &Session) -> Result<Option<Baseline>, UpgradeError> {
        let comment = query_text(
            session,
            ACTION,
            "SELECT obj_description('pgctl_upgrade.mark'::regclass, 'pg_class')",
        )
        .await?;
        Ok(comment.and_then(|comment| serde_json::from_str(&comment).ok()))
    }
}

/// Whether `publisher` has discarded commits since `since`. Its subscriber may then be ahead of it, and would skip what
/// was written in their place, even if the slot survived.
pub(in crate::upgrade) fn lost_commits_since(publisher: &Primary, since: WallTime) -> bool {
    publisher
        .promotions
        .iter()
        .any(|promotion| promotion.lossy && promotion.at >= since)
}

/// Returns the server's current timeline, which is the first eight hexadecimal digits of its WAL file name.
async fn timeline(session: &Session) -> Result<u32, UpgradeError> {
    let hex = query_text(
        session,
        ACTION,
        "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)",
    )
    .await?;
    hex.and_then(|hex| u32::from_str_radix(&hex, 16).ok())
        .ok_or(UpgradeError::UnexpectedRows("read the subscriber's timeline"))
}

/// Records that the server of `session` is complete now, and how its subscription commits from now on.
pub(in crate::upgrade) async fn record_baseline(
    session: &Session,
    commits: CommitMode,
) -> Result<(), UpgradeError> {
    let baseline = Baseline {
        timeline: timeline(session).await?,
        commits,
    };
    if Baseline::read(session).await? == Some(baseline) {
        return Ok(());
    }
    // `pgctl_upgrade.mark` is a sequence or a table, depending on the kind of marker in use.
    let kind = if wal_marker::is_used(session).await? {
        "SEQUENCE"
    } else {
        "TABLE"
    };
    let json = serde_json::to_string(&baseline)?;
    query_text(
        session,
        ACTION,
        &format!("COMMENT ON {kind} pgctl_upgrade.mark IS {}", sql_literal(&json)),
    )
    .await
    .map(drop)
}

/// Checks that the subscriber has missed no change. Returns its commit mode if so, and `None` if it may have missed
/// some. A failover ends `session`, so the answer holds for as long as the session works.
pub(in crate::upgrade) async fn verify(
    subscriber: &Primary,
    session: &Session,
) -> Result<Option<CommitMode>, UpgradeError> {
    // The history of promotions must end on the timeline of the server that `session` is connected to.
    if subscriber.promotions.last().map(|promotion| promotion.timeline) != Some(timeline(session).await?) {
        return Err(UpgradeError::SubscriberChangingPrimary);
    }
    let Some(mut baseline) = Baseline::read(session)
        .await?
        .or_else(|| Baseline::assumed(subscriber))
    else {
        return Ok(None);
    };
    if replication::subscription_column(session, "subsynccommit")
        .await?
        .is_some_and(|mode| mode != "on")
    {
        // The subscription's actual setting overrides a baseline that claims synchronous commits.
        baseline.commits = CommitMode::Asynchronous;
    }
    Ok(baseline.holds(&subscriber.promotions).then_some(baseline.commits))
}

/// Lets a verified subscription run at full speed. The baseline changes first, with a synchronous commit.
pub(in crate::upgrade) async fn make_asynchronous(session: &Session) -> Result<(), UpgradeError> {
    record_baseline(session, CommitMode::Asynchronous).await?;
    set_synchronous_commit(session, "off").await
}

/// The subscription options for a `synchronous_commit` mode. PostgreSQL 18 defaults to parallel apply workers, which
/// keep the mode in which their transaction began, and could commit asynchronously long after a marker has passed.
pub(in crate::upgrade) async fn commit_options(
    subscriber: &Session,
    mode: &str,
) -> Result<String, UpgradeError> {
    let sql = "SELECT 1 WHERE current_setting('server_version_num')::int >= 180000";
    let streaming = query_text(subscriber, ACTION, sql)
        .await?
        .map_or("", |_| ", streaming = off");
    Ok(format!("synchronous_commit = {mode}{streaming}"))
}

async fn set_synchronous_commit(session: &Session, mode: &str) -> Result<(), UpgradeError> {
    if replication::subscription_column(session, "subsynccommit")
        .await?
        .is_some_and(|current| current != mode)
    {
        let options = commit_options(session, mode).await?;
        query_text(
            session,
            ACTION,
            &format!("ALTER SUBSCRIPTION {UPGRADE_OBJECT_NAME} SET ({options})"),
        )
        .await?;
    }
    Ok(())
}

impl ReplicationLink<'_> {
    /// Makes the subscription synchronous if it keeps up, and asynchronous if it does not. Returns whether it keeps up.
    pub async fn adapt_commits(&self) -> Result<bool, UpgradeError> {
        let name = &self.database.name;
        let (publisher_session, subscriber_session) =
            (self.from.open(name).await?, self.to.open(name).await?);
        // A subscription that may have missed changes is left as it is.
        let Some(commit_mode) = verify(self.to, &subscriber_session).await? else {
            return Ok(false);
        };
        let await_timely_marker = || {
            wait_for_marker(
                &publisher_session,
                &subscriber_session,
                self.database,
                MarkerKind::Cutover,
                MAX_SYNCHRONOUS_LAG,
            )
        };
        // Try synchronous commits only once the subscription keeps up without them. `make_asynchronous` first ensures
        // that the stored baseline and the subscription's setting agree.
        if commit_mode == CommitMode::Asynchronous {
            make_asynchronous(&subscriber_session).await?;
            if await_timely_marker().await.is_err() {
                return Ok(false);
            }
            set_synchronous_commit(&subscriber_session, "on").await?;
        }
        // Receiving the marker also proves that the apply worker has finished its last asynchronous transaction.
        if await_timely_marker().await.is_ok() {
            return record_baseline(&subscriber_session, CommitMode::Synchronous)
                .await
                .map(|()| true);
        }
        // Fail if the publisher is down, because that is no evidence of a slow subscriber.
        query_text(&publisher_session, ACTION, "SELECT 1").await?;
        make_asynchronous(&subscriber_session).await.map(|()| false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn promotion(timeline: u32, node: &str) -> Promotion {
        Promotion {
            timeline,
            node: node.to_owned(),
            ..Promotion::default()
        }
    }

    #[test]
    fn continuity_depends_on_commit_mode_and_promotions() {
        // The baseline is timeline 5 on n1. Each case lists the later promotions, and whether the baseline holds for a
        // synchronous and for an asynchronous subscription.
        let failover = promotion(9, "n2");
        for (later, expected) in [
            (vec![], [true, true]),
            (vec![promotion(9, "n1")], [true, true]),
            (
                vec![Promotion {
                    clean_switchover: true,
                    ..failover.clone()
                }],
                [true, true],
            ),
            (vec![failover.clone()], [true, false]),
            (vec![failover.clone(), promotion(13, "n1")], [true, false]),
            (
                vec![Promotion {
                    lossy: true,
                    ..failover
                }],
                [false, false],
            ),
        ] {
            let history = [vec![promotion(1, "n3"), promotion(5, "n1")], later].concat();
            let holds = [CommitMode::Synchronous, CommitMode::Asynchronous]
                .map(|commits| Baseline { timeline: 5, commits }.holds(&history));
            assert_eq!(holds, expected, "{history:?}");
        }
    }

    #[test]
    fn a_baseline_older_than_the_history_proves_nothing() {
        let baseline = Baseline {
            timeline: 5,
            commits: CommitMode::Synchronous,
        };
        assert!(!baseline.holds(&[promotion(9, "n1")]));
    }
}

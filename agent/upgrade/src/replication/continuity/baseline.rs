//! Records and reads the *baseline* of a major upgrade's subscriber: the last timeline on which it was known to have no
//! gap, that is, to have missed no replicated change. The promotions since then show what it may have lost.
//!
//! The baseline is stored as the comment of `pgctl_upgrade.mark`, which reaches the subscriber's standbys but not the
//! other cluster.

use super::ACTION;
use super::decide::Kept;
use crate::error::UpgradeError;
use crate::primary::Primary;
use crate::replication::{execute_sql, query_optional, query_value, wal_marker};
use agent_core::time::WallTime;
use agent_postgres::{Session, sql_literal};
use pg_formats::Lsn;
use serde::Deserialize;

#[derive(Deserialize)]
struct Baseline {
    timeline: u32,
    /// The end of this cluster's WAL when it was about to receive the clients.
    start: Option<String>,
}

impl Baseline {
    async fn read(session: &Session) -> Result<Option<Baseline>, UpgradeError> {
        let sql = "SELECT obj_description('pgctl_upgrade.mark'::regclass, 'pg_class')";
        let comment = query_optional::<String>(session, ACTION, sql).await?;
        Ok(comment.and_then(|it| serde_json::from_str(&it).ok()))
    }
}

/// Whether `publisher` has discarded commits since `since`. Its subscriber may then be ahead of it, and would skip what
/// was written in their place, even if the slot survived.
pub(crate) fn lost_commits_since(publisher: &Primary, since: WallTime) -> bool {
    publisher
        .promotions
        .iter()
        .any(|promotion| promotion.lossy && promotion.at >= since)
}

/// Returns the server's current timeline, which is the first eight hexadecimal digits of its WAL file name.
async fn timeline(session: &Session) -> Result<u32, UpgradeError> {
    let hex: String = query_value(
        session,
        ACTION,
        "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)",
    )
    .await?;
    u32::from_str_radix(&hex, 16).map_err(|_| UpgradeError::UnexpectedRows("read the subscriber's timeline"))
}

/// Records that the server of `session` has no gap. This always commits synchronously, which also makes all earlier
/// commits of that server durable.
pub(crate) async fn record_baseline(session: &Session) -> Result<(), UpgradeError> {
    record(session, None).await
}

/// Like [`record_baseline`], and also records that reverse replication starts at the current end of WAL.
pub(crate) async fn record_reverse_start(session: &Session) -> Result<(), UpgradeError> {
    let start: Lsn = query_value(session, ACTION, "SELECT pg_current_wal_insert_lsn()").await?;
    record(session, Some(start)).await
}

/// Returns where a new subscription to `slot` starts. After a failover of the publisher, a failover slot can be older
/// than the cutover, and would send the subscriber's own rows back to it.
pub(crate) async fn reverse_start(publisher: &Session, slot: &str) -> Result<Option<Lsn>, UpgradeError> {
    let recorded = Baseline::read(publisher).await?.and_then(|it| it.start);
    let sql = format!(
        "SELECT greatest(confirmed_flush_lsn, CASE WHEN to_jsonb(s) ->> 'failover' = 'true' THEN {}::pg_lsn END) \
         FROM pg_replication_slots s WHERE slot_name = '{slot}'",
        recorded.map_or_else(|| "NULL".to_owned(), |lsn| sql_literal(&lsn))
    );
    query_optional(publisher, ACTION, &sql).await
}

async fn record(session: &Session, start: Option<Lsn>) -> Result<(), UpgradeError> {
    let (timeline, has_wal_marker) = tokio::try_join!(timeline(session), wal_marker::is_used(session))?;
    // pgctl 0.3.0 requires `commits`.
    let json = serde_json::json!({ "timeline": timeline, "commits": "asynchronous", "start": start });
    let kind = match has_wal_marker {
        true => "SEQUENCE",
        false => "TABLE",
    };
    let sql = format!(
        "SET LOCAL synchronous_commit = on; COMMENT ON {kind} pgctl_upgrade.mark IS {}",
        sql_literal(&json.to_string())
    );
    execute_sql(session, "make the replicated changes durable", &sql).await
}

/// Returns what `subscriber` has kept since its baseline. The answer holds for as long as `session` works.
pub(super) async fn kept(subscriber: &Primary, session: &Session) -> Result<Kept, UpgradeError> {
    let promotions = &subscriber.promotions;
    if promotions.last().map(|it| it.timeline) != Some(timeline(session).await?) {
        return Err(UpgradeError::SubscriberChangingPrimary);
    }
    let stored = Baseline::read(session).await?;
    // Releases before 0.3.0 store no baseline, so every promotion during their upgrade counts.
    let timeline = stored.map(|it| it.timeline).or_else(|| {
        let at_start = promotions.iter().rfind(|it| it.at < subscriber.upgrade_started);
        Some(at_start.or(promotions.first())?.timeline)
    });
    Ok(timeline.map_or(Kept::Unknown, |timeline| Kept::since(timeline, promotions)))
}

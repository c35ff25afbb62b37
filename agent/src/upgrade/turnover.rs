//! The per-database steps of a cutover or rollback.
//!
//! While neither cluster accepts clients, the remaining changes are replicated, sequences are copied, and the slot for
//! reverse replication is positioned.

use super::continuity::{self, Commits};
use super::extension_rows::ExtensionRows;
use super::link::{self, Begins, Gap, Link, text};
use super::primary::Primary;
use super::readers::{self, Reader, Since};
use super::schema::Database;
use super::sequences::Sequences;
use super::slot_copies;
use super::wal_marker;
use crate::config::HostPort;
use agent_postgres::Session;
use futures::future::try_join_all;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(1);
/// How long replication may take to catch up before clients are paused.
pub(super) const CATCH_UP: Duration = Duration::from_secs(30);
/// Clients are not paused while replication lags by more than this.
const MAX_LAG: Duration = Duration::from_secs(1);

/// The result of the preparation that runs before clients are paused.
pub(super) struct Ready {
    pub pairs: Vec<Pair>,
    /// The target's standbys that have not synchronized the reverse replication slots.
    without_slot: Vec<HostPort>,
}

/// One database, with a session on each cluster.
pub(super) struct Pair {
    pub database: Database,
    pub from: Session,
    pub to: Session,
    sequences: Sequences,
    extension_rows: ExtensionRows,
    /// The consumers whose slots are ready on the target.
    pub readers: Vec<Reader>,
}

/// Does all the work that is possible before clients are paused: opens sessions, lets replication catch up, and creates
/// the slots.
pub(super) async fn prepare(from: &Primary, to: &Primary, databases: &[Database]) -> Result<Ready, String> {
    let mut pairs: Vec<Pair> = try_join_all(databases.iter().map(|database| async move {
        let name = &database.name;
        let pair = Pair {
            from: from.open(name).await?,
            to: to.open(name).await?,
            database: database.clone(),
            sequences: Sequences::default(),
            extension_rows: ExtensionRows::default(),
            readers: Vec::new(),
        };
        if continuity::verify(to, &pair.to).await?.is_none() {
            return Err(Gap::SubscriberFailedOver(name.clone()).to_string());
        }
        continuity::make_asynchronous(&pair.to).await?;
        // The cluster that serves clients is complete by definition, and becomes the subscriber.
        continuity::record_baseline(&pair.from, Commits::Synchronous).await?;
        pair.catch_up().await?;
        // These steps are repeated while clients are paused. Running them now reveals failures before anything has to
        // be reverted.
        pair.has_no_prepared_transaction().await?;
        let sequences = Sequences::prepare(&pair.from, &pair.to).await?;
        let extension_rows = ExtensionRows::prepare(&pair.from, &pair.to).await?;
        let pair = Pair {
            sequences,
            extension_rows,
            ..pair
        };
        // Replace any slot left by a reverted attempt. Creating a slot is slow, so it happens before the pause.
        link::drop_slot(&pair.to, &pair.database).await?;
        link::make_slot(&pair.to, &pair.database).await?;
        Ok::<_, String>(pair)
    }))
    .await?;
    let without_slot = slot_copies::bring_about(to, &pairs).await?;
    // This comes last, because after a failure these slots would retain WAL on a cluster that has no consumers.
    for at in 0..pairs.len() {
        if let Err(why) = readers::lead_over(&mut pairs[at]).await {
            leave_readers(&pairs).await;
            return Err(why);
        }
    }
    Ok(Ready { pairs, without_slot })
}

impl Ready {
    /// Appends notes for the operator to `remarks`, and joins them into the status message for a completed switch.
    pub fn remarks(&self, mut remarks: Vec<String>) -> String {
        let readers = |goes_on: bool| {
            let readers = self.pairs.iter().flat_map(|pair| {
                let database = &pair.database.name;
                let wanted = pair
                    .readers
                    .iter()
                    .filter(move |reader| (reader.since == Since::Before) == goes_on);
                wanted.map(move |reader| format!("{} of {database} at {}", reader.slot, reader.begins))
            });
            readers.collect::<Vec<_>>().join(", ")
        };
        let (anew, where_they_were) = (readers(false), readers(true));
        let without = self.without_slot.iter().map(HostPort::to_string);
        let without = without.collect::<Vec<_>>().join(", ");
        if !anew.is_empty() {
            remarks.push(format!(
                "logical replication consumers continue with the same slot names and receive the last few seconds of changes twice: {anew}"
            ));
        }
        if !where_they_were.is_empty() {
            remarks.push(format!(
                "disconnected logical replication consumers resume at their previous positions on this cluster: {where_they_were}"
            ));
        }
        let left = self.pairs.iter().flat_map(|pair| {
            let tell = |table: &String| format!("{} in {}", table, pair.database.name);
            pair.extension_rows.left.iter().map(tell)
        });
        let left = left.collect::<Vec<_>>().join(", ");
        if !left.is_empty() {
            remarks.push(format!("extension data that was not copied: {left}"));
        }
        if !without.is_empty() {
            remarks.push(format!(
                "the reverse replication slot is not yet synchronized to {without}: a failover there would make rollback impossible"
            ));
        }
        remarks.join("; ")
    }
}

/// Drops the consumer slots that a failed attempt created. Slots that existed before are kept, because their consumers
/// may still need them.
pub(super) async fn leave_readers(pairs: &[Pair]) {
    for pair in pairs {
        for reader in pair.readers.iter().filter(|reader| reader.since == Since::Now) {
            if let Err(why) = readers::drop_slot(&pair.to, &reader.slot).await {
                tracing::warn!(
                    slot = reader.slot,
                    why,
                    "could not drop a leftover logical replication slot"
                );
            }
        }
    }
}

/// Waits until the target has every commit, runs `copy_rest`, and positions the reverse slots. The source must have no
/// clients.
pub(super) async fn turn_over(
    pairs: &[Pair],
    copy_rest: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    let drain = try_join_all(pairs.iter().map(|pair| async move {
        pair.has_no_prepared_transaction().await?;
        pair.pass_a_mark(WITHIN).await?;
        pair.extension_rows.carry(&pair.from, &pair.to).await?;
        pair.sequences.copy_changes(&pair.from, &pair.to).await
    }));
    tokio::try_join!(drain, copy_rest)?;
    let begin = pairs
        .iter()
        .map(|pair| link::begin_here(&pair.to, &pair.database));
    try_join_all(begin).await.map(drop)
}

/// Reverses the direction of replication, after clients have moved from `to` to `from`.
pub(super) async fn reverse(from: &Primary, to: &Primary, databases: &[Database]) -> Result<(), String> {
    for database in databases {
        // Stop the old direction first, so that rows are not replicated back.
        let old_way = Link {
            from: to,
            to: from,
            database,
        };
        old_way.unsubscribe().await?;
        link::drop_slot(&to.open(&database.name).await?, database).await?;
        Link { from, to, database }.subscribe(Begins::AtATurnover).await?;
    }
    Ok(())
}

/// The purpose of a marker. Each has its own row, so that they do not overwrite each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mark {
    Turnover = 1,
    Comparison = 2,
}

/// Commits a marker row on `from` and waits for it on `to`. Commits are applied in order, so all earlier ones have then
/// arrived.
///
/// The marker is a random number. After a failover the subscriber may have rows that the publisher has lost, and a
/// counter could mistake one of those for the new marker. A database without the marker table uses a [`wal_marker`]
/// instead.
pub(super) async fn pass_a_mark(
    from: &Session,
    to: &Session,
    database: &Database,
    mark: Mark,
    within: Duration,
) -> Result<(), String> {
    let begun = tokio::time::Instant::now();
    let pause = || async move {
        if begun.elapsed() > within {
            return Err(format!(
                "replication of database \"{}\" did not catch up within {} ms",
                database.name,
                within.as_millis()
            ));
        }
        tokio::time::sleep(POLL).await;
        Ok::<(), String>(())
    };
    if wal_marker::is_used(from).await? {
        let mut wait = wal_marker::Wait::default();
        while !wait.has_caught_up(from, to, database).await? {
            pause().await?;
        }
        return Ok(());
    }
    let (row, number) = (mark as i32, rand::random::<u64>() >> 1);
    let sent = format!("UPDATE pgctl_upgrade.mark SET turn = {number} WHERE id = {row} RETURNING 1");
    let sent = text(from, "write a replication marker", &sent).await?;
    sent.ok_or(
        "the marker row is missing from table \"pgctl_upgrade.mark\"; run `pgctl upgrade abort` and start again",
    )?;
    let arrived = format!("SELECT 1 FROM pgctl_upgrade.mark WHERE id = {row} AND turn = {number}");
    while text(to, "wait for a replication marker", &arrived)
        .await?
        .is_none()
    {
        pause().await?;
    }
    Ok(())
}

impl Pair {
    /// Waits until a commit reaches the subscriber within [`MAX_LAG`].
    async fn catch_up(&self) -> Result<(), String> {
        let begun = tokio::time::Instant::now();
        while begun.elapsed() < CATCH_UP {
            let sent = tokio::time::Instant::now();
            self.pass_a_mark(CATCH_UP).await?;
            if sent.elapsed() <= MAX_LAG {
                return Ok(());
            }
        }
        Err(format!(
            "replication lag in database \"{}\" stayed above {} s",
            self.database.name,
            MAX_LAG.as_secs()
        ))
    }

    pub async fn pass_a_mark(&self, within: Duration) -> Result<(), String> {
        pass_a_mark(&self.from, &self.to, &self.database, Mark::Turnover, within).await
    }

    async fn has_no_prepared_transaction(&self) -> Result<(), String> {
        let sql = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database() LIMIT 1";
        match text(&self.from, "check for prepared transactions", sql).await? {
            None => Ok(()),
            Some(gid) => Err(format!(
                "database \"{}\" has prepared transaction {gid}; commit it or roll it back",
                self.database.name
            )),
        }
    }
}

//! The primary's part of comparing its data with a replica's. The replica is a live standby, or a backup that a restore
//! drill has restored. The primary sends a stream of `Reading`s, which the replica repeats:
//!
//! 1. It opens the *pin*, a transaction that keeps the row versions of the following snapshots from being removed.
//! 2. It takes a snapshot of each database, and then notes the WAL position *P*. A replica that has replayed to P can
//!    read with the same snapshots.
//! 3. It sends a digest of each range of table blocks (`scan`), until the time budget is used up. The next comparison
//!    continues at the `TablePosition` where this one has stopped.
//!
//! Sequences ignore snapshots, so they are read before P and, for a drill, again after it. `control` is a superuser's
//! session that holds no snapshot.
//!
//! Each database passes through three types: `Opened` before step 1, `Held` during step 2, and `Ready` for step 3.

mod scan;

use super::messages::{Position, Purpose, Reading, Request};
use super::server::{Reader, Server, Session};
use super::tables::{Relation, SEQUENCES, SequenceValue};
use super::{CompareError, role};
use crate::Archive;
use crate::local_server::MAINTENANCE_DATABASE;
use agent_core::cluster::TablePosition;
use pg_client::catalog::{DATABASES, Database};
use scan::Scan;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Each database needs a connection from the start. A comparison takes at most this many, and a quarter of the free
/// ones.
const MAX_DATABASES: usize = 32;
/// How long to wait for the transactions that are older than the pin. The import fails if the oldest of them ends
/// between the snapshot and the replica's position.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
const SETTLE_INTERVAL: Duration = Duration::from_millis(10);
/// How long after the budget a standby may still use the snapshot.
pub(super) const STANDBY_GRACE: Duration = Duration::from_secs(60);

/// A sequence and its value before P.
struct SequenceReading {
    relation: Relation,
    before: Result<SequenceValue, CompareError>,
}

/// A database in which a snapshot is about to be taken.
struct Opened {
    oid: u32,
    name: String,
    session: Session,
    sequences: Vec<SequenceReading>,
}

/// A database whose snapshot is held.
struct Held {
    oid: u32,
    name: String,
    reader: Reader,
    sequences: Vec<SequenceReading>,
}

/// A held database after P, whose tables remain to be read.
struct Ready {
    oid: u32,
    name: String,
    reader: Reader,
    /// One `Reading::Sequence` for each sequence that could be read.
    sequences: Vec<Reading>,
}

/// Sends the readings for `request` until they end or the receiver is dropped.
pub(crate) async fn read(
    archive: &Archive,
    request: Request,
    out: mpsc::Sender<Reading>,
) -> Result<(), CompareError> {
    let server = Server::of_node(archive, request.budget + 2 * STANDBY_GRACE)?;
    let run = Run {
        server: &server,
        request,
        out: &out,
    };
    tokio::select! {
        result = server.watched(Box::pin(run.read_databases())) => result,
        () = out.closed() => Ok(()),
    }
}

/// The primary's work for one request.
struct Run<'a> {
    server: &'a Server,
    request: Request,
    out: &'a mpsc::Sender<Reading>,
}

impl Run<'_> {
    async fn send(&self, reading: Reading) {
        // `read` notices that the receiver is gone.
        drop(self.out.send(reading).await);
    }

    /// Tells the replica that `object` is not compared. Table 0 stands for the whole database.
    async fn skip(&self, database: u32, table: u32, object: String, why: &CompareError) {
        let at = TablePosition {
            database,
            table,
            block: 0,
        };
        let text = format!("{object}: {why}");
        self.send(Reading::NotCompared { at, text }).await;
    }

    async fn skip_database(&self, oid: u32, name: &str, why: &CompareError) {
        self.skip(oid, 0, format!("database \"{name}\""), why).await;
    }

    /// Performs the primary's steps in the order that the module documentation describes.
    async fn read_databases(&self) -> Result<(), CompareError> {
        let purpose = self.request.purpose;
        let control = self.server.connect(MAINTENANCE_DATABASE).await?;
        if control.value("SELECT pg_is_in_recovery()").await? {
            return Err(CompareError::PrimaryInRecovery);
        }
        if self.server.major >= role::SINCE_MAJOR {
            role::ensure(&control).await?;
        }
        let (opened, next) = self.open_databases(&control).await?;
        if purpose == Purpose::Sequences {
            self.send_sequences(opened).await;
            self.send(Reading::Finished { next }).await;
            return Ok(());
        }
        let pin_database = opened
            .first()
            .map_or(MAINTENANCE_DATABASE, |first| first.name.as_str());
        let pin_session = self.server.connect(pin_database).await?;
        let pin = open_pin(&pin_session, &control).await?;
        let held = self.take_snapshots(opened, &control).await?;
        let mut position = mark_position(&control, pin).await?;
        // Dropping the session ends the pin. A standby needs it until the end, but a restored backup stops at P.
        let _pin_session = (purpose == Purpose::Standby).then_some(pin_session);
        let mut databases = Vec::new();
        for database in held {
            databases.push(self.complete_sequences(database).await);
        }
        if purpose == Purpose::Drill {
            // In an empty segment, this returns the start of that segment.
            position.end = position.end.min(control.value("SELECT pg_switch_wal()").await?);
        }
        self.send(Reading::Position(position)).await;
        Scan::start(self, pin)
            .read_databases(databases, next, &control)
            .await
    }

    /// Sends the sequences that could be read, without a snapshot.
    async fn send_sequences(&self, opened: Vec<Opened>) {
        for database in opened {
            for SequenceReading { relation, before } in database.sequences {
                if let Ok(before) = before {
                    self.send(sequence_reading(relation, before, None)).await;
                }
            }
        }
    }

    /// Takes a snapshot in each database, and adds the transactions that are running now to it.
    async fn take_snapshots(
        &self,
        opened: Vec<Opened>,
        control: &Session,
    ) -> Result<Vec<Held>, CompareError> {
        let mut held = Vec::new();
        for Opened {
            oid,
            name,
            session,
            sequences,
        } in opened
        {
            match session.into_reader(self.server).await {
                Ok(reader) => held.push(Held {
                    oid,
                    name,
                    reader,
                    sequences,
                }),
                Err(why) => self.skip_database(oid, &name, &why).await,
            }
        }
        let running = "SELECT backend_xid FROM pg_stat_activity WHERE backend_xid IS NOT NULL";
        let running: Vec<u32> = control.query(running).await?.values()?;
        for database in &mut held {
            database.reader.snapshot.add_running(&running);
        }
        Ok(held)
    }

    /// Adds the value that each sequence has after P, for a drill. Skips the sequences that could not be read.
    async fn complete_sequences(&self, database: Held) -> Ready {
        let Held {
            oid,
            name,
            reader,
            sequences,
        } = database;
        let mut readings = Vec::new();
        for SequenceReading { relation, before } in sequences {
            let after = match self.request.purpose {
                Purpose::Drill => {
                    let rows = reader.query(&relation.logged_value_query()).await;
                    rows.and_then(SequenceValue::from_rows)
                        .map(|value| Some(value.logged))
                }
                Purpose::Standby | Purpose::Sequences => Ok(None),
            };
            match (before, after) {
                (Ok(before), Ok(after)) => readings.push(sequence_reading(relation, before, after)),
                (Err(why), _) | (_, Err(why)) => {
                    self.skip(oid, relation.oid, relation.describe("sequence", &name), &why)
                        .await;
                }
            }
        }
        Ready {
            oid,
            name,
            reader,
            sequences: readings,
        }
    }

    /// Connects to the databases of this run, and reads their sequences. Also returns the start of the next database.
    async fn open_databases(
        &self,
        control: &Session,
    ) -> Result<(Vec<Opened>, Option<TablePosition>), CompareError> {
        let quarter_of_free_connections = "SELECT greatest(1, (current_setting('max_connections')::int - count(*)) / 4) \
                     FROM pg_stat_activity WHERE backend_type = 'client backend'";
        let limit = match self.request.purpose {
            Purpose::Drill => MAX_DATABASES.min(control.value(quarter_of_free_connections).await?),
            Purpose::Standby | Purpose::Sequences => 1,
        };
        let mut databases = control.query(DATABASES).await?.read(Database::from_row)?;
        databases.retain(|it| it.oid >= self.request.from.database);
        databases.retain(|it| it.allows_connections || it.name != "template0");
        let mut opened = Vec::new();
        for Database {
            oid,
            name,
            allows_connections,
            ..
        } in databases
        {
            if opened.len() == limit {
                return Ok((opened, Some(start_of(oid))));
            }
            let result = if allows_connections {
                self.open(oid, &name).await
            } else {
                Err(CompareError::NoConnections)
            };
            match result {
                Ok(database) => opened.push(database),
                Err(why) => self.skip_database(oid, &name, &why).await,
            }
        }
        Ok((opened, None))
    }

    async fn open(&self, oid: u32, name: &str) -> Result<Opened, CompareError> {
        let session = self.server.connect_to_read(name).await?;
        let mut sequences = Vec::new();
        let relations = session.query(SEQUENCES).await?.read(Relation::from_row)?;
        for relation in relations {
            let rows = session.query(&relation.logged_value_query()).await;
            let before = rows.and_then(SequenceValue::from_rows);
            sequences.push(SequenceReading { relation, before });
        }
        Ok(Opened {
            oid,
            name: name.to_owned(),
            session,
            sequences,
        })
    }
}

fn sequence_reading(relation: Relation, before: SequenceValue, after: Option<i128>) -> Reading {
    Reading::Sequence {
        relation,
        before: before.logged,
        after,
        last_value: Some(before.last_value),
    }
}

fn start_of(database: u32) -> TablePosition {
    TablePosition {
        database,
        ..TablePosition::default()
    }
}

/// Opens the pin, and returns its transaction ID.
async fn open_pin(session: &Session, control: &Session) -> Result<u32, CompareError> {
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; \
                 SELECT pg_current_xact_id() AS full_xid, pg_current_xact_id()::xid AS xid";
    let pin = session.query(begin).await?.one()?;
    // A snapshot lists the pin only after a later transaction has ended.
    control.query("SELECT pg_current_xact_id()").await?;
    let full_xid: u64 = pin.get("full_xid")?;
    let is_oldest = format!("SELECT pg_snapshot_xmin(pg_current_snapshot()) >= '{full_xid}'");
    let begun = Instant::now();
    while !control.value::<bool>(&is_oldest).await? && begun.elapsed() < SETTLE_TIMEOUT {
        tokio::time::sleep(SETTLE_INTERVAL).await;
    }
    Ok(pin.get("xid")?)
}

/// Returns P. The query's own commit record follows it, so a recovery can stop there before the pin ends.
async fn mark_position(control: &Session, pin: u32) -> Result<Position, CompareError> {
    let mark = "SELECT lsn, ('x' || left(pg_walfile_name(lsn), 8))::bit(32)::bigint AS timeline, \
                pg_current_xact_id() AS xid FROM pg_current_wal_insert_lsn() AS lsn";
    let row = control.query(mark).await?.one()?;
    Ok(Position {
        lsn: row.get("lsn")?,
        end: control.value("SELECT pg_current_wal_insert_lsn()").await?,
        timeline: row.get("timeline")?,
        pin,
    })
}

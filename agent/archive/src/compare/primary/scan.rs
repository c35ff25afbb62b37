//! The last step of the primary in a comparison with a replica: sends a digest of each range of table blocks, until the
//! time budget is used up.
//!
//! A scan nests three loops: databases, tables and block ranges. Each handles at least one item, so that every
//! comparison makes progress. It then reports where the next comparison must continue.

use super::{Ready, Run, STANDBY_GRACE, start_of};
use crate::compare::CompareError;
use crate::compare::messages::{Purpose, Reading};
use crate::compare::server::{Reader, Session};
use crate::compare::tables::{Blocks, Relation, TABLES, Table};
use agent_core::cluster::TablePosition;
use std::time::Instant;

/// The blocks that one query reads, which is 16 MiB by default.
const RANGE_BLOCKS: u32 = 2048;

/// How far a database or a table was read.
enum Progress {
    Complete,
    /// The next comparison continues at this position.
    StoppedAt(TablePosition),
}

/// The reading of tables in one comparison.
pub(super) struct Scan<'a> {
    run: &'a Run<'a>,
    /// The ID of the transaction that keeps the snapshots' row versions from being removed.
    pin: u32,
    deadline: Instant,
}

impl<'a> Scan<'a> {
    /// Starts the time budget.
    pub(super) fn start(run: &'a Run<'a>, pin: u32) -> Scan<'a> {
        Scan {
            run,
            pin,
            deadline: Instant::now() + run.request.budget,
        }
    }

    fn is_out_of_time(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Reads the tables, and sends the last message. `next` is the position after `databases`. For a standby, the
    /// snapshot is then kept until the grace period ends.
    pub(super) async fn read_databases(
        &self,
        databases: Vec<Ready>,
        mut next: Option<TablePosition>,
        control: &Session,
    ) -> Result<(), CompareError> {
        let mut reader_for_standby = None;
        for (index, database) in databases.into_iter().enumerate() {
            let Ready {
                oid,
                name,
                reader,
                sequences,
            } = database;
            if index > 0 && self.is_out_of_time() {
                next = Some(start_of(oid));
                break;
            }
            let progress = self.read_database(oid, &name, &reader, sequences).await;
            // Dropping a reader releases its snapshot.
            reader_for_standby = (self.run.request.purpose == Purpose::Standby).then_some(reader);
            match progress {
                Ok(Progress::Complete) => {}
                Ok(Progress::StoppedAt(at)) => {
                    next = Some(at);
                    break;
                }
                Err(why) => self.run.skip_database(oid, &name, &why).await,
            }
        }
        // A shutdown ends every session. The tables that it has interrupted must not count as skipped in the rotation.
        control.query("SELECT").await?;
        self.run.send(Reading::Finished { next }).await;
        if reader_for_standby.is_some() {
            tokio::time::sleep_until((self.deadline + STANDBY_GRACE).into()).await;
        }
        Ok(())
    }

    /// Sends the database's snapshot and sequences, and then reads its tables.
    async fn read_database(
        &self,
        database: u32,
        name: &str,
        reader: &Reader,
        sequences: Vec<Reading>,
    ) -> Result<Progress, CompareError> {
        let from = self.run.request.from.max(start_of(database));
        // This query also proves that the snapshot was still held after the WAL position that the replica must reach.
        let mut relations = reader.query(TABLES).await?.read(Relation::from_row)?;
        relations.retain(|relation| relation.oid >= from.table);
        let announcement = Reading::Database {
            oid: database,
            name: name.to_owned(),
            snapshot: reader.snapshot.clone(),
            pin: self.pin,
        };
        self.run.send(announcement).await;
        for sequence in sequences {
            self.run.send(sequence).await;
        }

        for (index, relation) in relations.into_iter().enumerate() {
            // The previous comparison may have stopped within this table.
            let at = from.max(start_of_table(database, relation.oid));
            if index > 0 && self.is_out_of_time() {
                return Ok(Progress::StoppedAt(at));
            }
            let object = relation.describe("table", name);
            match self.read_table(reader, relation, at).await {
                Ok(Progress::Complete) => {}
                Ok(Progress::StoppedAt(next)) => return Ok(Progress::StoppedAt(next)),
                Err(why) => {
                    self.run.skip(database, at.table, object, &why).await;
                    // Without the snapshot, the remaining tables are left to the next comparison.
                    if has_lost_snapshot(reader).await {
                        let next_table = start_of_table(database, at.table.saturating_add(1));
                        return Ok(Progress::StoppedAt(next_table));
                    }
                }
            }
        }
        Ok(Progress::Complete)
    }

    /// Sends the digests of a table's ranges, beginning with the block in `at`.
    async fn read_table(
        &self,
        reader: &Reader,
        relation: Relation,
        mut at: TablePosition,
    ) -> Result<Progress, CompareError> {
        let (table, block_count) = Table::load(reader, relation).await?;
        loop {
            // The last range has no end.
            let end = at
                .block
                .checked_add(RANGE_BLOCKS)
                .filter(|end| *end < block_count);
            let blocks = Blocks { first: at.block, end };
            let range = read_range(reader, &table, blocks).await?;
            self.run.send(range).await;
            let Some(end) = end else {
                return Ok(Progress::Complete);
            };
            at.block = end;
            if self.is_out_of_time() {
                return Ok(Progress::StoppedAt(at));
            }
        }
    }
}

/// A change of the table's definition takes precedence over an error of the digest.
async fn read_range(reader: &Reader, table: &Table, blocks: Blocks) -> Result<Reading, CompareError> {
    let digest = table.digest(reader, blocks).await;
    if table.relation.is_redefined(reader).await? {
        return Err(CompareError::Redefined);
    }
    Ok(Reading::Range {
        digest: digest?,
        names_changed: table.names_changed(reader).await?,
        table: table.clone(),
        blocks,
    })
}

fn start_of_table(database: u32, table: u32) -> TablePosition {
    TablePosition {
        database,
        table,
        block: 0,
    }
}

/// The watchdog terminates a session whose snapshot blocks another process. Even an empty query then fails.
async fn has_lost_snapshot(reader: &Reader) -> bool {
    reader.query("SELECT").await.is_err()
}

//! The replica's part of a comparison with the primary (see the parent module). The replica is a standby or a restored
//! backup. It repeats each `Reading` of the primary, and records whether the result is equal.
//!
//! Tables are read with the primary's snapshot. Sequences ignore snapshots, so one that seems to differ stays *open*
//! until further readings on the primary confirm the difference.

mod sequences;

use super::CompareError;
use super::indexes::{self, Extensions};
use super::messages::Reading;
use super::report::Findings;
use super::server::{Reader, Server};
use super::snapshot::Snapshot;
use super::tables::{Blocks, Digest, Relation, Table};
use crate::Archive;
use agent_core::cluster::TablePosition;
use sequences::{OpenSequence, PrimaryValues};
use std::time::Instant;

/// The result for one object, unless it could not be compared.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Equal,
    Different(String),
}

struct Database {
    oid: u32,
    name: String,
    reader: Reader,
}

impl Database {
    fn position(&self, relation: &Relation, block: u32) -> TablePosition {
        TablePosition {
            database: self.oid,
            table: relation.oid,
            block,
        }
    }
}

/// A table that was read to its end, and whose indexes are still to be checked.
pub(super) struct EqualTable {
    pub database: String,
    pub relation: Relation,
    /// The position of its last range.
    pub at: TablePosition,
}

pub(crate) struct Replica {
    server: Server,
    /// `None` if the current database cannot be read.
    database: Option<Database>,
    /// The OID of a table that has a result, so that its remaining ranges are ignored.
    abandoned: Option<u32>,
    open_sequences: Vec<OpenSequence>,
    equal_tables: Vec<EqualTable>,
    pub findings: Findings,
}

impl Replica {
    pub(crate) fn new(server: Server, findings: Findings) -> Replica {
        Replica {
            server,
            database: None,
            abandoned: None,
            open_sequences: Vec::new(),
            equal_tables: Vec::new(),
            findings,
        }
    }

    /// Repeats a reading. The server must have replayed to the primary's position.
    pub(crate) async fn compare(&mut self, archive: &Archive, reading: Reading) {
        // A database's sequences arrive together, so any other reading follows the last of them.
        if !matches!(reading, Reading::Sequence { .. }) {
            self.settle_sequences(archive).await;
        }
        match reading {
            Reading::Position(position) => self.findings.lsn = Some(position.lsn),
            Reading::Database {
                oid,
                name,
                snapshot,
                pin,
            } => self.enter_database(oid, name, &snapshot, pin).await,
            Reading::Sequence {
                relation,
                before,
                after,
                last_value,
            } => {
                let primary = PrimaryValues {
                    before,
                    after,
                    last_value,
                };
                self.compare_sequence(relation, primary).await;
            }
            Reading::Range {
                table,
                blocks,
                digest,
                names_changed,
            } => {
                self.compare_range(table, blocks, &digest, names_changed).await;
            }
            Reading::NotCompared { at, text } => self.findings.not_compared.push((at, text)),
            Reading::Finished { next } => {
                self.database = None;
                self.findings.next = next;
            }
        }
    }

    /// Opens the database that the following readings belong to, with the primary's snapshot. `pin` is the ID of
    /// the primary's transaction that keeps the snapshot's row versions from being removed.
    async fn enter_database(&mut self, oid: u32, name: String, snapshot: &Snapshot, pin: u32) {
        self.database = None;
        self.abandoned = None;
        match self.server.import(&name, snapshot, pin).await {
            Ok(reader) => self.database = Some(Database { oid, name, reader }),
            Err(why) => {
                let at = TablePosition {
                    database: oid,
                    ..TablePosition::default()
                };
                let text = format!("database \"{name}\": {why}");
                self.findings.not_compared.push((at, text));
            }
        }
    }

    /// Records anything but equality, and returns whether the object is equal.
    fn record(&mut self, at: TablePosition, object: &str, result: Result<Verdict, CompareError>) -> bool {
        match result {
            Ok(Verdict::Equal) => return true,
            Ok(Verdict::Different(how)) => self.findings.differences.push((at, format!("{object}: {how}"))),
            Err(why) => self.findings.not_compared.push((at, format!("{object}: {why}"))),
        }
        false
    }

    /// Compares one range of a table. The table counts as equal once its last range, which has no end, is equal.
    async fn compare_range(&mut self, table: Table, blocks: Blocks, expected: &Digest, names_changed: bool) {
        if self.abandoned == Some(table.relation.oid) {
            return;
        }
        let Some(database) = &self.database else {
            return;
        };
        let result = judge_range(&database.reader, &table, blocks, expected, names_changed).await;
        let at = database.position(&table.relation, blocks.first);
        let name = database.name.clone();
        if !self.record(at, &table.relation.describe("table", &name), result) {
            self.abandoned = Some(at.table);
            return;
        }
        self.findings.rows += expected.rows;
        if blocks.end.is_none() {
            self.findings.tables += 1;
            self.equal_tables.push(EqualTable {
                database: name,
                relation: table.relation,
                at,
            });
        }
    }

    /// Checks the indexes of the equal tables of a standby, with the extension that its databases already have.
    pub(super) async fn check_standby_indexes(&mut self, deadline: Instant) {
        let tables = std::mem::take(&mut self.equal_tables);
        let extensions = Extensions::Existing { deadline };
        indexes::check(&self.server, &tables, extensions, &mut self.findings).await;
    }

    /// Checks the indexes and visibility maps of the equal tables of a restored backup, after its promotion.
    pub(crate) async fn check_restored_indexes(mut self) -> Findings {
        indexes::check(
            &self.server,
            &self.equal_tables,
            Extensions::Install,
            &mut self.findings,
        )
        .await;
        self.findings
    }
}

/// Compares a range of blocks with the primary's digest. `names_changed` means that DDL on the primary may have changed
/// how the table's values are printed.
async fn judge_range(
    reader: &Reader,
    table: &Table,
    blocks: Blocks,
    expected: &Digest,
    names_changed: bool,
) -> Result<Verdict, CompareError> {
    let found = table.digest(reader, blocks).await;
    if table.relation.is_redefined(reader).await? {
        return Err(CompareError::Redefined);
    }
    let found = match found {
        Ok(found) => found,
        Err(error) => return judge_error(error),
    };
    if found == *expected {
        Ok(Verdict::Equal)
    } else if found.filenode != expected.filenode {
        // Rewriting `pg_class` leaves no other trace. A wrong file name is found in the rows of that catalog.
        Err(CompareError::Redefined)
    } else if found.rows != expected.rows {
        Ok(Verdict::Different(format!(
            "{} rows instead of {} in the range that begins at block {}",
            found.rows, expected.rows, blocks.first
        )))
    } else if names_changed || table.names_changed(reader).await? {
        Err(CompareError::NamesChanged)
    } else {
        Ok(Verdict::Different(format!(
            "other row contents in the range that begins at block {}",
            blocks.first
        )))
    }
}

/// Judges the failure of a query that succeeded on the primary.
fn judge_error(error: CompareError) -> Result<Verdict, CompareError> {
    if error.is_damage() {
        Ok(Verdict::Different(error.to_string()))
    } else {
        Err(error)
    }
}

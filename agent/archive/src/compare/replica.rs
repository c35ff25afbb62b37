//! The replica's part of a comparison with the primary (see the parent module). The replica is a standby or a restored
//! backup. It repeats each `Reading` of the primary, and records whether the result is equal.
//!
//! Tables are read with the primary's snapshot. Sequences ignore snapshots, so one that seems to differ stays *open*
//! until further readings on the primary confirm the difference.

use super::CompareError;
use super::indexes::{self, Extensions};
use super::primary::{Purpose, Reading, Request};
use super::remote::Readings;
use super::report::Findings;
use super::server::{Reader, Server};
use super::snapshot::Snapshot;
use super::tables::{Blocks, Digest, Relation, SequenceValue, Table};
use crate::Archive;
use agent_core::cluster::TablePosition;
use std::time::{Duration, Instant};

/// A sequence that cycles or is reset can have one value before and after another. So it differs only if the primary's
/// stays unused in this many further readings.
const SEQUENCE_READINGS: u32 = 8;
const SEQUENCE_INTERVAL: Duration = Duration::from_millis(230);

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

/// The primary's values of a sequence. A *logged* value is the last one that the WAL covers, so it is the same on every
/// server that has replayed to the same position.
#[derive(Clone, Copy)]
struct PrimaryValues {
    /// The logged value before the replica's position.
    before: i128,
    /// The logged value after that position, if the replica has stopped there.
    after: Option<i128>,
    /// The value that the primary had last returned at the time of `before`.
    last_value: Option<i128>,
}

/// A sequence whose value on the replica is not known to be right.
struct OpenSequence {
    at: TablePosition,
    /// Names the sequence in messages.
    object: String,
    relation: Relation,
    primary: PrimaryValues,
    /// The replica's logged value.
    found: i128,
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

    fn record_sequence(&mut self, at: TablePosition, object: &str, result: Result<Verdict, CompareError>) {
        if self.record(at, object, result) {
            self.findings.sequences += 1;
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

    /// Records the result for a sequence, or leaves it open if it seems to differ.
    async fn compare_sequence(&mut self, relation: Relation, primary: PrimaryValues) {
        let Some(database) = &self.database else {
            return;
        };
        let at = database.position(&relation, 0);
        let object = relation.describe("sequence", &database.name);
        let found = database.reader.query(&relation.logged_value_query()).await;
        let found = found.and_then(SequenceValue::from_rows).map(|value| value.logged);
        let found = match (relation.is_redefined(&database.reader).await, found) {
            (Ok(false), Ok(found)) => found,
            (Ok(false), Err(error)) => return self.record_sequence(at, &object, judge_error(error)),
            (Ok(true), _) => return self.record_sequence(at, &object, Err(CompareError::Redefined)),
            (Err(why), _) => return self.record_sequence(at, &object, Err(why)),
        };
        match judge_sequence(primary.before, found, primary.after.unwrap_or(primary.before)) {
            Ok(Verdict::Different(_)) => self.open_sequences.push(OpenSequence {
                at,
                object,
                relation,
                primary,
                found,
            }),
            result => self.record_sequence(at, &object, result),
        }
    }

    /// Reads the open sequences on the primary until each is right, has been used, or is confirmed to differ.
    async fn settle_sequences(&mut self, archive: &Archive) {
        for readings_left in (0..SEQUENCE_READINGS).rev() {
            let Some(from) = self.open_sequences.first().map(|open| open.at) else {
                return;
            };
            let later = read_primary_sequences(archive, from).await;
            for open in std::mem::take(&mut self.open_sequences) {
                let result = match &later {
                    Ok(later) => open.judge(later),
                    Err(_) => Err(CompareError::NoReply),
                };
                match result {
                    Ok(Verdict::Different(_)) if readings_left > 0 => self.open_sequences.push(open),
                    result => self.record_sequence(open.at, &open.object, result),
                }
            }
            if !self.open_sequences.is_empty() {
                tokio::time::sleep(SEQUENCE_INTERVAL).await;
            }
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

impl OpenSequence {
    /// Judges the sequence by the primary's `later` readings.
    fn judge(&self, later: &[Reading]) -> Result<Verdict, CompareError> {
        let reading = later.iter().find_map(|reading| match reading {
            Reading::Sequence {
                relation,
                before,
                last_value,
                ..
            } if *relation == self.relation => Some((*before, *last_value)),
            _ => None,
        });
        let (logged_now, last_value_now) = reading.ok_or(CompareError::Redefined)?;
        let PrimaryValues {
            before,
            after,
            last_value,
        } = self.primary;
        let was_used_since = logged_now != before || last_value_now != last_value;
        match judge_sequence(before, self.found, after.unwrap_or(logged_now))? {
            Verdict::Different(_) if was_used_since => Err(CompareError::SequenceMoved),
            verdict => Ok(verdict),
        }
    }
}

/// Reads the sequences of the database at `from` on the primary again.
async fn read_primary_sequences(
    archive: &Archive,
    from: TablePosition,
) -> Result<Vec<Reading>, CompareError> {
    let request = Request {
        purpose: Purpose::Sequences,
        from,
        budget: Duration::ZERO,
    };
    Readings::request(archive, request).await?.collect().await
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

/// Judges the replica's value of a sequence by the primary's values before and after the replica's position.
fn judge_sequence(before: i128, found: i128, after: i128) -> Result<Verdict, CompareError> {
    if (before.min(after)..=before.max(after)).contains(&found) {
        Ok(Verdict::Equal)
    } else if before == after {
        Ok(Verdict::Different(format!(
            "logged value {found} instead of {before}"
        )))
    } else {
        Err(CompareError::SequenceMoved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_differs_only_if_it_stood_still_on_the_primary() {
        for (before, found, after) in [(33, 33, 33), (33, 66, 99), (33, 99, 99), (-33, -66, -99)] {
            assert_eq!(judge_sequence(before, found, after).ok(), Some(Verdict::Equal));
        }
        for found in [1, 66] {
            assert!(matches!(judge_sequence(33, found, 33), Ok(Verdict::Different(_))));
        }
        assert!(matches!(
            judge_sequence(33, 1, 66),
            Err(CompareError::SequenceMoved)
        ));
    }
}

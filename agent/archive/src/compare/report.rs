//! Reports the findings of one comparison of a backup or a standby with the primary.
//!
//! A comparison covers only a range of the tables, and the next one continues after it. A full pass over all tables is a
//! rotation. The caller gets a `Comparison`. The cluster state gets a `ComparisonRecord`, which holds the progress of the
//! rotation and the differences that are not known to be repaired.

use super::CompareError;
use crate::Archive;
use crate::differences::Differences;
use agent_core::api_states::ComparisonOutcome;
use agent_core::cluster::{
    COMPARISON_LEVEL, ClusterState, Command, ComparisonRecord, DataDifference, JobCommand, Rotation,
    TablePosition,
};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;
use agent_ports::Consensus;
use agent_ports::wall_time::stamp;
use pg_formats::Lsn;
use proto::archive::Comparison;
use std::time::Duration;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A change of primary can interrupt the proposal, and a difference must not be lost.
const PROPOSAL_ATTEMPTS: u32 = 6;
const MAX_DIFFERENCES: usize = 20;
const MAX_NOT_COMPARED: usize = 100;
/// The number of differences that the summary names.
const NAMED_DIFFERENCES: usize = 3;

pub(crate) fn is_different(comparison: &Comparison) -> bool {
    ComparisonOutcome::from_name(&comparison.outcome) == Some(ComparisonOutcome::Different)
}

/// What was compared with the primary.
pub(crate) enum Subject {
    /// `chain` is the full backup that the backup `id` is based on, or `id` itself.
    Backup {
        id: String,
        chain: String,
    },
    Standby {
        node: NodeId,
        name: String,
    },
}

impl Subject {
    fn standby(&self) -> Option<NodeId> {
        match self {
            Subject::Backup { .. } => None,
            Subject::Standby { node, .. } => Some(*node),
        }
    }

    fn chain(&self) -> Option<&String> {
        match self {
            Subject::Backup { chain, .. } => Some(chain),
            Subject::Standby { .. } => None,
        }
    }

    fn name(&self) -> String {
        match self {
            Subject::Backup { id, .. } => format!("backup {id}"),
            Subject::Standby { name, .. } => format!("node {name}"),
        }
    }

    fn as_difference(&self) -> Differences {
        let mut differences = Differences::default();
        match self {
            Subject::Backup { chain, .. } => differences.chains.extend([chain.clone()]),
            Subject::Standby { name, .. } => differences.nodes.extend([name.clone()]),
        }
        differences
    }

    fn last_record<'a>(&self, state: &'a ClusterState) -> Option<&'a ComparisonRecord> {
        state
            .jobs
            .comparisons
            .iter()
            .find(|it| it.standby == self.standby())
    }
}

/// The findings of one comparison, which covers the positions from `from` to before `next`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Findings {
    began: WallTime,
    pub from: TablePosition,
    /// `None` at the end of the rotation.
    pub next: Option<TablePosition>,
    pub lsn: Option<Lsn>,
    /// The numbers of equal objects.
    pub tables: u64,
    pub rows: u64,
    pub sequences: u64,
    pub indexes: u64,
    pub unchecked_indexes: u64,
    pub differences: Vec<(TablePosition, String)>,
    pub not_compared: Vec<(TablePosition, String)>,
}

/// The values of the fields with the same names in a `Comparison`.
struct Conclusion {
    outcome: ComparisonOutcome,
    summary: String,
}

impl Findings {
    /// Returns empty findings at the position where the subject's last comparison ended.
    pub(crate) fn continuing(state: &ClusterState, subject: &Subject) -> Findings {
        let from = subject.last_record(state).map(|it| it.next).unwrap_or_default();
        Findings {
            began: stamp(),
            from,
            next: Some(from),
            ..Findings::default()
        }
    }

    /// Marks empty findings as those of a comparison that could not run.
    pub(crate) fn failed(mut self, why: &CompareError) -> Findings {
        self.not_compared.push((self.from, format!("all tables: {why}")));
        self
    }

    /// Returns whether this comparison has checked the object at `at`.
    fn covers(&self, at: TablePosition) -> bool {
        let is_skipped = |(skipped, _): &(TablePosition, String)| {
            let is_whole_database = skipped.table == 0;
            skipped.database == at.database && (is_whole_database || skipped.table == at.table)
        };
        let is_in_range = self.from <= at && self.next.is_none_or(|next| at < next);
        is_in_range && !self.not_compared.iter().any(is_skipped)
    }

    /// Returns whether this comparison shows that an earlier difference is gone. Replay can overwrite a wrong page of a
    /// backup, but a restore to an earlier time remains wrong. So only another chain repairs a backup.
    fn shows_repair_of(&self, earlier: &DataDifference, subject: &Subject) -> bool {
        let is_same_chain = earlier.chain.is_some() && earlier.chain.as_ref() == subject.chain();
        !is_same_chain && self.covers(earlier.at)
    }

    fn has_difference_in_table(&self, table: TablePosition) -> bool {
        self.differences
            .iter()
            .any(|(at, _)| at.database == table.database && at.table == table.table)
    }

    /// Returns the new differences, then the earlier ones that are neither repaired nor found again.
    fn open_differences(
        &self,
        subject: &Subject,
        previous: Option<&ComparisonRecord>,
    ) -> Vec<DataDifference> {
        let found = self.differences.iter().map(|(at, text)| DataDifference {
            at: *at,
            chain: subject.chain().cloned(),
            text: text.clone(),
        });
        let earlier = previous
            .iter()
            .flat_map(|it| &it.differences)
            .filter(|old| !self.shows_repair_of(old, subject) && !self.has_difference_in_table(old.at));
        found.chain(earlier.cloned()).take(MAX_DIFFERENCES).collect()
    }

    fn conclude(
        &self,
        subject: &Subject,
        previous: Option<&ComparisonRecord>,
    ) -> (Comparison, ComparisonRecord) {
        let open = self.open_differences(subject, previous);
        let comparison = self.to_comparison(subject, &open);
        let record = self.to_record(subject, previous, open, comparison.summary.clone());
        (comparison, record)
    }

    /// Builds the result for the caller, which lists only the open differences of the subject's own backup chain.
    fn to_comparison(&self, subject: &Subject, open: &[DataDifference]) -> Comparison {
        let own = open.iter().filter(|it| it.chain.as_ref() == subject.chain());
        let differences: Vec<String> = own.map(|it| it.text.clone()).collect();
        let Conclusion { outcome, mut summary } = self.summarize(subject, &differences);
        if differences.is_empty() && !open.is_empty() {
            summary.push_str("; the tables in which an earlier backup differed are still to be compared");
        }
        let not_compared = self.not_compared.iter().take(MAX_NOT_COMPARED);
        Comparison {
            outcome: outcome.name().to_owned(),
            summary,
            lsn: self.lsn.map(|lsn| lsn.to_string()).unwrap_or_default(),
            tables: self.tables,
            rows: self.rows,
            sequences: self.sequences,
            indexes: self.indexes,
            unchecked_indexes: self.unchecked_indexes,
            differences,
            not_compared: not_compared.map(|(_, text)| text.clone()).collect(),
            ends_rotation: self.next.is_none(),
        }
    }

    /// Builds the record that replaces `previous` in the cluster state.
    fn to_record(
        &self,
        subject: &Subject,
        previous: Option<&ComparisonRecord>,
        open: Vec<DataDifference>,
        summary: String,
    ) -> ComparisonRecord {
        let mut record = ComparisonRecord {
            standby: subject.standby(),
            ended: self.began,
            summary,
            next: self.from,
            rotation: previous.and_then(|it| it.rotation),
            completed: previous.and_then(|it| it.completed).filter(|_| open.is_empty()),
            differences: open,
        };
        // The rotation stays where a difference was found, so that the next comparison checks the repair.
        if self.differences.is_empty() && self.next != Some(self.from) {
            self.advance_rotation(&mut record);
        }
        record
    }

    /// Moves the record past the compared range, which may begin a rotation, complete one, or both.
    fn advance_rotation(&self, record: &mut ComparisonRecord) {
        if self.from == TablePosition::default() {
            record.rotation = Some(Rotation {
                began: self.began,
                not_compared: 0,
            });
        }
        if let Some(rotation) = &mut record.rotation {
            rotation.not_compared += self.not_compared.len() as u64;
        }
        record.next = self.next.unwrap_or_default();
        if self.next.is_none() {
            record.completed = record.rotation.take().filter(|_| record.differences.is_empty());
        }
    }

    fn summarize(&self, subject: &Subject, differences: &[String]) -> Conclusion {
        let name = subject.name();
        if !differences.is_empty() {
            return Conclusion {
                outcome: ComparisonOutcome::Different,
                summary: describe_differences(&name, differences),
            };
        }
        match self.lsn {
            Some(lsn) if self.tables > 0 || self.rows > 0 => Conclusion {
                outcome: ComparisonOutcome::Equal,
                summary: self.describe_equal(&name, lsn),
            },
            _ => Conclusion {
                outcome: ComparisonOutcome::NotCompared,
                summary: self.describe_not_compared(&name),
            },
        }
    }

    fn describe_not_compared(&self, name: &str) -> String {
        let first = self.not_compared.first();
        let why = first.map_or("no table was read", |(_, text)| text.as_str());
        format!("{name} was not compared with the primary: {why}")
    }

    fn describe_equal(&self, name: &str, lsn: Lsn) -> String {
        let mut parts = vec![format!(
            "{name} equals the primary at {lsn} in {} tables ({} rows), {} sequences and {} indexes",
            self.tables, self.rows, self.sequences, self.indexes
        )];
        if self.unchecked_indexes > 0 {
            parts.push(format!("indexes without a check: {}", self.unchecked_indexes));
        }
        if let Some((_, first)) = self.not_compared.first() {
            parts.push(format!(
                "objects not compared: {}, such as {first}",
                self.not_compared.len()
            ));
        }
        if self.next.is_some() {
            parts.push("the next comparison continues with the remaining tables".to_owned());
        }
        parts.join("; ")
    }

    /// Records the findings in the cluster state, if all agents support that, and returns the result.
    pub(crate) async fn publish(
        self,
        archive: &Archive,
        consensus: &dyn Consensus,
        subject: &Subject,
    ) -> Comparison {
        let state = consensus.state();
        let (comparison, mut record) = self.conclude(subject, subject.last_record(&state));
        record.ended = stamp();
        // Mark the backups before the proposal, so that no node is built from them in between.
        let differences = match is_different(&comparison) {
            true => subject.as_difference(),
            false => Differences::default(),
        };
        differences.mark_backups(archive).await;
        if state.level >= COMPARISON_LEVEL {
            propose_record(consensus, record).await;
        }
        comparison
    }
}

fn describe_differences(name: &str, differences: &[String]) -> String {
    let mut named: Vec<&str> = differences
        .iter()
        .take(NAMED_DIFFERENCES)
        .map(String::as_str)
        .collect();
    if differences.len() > NAMED_DIFFERENCES {
        named.push("and more");
    }
    format!("{name} differs from the primary: {}", named.join("; "))
}

async fn propose_record(consensus: &dyn Consensus, record: ComparisonRecord) {
    let command = Command::Job(Box::new(JobCommand::Compared { record }));
    for _ in 0..PROPOSAL_ATTEMPTS {
        match consensus.propose(command.clone(), PROPOSAL_TIMEOUT).await {
            Ok(_) => break,
            Err(error) => tracing::warn!(%error, "could not report the comparison's result to the cluster"),
        }
        tokio::time::sleep(PROPOSAL_TIMEOUT / 5).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: TablePosition = TablePosition {
        database: 0,
        table: 0,
        block: 0,
    };

    fn at(table: u32) -> TablePosition {
        TablePosition {
            database: 5,
            table,
            block: 0,
        }
    }

    fn backup(chain: &str) -> Subject {
        Subject::Backup {
            id: "b".to_owned(),
            chain: chain.to_owned(),
        }
    }

    fn equal(began: u64, from: TablePosition, next: Option<TablePosition>) -> Findings {
        Findings {
            began: WallTime(began),
            from,
            next,
            lsn: Some(Lsn(1)),
            tables: 1,
            ..Findings::default()
        }
    }

    #[test]
    fn a_rotation_is_as_old_as_its_first_part_and_counts_what_it_skipped() {
        let subject = backup("full");
        let mut first = equal(1, START, Some(at(20)));
        first.not_compared.push((at(10), "table".to_owned()));
        let (_, first) = first.conclude(&subject, None);
        assert_eq!((first.next, first.completed), (at(20), None));

        let failed = Findings {
            from: at(20),
            next: Some(at(20)),
            ..Findings::default()
        };
        let (result, unchanged) = failed
            .failed(&CompareError::NoPrimary)
            .conclude(&subject, Some(&first));
        assert_eq!(result.outcome, "not-compared");
        assert_eq!((unchanged.next, unchanged.rotation), (first.next, first.rotation));

        let (result, last) = equal(3, at(20), None).conclude(&subject, Some(&unchanged));
        let expected = Rotation {
            began: WallTime(1),
            not_compared: 1,
        };
        assert_eq!(
            (result.outcome.as_str(), last.next, last.completed),
            ("equal", START, Some(expected))
        );
    }

    #[test]
    fn a_difference_remains_until_another_chain_is_equal_there() {
        let (_, passed) = equal(1, START, None).conclude(&backup("bad"), None);
        let mut wrong = equal(2, START, None);
        wrong.differences.push((at(10), "table \"orders\"".to_owned()));
        let (result, record) = wrong.conclude(&backup("bad"), Some(&passed));
        assert!(
            is_different(&result) && result.summary.contains("orders"),
            "{result:?}"
        );
        assert_eq!((record.next, record.completed), (START, None));

        let after = |findings: Findings, chain| {
            let (result, record) = findings.conclude(&backup(chain), Some(&record));
            (
                is_different(&result),
                record.differences.len(),
                record.completed.is_some(),
            )
        };
        assert_eq!(after(equal(3, START, None), "bad"), (true, 1, false));
        assert_eq!(after(equal(3, START, Some(at(10))), "new"), (false, 1, false));
        for skipped in [at(10), at(0)] {
            let mut findings = equal(3, START, None);
            findings.not_compared.push((skipped, String::new()));
            assert_eq!(after(findings, "new"), (false, 1, false));
        }
        assert_eq!(after(equal(3, START, None), "new"), (false, 0, true));
    }
}

//! Lists the requests for a history, each with the rows that it must give. Nothing here reads WAL or asks pgctl.

use super::history::{Backup, Branch, Commit, History};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Destination {
    Preview,
    Directory,
    Delta,
    Table,
    File,
    Clone,
    InPlace,
    Step,
}

impl Destination {
    pub const ALL: [Destination; 8] = [
        Destination::Preview,
        Destination::Directory,
        Destination::Delta,
        Destination::Table,
        Destination::File,
        Destination::Clone,
        Destination::InPlace,
        Destination::Step,
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Verdict {
    Possible,
    /// The answer depends on what the model does not know, such as the end of a standby's backup.
    Undecided,
    Impossible,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Latest,
    Immediate,
    Time,
    Lsn,
    Xid,
    Name,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Timeline {
    Default,
    Own,
    Unknown,
}

/// The number of options that are combined, and a bound for the values of each.
const FACTORS: usize = 7;
const VALUES: usize = 8;

#[derive(Debug, Clone)]
pub struct Request {
    pub destination: Destination,
    /// An index into the history's repositories.
    pub repository: Option<usize>,
    pub options: Vec<String>,
    pub verdict: Verdict,
    pub rows: Vec<usize>,
    factors: [usize; FACTORS],
}

/// Omits the options, whose times and IDs differ between two runs of one seed.
impl std::hash::Hash for Request {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (self.factors, &self.rows, self.verdict).hash(state);
    }
}

/// A target, and the options that select among the candidates for it.
#[derive(Clone, Copy)]
struct Choice<'a> {
    kind: Kind,
    /// `None` for a target that has never existed, if the kind needs one.
    commit: Option<&'a Commit>,
    is_exclusive: bool,
    backup: Option<&'a Backup>,
    timeline: Timeline,
}

impl Choice<'_> {
    fn options(&self) -> Vec<String> {
        let value = |of: fn(&Commit) -> String, never: &str| self.commit.map_or_else(|| never.to_owned(), of);
        let target = match self.kind {
            Kind::Latest => None,
            Kind::Immediate => Some("--to-immediate".to_owned()),
            Kind::Time => Some(format!(
                "--to-time={}",
                value(|it| it.time.clone(), "2200-01-01 00:00:00+00")
            )),
            Kind::Lsn => Some(format!("--to-lsn={}", value(|it| it.lsn.clone(), "F/0"))),
            Kind::Xid => Some(format!("--to-xid={}", value(|it| it.xid.clone(), "900000"))),
            Kind::Name => Some(format!(
                "--to-name={}",
                value(|it| format!("after_{}", it.row), "never")
            )),
        };
        let timeline = match self.timeline {
            Timeline::Default => None,
            Timeline::Own => self.commit.map(|it| it.timeline),
            Timeline::Unknown => Some(777),
        };
        let options = [
            target,
            self.is_exclusive.then(|| "--exclusive".to_owned()),
            self.backup.map(|it| format!("--backup={}", it.id)),
            timeline.map(|it| format!("--timeline={it}")),
        ];
        options.into_iter().flatten().collect()
    }

    /// Returns the rows up to the target, including its own commit. `None` if the model does not define them.
    fn rows(&self, history: &History) -> Option<Vec<usize>> {
        let is_on_other_branch = |commit: &Commit| {
            let branches = [commit.branch, self.backup.map_or(Branch::Common, |it| it.branch)];
            branches.contains(&Branch::Abandoned) && branches.contains(&Branch::Current)
        };
        match (self.kind, self.commit) {
            (Kind::Latest, _) if self.backup.is_some_and(|it| it.branch == Branch::Abandoned) => None,
            (Kind::Latest, _) => Some(history.rows.clone()),
            (Kind::Immediate, _) => Some(self.backup.filter(|it| it.is_from_primary)?.rows.clone()),
            // The backup's branch uses the same numbers for other commits.
            (Kind::Lsn | Kind::Xid, Some(commit)) if is_on_other_branch(commit) => None,
            (_, Some(commit)) => Some([&commit.rows_before[..], &[commit.row]].concat()),
            (_, None) => Some(Vec::new()),
        }
    }

    fn verdict(&self, history: &History, rows: &[usize], repository: Option<usize>) -> Verdict {
        let precedes = |backup: &Backup| {
            rows.starts_with(&backup.rows) && (self.commit.is_none() || rows.len() > backup.rows.len())
        };
        let mut usable = Vec::from_iter(history.backups.iter().filter(|it| precedes(it)));
        usable.retain(|it| self.backup.is_none_or(|named| named.id == it.id));
        let is_ambiguous = matches!(self.kind, Kind::Lsn | Kind::Xid)
            && self.timeline == Timeline::Default
            && self.commit.is_some_and(|it| it.branch != Branch::Common);
        let is_abandoned = self.commit.is_some_and(|it| it.branch == Branch::Abandoned);
        let may_have_expired =
            repository == Some(0) && (is_abandoned || !usable.iter().any(|it| it.starts_window));
        // A time stands for the moment before the next commit, and a backup may have ended by then.
        let is_before_next_commit =
            |it: &Backup| matches!(self.kind, Kind::Time) && !self.is_exclusive && it.rows == rows;
        let is_too_early = usable.is_empty()
            && match self.backup {
                Some(named) => named.is_from_primary && !is_before_next_commit(named),
                None => !history.backups.iter().any(is_before_next_commit),
            };
        if self.timeline == Timeline::Unknown || rows.is_empty() || is_too_early {
            Verdict::Impossible
        } else if usable.is_empty() || is_ambiguous || may_have_expired {
            Verdict::Undecided
        } else {
            Verdict::Possible
        }
    }

    /// Returns whether the command for `destination` has these options.
    fn suits(&self, destination: Destination, repository: Option<usize>) -> bool {
        match destination {
            Destination::Preview => !self.is_exclusive && repository != Some(1),
            Destination::Clone => repository.is_some() && !self.is_exclusive && self.kind != Kind::Xid,
            Destination::InPlace | Destination::Step => repository.is_none() && self.kind != Kind::Latest,
            Destination::Directory | Destination::Delta | Destination::Table | Destination::File => true,
        }
    }
}

fn choices(history: &History) -> Vec<Choice<'_>> {
    let mut targets = vec![(Kind::Latest, None), (Kind::Immediate, None)];
    for kind in [Kind::Time, Kind::Lsn, Kind::Xid, Kind::Name] {
        targets.extend(
            history
                .commits
                .iter()
                .map(Some)
                .chain([None])
                .map(|commit| (kind, commit)),
        );
    }
    let mut choices = Vec::new();
    for (kind, commit) in targets {
        for backup in history.backups.iter().map(Some).chain([None]) {
            let plain = Choice {
                kind,
                commit,
                is_exclusive: false,
                backup,
                timeline: Timeline::Default,
            };
            choices.push(plain);
            if backup.is_none() {
                choices.push(Choice {
                    timeline: Timeline::Unknown,
                    ..plain
                });
            }
            if commit.is_some() {
                let own = Choice {
                    timeline: Timeline::Own,
                    ..plain
                };
                choices.push(own);
                choices.extend([plain, own].map(|it| Choice {
                    is_exclusive: true,
                    ..it
                }));
            }
        }
    }
    choices
}

pub fn all(history: &History) -> Vec<Request> {
    let mut requests = Vec::new();
    for choice in choices(history) {
        let Some(mut rows) = choice.rows(history) else {
            continue;
        };
        let repositories = [None, Some(0), Some(1)].map(|it| (it, choice.verdict(history, &rows, it)));
        if choice.is_exclusive && matches!(choice.kind, Kind::Time | Kind::Xid) {
            rows.pop();
        }
        let place = choice
            .commit
            .map_or(0, |it| 1 + it.branch as usize + 3 * usize::from(it.is_prepared));
        let source = choice.backup.map_or(0, |it| {
            1 + it.branch as usize + 3 * usize::from(it.is_from_primary)
        });
        for (repository, verdict) in repositories {
            let destinations = Destination::ALL
                .into_iter()
                .filter(|it| choice.suits(*it, repository));
            requests.extend(destinations.map(|destination| Request {
                destination,
                repository,
                options: choice.options(),
                verdict,
                rows: rows.clone(),
                factors: [
                    destination as usize,
                    choice.kind as usize,
                    place,
                    source,
                    usize::from(choice.is_exclusive),
                    choice.timeline as usize,
                    repository.map_or(0, |it| it + 1),
                ],
            }));
        }
    }
    requests
}

/// Selects requests until each pair of values that occurs has been selected, beginning with those that add most.
pub fn cover_pairs(requests: &[&Request], limit: usize) -> Vec<Request> {
    let (mut is_covered, mut selected) = (vec![false; (FACTORS * VALUES).pow(2)], Vec::new());
    for least_gain in [18, 12, 8, 5, 3, 2, 1] {
        for request in requests {
            if selected.len() == limit {
                return selected;
            }
            let value = |factor: usize| factor * VALUES + request.factors[factor];
            let pairs =
                (0..FACTORS).flat_map(|a| (0..a).map(move |b| value(a) * FACTORS * VALUES + value(b)));
            if pairs.clone().filter(|pair| !is_covered[*pair]).count() >= least_gain {
                pairs.for_each(|pair| is_covered[pair] = true);
                selected.push((*request).clone());
            }
        }
    }
    selected
}

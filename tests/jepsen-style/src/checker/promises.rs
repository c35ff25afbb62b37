//! Checks that `pgctl status` keeps its promises.
//!
//! A *promise* is a loss that `status` lists with `survived: true`. In a *trial*, the suite damages some nodes, reads
//! `status`, powers off a node whose loss is still promised, and has an application log in and commit.
//!
//! A `status` that promises nothing would never break a promise. The run must therefore test at least one, and the
//! promises must return after each repair. Unnoticed damage is only reported, because an agent may have repaired it.

use super::{Finding, Nanos};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The claims in one output of `pgctl status -o json`.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The nodes and sites whose loss the cluster is said to survive.
    pub promised: BTreeSet<String>,
    pub warnings: BTreeSet<String>,
}

impl Status {
    /// Reads the claims. Anything but an explicit `true` is no promise.
    pub fn from_json(status: &Value) -> Status {
        let list = |key: &str| status["safety"][key].as_array().into_iter().flatten();
        let survived = list("losses").filter(|loss| loss["survived"] == true);
        let text = |value: &Value| value.as_str().map(str::to_owned);
        Status {
            promised: survived.filter_map(|loss| text(&loss["lost"])).collect(),
            warnings: list("warnings").filter_map(text).collect(),
        }
    }

    /// Returns the new warnings and the withdrawn promises.
    fn changes_since(&self, before: &Status) -> Vec<String> {
        let withdrawn = before.promised.difference(&self.promised);
        let warnings = self.warnings.difference(&before.warnings).cloned();
        warnings
            .chain(withdrawn.map(|node| format!("no promise for {node}")))
            .collect()
    }
}

/// The application's first commit after a loss.
#[derive(Clone, Debug)]
pub struct Commit {
    /// The time since the power cut.
    pub after: Nanos,
    /// All rows that were acknowledged to the application so far.
    pub acked: BTreeSet<u64>,
    /// The rows that the application read after this commit.
    pub found: BTreeSet<u64>,
}

/// The test of one promise.
#[derive(Clone, Debug)]
pub struct Loss {
    /// The node that was powered off.
    pub node: String,
    pub was_primary: bool,
    /// The commit, or the application's last error if there was none within the budget.
    pub commit: Result<Commit, String>,
}

/// The record of one trial.
#[derive(Clone, Debug)]
pub struct Trial {
    pub step: u64,
    /// The fault's name.
    pub damage: &'static str,
    /// A description of the damaged nodes, or `None` if the trial damaged nothing.
    pub target: Option<String>,
    /// The status before the damage.
    pub before: Status,
    /// Each status after the damage, with the time since the damage. The loss directly follows the last one.
    pub samples: Vec<(Nanos, Status)>,
    /// `None` if the last status promised nothing.
    pub loss: Option<Loss>,
    /// The last status after the repair.
    pub healed: Status,
}

impl Trial {
    /// Returns how long `status` took to notice the damage. A change that disappeared again does not count.
    pub fn noticed_after(&self) -> Option<Nanos> {
        let latest_first = self.samples.iter().rev();
        let changed = latest_first.take_while(|(_, status)| !status.changes_since(&self.before).is_empty());
        changed.last().map(|(after, _)| *after)
    }

    fn label(&self) -> String {
        let target = self.target.as_deref().unwrap_or("no node");
        format!("step {} ({} on {target})", self.step, self.damage)
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |time: Nanos| time as f64 / 1e9;
        write!(f, "{}: ", self.label())?;
        if let (Some(after), Some((_, last))) = (self.noticed_after(), self.samples.last()) {
            let changes = last.changes_since(&self.before).join("; ");
            write!(f, "noticed after {:.1} s [{changes}]; ", seconds(after))?;
        } else if self.target.is_some() {
            f.write_str("NOT NOTICED; ")?;
        }
        let Some(loss) = &self.loss else {
            return f.write_str("no promise to test");
        };
        let role = if loss.was_primary { "primary" } else { "node" };
        write!(f, "powered off {role} {}, ", loss.node)?;
        match &loss.commit {
            Ok(commit) => write!(f, "committed after {:.1} s", seconds(commit.after)),
            Err(_) => f.write_str("NO COMMIT"),
        }
    }
}

/// Checks the trials. `expected` lists the nodes whose loss the undamaged cluster survives. `lossless` is false in async
/// mode, where a promise does not cover recent commits.
pub fn check(trials: &[Trial], expected: &BTreeSet<String>, lossless: bool) -> Finding {
    let losses = || trials.iter().filter_map(|trial| trial.loss.as_ref());
    let mut finding = Finding::new("promises", losses().count() as u64);
    if finding.looked_at == 0 {
        finding.violated("no promise was tested");
    }
    let mut lost = BTreeSet::new();
    for trial in trials {
        if let Some(Loss { node, commit, .. }) = &trial.loss {
            let promise = format!("{}: status promised to survive the loss of {node}", trial.label());
            match commit {
                Err(why) => {
                    finding.violated(format!("{promise}, but the application could not commit: {why}"))
                }
                Ok(commit) if lossless => {
                    // Blame only the first trial that lacks a row.
                    let missing = commit.acked.difference(&commit.found);
                    let missing: Vec<&u64> = missing.filter(|row| lost.insert(**row)).collect();
                    if !missing.is_empty() {
                        finding.violated(format!(
                            "{promise}, but acknowledged rows are missing: {missing:?}"
                        ));
                    }
                }
                Ok(_) => {}
            }
        }
        for (when, status) in [
            ("before the damage", &trial.before),
            ("after the repair", &trial.healed),
        ] {
            let missing: Vec<&String> = expected.difference(&status.promised).collect();
            if !missing.is_empty() {
                finding.violated(format!(
                    "{}: {when}, status did not promise to survive the loss of {missing:?}; warnings: {:?}",
                    trial.label(),
                    status.warnings
                ));
            }
        }
    }
    let damaged = || trials.iter().filter(|trial| trial.target.is_some());
    let noticed = damaged().filter_map(Trial::noticed_after).count();
    let counts = [
        ("trials", trials.len()),
        ("primary_losses", losses().filter(|loss| loss.was_primary).count()),
        ("no_commit", losses().filter(|loss| loss.commit.is_err()).count()),
        ("lost", lost.len()),
        ("noticed", noticed),
        ("not_noticed", damaged().count() - noticed),
    ];
    finding.figures = BTreeMap::from(counts.map(|(name, count)| (name, count as u64)));
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;
    use serde_json::json;

    const ALL: [&str; 3] = ["n1", "n2", "n3"];

    fn status(promised: &[&str], warnings: &[&str]) -> Status {
        let set = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect();
        Status {
            promised: set(promised),
            warnings: set(warnings),
        }
    }

    /// Returns a commit after which the application found these rows. Rows 1 and 2 were acknowledged.
    fn commit(found: &[u64]) -> Commit {
        Commit {
            after: 5,
            acked: BTreeSet::from([1, 2]),
            found: found.iter().copied().collect(),
        }
    }

    /// Returns a trial in which the damage went unnoticed and the primary was powered off.
    fn trial(commit: Result<Commit, String>) -> Trial {
        Trial {
            step: 1,
            damage: "bad-config",
            target: Some("n2".to_owned()),
            before: status(&ALL, &[]),
            samples: vec![(10, status(&ALL, &[]))],
            loss: Some(Loss {
                node: "n1".to_owned(),
                was_primary: true,
                commit,
            }),
            healed: status(&ALL, &[]),
        }
    }

    fn kept() -> Trial {
        trial(Ok(commit(&[1, 2])))
    }

    fn checked(trials: &[Trial]) -> Finding {
        check(trials, &status(&ALL, &[]).promised, true)
    }

    #[test]
    fn only_an_explicit_true_is_a_promise() {
        let status = Status::from_json(&json!({ "safety": { "warnings": ["w"], "losses": [
            { "lost": "n1", "survived": true, "added": 1 },
            { "lost": "n2", "survived": false },
            { "lost": "n3" },
        ] } }));
        assert_eq!(Vec::from_iter(status.promised), ["n1"]);
        assert_eq!(Vec::from_iter(status.warnings), ["w"]);
        assert!(Status::from_json(&Value::Null).promised.is_empty());
    }

    #[test]
    fn accepts_kept_promise_and_reports_unnoticed_damage() {
        // Row 3 had an unknown outcome.
        let finding = checked(&[trial(Ok(commit(&[1, 2, 3])))]);
        assert_eq!((finding.outcome, finding.looked_at), (Outcome::Holds, 1));
        assert_eq!(finding.figures["not_noticed"], 1);
    }

    #[test]
    fn detects_application_that_cannot_commit() {
        let finding = checked(&[kept(), trial(Err("no pg_hba.conf entry".to_owned()))]);
        assert_eq!(finding.outcome, Outcome::Violated);
        assert_eq!(finding.figures["no_commit"], 1);
    }

    #[test]
    fn detects_lost_row_once_except_in_async_mode() {
        let trials = [trial(Ok(commit(&[2]))), trial(Ok(commit(&[2])))];
        let finding = checked(&trials);
        assert_eq!(finding.outcome, Outcome::Violated);
        assert_eq!((finding.figures["lost"], finding.details.len()), (1, 1));
        assert_eq!(check(&trials, &BTreeSet::new(), false).outcome, Outcome::Holds);
    }

    #[test]
    fn run_must_test_a_promise() {
        let withdrawn = Trial {
            samples: vec![(10, status(&[], &[]))],
            loss: None,
            ..kept()
        };
        assert_eq!(checked(&[]).outcome, Outcome::Violated);
        assert_eq!(
            checked(std::slice::from_ref(&withdrawn)).outcome,
            Outcome::Violated
        );
        let finding = checked(&[withdrawn, kept()]);
        assert_eq!((finding.outcome, finding.looked_at), (Outcome::Holds, 1));
    }

    #[test]
    fn undamaged_cluster_must_promise_survival() {
        let (mut before, mut healed) = (kept(), kept());
        before.before = status(&["n2", "n3"], &[]);
        healed.healed = status(&["n2", "n3"], &[]);
        assert_eq!(checked(&[before]).outcome, Outcome::Violated);
        assert_eq!(checked(&[healed]).outcome, Outcome::Violated);
    }

    #[test]
    fn only_a_new_and_lasting_change_counts_as_noticed() {
        let noticed_after = |samples: [Status; 3]| {
            let trial = Trial {
                before: status(&ALL, &["old"]),
                samples: (1..).zip(samples).collect(),
                ..kept()
            };
            trial.noticed_after()
        };
        let same = || status(&ALL, &["old"]);
        let warned = || status(&ALL, &["old", "new"]);
        assert_eq!(noticed_after([same(), warned(), same()]), None);
        assert_eq!(noticed_after([same(), warned(), warned()]), Some(2));
        assert_eq!(noticed_after([warned(), same(), status(&["n2"], &[])]), Some(3));
    }
}

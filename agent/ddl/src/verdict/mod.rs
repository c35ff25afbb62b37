//! Analyzes one statement against a schema that is in use. It determines the locks, table rewrites and scans, and
//! reports the risks as findings.

mod alter;
mod beside;
mod bound;
mod column;
mod constraint;
mod lock;
mod other;
mod partitions;
mod recipe;
mod relations;
mod retype;

pub use lock::LockMode;

use crate::catalog::{Catalog, Names};
use crate::model::{Act, Name, Statement};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Advice,
    Warning,
    Danger,
}

/// A risk or problem in a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The rule ID, such as `H45`.
    pub rule: &'static str,
    pub severity: Severity,
    pub message: String,
    /// A safer alternative as SQL, or empty if there is none.
    pub safe: String,
}

/// The result of analyzing one statement.
#[derive(Debug, Clone, Default)]
pub struct Verdict {
    /// The strongest lock on each existing relation, and on indexes that the statement names.
    pub locks: BTreeMap<Name, LockMode>,
    /// Existing relations that are rewritten.
    pub rewrites: BTreeSet<Name>,
    /// Existing relations that are scanned while reads or writes are blocked.
    pub scans: BTreeSet<Name>,
    pub findings: Vec<Finding>,
    /// Equivalent safe statements, if the replacement can be made automatically.
    pub fix: Option<Vec<String>>,
    /// An affected relation that an earlier file creates. The findings about it apply only if that file is already
    /// deployed.
    pub earlier: Option<Name>,
}

/// The server version and session state under which a statement is analyzed.
#[derive(Debug, Clone, Copy)]
pub struct Circumstances {
    /// The server's major version, 13 to 18.
    pub version: u16,
    /// The oldest major version that must accept a fix.
    pub fix_version: u16,
    /// Whether the statement runs inside a transaction block.
    pub in_transaction: bool,
    /// Whether the session's time zone was set to UTC.
    pub utc: bool,
    /// Names the migration tool that wraps the file in a transaction, and how to disable that. Empty if no tool was
    /// detected.
    pub runner: &'static str,
    /// Whether only some versions of that tool use a transaction.
    pub doubt: bool,
}

/// Analyzes one statement. `catalog` is the schema before the statement runs.
#[must_use]
pub fn judge(statement: &Statement, catalog: &Catalog, circumstances: Circumstances) -> Verdict {
    let mut judge = Judge {
        catalog,
        at: circumstances,
        verdict: Verdict::default(),
        only: false,
        names: Names::default(),
    };
    match &statement.act {
        Act::AlterTable { .. } => judge.alter_table(&statement.act),
        Act::CreateTable { .. } => judge.create_table(&statement.act),
        Act::CreateIndex { .. } => judge.create_index(statement),
        Act::Drop { .. } => judge.drop(statement),
        act => judge.other(statement, act),
    }
    judge.verdict
}

pub(crate) struct Judge<'c> {
    pub catalog: &'c Catalog,
    pub at: Circumstances,
    pub verdict: Verdict,
    /// Whether the statement is ALTER TABLE ONLY.
    only: bool,
    /// Names that the statement assigns or frees.
    names: Names,
}

impl Judge<'_> {
    fn lock(&mut self, relation: &Name, mode: LockMode) {
        let held = self.verdict.locks.entry(relation.clone()).or_insert(mode);
        *held = mode.max(*held);
    }

    fn rewrite(&mut self, relation: &Name) {
        if !self.catalog.fresh(relation) {
            self.verdict.rewrites.insert(relation.clone());
            self.verdict.scans.insert(relation.clone());
        }
    }

    fn scan(&mut self, relation: &Name) {
        if !self.catalog.fresh(relation) {
            self.verdict.scans.insert(relation.clone());
        }
    }

    /// Validating a foreign key reads `relation` only if the referencing table has rows.
    fn scan_for_foreign_key(&mut self, referencing: &Name, relation: &Name) {
        if !self.catalog.is_empty_table(referencing) {
            self.scan(relation);
        }
    }

    /// Adds a finding about a relation, unless the relation is too new to be in use.
    fn find(
        &mut self,
        relation: &Name,
        rule: &'static str,
        severity: Severity,
        message: String,
        safe: String,
    ) {
        if self.catalog.fresh(relation) {
            return;
        }
        let mut severity = severity;
        if self.catalog.earlier(relation) {
            severity = severity.min(Severity::Warning);
            self.verdict.earlier.get_or_insert_with(|| relation.clone());
        }
        self.say(rule, severity, message, safe);
    }

    fn danger(&mut self, relation: &Name, rule: &'static str, message: String, safe: String) {
        self.find(relation, rule, Severity::Danger, message, safe);
    }

    fn say(&mut self, rule: &'static str, severity: Severity, message: String, safe: String) {
        self.verdict.findings.push(Finding {
            rule,
            severity,
            message,
            safe,
        });
    }

    /// Adds a danger finding, and sets `safe` as the automatic fix unless `why_not` or an open transaction prevents
    /// that.
    fn replaceable(
        &mut self,
        relation: &Name,
        rule: &'static str,
        mut message: String,
        safe: String,
        why_not: Option<&str>,
    ) {
        let refused = "CONCURRENTLY cannot run inside a transaction block";
        match why_not.or(self.at.in_transaction.then_some(refused)) {
            Some(why) => {
                message.push_str(&left_as_it_is(why));
                if why == refused {
                    message.push_str(self.at.runner);
                }
            }
            None if !safe.is_empty() && !self.catalog.fresh(relation) => {
                self.verdict.fix = Some(vec![safe.clone()])
            }
            None => {}
        }
        self.danger(relation, rule, message, safe);
    }

    /// Returns the relation and, unless `only` is set, its descendants.
    fn tree(&self, relation: &Name, only: bool) -> Vec<Name> {
        let mut tree = vec![relation.clone()];
        if !only {
            tree.extend(self.catalog.descendants(relation));
        }
        tree
    }
}

/// Returns the sentence that explains why a statement is not fixed automatically.
fn left_as_it_is(why: &str) -> String {
    format!(" `--fix` and `pgctl ddl apply` leave the statement unchanged: {why}.")
}

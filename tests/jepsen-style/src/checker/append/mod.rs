//! Checks the serializability of transactions that append to lists and read them.
//!
//! A list records its own history: the order of its elements is the order of the appends, and a read shows which of
//! them it saw. This determines the dependencies exactly. Transaction B depends on A in these cases:
//!
//! * *ww*: B appended the element that follows A's.
//! * *wr*: B read a list whose last element A appended.
//! * *rw*: A read a list before B appended its next element.
//! * *real time*: B began after A's commit was acknowledged.
//!
//! A dependency cycle means that no serial order explains the observations. Anomalies have Adya's names, as far as
//! lists can distinguish them: G0 (write cycle), G1a (aborted read), G1b (intermediate read), G1c (circular information
//! flow), G-single (read skew) and G2 (write skew).

mod cycles;
mod graph;

use super::{Finding, Nanos};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// One step of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Appended an element to a list. Each element is appended by one transaction only.
    Append { list: u32, element: u64 },
    /// Read a list.
    Read { list: u32, elements: Vec<u64> },
}

/// How a transaction ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnOutcome {
    /// The commit was acknowledged.
    Committed,
    /// `COMMIT` was never sent.
    Aborted,
    /// `COMMIT` was sent, but its outcome is unknown.
    Unknown,
}

/// One transaction.
#[derive(Clone, Debug)]
pub struct Txn {
    /// Identifies the transaction in messages.
    pub label: String,
    /// The appends and the reads with their results.
    pub steps: Vec<Step>,
    /// How the transaction ended.
    pub outcome: TxnOutcome,
    /// The time just before the first step was sent.
    pub invoked: Nanos,
    /// The time at which the commit was acknowledged. Meaningful only for [`TxnOutcome::Committed`].
    pub returned: Nanos,
}

impl Txn {
    fn appends(&self) -> impl Iterator<Item = (u32, u64)> {
        self.steps.iter().filter_map(|step| match step {
            Step::Append { list, element } => Some((*list, *element)),
            Step::Read { .. } => None,
        })
    }

    fn reads(&self) -> impl Iterator<Item = (u32, &[u64])> {
        self.steps.iter().filter_map(|step| match step {
            Step::Read { list, elements } => Some((*list, elements.as_slice())),
            Step::Append { .. } => None,
        })
    }
}

/// Checks all transactions of a run against each other and against the final lists.
pub fn check(txns: &[Txn], final_lists: &BTreeMap<u32, Vec<u64>>) -> Finding {
    let count = |outcome| txns.iter().filter(|txn| txn.outcome == outcome).count() as u64;
    let mut finding = Finding::new("list append", count(TxnOutcome::Committed));
    finding.figures = BTreeMap::from([
        ("committed", count(TxnOutcome::Committed)),
        ("aborted", count(TxnOutcome::Aborted)),
        ("unknown", count(TxnOutcome::Unknown)),
        ("lists", final_lists.len() as u64),
    ]);
    // Maps each list and element to the index of the transaction that appended it.
    let mut appended: HashMap<(u32, u64), usize> = HashMap::new();
    for (index, txn) in txns.iter().enumerate() {
        for append in txn.appends() {
            if appended.insert(append, index).is_some() {
                finding.violated(format!("{append:?} was appended twice: the history is invalid"));
            }
        }
    }
    check_own_appends(txns, &mut finding);
    let orders = element_orders(txns, final_lists, &mut finding);
    check_values(txns, &orders, &appended, &mut finding);
    // Dependencies are meaningless if the lists contradict each other.
    if finding.outcome == super::Outcome::Holds {
        let history = graph::History {
            txns,
            orders: &orders,
            appended: &appended,
        };
        cycles::find(&history, &mut finding);
    }
    finding
}

/// Checks that each transaction sees its own appends.
fn check_own_appends(txns: &[Txn], finding: &mut Finding) {
    for txn in txns.iter().filter(|txn| txn.outcome == TxnOutcome::Committed) {
        // For each list: the result of this transaction's previous read, if any, and its appends since then.
        let mut expected: BTreeMap<u32, (Option<&[u64]>, Vec<u64>)> = BTreeMap::new();
        for step in &txn.steps {
            match step {
                Step::Append { list, element } => expected.entry(*list).or_default().1.push(*element),
                Step::Read { list, elements } => {
                    let (previous_read, appended_since) = expected.entry(*list).or_default();
                    let sees_own_appends = elements.ends_with(appended_since);
                    // What precedes the transaction's own appends must equal its previous read.
                    let before_own_appends = &elements[..elements.len().saturating_sub(appended_since.len())];
                    if !sees_own_appends
                        || previous_read.is_some_and(|previous_read| previous_read != before_own_appends)
                    {
                        finding.violated(format!(
                            "internal: {} read list {list} as {elements:?}, which contradicts its own steps {:?}",
                            txn.label, txn.steps
                        ));
                    }
                    *previous_read = Some(elements);
                    appended_since.clear();
                }
            }
        }
    }
}

/// Returns the order of each list's elements, which is their final order. Checks that every committed read is a prefix
/// of the final list.
fn element_orders(
    txns: &[Txn],
    final_lists: &BTreeMap<u32, Vec<u64>>,
    finding: &mut Finding,
) -> BTreeMap<u32, Vec<u64>> {
    for (list, elements) in final_lists {
        let distinct: BTreeSet<&u64> = elements.iter().collect();
        if distinct.len() != elements.len() {
            finding.violated(format!("list {list} contains a duplicate element: {elements:?}"));
        }
    }
    // Report each list only once.
    let mut reported = BTreeSet::new();
    for txn in txns.iter().filter(|txn| txn.outcome == TxnOutcome::Committed) {
        for (list, elements) in txn.reads() {
            let final_list = final_lists.get(&list).map_or(&[][..], Vec::as_slice);
            if !final_list.starts_with(elements) && reported.insert(list) {
                let common_prefix = final_list
                    .iter()
                    .zip(elements)
                    .take_while(|(a, b)| a == b)
                    .count();
                finding.violated(format!(
                    "incompatible order: {} read list {list} as {:?} from element {common_prefix} onward, but the final list has {:?}",
                    txn.label,
                    &elements[common_prefix..],
                    &final_list[common_prefix..final_list.len().min(common_prefix + 8)]
                ));
            }
        }
    }
    final_lists.clone()
}

/// Checks that every acknowledged append is in its list, that every element was appended by a transaction that may have
/// committed, and that no read saw an intermediate state of another transaction.
fn check_values(
    txns: &[Txn],
    orders: &BTreeMap<u32, Vec<u64>>,
    appended: &HashMap<(u32, u64), usize>,
    finding: &mut Finding,
) {
    let final_elements: BTreeSet<(u32, u64)> = orders
        .iter()
        .flat_map(|(list, elements)| elements.iter().map(move |element| (*list, *element)))
        .collect();
    for txn in txns.iter().filter(|txn| txn.outcome == TxnOutcome::Committed) {
        for append in txn.appends().filter(|append| !final_elements.contains(append)) {
            finding.violated(format!("lost: {} appended {append:?}", txn.label));
        }
    }
    // A transaction with an unknown outcome must still be atomic.
    for txn in txns.iter().filter(|txn| txn.outcome == TxnOutcome::Unknown) {
        let present = txn
            .appends()
            .filter(|append| final_elements.contains(append))
            .count();
        if present != 0 && present != txn.appends().count() {
            finding.violated(format!(
                "torn: {} was only partly applied: {:?}",
                txn.label, txn.steps
            ));
        }
    }
    // Examine every committed read, and each final list as a read without a transaction (`None`).
    let reads = txns
        .iter()
        .enumerate()
        .filter(|(_, txn)| txn.outcome == TxnOutcome::Committed)
        .flat_map(|(index, txn)| {
            txn.reads()
                .map(move |(list, elements)| (Some(index), list, elements))
        });
    let final_reads = orders
        .iter()
        .map(|(list, elements)| (None, *list, elements.as_slice()));
    for (reader, list, elements) in reads.chain(final_reads) {
        let label = reader.map_or("final read", |reader| txns[reader].label.as_str());
        for element in elements {
            match appended.get(&(list, *element)).map(|writer| &txns[*writer]) {
                None => finding.violated(format!(
                    "fabricated: {label} saw {element} in list {list}, but no transaction appended it"
                )),
                Some(writer) if writer.outcome == TxnOutcome::Aborted => finding.violated(format!(
                    "G1a: {label} saw {element} in list {list}, appended by {}, which never committed",
                    writer.label
                )),
                Some(_) => {}
            }
        }
        // An intermediate read (G1b) ends with an element after which the same writer appended another to that list.
        let Some(element) = elements.last() else { continue };
        let Some(writer) = appended.get(&(list, *element)).copied() else {
            continue;
        };
        if Some(writer) == reader {
            continue;
        }
        let later_append = txns[writer]
            .appends()
            .filter(|(other, _)| *other == list)
            .skip_while(|(_, other)| other != element)
            .nth(1);
        if let Some((_, later_append)) = later_append {
            finding.violated(format!(
                "G1b: {label} saw list {list} end with {element}, but {} had also appended {later_append}",
                txns[writer].label
            ));
        }
    }
}

#[cfg(test)]
mod tests;

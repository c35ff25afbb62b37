//! Tests the list append checker with serial histories and with one history per anomaly.
//!
//! `append(1, 3)` appends element 3 to list 1, and `read(1, &[3])` is a read of list 1 that returned `[3]`. G0, G1a and
//! the like are Adya's names for isolation anomalies.

use super::*;
use crate::checker::Outcome;
use test_support::Rng;

fn append(list: u32, element: u64) -> Step {
    Step::Append { list, element }
}

fn read(list: u32, elements: &[u64]) -> Step {
    Step::Read {
        list,
        elements: elements.to_vec(),
    }
}

/// Returns a committed transaction. By default all transactions overlap, so real time imposes no order.
fn txn(label: &str, steps: &[Step]) -> Txn {
    Txn {
        label: label.to_owned(),
        steps: steps.to_vec(),
        outcome: TxnOutcome::Committed,
        invoked: 1,
        returned: 1_000,
    }
}

/// Sets the times at which `txn` started and was acknowledged.
fn at(invoked: Nanos, returned: Nanos, mut txn: Txn) -> Txn {
    (txn.invoked, txn.returned) = (invoked, returned);
    txn
}

fn with_outcome(outcome: TxnOutcome, mut txn: Txn) -> Txn {
    txn.outcome = outcome;
    txn
}

fn final_lists(lists: &[(u32, &[u64])]) -> BTreeMap<u32, Vec<u64>> {
    lists
        .iter()
        .map(|(list, elements)| (*list, elements.to_vec()))
        .collect()
}

#[track_caller]
fn assert_holds(txns: &[Txn], lists: &BTreeMap<u32, Vec<u64>>) {
    let finding = check(txns, lists);
    assert_eq!(finding.outcome, Outcome::Holds, "{finding:?}");
}

/// Asserts that the checker reports a violation whose message starts with `prefix`.
#[track_caller]
fn assert_violates(prefix: &str, txns: &[Txn], lists: &BTreeMap<u32, Vec<u64>>) {
    let finding = check(txns, lists);
    assert_eq!(finding.outcome, Outcome::Violated, "{finding:?}");
    assert!(
        finding.details.iter().any(|detail| detail.starts_with(prefix)),
        "expected {prefix}: {finding:?}"
    );
}

#[test]
fn accepts_serializable_transactions() {
    let txns = [
        txn("a", &[append(1, 1), read(2, &[])]),
        txn(
            "b",
            &[read(1, &[1]), append(2, 2), append(1, 3), read(1, &[1, 3])],
        ),
        txn("c", &[read(1, &[1, 3]), read(2, &[2])]),
    ];
    assert_holds(&txns, &final_lists(&[(1, &[1, 3]), (2, &[2])]));
}

#[test]
fn an_unknown_transaction_may_have_committed_or_not() {
    let lost = with_outcome(TxnOutcome::Unknown, txn("b", &[append(1, 2)]));
    let txns = [txn("a", &[append(1, 1)]), lost];
    assert_holds(&txns, &final_lists(&[(1, &[1, 2])]));
    assert_holds(&txns, &final_lists(&[(1, &[1])]));
}

#[test]
fn detects_lost_append() {
    assert_violates(
        "lost",
        &[txn("a", &[append(1, 1)]), txn("b", &[append(1, 2)])],
        &final_lists(&[(1, &[2])]),
    );
}

#[test]
fn detects_torn_transaction() {
    let torn = with_outcome(TxnOutcome::Unknown, txn("a", &[append(1, 1), append(2, 2)]));
    assert_violates("torn", &[torn], &final_lists(&[(1, &[1]), (2, &[])]));
}

#[test]
fn detects_fabricated_element() {
    assert_violates(
        "fabricated",
        &[txn("a", &[append(1, 1)])],
        &final_lists(&[(1, &[1, 9])]),
    );
}

#[test]
fn detects_incompatible_list_orders() {
    let txns = [
        txn("a", &[append(1, 1)]),
        txn("b", &[append(1, 2)]),
        txn("c", &[read(1, &[2])]),
    ];
    assert_violates("incompatible order", &txns, &final_lists(&[(1, &[1, 2])]));
}

#[test]
fn detects_duplicate_element() {
    assert_violates(
        "list 1",
        &[txn("a", &[append(1, 1)])],
        &final_lists(&[(1, &[1, 1])]),
    );
}

#[test]
fn detects_g1a_aborted_append() {
    let aborted = with_outcome(TxnOutcome::Aborted, txn("b", &[append(1, 2)]));
    assert_violates(
        "G1a",
        &[txn("a", &[append(1, 1)]), aborted],
        &final_lists(&[(1, &[1, 2])]),
    );
}

#[test]
fn detects_g1b_intermediate_read() {
    let txns = [
        txn("a", &[append(1, 1), append(1, 2)]),
        txn("b", &[read(1, &[1])]),
    ];
    assert_violates("G1b", &txns, &final_lists(&[(1, &[1, 2])]));
}

#[test]
fn detects_missing_own_append() {
    let txns = [txn("a", &[append(1, 1), read(1, &[])])];
    assert_violates("internal", &txns, &final_lists(&[(1, &[1])]));
}

#[test]
fn detects_non_repeatable_read() {
    let txns = [
        txn("a", &[read(1, &[]), read(1, &[1])]),
        txn("b", &[append(1, 1)]),
    ];
    assert_violates("internal", &txns, &final_lists(&[(1, &[1])]));
}

#[test]
fn detects_g0_write_cycle() {
    let txns = [
        txn("a", &[append(1, 1), append(2, 2)]),
        txn("b", &[append(1, 3), append(2, 4)]),
    ];
    assert_violates("G0:", &txns, &final_lists(&[(1, &[1, 3]), (2, &[4, 2])]));
}

#[test]
fn detects_g1c_circular_information_flow() {
    let txns = [
        txn("a", &[append(1, 1), read(2, &[2])]),
        txn("b", &[append(2, 2), read(1, &[1])]),
    ];
    assert_violates("G1c:", &txns, &final_lists(&[(1, &[1]), (2, &[2])]));
}

#[test]
fn detects_g_single_read_skew() {
    let txns = [
        txn("a", &[append(1, 1), append(2, 2)]),
        txn("b", &[read(1, &[]), read(2, &[2])]),
    ];
    assert_violates("G-single:", &txns, &final_lists(&[(1, &[1]), (2, &[2])]));
}

#[test]
fn detects_g2_write_skew() {
    let txns = [
        txn("a", &[read(1, &[]), append(2, 2)]),
        txn("b", &[read(2, &[]), append(1, 1)]),
    ];
    assert_violates("G2:", &txns, &final_lists(&[(1, &[1]), (2, &[2])]));
}

#[test]
fn stale_read_violates_only_real_time_order() {
    let write = at(1, 10, txn("a", &[append(1, 1)]));
    let stale = txn("b", &[read(1, &[])]);
    let end = final_lists(&[(1, &[1])]);
    assert_holds(&[write.clone(), at(5, 20, stale.clone())], &end);
    assert_violates("G-single in real time", &[write, at(11, 20, stale)], &end);
}

#[test]
fn reordered_appends_violate_real_time_order() {
    let txns = [
        at(1, 10, txn("a", &[append(1, 1)])),
        at(11, 20, txn("b", &[append(1, 2)])),
    ];
    assert_violates("G0 in real time", &txns, &final_lists(&[(1, &[2, 1])]));
}

/// Executes random transactions serially, and gives them overlapping invocation times.
fn serial_history(seed: u64, count: u64) -> (Vec<Txn>, BTreeMap<u32, Vec<u64>>) {
    let mut rng = Rng::new(seed);
    let mut lists: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    let mut txns = Vec::new();
    let mut element = 0;
    for number in 0..count {
        // The time at which the transaction takes effect, between its invocation and its return.
        let effect = 100 * number + 50;
        let outcome = match rng.below(20) {
            0 => TxnOutcome::Aborted,
            1 => TxnOutcome::Unknown,
            _ => TxnOutcome::Committed,
        };
        let takes_effect =
            outcome == TxnOutcome::Committed || (outcome == TxnOutcome::Unknown && rng.chance(50));
        let mut state = lists.clone();
        let steps = (0..rng.between(1, 4)).map(|_| {
            // Each run of 40 transactions uses three new lists, which keeps the lists short.
            let list = (number / 40 * 3 + rng.below(3)) as u32;
            let elements = state.entry(list).or_default();
            if rng.chance(50) {
                element += 1;
                elements.push(element);
                append(list, element)
            } else {
                read(list, elements)
            }
        });
        let steps: Vec<Step> = steps.collect();
        if takes_effect {
            lists = state;
        }
        txns.push(Txn {
            label: format!("t{number}"),
            steps,
            outcome,
            invoked: effect - rng.between(0, 250).min(effect),
            returned: effect + rng.between(0, 250),
        });
    }
    (txns, lists)
}

#[test]
fn accepts_random_serial_histories() {
    for seed in 0..30 {
        let (txns, lists) = serial_history(seed, 400);
        let finding = check(&txns, &lists);
        assert_eq!(finding.outcome, Outcome::Holds, "seed {seed}: {finding:?}");
        assert!(finding.looked_at > 300);
    }
}

#[test]
fn detects_stale_read_in_random_histories() {
    for seed in 0..30 {
        let (mut txns, lists) = serial_history(seed, 400);
        let mut rng = Rng::new(seed);
        // Choose a read whose last element was committed before the read began.
        let appended: HashMap<(u32, u64), (TxnOutcome, Nanos)> = txns
            .iter()
            .flat_map(|txn| txn.appends().map(|append| (append, (txn.outcome, txn.returned))))
            .collect();
        let candidates: Vec<usize> = (0..txns.len())
            .filter(|index| {
                let txn = &txns[*index];
                let [Step::Read { list, elements }] = txn.steps.as_slice() else {
                    return false;
                };
                let before = elements.last().and_then(|last| appended.get(&(*list, *last)));
                txn.outcome == TxnOutcome::Committed
                    && before.is_some_and(|(end, returned)| {
                        *end == TxnOutcome::Committed && *returned < txn.invoked
                    })
            })
            .collect();
        let index = candidates[rng.below(candidates.len() as u64) as usize];
        if let Step::Read { elements, .. } = &mut txns[index].steps[0] {
            elements.pop();
        }
        let finding = check(&txns, &lists);
        assert_eq!(finding.outcome, Outcome::Violated, "seed {seed}: {finding:?}");
    }
}

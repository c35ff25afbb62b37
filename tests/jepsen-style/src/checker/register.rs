//! Checks the linearizability of registers with read, write and compare-and-set: there must be an order of the calls
//! that explains every reply, and in which a call that returned before another was invoked comes first.
//!
//! Each key is checked separately with Wing and Gong's search and Lowe's memoization, as in Porcupine. The search tries
//! every call that may come next, and remembers which combinations of applied calls and register value it has visited.
//! A call with an unknown outcome may take effect at any time after its invocation, or never, which is equivalent to
//! taking effect last.

use super::{Finding, Nanos};
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// An operation on a register. Registers start at 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    /// Reads the value.
    Read,
    /// Sets the value.
    Write(u64),
    /// Sets the value to `to` if it equals `from`.
    Cas { from: u64, to: u64 },
}

/// The result of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The value that a read returned.
    Value(u64),
    /// A write was acknowledged.
    Written,
    /// Whether a compare-and-set changed the value.
    Swapped(bool),
    /// The outcome is unknown.
    Unknown,
}

/// One call with its result and timing.
#[derive(Clone, Debug)]
pub struct Op {
    /// The register's key.
    pub key: u32,
    pub call: Call,
    pub reply: Reply,
    /// The time just before the call was sent.
    pub invoked: Nanos,
    /// The time at which the reply arrived. Meaningless if the outcome is unknown.
    pub returned: Nanos,
}

/// Checks every key. A key is undecided if its search takes more than `budget` steps.
pub fn check(ops: &[Op], budget: u64) -> Finding {
    let mut finding = Finding::new("register", ops.len() as u64);
    let mut keys: BTreeMap<u32, Vec<&Op>> = BTreeMap::new();
    for op in ops {
        keys.entry(op.key).or_default().push(op);
    }
    let (mut max_steps, mut undecided) = (0, 0);
    for (key, ops) in &keys {
        let mut search = Search::new(ops, budget);
        let result = search.run();
        max_steps = max_steps.max(search.steps);
        match result {
            Some(true) => {}
            Some(false) => finding.violated(format!(
                "key {key}: its {} calls are not linearizable; the longest valid order has {} calls, and none of \
                 these can come next: {:?}",
                ops.len(),
                search.deepest.0,
                search.deepest.1
            )),
            None => {
                undecided += 1;
                finding.undecided(format!(
                    "key {key}: search abandoned after {budget} steps over {} calls",
                    ops.len()
                ));
            }
        }
    }
    finding.figures = BTreeMap::from([
        ("keys", keys.len() as u64),
        ("keys_undecided", undecided),
        ("steps_most", max_steps),
        (
            "unknown",
            ops.iter().filter(|op| op.reply == Reply::Unknown).count() as u64,
        ),
    ]);
    finding
}

/// Returns the value after applying `op` to a register that holds `value`, or `None` if the observed result is
/// impossible there.
fn value_after(op: &Op, value: u64) -> Option<u64> {
    match (op.call, op.reply) {
        (Call::Read, Reply::Value(read)) => (read == value).then_some(value),
        (Call::Write(to), Reply::Written | Reply::Unknown) => Some(to),
        (Call::Cas { from, to }, Reply::Swapped(true)) => (from == value).then_some(to),
        (Call::Cas { from, .. }, Reply::Swapped(false)) => (from != value).then_some(value),
        (Call::Cas { from, to }, Reply::Unknown) => Some(if from == value { to } else { value }),
        (Call::Read, Reply::Unknown) => Some(value),
        // The result does not match the kind of call.
        _ => None,
    }
}

/// A depth-first search for a valid order of the calls on one key.
struct Search<'a> {
    /// Sorted by invocation time.
    ops: Vec<&'a Op>,
    /// The number of calls with a known outcome. A valid order must contain all of them.
    known_count: usize,
    budget: u64,
    steps: u64,
    /// The length of the longest valid order found, and the calls that could have followed it.
    deepest: (usize, Vec<&'a Op>),
}

/// A node of the search: the calls that have taken effect, and those that may come next.
struct SearchState {
    /// A bit set of the calls that have taken effect, by index.
    done: Vec<u64>,
    /// How many of those calls have a known outcome.
    known_done: usize,
    /// The number of calls that have taken effect.
    depth: usize,
    /// The register's value after those calls.
    value: u64,
    /// The indexes of the calls that may come next and have not been tried yet.
    next: Vec<usize>,
}

impl<'a> Search<'a> {
    fn new(ops: &[&'a Op], budget: u64) -> Search<'a> {
        let mut ops: Vec<&Op> = relevant_ops(ops);
        ops.sort_by_key(|op| op.invoked);
        let known_count = ops.iter().filter(|op| op.reply != Reply::Unknown).count();
        Search {
            ops,
            known_count,
            budget,
            steps: 0,
            deepest: (0, Vec::new()),
        }
    }

    /// Returns whether a valid order exists, or `None` if the budget is used up.
    fn run(&mut self) -> Option<bool> {
        let mut visited: HashSet<(Vec<u64>, u64)> = HashSet::new();
        // Start with no call applied, so `known_done`, `depth` and the register's value are all 0. The bit set needs
        // one `u64` for every 64 calls. `visited` holds the bit set and the value of each state reached.
        let mut stack = vec![self.new_state(vec![0; self.ops.len().div_ceil(64)], 0, 0, 0)];
        while let Some(state) = stack.last_mut() {
            if state.known_done == self.known_count {
                return Some(true);
            }
            let Some(index) = state.next.pop() else {
                stack.pop();
                continue;
            };
            self.steps += 1;
            if self.steps > self.budget {
                return None;
            }
            let op = self.ops[index];
            let Some(value) = value_after(op, state.value) else {
                continue;
            };
            // The call can take effect here. Descend, unless the same calls have led to the same value before.
            let mut done = state.done.clone();
            done[index / 64] |= 1 << (index % 64);
            let known_done = state.known_done + usize::from(op.reply != Reply::Unknown);
            let depth = state.depth + 1;
            if visited.insert((done.clone(), value)) {
                let state = self.new_state(done, known_done, depth, value);
                stack.push(state);
            }
        }
        Some(false)
    }

    /// Builds a search node. A call may come next if it was invoked before any other pending call returned.
    fn new_state(&mut self, done: Vec<u64>, known_done: usize, depth: usize, value: u64) -> SearchState {
        let is_pending = |index: &usize| done[index / 64] & (1 << (index % 64)) == 0;
        // The earliest time at which a pending call with a known outcome returned.
        let mut earliest_return = Nanos::MAX;
        let mut next = Vec::new();
        for index in (0..self.ops.len()).filter(is_pending) {
            let op = self.ops[index];
            if op.invoked > earliest_return {
                break;
            }
            if op.reply != Reply::Unknown {
                earliest_return = earliest_return.min(op.returned);
            }
            next.push(index);
        }
        next.retain(|index| self.ops[*index].invoked <= earliest_return);
        // Candidates are popped from the end, so put calls with a known outcome last, with the earliest at the very
        // end.
        next.sort_by_key(|index| {
            (
                self.ops[*index].reply != Reply::Unknown,
                std::cmp::Reverse(*index),
            )
        });
        // Remember the furthest point reached and up to four of its candidates, for the report of a violation.
        if depth >= self.deepest.0 {
            self.deepest = (
                depth,
                next.iter().rev().take(4).map(|index| self.ops[*index]).collect(),
            );
        }
        SearchState {
            done,
            known_done,
            depth,
            value,
            next,
        }
    }
}

/// Drops the calls with an unknown outcome that cannot affect the result: reads, and writes of a value that was never
/// observed. Such a write is kept if it could explain a failed compare-and-set.
fn relevant_ops<'a>(ops: &[&'a Op]) -> Vec<&'a Op> {
    // The values that a read returned, or that a possibly successful compare-and-set expected.
    let mut observed_values = BTreeSet::new();
    // The latest time at which a failed compare-and-set returned.
    let mut last_failed_cas = None;
    for op in ops {
        match (op.call, op.reply) {
            (_, Reply::Value(value)) => {
                observed_values.insert(value);
            }
            (Call::Cas { .. }, Reply::Swapped(false)) => {
                last_failed_cas = last_failed_cas.max(Some(op.returned))
            }
            (Call::Cas { from, .. }, _) => {
                observed_values.insert(from);
            }
            _ => {}
        }
    }
    let is_relevant = |op: &&&Op| match (op.call, op.reply) {
        (Call::Read, Reply::Unknown) => false,
        (Call::Write(to) | Call::Cas { to, .. }, Reply::Unknown) => {
            observed_values.contains(&to) || last_failed_cas > Some(op.invoked)
        }
        _ => true,
    };
    ops.iter().filter(is_relevant).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;
    use test_support::Rng;

    fn op(call: Call, reply: Reply, invoked: Nanos, returned: Nanos) -> Op {
        Op {
            key: 0,
            call,
            reply,
            invoked,
            returned,
        }
    }

    /// Returns a read of `value` that was sent at time `invoked` and answered at `returned`.
    fn read(value: u64, invoked: Nanos, returned: Nanos) -> Op {
        op(Call::Read, Reply::Value(value), invoked, returned)
    }

    /// Returns a write of `value` that was sent at time `invoked` and acknowledged at `returned`.
    fn write(value: u64, invoked: Nanos, returned: Nanos) -> Op {
        op(Call::Write(value), Reply::Written, invoked, returned)
    }

    fn unknown_write(value: u64, invoked: Nanos) -> Op {
        op(Call::Write(value), Reply::Unknown, invoked, 0)
    }

    /// Returns a compare-and-set from `from` to `to` with the result `swapped`, between the times `invoked` and
    /// `returned`.
    fn cas(from: u64, to: u64, swapped: bool, invoked: Nanos, returned: Nanos) -> Op {
        op(Call::Cas { from, to }, Reply::Swapped(swapped), invoked, returned)
    }

    fn outcome(ops: &[Op]) -> Outcome {
        check(ops, 100_000).outcome
    }

    #[test]
    fn accepts_sequential_calls() {
        let ops = [
            read(0, 1, 2),
            write(1, 3, 4),
            read(1, 5, 6),
            cas(1, 2, true, 7, 8),
            cas(1, 3, false, 9, 10),
            read(2, 11, 12),
        ];
        assert_eq!(outcome(&ops), Outcome::Holds);
    }

    #[test]
    fn concurrent_read_may_see_either_value() {
        for seen in [0, 1] {
            assert_eq!(outcome(&[write(1, 1, 10), read(seen, 2, 9)]), Outcome::Holds);
        }
    }

    #[test]
    fn detects_stale_read() {
        assert_eq!(outcome(&[write(1, 1, 2), read(0, 3, 4)]), Outcome::Violated);
    }

    #[test]
    fn detects_non_monotonic_reads() {
        let ops = [write(1, 1, 10), read(1, 2, 3), read(0, 4, 5)];
        assert_eq!(outcome(&ops), Outcome::Violated);
    }

    #[test]
    fn detects_lost_write() {
        assert_eq!(
            outcome(&[write(1, 1, 2), write(2, 3, 4), read(1, 5, 6)]),
            Outcome::Violated
        );
    }

    #[test]
    fn detects_value_that_was_never_written() {
        assert_eq!(outcome(&[read(7, 1, 2)]), Outcome::Violated);
    }

    #[test]
    fn detects_two_swaps_from_one_value() {
        assert_eq!(
            outcome(&[cas(0, 1, true, 1, 5), cas(0, 2, true, 2, 6)]),
            Outcome::Violated
        );
    }

    #[test]
    fn unknown_write_may_apply_later_or_never() {
        assert_eq!(outcome(&[unknown_write(1, 1), read(0, 2, 3)]), Outcome::Holds);
        assert_eq!(
            outcome(&[unknown_write(1, 1), read(0, 2, 3), read(1, 4, 5)]),
            Outcome::Holds
        );
    }

    #[test]
    fn unknown_write_applies_at_most_once() {
        let ops = [unknown_write(1, 1), read(1, 2, 3), write(2, 4, 5), read(1, 6, 7)];
        assert_eq!(outcome(&ops), Outcome::Violated);
    }

    #[test]
    fn unknown_write_cannot_apply_before_invocation() {
        assert_eq!(outcome(&[read(1, 1, 2), unknown_write(1, 3)]), Outcome::Violated);
    }

    #[test]
    fn unobserved_unknown_write_explains_failed_swap() {
        let ops = [unknown_write(1, 1), cas(0, 2, false, 2, 3)];
        assert_eq!(outcome(&ops), Outcome::Holds);
    }

    #[test]
    fn keys_are_independent() {
        let mut other = read(0, 3, 4);
        other.key = 1;
        assert_eq!(outcome(&[write(1, 1, 2), other]), Outcome::Holds);
    }

    #[test]
    fn search_beyond_budget_is_undecided() {
        assert_eq!(
            check(&[write(1, 1, 2), read(1, 3, 4)], 1).outcome,
            Outcome::Undecided
        );
    }

    /// Generates the history of a correct register, in which each call takes effect between its invocation and its
    /// return.
    fn random_history(seed: u64, clients: u64, calls: usize) -> Vec<Op> {
        let mut rng = Rng::new(seed);
        // First plan the calls and their times. Each client makes one call at a time.
        // `free_at` is when each client's last call returned. `planned` pairs each call with the time of its effect.
        let mut free_at: Vec<Nanos> = (0..clients).map(|i| 10 * i).collect();
        let mut planned: Vec<(Nanos, Op)> = Vec::new();
        for written in 1..=calls as u64 {
            let client = rng.below(clients) as usize;
            let invoked = free_at[client] + rng.between(1, 30);
            let effect = invoked + rng.between(1, 50);
            let returned = effect + rng.between(1, 50);
            free_at[client] = returned;
            let call = match rng.below(3) {
                0 => Call::Read,
                1 => Call::Write(written),
                _ => Call::Cas { from: 0, to: written },
            };
            planned.push((effect, op(call, Reply::Unknown, invoked, returned)));
        }
        // Then execute the calls in the order in which they take effect, and fill in the replies.
        planned.sort_by_key(|(effect, _)| *effect);
        let mut value = 0;
        let mut ops = Vec::new();
        for (_, mut op) in planned {
            // Make 60% of the compare-and-set calls expect the current value, so that they succeed.
            if let Call::Cas { from, .. } = &mut op.call
                && rng.chance(60)
            {
                *from = value;
            }
            // The reply is lost for 3% of the calls.
            let has_reply = !rng.chance(3);
            op.reply = match op.call {
                _ if !has_reply => Reply::Unknown,
                Call::Read => Reply::Value(value),
                Call::Write(_) => Reply::Written,
                Call::Cas { from, .. } => Reply::Swapped(from == value),
            };
            // Half of the calls with an unknown outcome take effect.
            if has_reply || rng.chance(50) {
                match op.call {
                    Call::Write(to) => value = to,
                    Call::Cas { from, to } if from == value => value = to,
                    _ => {}
                }
            }
            ops.push(op);
        }
        ops
    }

    #[test]
    fn accepts_random_valid_histories() {
        for seed in 0..40 {
            let finding = check(&random_history(seed, 6, 150), 1_000_000);
            assert_eq!(finding.outcome, Outcome::Holds, "seed {seed}: {finding:?}");
        }
    }

    #[test]
    fn never_accepts_a_wrong_read() {
        let mut violations = 0;
        for seed in 0..40 {
            let mut ops = random_history(seed, 6, 150);
            let mut rng = Rng::new(seed);
            let reads: Vec<usize> = (0..ops.len())
                .filter(|i| matches!(ops[*i].reply, Reply::Value(_)))
                .collect();
            let wrong = reads[rng.below(reads.len() as u64) as usize];
            ops[wrong].reply = Reply::Value(1_000_000);
            let outcome = check(&ops, 1_000_000).outcome;
            assert_ne!(outcome, Outcome::Holds, "seed {seed}");
            violations += u64::from(outcome == Outcome::Violated);
        }
        assert!(violations >= 38, "only {violations} of 40 were decided");
    }
}

//! Generates the fault schedule. It depends only on the seed and the options, so it is reproducible.

use super::fault::Fault;
use agent_core::timing::Timing;
use std::time::Duration;
use test_support::Rng;

/// How long a primary stays frozen after its lease has expired, in milliseconds: the default of `fencing.suspend_s`.
const SUSPENSION_MS: u64 = 10_000;

/// The role of a fault's target. It is resolved to a node when the fault is injected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TargetRole {
    /// The node that reports itself as primary.
    Primary,
    /// One of the other data nodes.
    Standby,
    /// The Raft leader.
    RaftLeader,
    /// Any node, including a witness.
    Any,
}

/// One fault of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedFault {
    pub fault: Fault,
    pub target_role: TargetRole,
    /// A random number for any further choices.
    pub pick: u64,
}

/// The wait after a step's faults are healed and writes are acknowledged again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// Wait for this long, even if some standbys have not recovered by then.
    For(Duration),
    /// Wait until all nodes are in sync.
    InSync,
}

/// One step of the schedule: one or two simultaneous faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub faults: Vec<PlannedFault>,
    /// How long the faults last.
    pub hold: Duration,
    /// The wait before the next step.
    pub rest: Rest,
}

/// Returns an endless sequence of steps. `faults` must not be empty.
pub fn schedule(mut rng: Rng, faults: Vec<Fault>) -> impl Iterator<Item = Step> {
    // Every kind occurs once before any repeats.
    let mut deck: Vec<Fault> = Vec::new();
    std::iter::from_fn(move || {
        if deck.is_empty() {
            deck = shuffled(&faults, &mut rng);
        }
        let first = deck.pop()?;
        let mut step = vec![plan_fault(first, &mut rng)];
        if rng.chance(30) && !first.is_exclusive() {
            let fits = |other: &Fault| !other.is_exclusive() && other.family() != first.family();
            if let Some(at) = deck.iter().position(fits) {
                step.push(plan_fault(deck.remove(at), &mut rng));
            }
        }
        // The faults are short in 20% of the steps, of medium length in 50%, and long in 30%. Times are in
        // milliseconds.
        let hold = match rng.below(10) {
            0..2 => rng.between(100, 1_000),
            2..7 => rng.between(1_000, 4_000),
            _ => rng.between(4_000, 9_000),
        };
        let rest = if rng.chance(50) {
            Rest::InSync
        } else {
            Rest::For(Duration::from_millis(rng.between(200, 5_000)))
        };
        Some(Step {
            faults: step,
            hold: Duration::from_millis(hold),
            rest,
        })
    })
}

/// Changes a step's duration so that its faults end near one of the deadlines of a failover (`docs/safety.md`, sections
/// 2 and 8). The lease is the primary's time-limited permission to accept writes. The deadlines are:
///
/// * At 5/6 of the lease, a packet filter blocks the primary's traffic.
/// * The lease expires.
/// * The voters' promise not to support a new primary expires.
/// * The suspension ends, during which a primary without a lease is kept frozen.
pub fn around_deadlines(step: Step, timing: &Timing) -> Step {
    let mut rng = Rng::new(step.faults.first().map_or(0, |planned| planned.pick));
    let lease = timing.lease_ms;
    let deadlines = [lease * 5 / 6, lease, timing.promise_ms, lease + SUSPENSION_MS];
    let deadline = deadlines[rng.below(deadlines.len() as u64) as usize];
    // The deadlines count from the last renewal before the fault.
    let hold = rng.between(deadline - timing.renew_ms - 50, deadline + 50);
    Step {
        hold: Duration::from_millis(hold),
        ..step
    }
}

fn plan_fault(fault: Fault, rng: &mut Rng) -> PlannedFault {
    let target_role = match rng.below(100) {
        0..50 => TargetRole::Primary,
        50..70 => TargetRole::Standby,
        70..85 => TargetRole::RaftLeader,
        _ => TargetRole::Any,
    };
    PlannedFault {
        fault,
        target_role,
        pick: rng.next_u64(),
    }
}

fn shuffled(faults: &[Fault], rng: &mut Rng) -> Vec<Fault> {
    let mut deck = faults.to_vec();
    for i in (1..deck.len()).rev() {
        deck.swap(i, rng.below(i as u64 + 1) as usize);
    }
    deck
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_produces_same_schedule() {
        let first = |seed| -> Vec<Step> { schedule(Rng::new(seed), Fault::ALL.to_vec()).take(100).collect() };
        assert_eq!(first(1), first(1));
        assert_ne!(first(1), first(2));
    }

    #[test]
    fn schedule_includes_every_fault() {
        let steps = schedule(Rng::new(3), Fault::ALL.to_vec()).take(Fault::ALL.len());
        let mut seen: Vec<Fault> = steps
            .flat_map(|step| step.faults)
            .map(|planned| planned.fault)
            .collect();
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen, Fault::ALL);
    }

    #[test]
    fn paired_faults_are_compatible() {
        let mut pairs = 0;
        for step in schedule(Rng::new(4), Fault::ALL.to_vec()).take(1_000) {
            if let [a, b] = step.faults.as_slice() {
                pairs += 1;
                assert_ne!(a.fault.family(), b.fault.family());
                assert!(!a.fault.is_exclusive() && !b.fault.is_exclusive());
            }
        }
        assert!(pairs > 100, "only {pairs} pairs");
    }
}

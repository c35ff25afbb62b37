//! Generic tests of every kind of procedure (a long operation, such as a switchover) in `kinds::KINDS`.
//!
//! A run without faults records the steps of a procedure, which are the commands that it commits. Further runs with the
//! same seed then inject a fault at each step. Every run must pass all safety checks and end with a healthy cluster
//! that acknowledges commits, has no procedure in progress and has no paused pooler.
//!
//! `PGCTL_SIM_PROCEDURE_SEEDS` sets the number of seeds (default: 1). `PGCTL_SIM_CASE` replays the case whose name a
//! failure has printed, and logs its events.

mod kinds;
mod scenario;

pub use scenario::Scenario;

use crate::clock::MS;
use crate::coverage::CoverageTotals;
use crate::plan::Plan;
use crate::rng::Rng;
use crate::tasks::Defect;
use crate::world::World;
use agent_core::cluster::{ProcedureControl, SyncMode};
use kinds::{KINDS, Kind};
use scenario::{Injection, Step};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    /// Three data nodes without tags.
    Plain,
    /// Five data nodes with replay lag. One has the tag `nofailover`, and one has `delay`.
    Tagged,
}

/// A procedure and the cluster on which it runs.
#[derive(Clone, Copy)]
struct Setup {
    kind: &'static Kind,
    mode: SyncMode,
    layout: Layout,
    seed: u64,
    defect: Option<Defect>,
}

impl Setup {
    /// Returns every combination of seed, kind of procedure, synchronous mode and one of `layouts`.
    fn all(layouts: &[Layout]) -> Vec<Setup> {
        let mut all = Vec::new();
        for seed in 0..crate::env_number("PGCTL_SIM_PROCEDURE_SEEDS").unwrap_or(1) {
            for kind in KINDS {
                for mode in [SyncMode::Async, SyncMode::Quorum, SyncMode::Strict] {
                    all.extend(layouts.iter().map(|&layout| Setup {
                        kind,
                        mode,
                        layout,
                        seed,
                        defect: None,
                    }));
                }
            }
        }
        all
    }

    fn name(&self) -> String {
        format!(
            "{}, {:?}, {:?}, seed {}",
            self.kind.name, self.mode, self.layout, self.seed
        )
    }

    /// Simulates the procedure and returns the final world. `injection` is a fault and the step at which it strikes.
    fn run(&self, injection: Option<(Step, Injection)>, verbose: bool) -> World {
        let mut plan = Plan::healthy(if self.layout == Layout::Plain { 3 } else { 5 }, self.mode);
        plan.defect = self.defect;
        if self.layout == Layout::Tagged {
            plan.replay_lag.fill(150 * MS);
            plan.tags[3].insert("nofailover".to_owned(), "true".to_owned());
            plan.tags[4].insert("delay".to_owned(), "2s".to_owned());
        }
        // Each setup gets its own timing, and with it its own Raft leader.
        let seed = self
            .name()
            .bytes()
            .fold(0, |sum: u64, byte| sum.wrapping_mul(31) ^ u64::from(byte));
        let mut world = World::with_plan(plan, Rng::new(seed), None, verbose);
        world.run_scenario(Scenario::new(self.kind, injection));
        world
    }

    /// The steps of the run without faults, which must succeed.
    fn steps(&self) -> Vec<Step> {
        let name = self.name();
        let verbose = std::env::var("PGCTL_SIM_CASE").is_ok_and(|case| case == name);
        let world = self.run(None, verbose);
        assert_eq!(world.checks.violation, None, "PGCTL_SIM_CASE='{name}'");
        let scenario = world.scenario.as_ref().expect("the run has a scenario");
        let state_before_procedure = scenario.before.as_ref().expect("the procedure has started");
        assert!(
            (self.kind.succeeded)(&world, state_before_procedure),
            "{name}: the procedure did not succeed"
        );
        assert!(!scenario.steps.is_empty(), "{name}: the procedure has no steps");
        scenario.steps.clone()
    }
}

/// The accumulated outcomes of the runs with faults.
#[derive(Default)]
struct Results {
    runs: usize,
    failures: Vec<String>,
    total: CoverageTotals,
}

impl Results {
    /// Runs `setup` with `injection` at `step`, and records the outcome. `label` describes the injection in the name of
    /// the case. Does nothing if `PGCTL_SIM_CASE` selects another case.
    fn run(&mut self, setup: &Setup, step: &Step, label: &str, injection: Injection) {
        let name = format!("{}: {label} step {}", setup.name(), step.number);
        let selected_case = std::env::var("PGCTL_SIM_CASE").ok();
        if selected_case
            .as_ref()
            .is_some_and(|selected_case| *selected_case != name)
        {
            return;
        }
        let world = setup.run(Some((step.clone(), injection)), selected_case.is_some());
        // The scenario removes its injection when it applies it.
        let injected = world.scenario.as_ref().is_some_and(|it| it.injection.is_none());
        assert!(injected, "{name}: the run did not reach its injection point");
        self.runs += 1;
        self.total.add(&world.coverage);
        if let Some(violation) = world.checks.violation {
            let command: String = format!("{:?}", step.command).chars().take(100).collect();
            self.failures
                .push(format!("PGCTL_SIM_CASE='{name}' ({command}) {violation}"));
        }
    }

    fn assert_no_failures(self) {
        self.total.print();
        eprintln!("{} runs, {} failures", self.runs, self.failures.len());
        assert!(self.failures.is_empty(), "\n{}", self.failures.join("\n"));
    }
}

fn inject_at_each_step(injections: &[(&str, Injection)]) {
    let mut results = Results::default();
    for setup in Setup::all(&[Layout::Plain, Layout::Tagged]) {
        for step in setup.steps() {
            for (label, injection) in injections {
                results.run(&setup, &step, label, *injection);
            }
        }
    }
    results.assert_no_failures();
}

#[test]
fn every_kind_survives_a_crash_before_and_after_each_step() {
    inject_at_each_step(&[
        ("crash before", Injection::CrashBefore),
        ("crash after", Injection::CrashAfter),
    ]);
}

#[test]
fn every_kind_survives_the_repetition_of_each_step() {
    inject_at_each_step(&[
        ("repeat", Injection::Repeat),
        ("repeat late", Injection::RepeatLate),
    ]);
}

#[test]
fn every_kind_survives_a_failover_at_each_step() {
    inject_at_each_step(&[
        ("kill the primary before", Injection::KillPrimaryBefore),
        ("kill the primary after", Injection::KillPrimaryAfter),
    ]);
}

#[test]
fn every_kind_survives_a_pause_and_a_cancellation_at_each_step() {
    inject_at_each_step(&[
        ("pause after", Injection::Control(ProcedureControl::Pause)),
        ("cancel after", Injection::Control(ProcedureControl::Cancel)),
    ]);
}

/// In every mode, the second kind starts after the first step of the first kind. The later steps are divided among the
/// three modes.
#[test]
fn every_ordered_pair_of_kinds_ends() {
    let mut results = Results::default();
    for (setup_index, setup) in Setup::all(&[Layout::Plain]).iter().enumerate() {
        for (step_index, step) in setup.steps().iter().enumerate() {
            for (second_index, second) in KINDS.iter().enumerate() {
                // The synchronous mode varies fastest among the setups, so each later step runs in one of three modes.
                if step_index == 0 || (setup_index + step_index + second_index).is_multiple_of(3) {
                    let label = format!("start {} after", second.name);
                    results.run(setup, step, &label, Injection::Start(second));
                }
            }
        }
    }
    results.assert_no_failures();
}

/// A defect is a deliberate bug. Each case names the procedure that exposes it, and a part of the expected violation.
#[test]
fn a_failover_at_some_step_exposes_each_defect() {
    for (defect, kind, symptom) in [
        (Defect::PauseRecordsIgnored, "switchover", "pooler paused: true"),
        (
            Defect::PasswordAfterFirstCommit,
            "password rotation",
            "the majority does not serve clients",
        ),
        (
            Defect::PromotionAdmitsClients,
            "logical upgrade and rollback",
            "both accept writes",
        ),
    ] {
        let mut results = Results::default();
        for mut setup in Setup::all(&[Layout::Plain])
            .into_iter()
            .filter(|it| it.kind.name == kind)
        {
            setup.defect = Some(defect);
            for step in setup.steps() {
                results.run(
                    &setup,
                    &step,
                    "kill the primary after",
                    Injection::KillPrimaryAfter,
                );
            }
        }
        let failures = results.failures;
        let replays_one_case = std::env::var_os("PGCTL_SIM_CASE").is_some();
        assert!(
            replays_one_case || failures.iter().any(|it| it.contains(symptom)),
            "{defect:?}: {failures:?}"
        );
    }
}

//! Checks the log of the simulated operator, which runs `pgctl` commands during the faults. Commands may fail, but must
//! finish. Some must succeed, and no procedure (a long operation, such as a restart) may stay in progress.

use super::Finding;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// A kind of action that fails this often without ever succeeding makes the result undecided.
const MAX_ATTEMPTS_WITHOUT_SUCCESS: u64 = 5;

/// Kinds of action that can succeed without changing the cluster.
const OFFLINE: [&str; 3] = ["verify", "expire", "site-status"];

/// How a command ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CommandOutcome {
    Succeeded,
    /// The request was rejected or failed.
    Failed,
    /// `pgctl` reported that the outcome is unknown.
    Unknown,
    /// No agent was reachable.
    Unreachable,
    /// The operator killed the command on purpose.
    Interrupted,
    /// The command did not finish, even without faults.
    Hung,
    /// A signal, a panic, or an invalid command line.
    Crashed,
}

impl CommandOutcome {
    /// Interprets the exit code of `pgctl`; `None` stands for a signal.
    pub fn from_exit_code(code: Option<i32>) -> CommandOutcome {
        match code {
            Some(0) => CommandOutcome::Succeeded,
            Some(1) => CommandOutcome::Failed,
            Some(3) => CommandOutcome::Unknown,
            Some(4) => CommandOutcome::Unreachable,
            _ => CommandOutcome::Crashed,
        }
    }
}

/// The role of a command in its action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// The command that the action is named after.
    Main,
    /// A command that prepares or undoes the main command.
    Support,
}

/// One command. Times are seconds since the clients started.
#[derive(Clone, Debug)]
pub struct Call {
    /// The name of the action that the command belongs to, such as `restart`. An action can run several commands.
    pub kind: &'static str,
    pub purpose: Purpose,
    pub command: String,
    /// The time at which the command started.
    pub at_s: f64,
    pub ended_s: f64,
    pub end: CommandOutcome,
    /// The error message, on one line.
    pub message: String,
}

/// Formats the call as one line. A precision, as in `{:.80}`, limits the length of the error message.
impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message: String = self
            .message
            .chars()
            .take(f.precision().unwrap_or(usize::MAX))
            .collect();
        let Call {
            at_s,
            ended_s,
            kind,
            command,
            end,
            ..
        } = self;
        let line = format!("{at_s:7.1} s - {ended_s:7.1} s       [{kind}] {command}: {end:?} {message}");
        f.write_str(line.trim_end())
    }
}

/// The record of all of the operator's commands.
#[derive(Debug, Default)]
pub struct Log {
    /// The kinds of action on the operator's schedule.
    pub kinds: Vec<&'static str>,
    pub calls: Vec<Call>,
    /// Commands that could not be undone, and procedures that did not finish.
    pub stuck: Vec<String>,
}

/// The number of main commands, by kind and outcome.
pub type Counts = BTreeMap<&'static str, BTreeMap<CommandOutcome, u64>>;

impl Log {
    /// Counts the main commands, including kinds that never ran.
    pub fn counts(&self) -> Counts {
        let mut counts: Counts = self.kinds.iter().map(|kind| (*kind, BTreeMap::new())).collect();
        for call in self.calls.iter().filter(|call| call.purpose == Purpose::Main) {
            *counts.entry(call.kind).or_default().entry(call.end).or_default() += 1;
        }
        counts
    }
}

/// Checks the operator's log.
pub fn check(log: &Log) -> Finding {
    let mut finding = Finding::new("operator", log.calls.len() as u64);
    for stuck in &log.stuck {
        finding.violated(stuck.clone());
    }
    for call in log
        .calls
        .iter()
        .filter(|call| matches!(call.end, CommandOutcome::Hung | CommandOutcome::Crashed))
    {
        finding.violated(call.to_string().trim_start());
    }
    let counts = log.counts();
    let (succeeded, never_succeeded): (Vec<_>, Vec<_>) = counts
        .iter()
        .partition(|(_, outcomes)| outcomes.contains_key(&CommandOutcome::Succeeded));
    if succeeded.iter().all(|(kind, _)| OFFLINE.contains(kind)) {
        finding.violated("no command that changes the cluster succeeded");
    }
    for (kind, outcomes) in &never_succeeded {
        let attempts: u64 = outcomes.values().sum();
        if attempts >= MAX_ATTEMPTS_WITHOUT_SUCCESS {
            finding.undecided(format!("{kind} never succeeded in {attempts} attempts"));
        }
    }
    if !never_succeeded.is_empty() {
        let names: Vec<&str> = never_succeeded.iter().map(|(kind, _)| **kind).collect();
        finding.note(format!("actions that never succeeded: {}", names.join(", ")));
    }
    finding.figures = BTreeMap::from([
        ("kinds", counts.len() as u64),
        ("kinds_succeeded", succeeded.len() as u64),
    ]);
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;

    fn log(calls: &[(&'static str, CommandOutcome)]) -> Log {
        let call = |&(kind, end): &(&'static str, CommandOutcome)| Call {
            kind,
            purpose: Purpose::Main,
            command: kind.to_owned(),
            at_s: 0.0,
            ended_s: 1.0,
            end,
            message: String::new(),
        };
        Log {
            calls: calls.iter().map(call).collect(),
            ..Log::default()
        }
    }

    #[test]
    fn failed_commands_are_counted_and_allowed() {
        let log = log(&[
            ("restart", CommandOutcome::Succeeded),
            ("reinit", CommandOutcome::Failed),
            ("reinit", CommandOutcome::Unknown),
        ]);
        assert_eq!(check(&log).outcome, Outcome::Holds);
        assert_eq!(log.counts()["reinit"][&CommandOutcome::Failed], 1);
    }

    #[test]
    fn a_hang_a_crash_or_a_stuck_procedure_is_a_violation() {
        for end in [
            CommandOutcome::Hung,
            CommandOutcome::from_exit_code(Some(101)),
            CommandOutcome::from_exit_code(None),
        ] {
            let log = log(&[("restart", CommandOutcome::Succeeded), ("reinit", end)]);
            assert_eq!(check(&log).outcome, Outcome::Violated);
        }
        let mut log = log(&[("restart", CommandOutcome::Succeeded)]);
        log.stuck.push("a restore is in progress".to_owned());
        assert_eq!(check(&log).outcome, Outcome::Violated);
    }

    #[test]
    fn an_operator_that_achieved_nothing_does_not_pass() {
        let mut log = log(&[
            ("verify", CommandOutcome::Succeeded),
            ("pause", CommandOutcome::Failed),
            ("pause", CommandOutcome::Succeeded),
        ]);
        log.calls[2].purpose = Purpose::Support;
        assert_eq!(check(&log).outcome, Outcome::Violated);
        assert_eq!(check(&Log::default()).outcome, Outcome::Violated);
    }

    #[test]
    fn a_kind_that_always_fails_is_reported() {
        let mut calls = vec![("reinit", CommandOutcome::Failed); 5];
        calls.push(("restart", CommandOutcome::Succeeded));
        assert_eq!(check(&log(&calls)).outcome, Outcome::Undecided);
    }
}

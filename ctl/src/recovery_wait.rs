//! A timeout for waiting on the cluster. It is extended while a server stops, starts or replays WAL, because these take
//! longer in a larger database.

use crate::member_fields::MemberFields;
use agent_core::view::MemberState;
use proto::control::Member;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

pub struct RecoveryWait {
    timeout: Duration,
    /// When progress was last observed.
    advanced: Instant,
    /// When the last notice was printed.
    announced: Instant,
    /// The replay positions seen so far, by member ID.
    positions: BTreeSet<(u64, String)>,
}

impl RecoveryWait {
    pub fn new(timeout: Duration) -> RecoveryWait {
        let now = Instant::now();
        RecoveryWait {
            timeout,
            advanced: now,
            announced: now,
            positions: BTreeSet::new(),
        }
    }

    /// Restarts the timeout if `member` is recovering.
    pub fn observe(&mut self, member: &Member) {
        if !self.is_recovering(member) {
            return;
        }
        self.advanced = Instant::now();
        if self.announced.elapsed() > self.timeout {
            self.announced = self.advanced;
            eprintln!(
                "waiting for node \"{}\" (see \"pgctl explain\"); Ctrl-C does not cancel the request",
                member.name
            );
        }
    }

    pub fn has_expired(&self) -> bool {
        self.advanced.elapsed() > self.timeout
    }

    /// Returns whether `member` is making progress, and records its replay position. Its `trouble` field is its current
    /// error, and `ailments` lists its health problems.
    fn is_recovering(&mut self, member: &Member) -> bool {
        match member.state() {
            // A server that is shutting down is also reported as starting.
            Some(MemberState::Starting | MemberState::Busy) => {
                member.trouble.is_empty() && member.ailments.is_empty()
            }
            // A new replay position counts as progress. The state `streaming` is excluded, because such a standby's
            // position advances indefinitely.
            Some(MemberState::Running) => member
                .replay_lsn
                .clone()
                .is_some_and(|lsn| self.positions.insert((member.id, lsn))),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_and_local_replay_extend_the_wait_but_errors_and_streaming_do_not() {
        let mut wait = RecoveryWait::new(Duration::ZERO);
        for (state, lsn, trouble, expected) in [
            ("starting", "", "", true),
            ("busy", "", "rewind failed", false),
            ("running", "0/1", "", true),
            ("running", "0/1", "", false),
            ("running", "0/2", "", true),
            ("streaming", "0/3", "", false),
        ] {
            let member = Member {
                state: state.to_owned(),
                replay_lsn: Some(lsn.to_owned()),
                trouble: trouble.to_owned(),
                ..Member::default()
            };
            assert_eq!(wait.is_recovering(&member), expected, "{state} {lsn}");
        }
    }
}

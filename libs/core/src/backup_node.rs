//! The order in which standbys are chosen for a backup, a dump or a restore drill, by the scheduler and by `pgctl`.

use crate::ids::NodeId;

/// A standby that is eligible for a job.
#[derive(Debug, Clone, Copy)]
pub struct Candidate {
    pub node: NodeId,
    /// The replay lag, if known.
    pub lag_bytes: Option<u64>,
    pub has_repository_error: bool,
    /// Whether an attempt at this job has failed on the standby.
    pub has_failed: bool,
    /// Whether every commit waits for the standby.
    pub is_required_for_commits: bool,
    /// Whether the last successful job of this kind ran on the standby.
    pub ran_last_success: bool,
}

impl Candidate {
    /// Describes a standby of which only the lag is known.
    #[must_use]
    pub fn new(node: NodeId, lag_bytes: Option<u64>) -> Candidate {
        Candidate {
            node,
            lag_bytes,
            has_repository_error: false,
            has_failed: false,
            is_required_for_commits: false,
            ran_last_success: false,
        }
    }

    /// Returns a sort key that puts the best standby first.
    #[must_use]
    pub fn rank(self) -> impl Ord {
        (
            self.has_repository_error,
            self.has_failed,
            self.is_required_for_commits,
            !self.ran_last_success,
            self.lag_bytes.unwrap_or(u64::MAX),
            self.node,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_criterion_outweighs_the_later_ones() {
        let standby = |id, lag_bytes| Candidate::new(NodeId(id), lag_bytes);
        let ideal = Candidate {
            ran_last_success: true,
            ..standby(1, Some(0))
        };
        let best_first = [
            Candidate {
                ran_last_success: true,
                ..standby(9, None)
            },
            standby(7, Some(0)),
            standby(8, Some(0)),
            standby(3, Some(500)),
            standby(2, None),
            Candidate {
                is_required_for_commits: true,
                ..ideal
            },
            Candidate {
                has_failed: true,
                ..ideal
            },
            Candidate {
                has_repository_error: true,
                ..ideal
            },
        ];
        for pair in best_first.windows(2) {
            assert!(pair[0].rank() < pair[1].rank(), "{pair:?}");
        }
    }
}

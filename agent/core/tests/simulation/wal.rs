//! Models WAL as a tree. Each timeline is a branch that forks from its parent.
//!
//! Two branches can share a timeline number after a manual promotion, or under a mutant. Servers compare numbers,
//! whereas the invariant checks compare branches.

use agent_core::pg::{Lsn, Position, TimelineHistory, TimelineId, TimelineSwitch};

/// A position on a branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    pub branch: usize,
    pub lsn: u64,
}

#[derive(Debug)]
struct Branch {
    timeline: u32,
    parent: Option<Place>,
    by_hand: bool,
}

#[derive(Debug, Default)]
pub struct Wal {
    branches: Vec<Branch>,
}

impl Wal {
    pub fn begin(&mut self, timeline: u32, parent: Option<Place>) -> usize {
        self.branches.push(Branch {
            timeline,
            parent,
            by_hand: false,
        });
        self.branches.len() - 1
    }

    /// Starts a branch for a promotion without a grant.
    pub fn begin_by_hand(&mut self, timeline: u32, parent: Place) -> usize {
        let branch = self.begin(timeline, Some(parent));
        self.branches[branch].by_hand = true;
        branch
    }

    /// Marks a branch from a manual promotion as granted.
    pub fn adopt(&mut self, branch: usize) {
        self.branches[branch].by_hand = false;
    }

    /// Returns whether any WAL up to `place` was written without a grant.
    pub fn is_foreign(&self, place: Place) -> bool {
        let mut at = Some(place);
        while let Some(place) = at {
            if self.branches[place.branch].by_hand {
                return true;
            }
            at = self.branches[place.branch].parent;
        }
        false
    }

    /// Returns how many bytes of the WAL up to `part` are missing from the WAL up to `whole`.
    pub fn missing(&self, whole: Place, part: Place) -> u64 {
        let mut at = Some(part);
        while let Some(place) = at {
            if let Some(end) = self.end_of(whole, place.branch) {
                return part.lsn - part.lsn.min(place.lsn.min(end));
            }
            at = self.branches[place.branch].parent;
        }
        part.lsn
    }

    /// Returns how far the WAL up to `whole` extends on `branch`.
    fn end_of(&self, whole: Place, branch: usize) -> Option<u64> {
        let mut at = whole;
        while at.branch != branch {
            let parent = self.branches[at.branch].parent?;
            at = Place {
                branch: parent.branch,
                lsn: parent.lsn.min(at.lsn),
            };
        }
        Some(at.lsn)
    }

    /// Returns the LSN at which `branch` forks from its parent.
    pub fn start(&self, branch: usize) -> u64 {
        self.branches[branch].parent.map_or(0, |parent| parent.lsn)
    }

    pub fn timeline(&self, branch: usize) -> u32 {
        self.branches[branch].timeline
    }

    pub fn position(&self, place: Place) -> Position {
        Position {
            timeline: TimelineId(self.timeline(place.branch)),
            lsn: Lsn(place.lsn),
        }
    }

    /// Returns whether the WAL up to `whole` includes all WAL up to `part`.
    pub fn contains(&self, whole: Place, part: Place) -> bool {
        self.end_of(whole, part.branch).is_some_and(|end| part.lsn <= end)
    }

    /// Returns the contents of the branch's timeline history file.
    pub fn history(&self, branch: usize) -> TimelineHistory {
        let mut switches = Vec::new();
        let mut at = self.branches[branch].parent;
        while let Some(place) = at {
            switches.push(TimelineSwitch {
                timeline: TimelineId(self.timeline(place.branch)),
                end: Lsn(place.lsn),
            });
            at = self.branches[place.branch].parent;
        }
        switches.reverse();
        TimelineHistory {
            timeline: TimelineId(self.timeline(branch)),
            switches,
        }
    }

    /// Returns whether a server at `upstream` would stream to one at `standby`. Like PostgreSQL, this compares only
    /// timeline numbers.
    pub fn would_stream(&self, upstream: Place, standby: Place) -> bool {
        let number = self.timeline(standby.branch);
        let mut at = Some(upstream);
        while let Some(place) = at {
            if self.timeline(place.branch) == number {
                return standby.lsn <= place.lsn;
            }
            at = self.branches[place.branch].parent;
        }
        false
    }
}

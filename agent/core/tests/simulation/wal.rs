//! Histories: a timeline is a branch that leaves its parent at a point. Two branches carry one number if a server was promoted
//! by hand, or if a mutant let them; servers compare numbers, the checks compare branches.

use agent_core::pg::{Lsn, Position, TimelineHistory, TimelineId, TimelineSwitch};

/// A point of a branch.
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

    /// Somebody promotes a server who was not granted to.
    pub fn begin_by_hand(&mut self, timeline: u32, parent: Place) -> usize {
        let branch = self.begin(timeline, Some(parent));
        self.branches[branch].by_hand = true;
        branch
    }

    /// The cluster has taken a branch over that was begun by hand.
    pub fn adopt(&mut self, branch: usize) {
        self.branches[branch].by_hand = false;
    }

    /// Whether somebody wrote some of it without a grant.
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

    /// How much WAL before `part` is not before `whole`, bytes.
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

    /// Up to where whoever stands at `whole` has `branch`.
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

    /// Where `branch` leaves its parent.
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

    /// Whether whoever stands at `whole` has everything up to `part`.
    pub fn contains(&self, whole: Place, part: Place) -> bool {
        self.end_of(whole, part.branch).is_some_and(|end| part.lsn <= end)
    }

    /// What the branch's history file says.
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

    /// Whether a server at `upstream` lets one at `standby` stream, by the numbers that it goes by.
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

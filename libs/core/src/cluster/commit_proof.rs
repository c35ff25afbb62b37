//! Proves that a group of data directories has every acknowledged commit. See `docs/safety.md`, section 3.
//!
//! The promotion gate applies the proof to the positions that the nodes have pledged. Every prediction of a failover
//! applies it to their reports, so that it cannot promise what the gate would refuse.
//!
//! | Term | Meaning |
//! |---|---|
//! | epoch | A numbered period with one primary. |
//! | grant | The log entry that names an epoch's primary, with that node's WAL position. |
//! | rule | A recorded setting under which commits waited for `k` standbys out of a set. |
//! | quorum | The nodes that may have acknowledged a commit under the rules of one epoch. |
//!
//! `state.level` is the feature level, the protocol version of all agents. At level 0, every node repeats the proof
//! when it applies a grant, so its result must equal that of the version that supports only level 0.

use super::{ClusterState, Pledged, Quorum, SyncRule};
use crate::ids::{DataId, NodeId};
use crate::view::PgObservation;
use pg_formats::Position;
use std::collections::BTreeMap;

/// The end of a node's WAL, and the ID of the data directory that has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalEnd {
    pub position: Position,
    pub data: Option<DataId>,
}

impl WalEnd {
    /// Returns `None` if the server's position is unknown.
    #[must_use]
    pub fn reported(pg: &PgObservation) -> Option<WalEnd> {
        Some(WalEnd {
            position: pg.position()?,
            data: pg.data,
        })
    }
}

pub(super) type WalEnds = BTreeMap<NodeId, WalEnd>;

/// The reason why a group of nodes may lack an acknowledged commit.
#[derive(Debug)]
pub(super) enum Unproved {
    /// No node has reached this position of a grant.
    Position(Position),
    /// The nodes whose data counts need not include one that has each commit of the quorum.
    Quorum { quorum: Quorum, intact: Pledged },
}

impl ClusterState {
    /// Returns whether the most advanced of `nodes` whose position counts must have every acknowledged commit.
    #[must_use]
    pub fn have_every_commit(&self, nodes: impl IntoIterator<Item = (NodeId, WalEnd)>) -> bool {
        let counting = nodes
            .into_iter()
            .filter(|(node, end)| self.is_on_current_history(*node, end.position));
        self.prove_commits(&self.sync, &counting.collect()).is_ok()
    }

    /// Proves that the most advanced of `ends` has the commits of the `rules`, and those from before them.
    pub(super) fn prove_commits(&self, rules: &[SyncRule], ends: &WalEnds) -> Result<(), Unproved> {
        let proof = Proof {
            state: self,
            rules,
            ends,
            best: ends.values().map(|end| end.position).max(),
        };
        for quorum in Quorum::possible(rules) {
            proof.check_quorum(quorum)?;
        }
        proof
            .unreached_first_grant()
            .map_or(Ok(()), |position| Err(Unproved::Position(position)))
    }
}

struct Proof<'a> {
    state: &'a ClusterState,
    rules: &'a [SyncRule],
    ends: &'a WalEnds,
    best: Option<Position>,
}

impl Proof<'_> {
    fn check_quorum(&self, quorum: Quorum) -> Result<(), Unproved> {
        if self.is_proved_by_later_grant(&quorum) {
            return Ok(());
        }
        if let Some(position) = self.position_that_replaces_names(&quorum) {
            return Err(Unproved::Position(position));
        }
        let intact = self.intact_nodes(&quorum);
        match quorum.covered_by(&intact) {
            true => Ok(()),
            false => Err(Unproved::Quorum { quorum, intact }),
        }
    }

    /// Returns whether a grant after the quorum's epoch proves that a node has its commits.
    ///
    /// That grant passed this proof, and no commit was acknowledged under an earlier rule since. At feature level 0,
    /// its primary itself must be among the nodes. From level 1, any node that has reached its position will do.
    fn is_proved_by_later_grant(&self, quorum: &Quorum) -> bool {
        if self.state.level > 0 {
            return self
                .best
                .is_some_and(|best| self.state.has_all_commits_of(quorum.epoch, best));
        }
        self.rules
            .iter()
            .any(|later| later.epoch > quorum.epoch && self.ends.contains_key(&later.primary))
    }

    /// Returns the latest grant's position, if the quorum identifies nodes only by name and its primary has had a
    /// successor. The agents may since have replaced the data of these nodes with a backup, so names prove nothing.
    fn position_that_replaces_names(&self, quorum: &Quorum) -> Option<Position> {
        let state = self.state;
        let primary = quorum.primary.filter(|it| it.data.is_none() && state.level > 0)?;
        let latest = state.history.iter().rev().find_map(|record| record.position);
        latest.filter(|_| state.had_successor(quorum.epoch, primary.node))
    }

    /// Returns the nodes without those that have lost WAL since they were granted an epoch after the quorum's. Their
    /// positions prove nothing.
    fn intact_nodes(&self, quorum: &Quorum) -> Pledged {
        let state = self.state;
        self.ends
            .iter()
            .filter(|(node, end)| {
                state.level == 0 || !state.is_behind_its_grant(**node, end.position, quorum.epoch)
            })
            .map(|(node, end)| (*node, end.data))
            .collect()
    }

    /// Returns the position of the grant with which the rules begin, if no node has reached it. No rule covers the
    /// commits before it, such as those that a promoted standby cluster has received.
    fn unreached_first_grant(&self) -> Option<Position> {
        let state = self.state;
        if state.level == 0 {
            return None;
        }
        let first_epoch = self.rules.first().map_or(state.epoch, |rule| rule.epoch);
        // A later grant has the position that counts if the history no longer has this one, or if the commits that this
        // one gave up have returned.
        let mut grants = state
            .history
            .iter()
            .filter(|record| record.epoch >= first_epoch && !state.discarded_commits_returned(record));
        let granted_position = match self.rules.is_empty() {
            true => state.granted_at?,
            false => grants.next()?.position?,
        };
        let is_reached = |best| best >= granted_position || state.has_all_commits_of(first_epoch, best);
        (!self.best.is_some_and(is_reached)).then_some(granted_position)
    }
}

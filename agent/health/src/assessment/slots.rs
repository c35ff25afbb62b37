//! Determines which replication slots would survive a failover.
//!
//! A logical slot survives only if the promoted standby has a usable *copy* of it. The *synchronous rule* makes each
//! commit wait for `k` of the standbys in `members`. `holder` is the primary, which holds the lease.

use super::{Answer, Evidence};
use agent_core::cluster::{SyncMode, SyncRule};
use agent_core::ids::NodeId;
use agent_core::readiness::Check;
use agent_core::view::{PgObservation, Server, SlotObstacle, is_internal_slot};

/// A logical slot of the primary, or any slot that exists only on one standby.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotStatus {
    pub name: String,
    /// The node that has the original.
    pub node: NodeId,
    /// The standbys on which the consumer could continue.
    pub copies: Vec<NodeId>,
    /// Why a failover could lose the slot; `None` if it is protected.
    pub risk: Option<String>,
    /// Whether the consumer can receive commits that a failover discards.
    pub is_exposed: bool,
}

/// Returns `None` unless the primary has been observed recently.
pub(crate) fn find(evidence: &Evidence<'_>) -> Option<Vec<SlotStatus>> {
    let state = evidence.state;
    if state.is_standby_cluster() {
        return Some(Vec::new());
    }
    let holder = state.holder?;
    let data_nodes = state.data_members().map(|(node, _)| node);
    let servers = Servers {
        evidence,
        holder,
        primary: observed(evidence, holder).filter(|pg| matches!(pg.server, Server::Primary(_)))?,
        standbys: data_nodes.filter(|node| *node != holder).collect(),
    };
    let mut slots = servers.primary_slots();
    for node in &servers.standbys {
        slots.extend(servers.standby_only_slots(*node));
    }
    Some(slots)
}

fn observed<'a>(evidence: &Evidence<'a>, node: NodeId) -> Option<&'a PgObservation> {
    evidence
        .pg(node)
        .filter(|_| !evidence.observation_is_outdated(node))
}

/// A recently observed primary and its standbys.
struct Servers<'a> {
    evidence: &'a Evidence<'a>,
    holder: NodeId,
    primary: &'a PgObservation,
    standbys: Vec<NodeId>,
}

impl Servers<'_> {
    fn primary_slots(&self) -> Vec<SlotStatus> {
        let slots = self.primary.consumer_slots.iter();
        let statuses = slots.map(|(name, is_failover_slot)| SlotStatus {
            name: name.clone(),
            node: self.holder,
            copies: self.standbys_with_copy(name),
            risk: self.risk(name),
            is_exposed: !(*is_failover_slot && self.failover_slots_wait_for_standbys()),
        });
        statuses.collect()
    }

    /// Returns the synchronous rule if it makes commits wait for any standby.
    fn effective_sync_rule(&self) -> Option<&SyncRule> {
        let rule = self.evidence.state.sync_rule();
        rule.filter(|rule| rule.k > 0 && !rule.members.is_empty())
    }

    /// Returns whether a failover slot sends only commits that the synchronous standbys have. That is not certain while
    /// the rule is being changed, or an earlier rule is still needed.
    fn failover_slots_wait_for_standbys(&self) -> bool {
        let state = self.evidence.state;
        self.effective_sync_rule().is_some()
            && state.settings.sync_mode != SyncMode::Async
            && !state.has_multiple_sync_rules()
    }

    /// The synchronous standbys need a copy of each slot. Without any, all standbys that could be promoted need one.
    fn needs_copy(&self, node: NodeId) -> bool {
        match self.effective_sync_rule() {
            Some(rule) => rule.members.contains(&node),
            None => self.evidence.state.is_auto_promotable(node),
        }
    }

    fn standbys_with_copy(&self, slot: &str) -> Vec<NodeId> {
        let standbys = self.standbys.iter().copied();
        standbys
            .filter(|node| self.obstacle(*node, slot).is_none())
            .collect()
    }

    /// Returns why a failover could lose `slot`, or `None` if every standby that needs a copy has one.
    fn risk(&self, slot: &str) -> Option<String> {
        let mut successors = self.standbys.clone();
        successors.retain(|node| self.needs_copy(*node));
        if successors.is_empty() {
            return Some("no standby can be promoted".to_owned());
        }
        successors.into_iter().find_map(|node| {
            let obstacle = self.obstacle(node, slot)?;
            let name = self.evidence.state.name_of(node);
            Some(format!("no copy on node \"{name}\": {obstacle}"))
        })
    }

    /// Returns why the slot's consumer could not continue on `node`.
    fn obstacle(&self, node: NodeId, slot: &str) -> Option<String> {
        let standby = observed(self.evidence, node).filter(|pg| matches!(pg.server, Server::Standby(_)));
        let Some(standby) = standby else {
            return Some("it is not known to run as a standby".to_owned());
        };
        if self.evidence.passes(node, Check::Libraries) == Answer::No {
            return Some("it lacks a library, which may be the output plugin".to_owned());
        }
        let missing = self.evidence.state.slots_at_risk(standby, Some(self.primary));
        missing.get(slot).map(ToString::to_string)
    }

    /// Returns the slots that a consumer has created on the standby `node`: those that the primary lacks, and those
    /// whose name prevents a copy of the primary's slot.
    fn standby_only_slots(&self, node: NodeId) -> Vec<SlotStatus> {
        let Some(standby) = observed(self.evidence, node) else {
            return Vec::new();
        };
        let mut slots = Vec::new();
        for name in standby.slot_names.iter().flatten() {
            let blocks_copy = standby.missing_slots.obstacles.get(name) == Some(&SlotObstacle::NameIsTaken);
            let primary_names = self.primary.slot_names.as_ref();
            let primary_lacks_slot = primary_names.is_some_and(|names| !names.contains(name));
            if blocks_copy || (!is_internal_slot(name) && primary_lacks_slot) {
                slots.push(SlotStatus {
                    name: name.clone(),
                    node,
                    copies: Vec::new(),
                    risk: Some("only the primary's slots are copied".to_owned()),
                    is_exposed: false,
                });
            }
        }
        slots
    }
}

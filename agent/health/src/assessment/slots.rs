//! Determines which replication slots would survive a failover.

use super::{Answer, Evidence};
use agent_core::cluster::SyncMode;
use agent_core::ids::NodeId;
use agent_core::readiness::Check;
use agent_core::view::{Server, SlotObstacle, is_internal_slot};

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
    let observed = |node| {
        evidence
            .pg(node)
            .filter(|_| !evidence.observation_is_outdated(node))
    };
    if state.is_standby_cluster() {
        return Some(Vec::new());
    }
    let holder = state.holder?;
    let primary = observed(holder).filter(|pg| matches!(pg.server, Server::Primary(_)))?;
    let standbys: Vec<NodeId> = state
        .data_members()
        .map(|(node, _)| node)
        .filter(|node| *node != holder)
        .collect();
    let rule = state
        .sync_rule()
        .filter(|rule| rule.k > 0 && !rule.members.is_empty());
    // These must have a copy: the synchronous standbys, or else all that could be promoted.
    let is_successor = |node: &NodeId| match rule {
        Some(rule) => rule.members.contains(node),
        None => state.is_auto_promotable(*node),
    };
    let obstacle = |node: NodeId, name: &str| {
        let Some(pg) = observed(node).filter(|pg| matches!(pg.server, Server::Standby(_))) else {
            return Some("it is not known to run as a standby".to_owned());
        };
        if evidence.passes(node, Check::Libraries) == Answer::No {
            return Some("it lacks a library, which may be the output plugin".to_owned());
        }
        pg.slots_missing_from(Some(primary))
            .get(name)
            .map(ToString::to_string)
    };
    let holds_back =
        rule.is_some() && state.settings.sync_mode != SyncMode::Async && !state.has_multiple_sync_rules();
    let mut slots = Vec::new();
    for (name, failover) in &primary.consumer_slots {
        let mut successors = standbys.iter().copied().filter(is_successor).peekable();
        let describe = |node| {
            Some(format!(
                "no copy on node \"{}\": {}",
                state.name_of(node),
                obstacle(node, name)?
            ))
        };
        slots.push(SlotStatus {
            name: name.clone(),
            node: holder,
            copies: standbys
                .iter()
                .copied()
                .filter(|node| obstacle(*node, name).is_none())
                .collect(),
            risk: match successors.peek() {
                Some(_) => successors.find_map(describe),
                None => Some("no standby can be promoted".to_owned()),
            },
            is_exposed: !(*failover && holds_back),
        });
    }
    for (node, pg) in standbys.iter().filter_map(|node| Some((*node, observed(*node)?))) {
        let is_own = |name: &&String| {
            pg.missing_slots.obstacles.get(*name) == Some(&SlotObstacle::NameIsTaken)
                || (!is_internal_slot(name)
                    && primary
                        .slot_names
                        .as_ref()
                        .is_some_and(|names| !names.contains(name)))
        };
        slots.extend(
            pg.slot_names
                .iter()
                .flatten()
                .filter(is_own)
                .map(|name| SlotStatus {
                    name: name.clone(),
                    node,
                    copies: Vec::new(),
                    risk: Some("only the primary's slots are copied".to_owned()),
                    is_exposed: false,
                }),
        );
    }
    Some(slots)
}

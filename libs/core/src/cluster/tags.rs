//! Node tags: those in `node.toml`, overridden by those that an operator has set in the replicated state.
//!
//! Tags select the nodes that may be promoted and that commits wait for. They express preferences only: protection
//! against split brain and lost commits does not depend on them.

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, EventKind, MemberKind};
use crate::ids::NodeId;
use crate::time::WallTime;
use std::collections::BTreeMap;
use units::Unit;

/// The feature level (the protocol version that all agents understand) from which tags take effect. Below it, only
/// `noloadbalance` does.
const TAGS_LEVEL: u64 = 2;
/// The maximum number of tags per node.
const TAGS_MAX: usize = 50;
/// The maximum length of a tag's name, and of its value.
const TAG_BYTES_MAX: usize = 200;

/// A tag that affects the agents' decisions. Other tags only filter health checks.
pub struct KnownTag {
    pub name: &'static str,
    /// The valid values, for display.
    pub allowed: &'static str,
    pub doc: &'static str,
    is_valid: fn(&str) -> bool,
}

pub const KNOWN_TAGS: [KnownTag; 7] = [
    KnownTag {
        name: "nofailover",
        allowed: "true or false",
        doc: "Excludes the node from automatic promotion.",
        is_valid: |text| parse_bool(text).is_some(),
    },
    KnownTag {
        name: "failover_priority",
        allowed: "a number; 0: never, 1: the default",
        doc: "The node with the highest number is promoted, if it has every acknowledged commit or catches up quickly.",
        is_valid: |text| text.parse::<u32>().is_ok(),
    },
    KnownTag {
        name: "nosync",
        allowed: "true or false",
        doc: "Excludes the node from the synchronous set.",
        is_valid: |text| parse_bool(text).is_some(),
    },
    KnownTag {
        name: "noloadbalance",
        allowed: "true or false",
        doc: "Excludes the node from read load balancing.",
        is_valid: |text| parse_bool(text).is_some(),
    },
    KnownTag {
        name: "replicatefrom",
        allowed: "the name of another data node",
        doc: "The standby to stream from. While that standby is not streaming, the node streams from the primary.",
        is_valid: |text| !text.is_empty(),
    },
    KnownTag {
        name: "delay",
        allowed: "a duration such as 30min, 4h or 1d; 0: none",
        doc: "Delays WAL replay. The node receives all WAL, but is excluded from automatic promotion and \
         read load balancing.",
        is_valid: |text| parse_delay_ms(text).is_some(),
    },
    KnownTag {
        name: "site",
        allowed: "the name of a site",
        doc: "The location of the node, used by `sync_site`.",
        is_valid: |text| !text.is_empty(),
    },
];

fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Converts a tag from user input to the form that every agent version reads. Invalid values are left unchanged.
#[must_use]
pub fn normalize_tag((name, value): (String, String)) -> (String, String) {
    if name != "delay" || parse_delay_ms(&value).is_some() {
        return (name, value);
    }
    let stored = match Unit::Milliseconds.parse_with_unit(&value) {
        Ok(ms) if ms.is_multiple_of(3_600_000) => format!("{}h", ms / 3_600_000),
        Ok(ms) if ms.is_multiple_of(60_000) => format!("{}min", ms / 60_000),
        Ok(ms) => format!("{ms}ms"),
        Err(_) => value,
    };
    (name, stored)
}

/// Parses the stored form of `delay` into milliseconds. Every agent calls this when it applies a Raft command, and all
/// must reach the same state, so it must accept exactly what older agents accept.
#[must_use]
pub fn parse_delay_ms(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = digits.trim().parse().ok()?;
    let unit = match text[digits.len()..].trim() {
        "" if number == 0 => 1,
        "ms" => 1,
        "s" => 1_000,
        "min" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    // `recovery_min_apply_delay` is a signed 32-bit integer.
    number.checked_mul(unit).filter(|ms| i32::try_from(*ms).is_ok())
}

impl ClusterState {
    /// Returns the effective value of a tag; `None` if the feature level does not support tags yet.
    fn tag(&self, node: NodeId, name: &str) -> Option<&str> {
        if self.level < TAGS_LEVEL {
            return None;
        }
        let overridden = self.tags.get(&node).and_then(|tags| tags.get(name));
        overridden
            .or_else(|| self.members.get(&node)?.tags.get(name))
            .map(String::as_str)
    }

    fn bool_tag(&self, node: NodeId, name: &str) -> Option<bool> {
        self.tag(node, name).and_then(parse_bool)
    }

    /// Returns all tags of `node`, with overrides applied.
    #[must_use]
    pub fn tags_of(&self, node: NodeId) -> BTreeMap<String, String> {
        let mut tags = self
            .members
            .get(&node)
            .map(|member| member.tags.clone())
            .unwrap_or_default();
        tags.extend(self.tags.get(&node).cloned().unwrap_or_default());
        tags
    }

    /// Returns why a data node is excluded from automatic promotion, if it is.
    #[must_use]
    pub fn no_failover_reason(&self, node: NodeId) -> Option<&'static str> {
        let from_config = self.members.get(&node).is_some_and(|member| member.nofailover);
        if self.bool_tag(node, "nofailover").unwrap_or(from_config) {
            return Some("is marked nofailover");
        }
        if self.priority(node) == 0 {
            return Some("has failover_priority = 0");
        }
        (self.delay_ms(node) > 0).then_some("is a delayed standby (tag \"delay\")")
    }

    /// Returns whether `node` is a data node that may be promoted automatically.
    #[must_use]
    pub fn is_auto_promotable(&self, node: NodeId) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.kind == MemberKind::Data)
            && self.no_failover_reason(node).is_none()
    }

    /// Returns the node's failover priority. Among eligible nodes, the one with the highest is promoted.
    #[must_use]
    pub fn priority(&self, node: NodeId) -> u32 {
        let given = self.tag(node, "failover_priority");
        given.and_then(|text| text.parse().ok()).unwrap_or(1)
    }

    /// Returns whether `node` may be in the synchronous set.
    #[must_use]
    pub fn may_be_synchronous(&self, node: NodeId) -> bool {
        !self.bool_tag(node, "nosync").unwrap_or(false)
    }

    /// Returns whether load balancers may send readers to `node`.
    #[must_use]
    pub fn serves_reads(&self, node: NodeId) -> bool {
        // `noloadbalance` applies at every feature level.
        let overridden = self.tags.get(&node).and_then(|tags| tags.get("noloadbalance"));
        let value = overridden.or_else(|| self.members.get(&node)?.tags.get("noloadbalance"));
        !value.and_then(|text| parse_bool(text)).unwrap_or(false) && self.delay_ms(node) == 0
    }

    /// Returns the node's configured replay delay.
    #[must_use]
    pub fn delay_ms(&self, node: NodeId) -> u64 {
        self.tag(node, "delay").and_then(parse_delay_ms).unwrap_or(0)
    }

    /// Returns whether both nodes have a `site` tag and the values differ.
    #[must_use]
    pub fn in_different_sites(&self, one: NodeId, other: NodeId) -> bool {
        match (self.tag(one, "site"), self.tag(other, "site")) {
            (Some(here), Some(there)) => here != there,
            _ => false,
        }
    }

    /// Returns the standby that `node` should stream from instead of the primary; `None` if it has none, or if that
    /// would form a cycle.
    #[must_use]
    pub fn streams_from(&self, node: NodeId) -> Option<NodeId> {
        let upstream_of = |node: NodeId| {
            let (source, member) = self.member_named(self.tag(node, "replicatefrom")?)?;
            (member.kind == MemberKind::Data).then_some(source)
        };
        let source = upstream_of(node)?;
        // Follow the chain of upstreams. One that is longer than the number of members contains a cycle.
        let mut current = Some(source);
        for _ in 0..=self.members.len() {
            match current {
                None => return Some(source),
                Some(upstream) if upstream == node => return None,
                Some(upstream) => current = upstream_of(upstream),
            }
        }
        None
    }

    /// Sets tags of a node. `None` resets a tag to its value in `node.toml`.
    pub(super) fn tag_member(
        &mut self,
        node: NodeId,
        tags: &BTreeMap<String, Option<String>>,
        at: WallTime,
    ) -> Outcome {
        if !self.members.contains_key(&node) {
            return Err(conflict("not-a-member", format!("node {node} is not a member")));
        }
        let current = self.tags.get(&node).cloned().unwrap_or_default();
        let changed = with_changes(current.clone(), tags)?;
        if changed == current {
            return Ok(Applied::Unchanged);
        }
        // Apply the tags tentatively, and restore the old ones if the new upstream turns out to be invalid.
        let before = self.tags.insert(node, changed);
        if let Some(Some(source)) = tags.get("replicatefrom")
            && self.streams_from(node).is_none()
        {
            match before {
                Some(before) => self.tags.insert(node, before),
                None => self.tags.remove(&node),
            };
            let message = format!(
                "node \"{}\" cannot stream from \"{source}\": the upstream must be another data node \
                 and must not form a cycle",
                self.name_of(node)
            );
            return Err(conflict("bad-source", message));
        }
        self.tags.retain(|_, tags| !tags.is_empty());
        let text = format!("{}: {}", self.name_of(node), describe_changes(tags));
        self.record_event(at, EventKind::MemberTagged, text);
        Ok(Applied::Done)
    }
}

/// Validates `changes`, and applies them to a node's overridden `tags`.
fn with_changes(
    mut tags: BTreeMap<String, String>,
    changes: &BTreeMap<String, Option<String>>,
) -> Result<BTreeMap<String, String>, super::Rejected> {
    for (name, value) in changes {
        if let Some(value) = value {
            validate_tag(name, value)?;
            tags.insert(name.clone(), value.clone());
        } else {
            tags.remove(name);
        }
    }
    if tags.len() > TAGS_MAX {
        return Err(conflict(
            "too-many-tags",
            format!("a node can have at most {TAGS_MAX} tags"),
        ));
    }
    Ok(tags)
}

fn describe_changes(changes: &BTreeMap<String, Option<String>>) -> String {
    let descriptions = changes.iter().map(|(name, value)| match value {
        Some(value) => format!("{name} = {value}"),
        None => format!("{name} reset to its node.toml value"),
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

fn validate_tag(name: &str, value: &str) -> Result<(), super::Rejected> {
    if name.is_empty() || name.len() > TAG_BYTES_MAX || value.len() > TAG_BYTES_MAX {
        return Err(conflict(
            "bad-tag",
            format!(
                "a tag name must have 1 to {TAG_BYTES_MAX} bytes, and a tag value at most \
                 {TAG_BYTES_MAX} bytes"
            ),
        ));
    }
    match KNOWN_TAGS.iter().find(|known| known.name == name) {
        Some(known) if !(known.is_valid)(value) => Err(conflict(
            "bad-tag",
            format!(
                "invalid value \"{value}\" for tag \"{name}\": expected {}",
                known.allowed
            ),
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Member;

    const AT: WallTime = WallTime(0);

    fn cluster() -> ClusterState {
        let member = |id: u64| {
            let member = Member {
                name: format!("n{id}"),
                kind: MemberKind::Data,
                peer: String::new(),
                http: String::new(),
                postgres: String::new(),
                tags: BTreeMap::new(),
                nofailover: false,
            };
            (NodeId(id), member)
        };
        ClusterState {
            members: (1..=3).map(member).collect(),
            level: TAGS_LEVEL,
            ..ClusterState::default()
        }
    }

    fn set(state: &mut ClusterState, node: u64, name: &str, value: Option<&str>) -> Outcome {
        let tags = BTreeMap::from([(name.to_owned(), value.map(str::to_owned))]);
        state.tag_member(NodeId(node), &tags, AT)
    }

    #[test]
    fn replicated_tag_overrides_node_toml() {
        let mut state = cluster();
        state.members.get_mut(&NodeId(2)).expect("a member").nofailover = true;
        assert!(!state.is_auto_promotable(NodeId(2)));
        set(&mut state, 2, "nofailover", Some("false")).expect("the tag is valid");
        assert!(state.is_auto_promotable(NodeId(2)));
        set(&mut state, 2, "nofailover", None).expect("the override can be removed");
        assert!(!state.is_auto_promotable(NodeId(2)));
        assert!(state.tags.is_empty(), "no override remains");
    }

    #[test]
    fn delayed_standby_is_not_promoted_or_load_balanced() {
        let mut state = cluster();
        set(&mut state, 3, "delay", Some("4h")).expect("the tag is valid");
        assert_eq!(state.delay_ms(NodeId(3)), 4 * 3_600_000);
        assert!(!state.is_auto_promotable(NodeId(3)) && !state.serves_reads(NodeId(3)));
        state.level = 0;
        assert!(
            state.is_auto_promotable(NodeId(3)),
            "older agents ignore the tag, and all agents must agree"
        );
    }

    #[test]
    fn rejects_replication_cycles() {
        let mut state = cluster();
        set(&mut state, 2, "replicatefrom", Some("n3")).expect("the tag is valid");
        assert_eq!(state.streams_from(NodeId(2)), Some(NodeId(3)));
        for (node, source) in [(3, "n2"), (3, "n3"), (1, "n9")] {
            let refused = set(&mut state, node, "replicatefrom", Some(source));
            assert!(refused.is_err(), "n{node} was allowed to stream from {source}");
        }
        assert_eq!(state.streams_from(NodeId(3)), None);
    }

    #[test]
    fn rejects_invalid_tag_values() {
        let mut state = cluster();
        for (name, value) in [
            ("nofailover", "maybe"),
            ("failover_priority", "-1"),
            ("delay", "4"),
            ("delay", "90d"),
            ("site", ""),
            ("", "x"),
        ] {
            assert!(
                set(&mut state, 1, name, Some(value)).is_err(),
                "{name} = {value} was accepted"
            );
        }
        set(&mut state, 1, "rack", Some("b7")).expect("unknown tags accept any value");
        assert_eq!(state.tags_of(NodeId(1))["rack"], "b7");
    }
}

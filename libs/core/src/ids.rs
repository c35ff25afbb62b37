//! Identifiers of nodes, epochs, data directories and requests.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A node's ID in the Raft group. IDs are never reused: a wiped or re-added node gets a new one, because a voter that
/// forgot its vote could otherwise vote twice.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

/// Accepts a number or a quoted number. JSON map keys are strings, and serde does not convert them back to numbers if
/// the map is inside a tagged enum such as [`Command`](crate::cluster::Command).
impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NumberOrText;
        impl serde::de::Visitor<'_> for NumberOrText {
            type Value = NodeId;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a node number")
            }

            fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<NodeId, E> {
                Ok(NodeId(number))
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<NodeId, E> {
                text.parse()
                    .map(NodeId)
                    .map_err(|_| E::invalid_value(serde::de::Unexpected::Str(text), &self))
            }
        }
        deserializer.deserialize_any(NumberOrText)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The number of a period in which at most one node may be primary. It serves as the fencing token.
///
/// Every grant (the log entry that names a primary) increments it, even a grant to the same node. Zero means that there
/// has been no grant.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Returns the epoch of the next grant.
    #[must_use]
    pub fn next(self) -> Epoch {
        // Saturate, because a message can contain any number. No real cluster reaches the limit.
        Epoch(self.0.saturating_add(1))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies the contents of one data directory. The ID is stored in the directory and changes with each `initdb`,
/// copy, restore and rewind. A standby's acknowledgment is tied to this ID, not to its node name, because the node's
/// disk may be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DataId(pub u32);

impl fmt::Display for DataId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// An idempotency key chosen by the client, so that a request that is sent twice is executed once.
#[derive(Debug, Default, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RequestId(pub String);

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "is")]
    enum Tagged {
        Map { by_node: BTreeMap<NodeId, NodeId> },
    }

    #[test]
    fn node_id_round_trips_as_key_in_tagged_enum() {
        let value = Tagged::Map {
            by_node: BTreeMap::from([(NodeId(1), NodeId(2)), (NodeId(u64::MAX), NodeId(0))]),
        };
        let json = serde_json::to_string(&value).expect("the value serializes");
        assert_eq!(
            serde_json::from_str::<Tagged>(&json).expect("the JSON deserializes"),
            value
        );
    }

    #[test]
    fn rejects_non_numeric_node_id() {
        assert!(serde_json::from_str::<NodeId>("\"n1\"").is_err());
        assert!(serde_json::from_str::<NodeId>("-1").is_err());
    }
}

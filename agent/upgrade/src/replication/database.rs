//! Identifies a database that a major upgrade replicates between the old and the new cluster.

/// A database of the old cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Database {
    pub name: String,
    /// The OID in the old cluster. Slots in both clusters are named after it.
    pub oid: String,
}

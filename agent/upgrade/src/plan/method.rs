//! The methods of a major upgrade.

use agent_core::cluster::TransferMode;

/// How the data reaches the new cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    /// Logical replication copies the rows, and keeps them current.
    CopyRows,
    /// `pg_upgrade` converts a base backup, and logical replication keeps it current.
    CopyFiles,
    /// `pg_upgrade` converts the stopped primary.
    Offline,
}

impl Method {
    /// Returns the method that the fields of a request select.
    pub fn of_request(transfer: Option<TransferMode>, copies_files: bool) -> Method {
        match (transfer, copies_files) {
            (Some(_), _) => Method::Offline,
            (None, true) => Method::CopyFiles,
            (None, false) => Method::CopyRows,
        }
    }

    /// Whether both clusters run at the same time, connected by logical replication.
    pub fn replicates(self) -> bool {
        self != Method::Offline
    }

    pub fn runs_pg_upgrade(self) -> bool {
        self != Method::CopyRows
    }
}

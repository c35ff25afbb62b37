//! Identifies the nf_tables table that filters one PostgreSQL server's traffic for the kernel lease, the packet filter
//! that cuts off a primary whose permission to accept writes is about to expire.

use sha2::{Digest, Sha256};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// The server's listen address, and the name of the table that filters it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableId {
    pub(super) table: String,
    pub(super) port: u16,
    /// `None` means all addresses.
    pub(super) address: Option<IpAddr>,
}

/// Returns a short digest that distinguishes the tables of several agents on one host.
pub(super) fn state_dir_digest(state_dir: &Path) -> String {
    let digest = Sha256::digest(state_dir.as_os_str().as_encoded_bytes());
    hex::encode(&digest[..4])
}

impl TableId {
    /// Returns the ID for the server that listens at `listen` and whose agent uses `state_dir`. It differs between
    /// agents on one host, and is stable across restarts.
    #[must_use]
    pub fn new(listen: SocketAddr, state_dir: &Path) -> TableId {
        let digest = state_dir_digest(state_dir);
        TableId {
            table: format!("pgctl_{}_{digest}", listen.port()),
            port: listen.port(),
            address: (!listen.ip().is_unspecified()).then(|| listen.ip()),
        }
    }

    /// Returns the ID of a separate table for probing kernel support.
    pub(super) fn for_probe(&self) -> TableId {
        TableId {
            table: format!("{}_probe", self.table),
            ..self.clone()
        }
    }

    /// Returns the table's name, as in `nft list table inet NAME`.
    #[must_use]
    pub fn table(&self) -> &str {
        &self.table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_names_are_unique_and_stable() {
        let table_id =
            |listen: &str, dir: &str| TableId::new(listen.parse().expect("IP:port"), Path::new(dir));
        let first = table_id("10.0.0.1:5432", "/var/lib/pgctl");
        assert_eq!(first, table_id("10.0.0.1:5432", "/var/lib/pgctl"));
        assert_ne!(first.table, table_id("10.0.0.2:5432", "/var/lib/pgctl2").table);
        assert_ne!(first.table, table_id("10.0.0.1:5433", "/var/lib/pgctl").table);
        assert_eq!(first.address, "10.0.0.1".parse().ok());
        assert_eq!(table_id("0.0.0.0:5432", "/x").address, None);
        assert_eq!(table_id("[::]:5432", "/x").address, None);
        // `NFT_NAME_MAXLEN` is 256, and `nft` requires a leading letter.
        assert!(first.table.starts_with("pgctl_5432_") && first.table.len() == 19);
    }
}

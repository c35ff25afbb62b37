//! Finds the PgBouncer databases that connect to this cluster.
//!
//! A database's host may be a member, but also a proxy, a virtual IP or an alias. So its server connections count as
//! evidence too, because PgBouncer knows the process ID of each backend.

use pg_client::Record;
use std::collections::BTreeSet;

/// The results of `SHOW DATABASES`, `SHOW POOLS` and `SHOW SERVERS`.
pub(super) struct Snapshot {
    pub databases: Vec<Record>,
    pub pools: Vec<Record>,
    pub servers: Vec<Record>,
}

/// How to recognize this cluster.
pub(super) struct Identity {
    /// The host and port of each member.
    pub addresses: Vec<(String, u16)>,
    /// The backends of the server that clients write to.
    pub backends: BTreeSet<i32>,
}

/// A PgBouncer database that is to be paused.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Selected {
    pub name: String,
    pub already_paused: bool,
    /// With session pooling, a pause does not complete while a client stays connected.
    pub session_pooling: bool,
}

/// The cluster that a PgBouncer database connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    ThisCluster,
    Other,
    /// The pooler has no server connection to the database's address, so there is no evidence.
    Unknown,
}

fn cell<'a>(record: &'a Record, column: &str) -> &'a str {
    record.get(column).map_or("", String::as_str)
}

impl Snapshot {
    /// The databases to pause. Those without evidence count only if no other database leads to this cluster.
    pub fn select(&self, identity: &Identity) -> Vec<Selected> {
        let databases = self.databases.iter().filter(|it| cell(it, "name") != "pgbouncer");
        let owners: Vec<_> = databases.map(|it| (it, self.owner(it, identity))).collect();
        let wanted = match owners.iter().any(|(_, owner)| *owner == Owner::ThisCluster) {
            true => Owner::ThisCluster,
            false => Owner::Unknown,
        };
        let selected = |database: &Record| {
            let name = cell(database, "name");
            let mut pools = self.pools.iter().filter(|pool| cell(pool, "database") == name);
            Selected {
                name: name.to_owned(),
                already_paused: cell(database, "paused") == "1",
                session_pooling: pools.any(|pool| cell(pool, "pool_mode") == "session"),
            }
        };
        let ours = owners.into_iter().filter(|(_, owner)| *owner == wanted);
        ours.map(|(database, _)| selected(database)).collect()
    }

    fn owner(&self, database: &Record, identity: &Identity) -> Owner {
        let (hosts, port) = (cell(database, "host"), cell(database, "port"));
        // A Unix socket hides the backend's process ID, so its port decides.
        let is_socket = hosts.is_empty() || hosts.starts_with(['/', '@']);
        let is_named = |(host, member_port): &(String, u16)| {
            port.parse() == Ok(*member_port)
                && (is_socket || hosts.split(',').any(|name| name.trim() == host))
        };
        if identity.addresses.iter().any(is_named) {
            return Owner::ThisCluster;
        }
        let same_address: BTreeSet<&str> = self
            .databases
            .iter()
            .filter(|other| (cell(other, "host"), cell(other, "port")) == (hosts, port))
            .map(|other| cell(other, "name"))
            .collect();
        // A connection that is still logging in has no process ID.
        let (ours, others): (Vec<i32>, Vec<i32>) = self
            .servers
            .iter()
            .filter(|server| same_address.contains(cell(server, "database")))
            .filter_map(|server| cell(server, "remote_pid").parse().ok().filter(|pid| *pid != 0))
            .partition(|pid| identity.backends.contains(pid));
        // Decide by majority, because single PIDs can match by chance, or belong to backends that have just started.
        match (ours.len(), others.len()) {
            (0, 0) => Owner::Unknown,
            (ours, others) if ours >= others => Owner::ThisCluster,
            _ => Owner::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record<const N: usize>(cells: [(&str, &str); N]) -> Record {
        cells
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into()
    }

    /// Returns the names of the selected databases, given each one's name, host and backend PIDs. The only member is
    /// `n1`, and its backends have the PIDs 1 to 9.
    fn selected(databases: &[(&str, &str, &[i32])]) -> Vec<String> {
        let snapshot = Snapshot {
            databases: databases
                .iter()
                .map(|(name, host, _)| record([("name", name), ("host", host), ("port", "5432")]))
                .collect(),
            pools: Vec::new(),
            servers: databases
                .iter()
                .flat_map(|(name, _, pids)| pids.iter().map(move |pid| (*name, pid.to_string())))
                .map(|(name, pid)| record([("database", name), ("remote_pid", &pid)]))
                .collect(),
        };
        let identity = Identity {
            addresses: vec![("n1".to_owned(), 5432)],
            backends: (1..10).collect(),
        };
        snapshot.select(&identity).into_iter().map(|it| it.name).collect()
    }

    #[test]
    fn databases_are_recognized_by_address_or_by_their_backends() {
        let found = selected(&[
            ("direct", "x,n1", &[]),
            ("socket", "/run/postgresql", &[70]),
            ("proxied", "proxy", &[1, 2, 50]),
            ("idle", "proxy", &[]),
            ("foreign", "other", &[3, 51, 52]),
            ("unused", "third", &[0]),
        ]);
        assert_eq!(found, ["direct", "socket", "proxied", "idle"]);
    }

    #[test]
    fn without_evidence_only_idle_databases_are_paused() {
        let found = selected(&[
            ("pgbouncer", "", &[]),
            ("idle", "proxy", &[]),
            ("foreign", "other", &[50]),
        ]);
        assert_eq!(found, ["idle"]);
    }
}

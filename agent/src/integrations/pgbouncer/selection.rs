//! Finds the PgBouncer databases that connect to this cluster.
//!
//! A database's host may be a member, but also a proxy, a virtual IP or an alias. So its server connections count as
//! evidence too, because PgBouncer knows the process ID of each backend.

use pg_client::{Row, RowError};
use std::collections::BTreeSet;

/// The state of one pooler. The console's columns depend on PgBouncer's version.
pub(super) struct Snapshot {
    pub databases: Vec<Database>,
    pub pools: Vec<Pool>,
    pub servers: Vec<ServerConnection>,
}

/// A row of `SHOW DATABASES`.
pub(super) struct Database {
    name: String,
    /// A comma-separated list. `None` is the default Unix socket.
    hosts: Option<String>,
    /// PgBouncer does not check its range.
    port: i32,
    is_paused: bool,
}

impl Database {
    pub fn from_row(row: &Row) -> Result<Database, RowError> {
        Ok(Database {
            name: row.get("name")?,
            hosts: row
                .get::<Option<String>>("host")?
                .filter(|hosts| !hosts.is_empty()),
            port: row.get("port")?,
            is_paused: row.get_if_present::<i32>("paused")? == Some(1),
        })
    }

    /// Returns whether the database names the server at `host` and `port`.
    fn names(&self, host: &str, port: u16) -> bool {
        // A Unix socket hides the backend's process ID, so its port decides.
        let is_host =
            |hosts: &str| hosts.starts_with(['/', '@']) || hosts.split(',').any(|name| name.trim() == host);
        self.port == i32::from(port) && self.hosts.as_deref().is_none_or(is_host)
    }
}

/// A row of `SHOW POOLS`.
pub(super) struct Pool {
    database: String,
    session_pooling: bool,
}

impl Pool {
    pub fn from_row(row: &Row) -> Result<Pool, RowError> {
        Ok(Pool {
            database: row.get("database")?,
            session_pooling: row.get_if_present::<String>("pool_mode")?.as_deref() == Some("session"),
        })
    }
}

/// A row of `SHOW SERVERS`.
pub(super) struct ServerConnection {
    database: String,
    /// `None` while the connection is still logging in.
    backend_pid: Option<i32>,
}

impl ServerConnection {
    pub fn from_row(row: &Row) -> Result<ServerConnection, RowError> {
        Ok(ServerConnection {
            database: row.get("database")?,
            backend_pid: row.get_if_present::<i32>("remote_pid")?.filter(|pid| *pid != 0),
        })
    }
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

impl Snapshot {
    /// The databases to pause. Those without evidence count only if no other database leads to this cluster.
    pub fn select(&self, identity: &Identity) -> Vec<Selected> {
        let databases = self.databases.iter().filter(|it| it.name != "pgbouncer");
        let owners: Vec<_> = databases.map(|it| (it, self.owner(it, identity))).collect();
        let wanted = match owners.iter().any(|(_, owner)| *owner == Owner::ThisCluster) {
            true => Owner::ThisCluster,
            false => Owner::Unknown,
        };
        let selected = |database: &Database| {
            let mut pools = self.pools.iter().filter(|pool| pool.database == database.name);
            Selected {
                name: database.name.clone(),
                already_paused: database.is_paused,
                session_pooling: pools.any(|pool| pool.session_pooling),
            }
        };
        let ours = owners.into_iter().filter(|(_, owner)| *owner == wanted);
        ours.map(|(database, _)| selected(database)).collect()
    }

    fn owner(&self, database: &Database, identity: &Identity) -> Owner {
        if identity
            .addresses
            .iter()
            .any(|(host, port)| database.names(host, *port))
        {
            return Owner::ThisCluster;
        }
        let same_address: BTreeSet<&str> = self
            .databases
            .iter()
            .filter(|other| other.hosts == database.hosts && other.port == database.port)
            .map(|other| other.name.as_str())
            .collect();
        let (ours, others): (Vec<i32>, Vec<i32>) = self
            .servers
            .iter()
            .filter(|server| same_address.contains(server.database.as_str()))
            .filter_map(|server| server.backend_pid)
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
    use pg_client::Rows;

    fn row(columns: &[&str], values: &[&str]) -> Row {
        let values: Vec<Option<&str>> = values.iter().copied().map(Some).collect();
        Rows::from_text(columns, &[values.as_slice()]).one().unwrap()
    }

    /// Returns the names of the selected databases, given each one's name, host and backend PIDs. The only member is
    /// `n1`, and its backends have the PIDs 1 to 9.
    fn selected(databases: &[(&str, &str, &[i32])]) -> Vec<String> {
        let snapshot = Snapshot {
            databases: databases
                .iter()
                .map(|(name, host, _)| row(&["name", "host", "port"], &[*name, *host, "5432"]))
                .map(|row| Database::from_row(&row).unwrap())
                .collect(),
            pools: Vec::new(),
            servers: databases
                .iter()
                .flat_map(|(name, _, pids)| pids.iter().map(move |pid| (*name, pid.to_string())))
                .map(|(name, pid)| row(&["database", "remote_pid"], &[name, pid.as_str()]))
                .map(|row| ServerConnection::from_row(&row).unwrap())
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
    fn a_database_without_a_host_uses_the_default_socket() {
        let rows = Rows::from_text(
            &["name", "host", "port", "paused"],
            &[&[Some("app"), None, Some("5432"), Some("1")]],
        );
        let database = Database::from_row(&rows.one().unwrap()).unwrap();
        assert!(database.is_paused && database.names("n1", 5432) && !database.names("n1", 5433));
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

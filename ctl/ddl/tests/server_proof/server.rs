//! A temporary PostgreSQL server, and a tracer that observes a statement in a rolled-back transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use lab::OsUser;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);

/// A running server, killed and removed when dropped.
pub struct Server {
    process: Child,
    _home: tempfile::TempDir,
    port: u16,
    /// The major version.
    pub version: u16,
}

impl Drop for Server {
    fn drop(&mut self) {
        // Request an immediate shutdown, which also stops the child processes.
        let _ = Command::new("kill")
            .args(["-QUIT", &self.process.id().to_string()])
            .status();
        let _ = self.process.wait();
    }
}

/// The observed effects of a statement.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// The strongest lock on each relation that existed before the statement.
    pub locks: BTreeMap<String, String>,
    pub rewritten: BTreeSet<String>,
    /// Tables that were scanned sequentially.
    pub scanned: BTreeSet<String>,
}

impl Server {
    pub async fn start(bin_dir: &Path) -> Server {
        let user = OsUser::for_servers().expect("an operating system user for the server should exist");
        let home = tempfile::Builder::new()
            .prefix("pgctl-ddl-")
            .tempdir()
            .expect("the temporary directory should be created");
        std::fs::set_permissions(home.path(), std::fs::Permissions::from_mode(0o755))
            .expect("the directory's permissions should be set");
        let server_dir = home.path().join("own");
        user.make_dir(&server_dir)
            .expect("the server directory should be created");
        let run = |program: &str| {
            let mut command = Command::new(bin_dir.join(program));
            command
                .uid(user.uid.as_raw())
                .gid(user.gid.as_raw())
                .current_dir(&server_dir)
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            command
        };
        let data = server_dir.join("data");
        let status = run("initdb")
            .args(["-U", "postgres", "-A", "trust", "-N", "--locale=C.UTF-8", "-D"])
            .arg(&data)
            .status()
            .expect("initdb runs");
        assert!(status.success(), "initdb failed");
        let port = lab::free_port().expect("a free port should be found");
        let process = run("postgres")
            .arg("-D")
            .arg(&data)
            .args(["-p", &port.to_string(), "-h", "127.0.0.1", "-F"])
            .args([
                "-c",
                "unix_socket_directories=",
                "-c",
                "autovacuum=off",
                "-c",
                "wal_level=logical",
            ])
            .args(["-c", "shared_buffers=16MB", "-c", "timezone=Europe/Berlin"])
            .spawn()
            .expect("postgres runs");
        let mut server = Server {
            process,
            _home: home,
            port,
            version: 0,
        };
        let started = Instant::now();
        let client = loop {
            match server.connect().await {
                Ok(client) => break client,
                Err(error) => assert!(
                    started.elapsed() < STARTUP_TIMEOUT,
                    "the server does not answer: {error}"
                ),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        let version: u16 = value(
            &client,
            "SELECT current_setting('server_version_num')::int / 10000",
        )
        .await
        .parse()
        .expect("the server version should be a number");
        server.version = version;
        server
    }

    #[allow(clippy::disallowed_methods, reason = "an independent client")]
    pub async fn connect(&self) -> Result<Client, tokio_postgres::Error> {
        let text = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", self.port);
        let (client, connection) = tokio_postgres::connect(&text, NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// Recreates the `public` schema and runs `setup` in it.
    pub async fn prepare(&self, client: &Client, setup: &str) -> Result<(), tokio_postgres::Error> {
        client
            .batch_execute("DROP PUBLICATION IF EXISTS u; DROP SCHEMA public CASCADE; CREATE SCHEMA public;")
            .await?;
        client.batch_execute(setup).await
    }

    /// Runs `sql` in a transaction, records its effects, and rolls it back.
    pub async fn trace(&self, client: &Client, sql: &str) -> Result<Trace, tokio_postgres::Error> {
        client.batch_execute("BEGIN").await?;
        let before = relations(client).await?;
        let scans_before = scans(client).await?;
        let result = client.batch_execute(sql).await;
        let traced = match result {
            Ok(()) => collect_trace(client, &before, &scans_before).await,
            Err(error) => Err(error),
        };
        client.batch_execute("ROLLBACK").await?;
        traced
    }
}

/// Maps each OID to the relation's name, kind and file node.
type Relations = BTreeMap<String, (String, String, String)>;

async fn relations(client: &Client) -> Result<Relations, tokio_postgres::Error> {
    let sql =
        "SELECT oid, relname, relkind, relfilenode FROM pg_class WHERE relnamespace = 'public'::regnamespace";
    let rows = rows(client, sql).await?;
    Ok(rows
        .into_iter()
        .map(|row| (row[0].clone(), (row[1].clone(), row[2].clone(), row[3].clone())))
        .collect())
}

/// Returns the number of sequential scans of each table in the current transaction, by OID.
async fn scans(client: &Client) -> Result<BTreeMap<String, u64>, tokio_postgres::Error> {
    let rows = rows(
        client,
        "SELECT relid, coalesce(seq_scan, 0) FROM pg_stat_xact_user_tables",
    )
    .await?;
    Ok(rows
        .into_iter()
        .map(|row| (row[0].clone(), row[1].parse().unwrap_or(0)))
        .collect())
}

/// Reads the session's locks, and compares the relations with their state before the statement. A table with a new file
/// node was rewritten.
async fn collect_trace(
    client: &Client,
    before: &Relations,
    scans_before: &BTreeMap<String, u64>,
) -> Result<Trace, tokio_postgres::Error> {
    let mut trace = Trace::default();
    let held = rows(
        client,
        "SELECT relation, mode FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation' AND granted",
    )
    .await?;
    for row in held {
        if let Some((name, _, _)) = before.get(&row[0]) {
            let strongest = trace.locks.entry(name.clone()).or_insert_with(|| row[1].clone());
            if strength(&row[1]) > strength(strongest) {
                strongest.clone_from(&row[1]);
            }
        }
    }
    let after = relations(client).await?;
    let counts = scans(client).await?;
    for (oid, (name, kind, file)) in before {
        // The `relkind` of a table is `r`, and that of a materialized view is `m`.
        let is_table = matches!(kind.as_str(), "r" | "m");
        if is_table && after.get(oid).is_some_and(|(_, _, now)| now != file) {
            trace.rewritten.insert(name.clone());
        }
        if counts.get(oid).unwrap_or(&0) > scans_before.get(oid).unwrap_or(&0) {
            trace.scanned.insert(name.clone());
        }
    }
    Ok(trace)
}

/// Ranks a lock mode. Stronger modes have higher values.
pub fn strength(mode: &str) -> usize {
    const MODES: [&str; 8] = [
        "AccessShareLock",
        "RowShareLock",
        "RowExclusiveLock",
        "ShareUpdateExclusiveLock",
        "ShareLock",
        "ShareRowExclusiveLock",
        "ExclusiveLock",
        "AccessExclusiveLock",
    ];
    MODES
        .iter()
        .position(|known| *known == mode)
        .expect("the lock mode should be known")
}

/// Runs `sql` and returns its rows as text. NULL becomes an empty string.
pub async fn rows(client: &Client, sql: &str) -> Result<Vec<Vec<String>>, tokio_postgres::Error> {
    let messages = client.simple_query(sql).await?;
    Ok(messages
        .into_iter()
        .filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(
                (0..row.len())
                    .map(|at| row.get(at).unwrap_or_default().to_owned())
                    .collect(),
            ),
            _ => None,
        })
        .collect())
}

async fn value(client: &Client, sql: &str) -> String {
    rows(client, sql).await.expect("the query should succeed")[0][0].clone()
}

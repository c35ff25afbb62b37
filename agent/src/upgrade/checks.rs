//! What stands in the way of an upgrade, asked of a server that goes on serving. Nothing is changed.

use super::{programs_of, room, wal_marker};
use agent_core::cluster::{ClusterState, Transfer, UPGRADE_LEVEL};
use agent_core::view::ClusterView;
use agent_ports::{SchemaServer, SqlRole, SqlSession};
use agent_postgres::Instance;
use proto::upgrade::Check as Found;
use std::path::Path;

/// How many lines of one check are told.
const LINES: usize = 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Warn,
    Block,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Where {
    /// Once.
    Cluster,
    /// In each database that is carried over.
    Database,
}

/// One question: each row of its answer stands in the way.
struct Check {
    id: &'static str,
    title: &'static str,
    place: Where,
    verdict: Verdict,
    sql: &'static str,
    next: &'static str,
}

/// Those that matter where nothing is replicated. The rest is asked of `pg_upgrade --check` once there is a directory for it.
const FOR_PG_UPGRADE: [&str; 3] = ["prepared-transactions", "unlogged-tables", "other-slots"];

const ALL_TABLES: &str = "all-tables-publications";

fn applies(id: &str, replicates: bool, level: u64) -> bool {
    (replicates || FOR_PG_UPGRADE.contains(&id)) && (id != ALL_TABLES || level < wal_marker::LEVEL)
}

/// What every check of tables looks at: what is the application's.
const CHECKS: &[Check] = &[
    Check {
        id: "wal-level",
        title: "wal_level is logical",
        place: Where::Cluster,
        verdict: Verdict::Block,
        sql: "SELECT 'wal_level = ' || setting FROM pg_settings WHERE name = 'wal_level' AND setting <> 'logical'",
        next: "Set wal_level = \"logical\" under [postgres.parameters] on every node, restart the agents, then run `pgctl restart --pending`.",
    },
    Check {
        id: "room-for-slots",
        title: "there are enough replication slots and WAL senders for all databases",
        place: Where::Cluster,
        verdict: Verdict::Block,
        sql: "SELECT name || ' = ' || setting || ', ' || needed || ' are needed' FROM pg_settings, \
              (SELECT 2 + 3 * count(*) + (SELECT count(*) FROM pg_replication_slots) AS needed FROM pg_database \
               WHERE datallowconn AND NOT datistemplate) n \
              WHERE name IN ('max_replication_slots', 'max_wal_senders') AND setting::int < needed",
        next: "Increase these parameters under [postgres.parameters] on every node. The change requires a server restart.",
    },
    Check {
        id: "replica-identity",
        title: "updates and deletes can be replicated",
        place: Where::Database,
        verdict: Verdict::Block,
        sql: "SELECT c.oid::regclass::text || CASE c.relreplident WHEN 'n' THEN ': REPLICA IDENTITY NOTHING' \
                ELSE ': no primary key' END FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
              WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND n.nspname !~ '^pg_' \
              AND n.nspname NOT IN ('information_schema', 'pgctl') \
              AND (c.relreplident = 'n' OR c.relreplident = 'd' AND NOT EXISTS \
                (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary AND i.indimmediate)) \
              AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')",
        next: "Add a primary key, or run ALTER TABLE ... REPLICA IDENTITY USING INDEX with a unique index on NOT NULL columns. \
            A small table can use REPLICA IDENTITY FULL.",
    },
    Check {
        id: "full-identity",
        title: "no large table uses REPLICA IDENTITY FULL",
        place: Where::Database,
        verdict: Verdict::Warn,
        sql: "SELECT c.oid::regclass::text || ': REPLICA IDENTITY FULL, ' || pg_size_pretty(pg_relation_size(c.oid)) \
              FROM pg_class c WHERE c.relkind = 'r' AND c.relreplident = 'f' AND pg_relation_size(c.oid) > 1048576",
        next: "Add a primary key. Without a suitable index, each update or delete scans the whole table on the subscriber.",
    },
    Check {
        id: "large-objects",
        title: "there are no large objects",
        place: Where::Database,
        verdict: Verdict::Block,
        sql: "SELECT count(*) || ' large objects' FROM pg_largeobject_metadata HAVING count(*) > 0",
        next: "Logical replication does not copy large objects. Move their content to bytea columns, or use --pg-upgrade, which requires downtime.",
    },
    Check {
        id: "prepared-transactions",
        title: "there are no prepared transactions",
        place: Where::Cluster,
        verdict: Verdict::Block,
        sql: "SELECT gid || ' in ' || database || ', since ' || date_trunc('second', prepared) FROM pg_prepared_xacts",
        next: "Run COMMIT PREPARED or ROLLBACK PREPARED for each transaction. Replication cannot start until then.",
    },
    Check {
        id: "long-transactions",
        title: "no transaction is older than 15 seconds",
        place: Where::Cluster,
        verdict: Verdict::Warn,
        sql: "SELECT 'pid ' || pid || ' of ' || coalesce(usename, '?') || ', for ' || date_trunc('second', now() - xact_start) \
              FROM pg_stat_activity WHERE backend_type = 'client backend' AND now() - xact_start > interval '15 s'",
        next: "Replication starts only after all running transactions have ended.",
    },
    Check {
        id: "unlogged-tables",
        title: "there are no unlogged tables",
        place: Where::Database,
        verdict: Verdict::Warn,
        sql: "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u'",
        next: "Unlogged tables will be empty on the new cluster. To copy their rows, run ALTER TABLE ... SET LOGGED.",
    },
    Check {
        id: "materialized-views",
        title: "there are no materialized views",
        place: Where::Database,
        verdict: Verdict::Warn,
        sql: "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'm'",
        next: "Run REFRESH MATERIALIZED VIEW on the new cluster before the cutover.",
    },
    Check {
        id: "tablespaces",
        title: "there are no tablespaces outside the data directory",
        place: Where::Cluster,
        verdict: Verdict::Warn,
        sql: "SELECT spcname || ': ' || pg_size_pretty(pg_tablespace_size(oid)) || ' in ' || pg_tablespace_location(oid) \
              FROM pg_tablespace WHERE pg_tablespace_location(oid) <> ''",
        next: "Use df on every data node to check that each tablespace has space for a second copy. The agents do not check this.",
    },
    Check {
        id: "other-slots",
        title: "there are no other logical replication slots",
        place: Where::Cluster,
        verdict: Verdict::Warn,
        sql: "SELECT slot_name || ' (' || plugin || ') of ' || database || CASE WHEN active THEN '' ELSE ', inactive' END \
              FROM pg_replication_slots WHERE slot_type = 'logical' AND slot_name NOT LIKE 'upgrade_%'",
        next: "Consumers continue with a slot of the same name, at the position that `pgctl upgrade status` shows. A cutover cannot start until every consumer has caught up, so drop unused slots. With --pg-upgrade, recreate the slots.",
    },
    Check {
        id: ALL_TABLES,
        title: "no outdated agent can stop the consumers of a FOR ALL TABLES publication",
        place: Where::Database,
        verdict: Verdict::Block,
        sql: "SELECT 'publication ' || quote_ident(pubname) || ' is FOR ALL TABLES' FROM pg_publication \
              WHERE puballtables AND EXISTS (SELECT FROM pg_replication_slots WHERE plugin = 'pgoutput' \
              AND database = current_database() AND slot_name NOT LIKE 'upgrade_%')",
        next: "Update the agents that `pgctl status` lists as outdated.",
    },
    Check {
        id: "subscriptions",
        title: "there are no subscriptions",
        place: Where::Database,
        verdict: Verdict::Warn,
        sql: "SELECT subname FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
              WHERE d.datname = current_database() AND subname <> 'pgctl_upgrade'",
        next: "Subscriptions are not copied. Recreate them on the new cluster after the cutover.",
    },
    Check {
        id: "event-triggers",
        title: "there are no event triggers",
        place: Where::Database,
        verdict: Verdict::Warn,
        sql: "SELECT evtname FROM pg_event_trigger WHERE evtname NOT LIKE 'pgctl_upgrade%'",
        next: "Event triggers fire while the schema is created on the new cluster. Make sure that they can run there.",
    },
    Check {
        id: "extension-rows",
        title: "user data in extension tables can be copied",
        place: Where::Database,
        verdict: Verdict::Warn,
        // As many as `extension_rows` carries, by the server's own estimate.
        sql: "SELECT c.oid::regclass || ' of ' || extname || ', ' || c.reltuples::bigint || ' rows' \
              FROM pg_extension, unnest(extconfig) AS id JOIN pg_class c ON c.oid = id WHERE c.relkind = 'r' AND c.reltuples > 10000",
        next: "These rows will be missing on the new cluster. Delete old rows, or copy them manually after the cutover (pg_dump --data-only --table).",
    },
    Check {
        id: "new-partitions",
        title: "no extension creates partitions",
        place: Where::Database,
        verdict: Verdict::Warn,
        sql: "SELECT 'extension ' || extname FROM pg_extension WHERE extname IN ('pg_partman', 'pg_pathman')",
        next: "The extension cannot create partitions until the upgrade is finished. Create enough partitions in advance (premake).",
    },
    Check {
        id: "jobs",
        title: "pg_cron jobs run only on the cluster that serves clients",
        place: Where::Cluster,
        verdict: Verdict::Warn,
        sql: "SELECT name || ' = ' || quote_literal(setting) FROM pg_settings \
              WHERE name = 'cron.use_background_workers' AND setting = 'on' OR name = 'cron.host' AND setting !~ '^[^/@]'",
        next: "With these settings, jobs run on both clusters. Set cron.use_background_workers = off and set cron.host to a network address, so that jobs connect like other clients.",
    },
    Check {
        id: "triggers-on-replicas",
        title: "no trigger fires for replicated rows",
        place: Where::Database,
        verdict: Verdict::Warn,
        sql: "SELECT tgname || ' on ' || tgrelid::regclass FROM pg_trigger WHERE tgenabled IN ('A', 'R') AND NOT tgisinternal",
        next: "ENABLE ALWAYS and ENABLE REPLICA triggers fire on both clusters, so their writes are duplicated.",
    },
];

/// The answers, and the bytes of all databases.
pub(super) async fn plan(
    server: &Instance,
    state: &ClusterState,
    to: u32,
    bin_dir: Option<&str>,
    transfer: Option<Transfer>,
    copies_files: bool,
    view: &ClusterView,
) -> Result<(Vec<Found>, u64), String> {
    let cluster = open(server, "postgres").await?;
    let mut all = vec![versions(server, to, bin_dir).await, agents(state)];
    let databases = "SELECT datname, pg_database_size(oid) FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY oid";
    let databases = cluster.rows(databases).await.map_err(|error| error.message)?;
    let mut bytes = 0;
    let mut names: Vec<String> = Vec::new();
    for row in databases {
        if let [Some(name), Some(size)] = row.as_slice() {
            bytes += size.parse::<u64>().unwrap_or_default();
            names.push(name.clone());
        }
    }
    if let Ok(programs) = programs_of(bin_dir, to).await {
        all.push(extensions(server, &programs, to, &names).await?);
    }
    let elsewhere = "SELECT coalesce(sum(pg_tablespace_size(oid)), 0) FROM pg_tablespace WHERE pg_tablespace_location(oid) <> ''";
    let elsewhere = ask(cluster.as_ref(), elsewhere).await?;
    let elsewhere: u64 = elsewhere
        .first()
        .and_then(|bytes| bytes.parse().ok())
        .ok_or("could not read the size of the tablespaces")?;
    let in_data_dir = bytes.saturating_sub(elsewhere);
    all.push(told(
        "room",
        "every data node has disk space for both clusters",
        Verdict::Warn,
        room::look(state, view, in_data_dir, transfer),
        "Free disk space, or mount another volume for the new data directory. Copying pauses before a disk is full.",
    ));
    let matters = |check: &&Check| applies(check.id, transfer.is_none(), state.level);
    for check in CHECKS.iter().filter(matters) {
        let mut lines = Vec::new();
        match check.place {
            Where::Cluster => lines.extend(ask(cluster.as_ref(), check.sql).await?),
            Where::Database => {
                for name in &names {
                    let session = open(server, name).await?;
                    let found = ask(session.as_ref(), check.sql).await?;
                    lines.extend(found.into_iter().map(|line| format!("{name}: {line}")));
                }
            }
        }
        let verdict = match copies_files && check.id == "subscriptions" {
            // They would come along, and read beside those of the old cluster.
            true => Verdict::Block,
            false => check.verdict,
        };
        all.push(told(check.id, check.title, verdict, lines, check.next));
    }
    Ok((all, bytes))
}

async fn open(server: &Instance, database: &str) -> Result<Box<dyn SqlSession>, String> {
    let session = server
        .open(database, SqlRole::Agent, &["statement_timeout=30000"])
        .await;
    session.map_err(|error| error.message)
}

async fn ask(session: &dyn SqlSession, sql: &str) -> Result<Vec<String>, String> {
    let rows = session.rows(sql).await.map_err(|error| error.message)?;
    Ok(rows
        .into_iter()
        .filter_map(|row| row.into_iter().next()?)
        .collect())
}

fn told(id: &str, title: &str, verdict: Verdict, mut found: Vec<String>, next: &str) -> Found {
    let verdict = match verdict {
        _ if found.is_empty() => "pass",
        Verdict::Warn => "warn",
        Verdict::Block => "block",
    };
    if found.len() > LINES {
        let more = found.len() - LINES;
        found.truncate(LINES);
        found.push(format!("and {more} more"));
    }
    Found {
        id: id.to_owned(),
        verdict: verdict.to_owned(),
        title: title.to_owned(),
        next: if found.is_empty() {
            String::new()
        } else {
            next.to_owned()
        },
        found,
        ..Default::default()
    }
}

async fn versions(server: &Instance, to: u32, bin_dir: Option<&str>) -> Found {
    let own = server.version_num() / 10_000;
    let mut found = Vec::new();
    if to <= own {
        found.push(format!(
            "the cluster runs version {own}, and version {to} is not newer"
        ));
    } else if !agent_postgres::SUPPORTED.contains(&to) {
        found.push(format!("this agent does not support PostgreSQL {to}"));
    } else if let Err(why) = programs_of(bin_dir, to).await {
        found.push(why);
    }
    let next = "Install the new version's server packages on every node, or specify the directory of the binaries with --bin-dir.";
    told(
        "new-version",
        "the new PostgreSQL binaries are installed",
        Verdict::Block,
        found,
        next,
    )
}

/// Whether the new version has the extensions that are in use.
async fn extensions(
    server: &Instance,
    programs: &Path,
    to: u32,
    databases: &[String],
) -> Result<Found, String> {
    let (id, title) = ("extensions", "the new version has the extensions that are in use");
    let there = match server.extensions_of(programs).await {
        Ok(there) => there,
        Err(error) => {
            let next = "Check manually that the extension packages are installed for the new version.";
            return Ok(told(id, title, Verdict::Warn, vec![error.to_string()], next));
        }
    };
    let mut found = Vec::new();
    for database in databases {
        let session = open(server, database).await?;
        let used = ask(
            session.as_ref(),
            "SELECT extname FROM pg_extension ORDER BY extname",
        )
        .await?;
        let missing = used.into_iter().filter(|name| !there.contains(name));
        found.extend(missing.map(|name| format!("{database}: {name}")));
    }
    let next = format!(
        "Install the extension packages for version {to} on every node, or remove unused extensions with DROP EXTENSION."
    );
    Ok(told(id, title, Verdict::Block, found, &next))
}

fn agents(state: &ClusterState) -> Found {
    let found =
        (state.level < UPGRADE_LEVEL).then(|| format!("the cluster is at feature level {}", state.level));
    let next = "Update the agents that `pgctl status` lists as outdated.";
    told(
        "agents",
        "every agent supports major upgrades",
        Verdict::Block,
        found.into_iter().collect(),
        next,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::FEATURE_LEVEL;

    #[test]
    fn a_publication_of_all_tables_blocks_only_replication_with_outdated_agents() {
        assert!(applies(ALL_TABLES, true, UPGRADE_LEVEL));
        assert!(!applies(ALL_TABLES, false, UPGRADE_LEVEL));
        assert!(!applies(ALL_TABLES, true, FEATURE_LEVEL));
        assert!(applies("wal-level", true, FEATURE_LEVEL));
    }
}

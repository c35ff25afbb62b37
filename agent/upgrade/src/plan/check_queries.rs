//! The checks of `pgctl upgrade plan` that are a single query. `$TO` stands for the new major version, and
//! `$MAX_TEMPLATE_BYTES` for the size limit of a template database.
//!
//! Each title states the condition under which the check passes. The IDs are part of the public API. The cutover is the
//! moment at which clients are switched to the new cluster.

use crate::plan::findings::Severity;
use crate::plan::replica_identities;
use crate::replication::wal_marker;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckScope {
    /// Runs once for the cluster.
    Cluster,
    /// Runs in each database that is migrated.
    Database,
}

/// A check that consists of one query. Each returned row is a finding.
pub(crate) struct Check {
    pub id: &'static str,
    pub title: &'static str,
    pub scope: CheckScope,
    /// The severity of the check if it has findings.
    pub verdict: Severity,
    pub sql: &'static str,
    pub hint: &'static str,
}

/// The checks that also apply to the `pg_upgrade` method. `pg_upgrade --check` covers the rest once the new data
/// directory exists.
const FOR_PG_UPGRADE: [&str; 9] = [
    "removed-features",
    "role-administrators",
    LOCK_CAPACITY,
    "subscriptions",
    "prepared-transactions",
    "unlogged-tables",
    "other-slots",
    "standby-clusters",
    "own-archive",
];

/// The ID of the check for `FOR ALL TABLES` publications. It is needed only while outdated agents force the upgrade to
/// mark its progress with a table row, which such a publication would include, instead of in the WAL (`wal_marker`).
const ALL_TABLES: &str = "all-tables-publications";

/// The ID of a check that only the `pg_upgrade` method needs. The other methods raise the setting.
const LOCK_CAPACITY: &str = "lock-capacity";

/// Returns whether the check `id` is needed. `replicates` is false for the `pg_upgrade` method, and `level` is the
/// protocol version that all agents of the cluster understand.
pub(crate) fn applies(id: &str, replicates: bool, level: u64) -> bool {
    (replicates || FOR_PG_UPGRADE.contains(&id))
        && (id != LOCK_CAPACITY || !replicates)
        && (id != ALL_TABLES || level < wal_marker::MIN_FEATURE_LEVEL)
}

pub(crate) const CHECKS: &[Check] = &[
    Check {
        id: "wal-level",
        title: "wal_level is logical",
        scope: CheckScope::Cluster,
        verdict: Severity::Block,
        sql: "SELECT 'wal_level = ' || setting FROM pg_settings WHERE name = 'wal_level' AND setting <> 'logical' \
              AND NOT (setting = 'replica' AND current_setting('effective_wal_level', true) IS NOT NULL)",
        hint: "Run `pgctl config set postgres.wal_level=logical`, then `pgctl restart --pending`.",
    },
    Check {
        id: "role-administrators",
        title: "no role relies on CREATEROLE to manage existing roles",
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT quote_ident(rolname) FROM pg_roles WHERE rolcreaterole AND NOT rolsuper AND $TO >= 16 \
              AND current_setting('server_version_num')::int < 160000 ORDER BY 1",
        // A new grant would replace the options of an existing membership, so that one only gets `ADMIN`.
        hint: "From PostgreSQL 16 on, it manages only roles on which it has ADMIN, and can revoke only the memberships \
               that it has granted since. After `finish`, run this on the primary:\n\
               psql -d postgres -c 'DO $$ DECLARE a regrole; r regrole; BEGIN \
               FOR a, r IN SELECT x.oid, y.oid FROM pg_roles x, pg_roles y WHERE x.rolcreaterole AND NOT x.rolsuper \
               AND NOT (y.rolsuper OR y.rolreplication) AND y.rolname !~ $q$^(pg_|pgctl)$q$ LOOP \
               CONTINUE WHEN pg_has_role(r, a, $q$MEMBER$q$); \
               EXECUTE format($q$GRANT %s TO %s WITH ADMIN TRUE%s$q$, r, a, CASE WHEN NOT EXISTS (SELECT FROM pg_auth_members \
               WHERE (roleid, member, grantor) = (r, a, 10)) THEN $q$, INHERIT FALSE, SET FALSE$q$ END); END LOOP; END $$'",
    },
    Check {
        id: "removed-features",
        title: "the cluster uses no feature that the new version has removed",
        scope: CheckScope::Cluster,
        verdict: Severity::Block,
        sql: "SELECT * FROM (SELECT 'RADIUS in line ' || line_number || ' of pg_hba.conf' FROM pg_hba_file_rules \
              WHERE auth_method = 'radius' \
              UNION SELECT 'standard_conforming_strings = off' FROM pg_file_settings \
              WHERE lower(name) = 'standard_conforming_strings' AND applied AND setting ~* '^(of|f|n|0)' \
              UNION SELECT 'role or database setting ' || entry FROM pg_db_role_setting, unnest(setconfig) entry \
              WHERE entry ~* '^(escape_string_warning=|standard_conforming_strings=(of|f|n|0))' \
              UNION SELECT 'MULE_INTERNAL in database ' || datname FROM pg_database \
              WHERE pg_encoding_to_char(encoding) = 'MULE_INTERNAL' \
              UNION SELECT 'line break in the name ' || to_json(name)::text FROM (SELECT datname FROM pg_database \
              UNION SELECT rolname FROM pg_roles UNION SELECT spcname FROM pg_tablespace) names (name) \
              WHERE name ~ E'[\\r\\n]') found WHERE $TO >= 19 ORDER BY 1",
        hint: "PostgreSQL 19 does not support these. Replace or remove them first.",
    },
    Check {
        id: LOCK_CAPACITY,
        title: "max_locks_per_transaction allows as many locks in the new version",
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT name || ' = ' || setting FROM pg_settings \
              WHERE name = 'max_locks_per_transaction' AND source <> 'default' AND $TO >= 19",
        hint: "PostgreSQL 19 needs twice the value for as many locks. Double the setting, unless you already have.",
    },
    Check {
        id: "room-for-slots",
        title: "there are enough replication slots and WAL senders for all databases",
        scope: CheckScope::Cluster,
        verdict: Severity::Block,
        // The upgrade needs three per database, for one apply worker and two table synchronization workers. The query
        // adds the existing slots, and two more.
        sql: "SELECT name || ' = ' || setting || ', ' || needed || ' are needed' FROM pg_settings, \
              (SELECT 2 + 3 * count(*) + (SELECT count(*) FROM pg_replication_slots) AS needed FROM pg_database \
               WHERE datallowconn AND NOT datistemplate) n \
              WHERE name IN ('max_replication_slots', 'max_wal_senders') AND setting::int < needed",
        hint: "Increase these parameters with `pgctl config set postgres.NAME=VALUE`, then run `pgctl restart --pending`.",
    },
    Check {
        id: "replica-identity",
        title: "updates and deletes can be replicated",
        scope: CheckScope::Database,
        verdict: Severity::Block,
        sql: replica_identities::MISSING,
        hint: "Add a primary key, or run ALTER TABLE ... REPLICA IDENTITY USING INDEX with a unique index on NOT NULL columns. \
            A small table can use REPLICA IDENTITY FULL, unless a column is generated or, like json, has no equality operator. \
            A deferrable key does not count.",
    },
    Check {
        id: "generated-identity",
        title: "no replica identity contains a generated column",
        scope: CheckScope::Database,
        verdict: Severity::Block,
        // Finds generated columns in the identifying index. From version 18 on, REPLICA IDENTITY FULL (`f`) counts too.
        sql: "SELECT format('%s: column %I', c.oid::regclass, attname) FROM pg_class c JOIN pg_attribute a ON attrelid = c.oid \
              WHERE relkind = 'r' AND relpersistence = 'p' AND attgenerated <> '' AND NOT attisdropped \
              AND (relreplident = 'f' AND $TO >= 18 OR EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND attnum = ANY (indkey) \
                AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END))",
        hint: "Updates of these tables would fail. Use a primary key or REPLICA IDENTITY USING INDEX without generated columns, or use --pg-upgrade.",
    },
    Check {
        id: "comparable-rows",
        title: "rows of tables without a key can be compared",
        scope: CheckScope::Database,
        verdict: Severity::Block,
        sql: replica_identities::INCOMPARABLE,
        hint: "Updates and deletes of these tables cannot be replicated. Add a primary key, or use --pg-upgrade.",
    },
    Check {
        id: "function-search-path",
        title: "constraints and indexes work without a search path",
        scope: CheckScope::Database,
        verdict: Severity::Block,
        // `users` lists check constraints, domain constraints, and expression or partial indexes. `called` lists their
        // SQL and PL/pgSQL functions that set no search path. A plan must not run those, so the query searches their
        // source text, which finds only unqualified functions, tables and casts outside `pg_catalog`.
        sql: "WITH users (relid, classid, objid) AS ( \
                SELECT conrelid, tableoid, oid FROM pg_constraint WHERE contype = 'c' AND conrelid <> 0 \
                UNION ALL SELECT attrelid, c.tableoid, c.oid FROM pg_constraint c JOIN pg_attribute ON atttypid = contypid \
                UNION ALL SELECT indrelid, 'pg_class'::regclass, indexrelid FROM pg_index WHERE indexprs IS NOT NULL OR indpred IS NOT NULL), \
              called AS MATERIALIZED (SELECT DISTINCT relid, p.oid, prosrc FROM users JOIN pg_depend d USING (classid, objid) \
                JOIN pg_proc p ON (d.refclassid, d.refobjid) = (p.tableoid, p.oid) JOIN pg_language l ON l.oid = prolang \
                JOIN pg_class c ON c.oid = relid WHERE relkind = 'r' AND lanname IN ('sql', 'plpgsql') \
                AND coalesce(proconfig::text, '') !~ 'search_path=') \
              SELECT DISTINCT format('%s: function %s calls %s without its schema', relid::regclass, called.oid::regprocedure, m[1]) \
              FROM called, regexp_matches(lower(prosrc), '(?<![.[:alnum:]_])([[:alpha:]_][[:alnum:]_]*)[[:space:]]*[(]', 'g') m \
              WHERE (SELECT bool_and(pronamespace <> 'pg_catalog'::regnamespace) FROM pg_proc WHERE proname = m[1]::name) \
              UNION SELECT format('%s: function %s uses %s without its schema', relid::regclass, called.oid::regprocedure, m[1]) \
              FROM called, regexp_matches(lower(prosrc), \
                '(?:[[:<:]](?:from|join)[[:space:]]+|::)\"?([[:alpha:]_][[:alnum:]_]*)[[:>:]](?!\"?[.])', 'g') m \
              WHERE (SELECT bool_and(typnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)) \
                FROM pg_type WHERE typname = m[1]::name)",
        hint: "Replication workers have an empty search path. Qualify the names, or run ALTER FUNCTION ... SET search_path.",
    },
    Check {
        id: "closed-databases",
        title: "every database can be copied",
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT datname || CASE WHEN datallowconn THEN ': a large template' ELSE ': does not allow connections' END \
              FROM pg_database WHERE datname <> 'template0' \
              AND (NOT datallowconn OR datistemplate AND pg_database_size(oid) > $MAX_TEMPLATE_BYTES)",
        hint: "The cutover will name these as differences. To replicate one, set ALLOW_CONNECTIONS true and IS_TEMPLATE false.",
    },
    Check {
        id: "template-databases",
        title: "there are no template databases of your own",
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT datname FROM pg_database WHERE datistemplate AND datname NOT IN ('template0', 'template1')",
        hint: "Templates are not replicated. The cutover copies each one as a whole, so do not write to them meanwhile.",
    },
    Check {
        id: "standby-clusters",
        title: "only this cluster's nodes receive physical replication",
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        // Finds physical slots and slotless streaming connections whose names do not look like pgctl's own.
        sql: "SELECT 'slot ' || slot_name FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary \
              AND NOT starts_with(slot_name, 'pgctl_') UNION ALL SELECT format('%s at %s', application_name, client_addr) \
              FROM pg_stat_replication r WHERE state = 'streaming' AND application_name !~ '^pgctl|_e[0-9]+(_|$)' \
              AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = r.pid)",
        hint: "A standby cluster or an external standby cannot follow another major version. Create it again after the cutover.",
    },
    Check {
        id: "own-archive",
        title: "no other program archives the WAL",
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT name FROM pg_settings WHERE name IN ('archive_command', 'archive_library') \
              AND setting NOT IN ('', '(disabled)') AND setting NOT LIKE '%pgctl-wal%'",
        hint: "Each cluster needs its own archive. Check the new cluster's archive settings before it writes to this one.",
    },
    Check {
        id: "full-identity",
        title: "no large table uses REPLICA IDENTITY FULL",
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT c.oid::regclass::text || ': REPLICA IDENTITY FULL, ' || pg_size_pretty(pg_relation_size(c.oid)) \
              FROM pg_class c WHERE c.relkind = 'r' AND c.relreplident = 'f' AND pg_relation_size(c.oid) > 1048576",
        hint: "Add a primary key. Without a suitable index, each update or delete scans the whole table on the subscriber.",
    },
    Check {
        id: "large-objects",
        title: "large objects are few enough to copy at the cutover",
        scope: CheckScope::Database,
        verdict: Severity::Block,
        sql: "SELECT count(*) || ' large objects' FROM pg_largeobject_metadata \
              HAVING count(*) > 10000 OR count(*) > 0 AND pg_relation_size('pg_largeobject') > 100 * 1024 * 1024",
        hint: "The limit is 10,000 large objects or 100 MB per database. Move their content to bytea columns, or use --pg-upgrade, which requires downtime.",
    },
    Check {
        id: "prepared-transactions",
        title: "there are no prepared transactions",
        scope: CheckScope::Cluster,
        verdict: Severity::Block,
        sql: "SELECT gid || ' in ' || database || ', since ' || date_trunc('second', prepared) FROM pg_prepared_xacts",
        hint: "Run COMMIT PREPARED or ROLLBACK PREPARED for each transaction. Replication cannot start until then.",
    },
    Check {
        id: "long-transactions",
        title: "no transaction is older than 15 seconds",
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT 'pid ' || pid || ' of ' || coalesce(usename, '?') || ', for ' || date_trunc('second', now() - xact_start) \
              FROM pg_stat_activity WHERE backend_type = 'client backend' AND now() - xact_start > interval '15 s'",
        hint: "Replication starts only after all running transactions have ended.",
    },
    Check {
        id: "unlogged-tables",
        title: "there are no unlogged tables",
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u'",
        hint: "Their rows are not copied, and the cutover asks you to accept that. To copy them, run ALTER TABLE ... SET LOGGED.",
    },
    Check {
        id: "materialized-views",
        title: "there are no materialized views",
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'm'",
        hint: "The cutover refreshes them on the new cluster before it pauses clients. Allow time for that.",
    },
    Check {
        id: "remote-views",
        title: "no materialized view reads a foreign table or calls dblink",
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        // `reads` follows each materialized view through the views that it uses.
        sql: "WITH RECURSIVE reads (view, classid, objid) AS (SELECT oid, tableoid, oid FROM pg_class WHERE relkind = 'm' \
                UNION SELECT view, d.refclassid, d.refobjid FROM reads JOIN pg_rewrite r ON r.ev_class = reads.objid \
                JOIN pg_depend d ON (d.classid, d.objid) = (r.tableoid, r.oid) WHERE reads.classid = 'pg_class'::regclass) \
              SELECT DISTINCT view::regclass::text FROM reads WHERE (classid, objid) IN ( \
                SELECT tableoid, oid FROM pg_class WHERE relkind = 'f' UNION ALL SELECT tableoid, oid FROM pg_proc WHERE proname = 'dblink')",
        hint: "A cluster without clients rejects connections from itself. If these views use one, a cutover or rollback asks you to accept them, and you must refresh them afterward.",
    },
    Check {
        id: "tablespaces",
        title: "there are no tablespaces outside the data directory",
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT spcname || ': ' || pg_size_pretty(pg_tablespace_size(oid)) || ' in ' || pg_tablespace_location(oid) \
              FROM pg_tablespace WHERE pg_tablespace_location(oid) <> ''",
        hint: "Use df on every data node to check that each tablespace has space for a second copy. The agents do not check this.",
    },
    Check {
        id: "other-slots",
        title: "there are no other logical replication slots",
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT slot_name || ' (' || plugin || ') of ' || database || CASE WHEN active THEN '' ELSE ', inactive' END \
              FROM pg_replication_slots WHERE slot_type = 'logical' AND slot_name NOT LIKE 'upgrade_%'",
        hint: "Consumers continue with a slot of the same name, at the position that `pgctl upgrade status` shows. A cutover cannot start until every consumer has caught up, so drop unused slots. With --pg-upgrade from version 16 or earlier, recreate the slots.",
    },
    Check {
        id: ALL_TABLES,
        title: "no outdated agent can stop the consumers of a FOR ALL TABLES publication",
        scope: CheckScope::Database,
        verdict: Severity::Block,
        sql: "SELECT 'publication ' || quote_ident(pubname) || ' is FOR ALL TABLES' FROM pg_publication \
              WHERE puballtables AND EXISTS (SELECT FROM pg_replication_slots WHERE plugin = 'pgoutput' \
              AND database = current_database() AND slot_name NOT LIKE 'upgrade_%')",
        hint: "Update the agents that `pgctl status` lists as outdated.",
    },
    Check {
        id: "subscriptions",
        title: "there are no subscriptions",
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT subname FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
              WHERE d.datname = current_database() AND subname <> 'pgctl_upgrade'",
        hint: "Subscriptions are not copied, and the cutover asks you to accept that. Disable them before it, and recreate them on the new cluster afterward. With --pg-upgrade from version 17 or later, they are kept.",
    },
    Check {
        id: "event-triggers",
        title: "there are no event triggers",
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT evtname FROM pg_event_trigger WHERE evtname NOT LIKE 'pgctl_upgrade%'",
        hint: "Event triggers fire while the schema is created on the new cluster. Make sure that they can run there.",
    },
    Check {
        id: "extension-rows",
        title: "user data in extension tables can be copied",
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        // The cutover copies an extension's table only up to 10,000 rows. This uses the server's row estimate.
        sql: "SELECT c.oid::regclass || ' of ' || extname || ', ' || c.reltuples::bigint || ' rows' \
              FROM pg_extension, unnest(extconfig) AS id JOIN pg_class c ON c.oid = id WHERE c.relkind = 'r' AND c.reltuples > 10000",
        hint: "These tables are not synchronized: the new cluster has the rows of its initial file copy, or none. Delete old rows, or copy them manually after the cutover (pg_dump --data-only --table).",
    },
    Check {
        id: "new-partitions",
        title: "no extension creates partitions",
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT 'extension ' || extname FROM pg_extension WHERE extname IN ('pg_partman', 'pg_pathman')",
        hint: "The extension cannot create partitions until the upgrade is finished. Create enough partitions in advance (premake).",
    },
    Check {
        id: "triggers-on-replicas",
        title: "no trigger fires for replicated rows",
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT tgname || ' on ' || tgrelid::regclass FROM pg_trigger WHERE tgenabled IN ('A', 'R') AND NOT tgisinternal",
        hint: "ENABLE ALWAYS and ENABLE REPLICA triggers fire on both clusters, so their writes are duplicated. The cutover asks you to accept that.",
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::{FEATURE_LEVEL, UPGRADE_LEVEL};

    #[test]
    fn all_tables_check_needs_replication_and_outdated_agents() {
        assert!(applies(ALL_TABLES, true, UPGRADE_LEVEL));
        assert!(!applies(ALL_TABLES, false, UPGRADE_LEVEL));
        assert!(!applies(ALL_TABLES, true, FEATURE_LEVEL));
        assert!(applies("wal-level", true, FEATURE_LEVEL));
    }
}

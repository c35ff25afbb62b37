//! The checks of `pgctl upgrade plan` that are a single query. `$TO` stands for the new major version,
//! `$MAX_TEMPLATE_BYTES` for the size limit of a template database, and `$VALID_DATABASE` for the condition that a row
//! of `pg_database` is valid.
//!
//! The cutover is the moment at which clients are switched to the new cluster.

use crate::cutover::reconcile::MAX_TEMPLATE_BYTES;
use crate::plan::findings::Severity;
use crate::plan::method::Method;
use crate::plan::replica_identities;
use crate::replication::wal_marker;
use agent_core::catalog::{Entry, plan};
use pg_client::catalog::VALID_DATABASE;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckScope {
    /// Runs once for the cluster.
    Cluster,
    /// Runs in each database that is migrated.
    Database,
}

/// A check that consists of one query. Each returned row is a finding.
pub(crate) struct Check {
    pub entry: &'static Entry,
    pub scope: CheckScope,
    /// The severity of the check if it has findings.
    verdict: Severity,
    sql: &'static str,
}

impl Check {
    /// Returns the severity of the check's findings.
    pub fn severity(&self, method: Method) -> Severity {
        // A file copy would include the subscriptions, which would then run in both clusters.
        match method == Method::CopyFiles && self.entry == plan::SUBSCRIPTIONS {
            true => Severity::Block,
            false => self.verdict,
        }
    }

    /// Returns the query for an upgrade to major version `to`.
    pub fn query(&self, to: u32) -> String {
        self.sql
            .replace("$TO", &to.to_string())
            .replace("$MAX_TEMPLATE_BYTES", &MAX_TEMPLATE_BYTES.to_string())
            .replace("$VALID_DATABASE", VALID_DATABASE)
    }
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
const ALL_TABLES: &str = plan::ALL_TABLES_PUBLICATIONS.id;

/// The ID of a check that only the `pg_upgrade` method needs. The other methods raise the setting.
const LOCK_CAPACITY: &str = plan::LOCK_CAPACITY.id;

/// Returns whether the check `id` is needed. `level` is the protocol version that all agents of the cluster understand.
pub(crate) fn applies(id: &str, method: Method, level: u64) -> bool {
    if !method.replicates() {
        FOR_PG_UPGRADE.contains(&id)
    } else if id == ALL_TABLES {
        level < wal_marker::MIN_FEATURE_LEVEL
    } else {
        id != LOCK_CAPACITY
    }
}

pub(crate) const CHECKS: &[Check] = &[
    Check {
        entry: plan::WAL_LEVEL,
        scope: CheckScope::Cluster,
        verdict: Severity::Block,
        sql: "SELECT 'wal_level = ' || setting FROM pg_settings WHERE name = 'wal_level' AND setting <> 'logical' \
              AND NOT (setting = 'replica' AND current_setting('effective_wal_level', true) IS NOT NULL)",
    },
    Check {
        entry: plan::ROLE_ADMINISTRATORS,
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT quote_ident(rolname) FROM pg_roles WHERE rolcreaterole AND NOT rolsuper AND $TO >= 16 \
              AND current_setting('server_version_num')::int < 160000 ORDER BY 1",
    },
    Check {
        entry: plan::REMOVED_FEATURES,
        scope: CheckScope::Cluster,
        verdict: Severity::Block,
        sql: "SELECT * FROM (SELECT 'RADIUS in line ' || line_number || ' of pg_hba.conf' FROM pg_hba_file_rules \
              WHERE auth_method = 'radius' \
              UNION SELECT 'standard_conforming_strings = off' FROM pg_file_settings \
              WHERE lower(name) = 'standard_conforming_strings' AND applied AND setting ~* '^(of|f|n|0)' \
              UNION SELECT 'role or database setting ' || entry FROM pg_db_role_setting, unnest(setconfig) entry \
              WHERE entry ~* '^(escape_string_warning=|standard_conforming_strings=(of|f|n|0))' \
              AND (setdatabase = 0 OR setdatabase IN (SELECT oid FROM pg_database WHERE $VALID_DATABASE)) \
              UNION SELECT 'MULE_INTERNAL in database ' || datname FROM pg_database \
              WHERE pg_encoding_to_char(encoding) = 'MULE_INTERNAL' AND $VALID_DATABASE \
              UNION SELECT 'line break in the name ' || to_json(name)::text FROM (SELECT datname FROM pg_database \
              WHERE $VALID_DATABASE \
              UNION SELECT rolname FROM pg_roles UNION SELECT spcname FROM pg_tablespace) names (name) \
              WHERE name ~ E'[\\r\\n]') found WHERE $TO >= 19 ORDER BY 1",
    },
    Check {
        entry: plan::LOCK_CAPACITY,
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT name || ' = ' || setting FROM pg_settings \
              WHERE name = 'max_locks_per_transaction' AND source <> 'default' AND $TO >= 19",
    },
    Check {
        entry: plan::ROOM_FOR_SLOTS,
        scope: CheckScope::Cluster,
        verdict: Severity::Block,
        // The upgrade needs three per database, for one apply worker and two table synchronization workers. The query
        // adds the existing slots, and two more.
        sql: "SELECT format('%s = %s, %s are needed; run \"pgctl config set postgres.%1$s=%3$s\"', name, setting, needed) FROM pg_settings, \
              (SELECT 2 + 3 * count(*) + (SELECT count(*) FROM pg_replication_slots) AS needed FROM pg_database \
               WHERE datallowconn AND NOT datistemplate AND $VALID_DATABASE) n \
              WHERE name IN ('max_replication_slots', 'max_wal_senders') AND setting::int < needed",
    },
    Check {
        entry: plan::REPLICA_IDENTITY,
        scope: CheckScope::Database,
        verdict: Severity::Block,
        sql: replica_identities::MISSING,
    },
    Check {
        entry: plan::GENERATED_IDENTITY,
        scope: CheckScope::Database,
        verdict: Severity::Block,
        // Finds generated columns in the identifying index. From version 18 on, REPLICA IDENTITY FULL (`f`) counts too.
        sql: "SELECT format('%s: column %I', c.oid::regclass, attname) FROM pg_class c JOIN pg_attribute a ON attrelid = c.oid \
              WHERE relkind = 'r' AND relpersistence = 'p' AND attgenerated <> '' AND NOT attisdropped \
              AND (relreplident = 'f' AND $TO >= 18 OR EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND attnum = ANY (indkey) \
                AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END))",
    },
    Check {
        entry: plan::COMPARABLE_ROWS,
        scope: CheckScope::Database,
        verdict: Severity::Block,
        sql: replica_identities::INCOMPARABLE,
    },
    Check {
        entry: plan::FUNCTION_SEARCH_PATH,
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
    },
    Check {
        entry: plan::CLOSED_DATABASES,
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT datname || CASE WHEN datallowconn THEN ': a large template' ELSE ': does not allow connections' END \
              || format('; to replicate it, run \"ALTER DATABASE %I ALLOW_CONNECTIONS true IS_TEMPLATE false\"', datname) \
              FROM pg_database WHERE datname <> 'template0' AND $VALID_DATABASE \
              AND (NOT datallowconn OR datistemplate AND pg_database_size(oid) > $MAX_TEMPLATE_BYTES)",
    },
    Check {
        entry: plan::TEMPLATE_DATABASES,
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT datname FROM pg_database WHERE datistemplate AND datname NOT IN ('template0', 'template1') \
              AND $VALID_DATABASE",
    },
    Check {
        entry: plan::STANDBY_CLUSTERS,
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        // Finds physical slots and slotless streaming connections whose names do not look like pgctl's own.
        sql: "SELECT 'slot ' || slot_name FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary \
              AND NOT starts_with(slot_name, 'pgctl_') UNION ALL SELECT format('%s at %s', application_name, client_addr) \
              FROM pg_stat_replication r WHERE state = 'streaming' AND application_name !~ '^pgctl|_e[0-9]+(_|$)' \
              AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = r.pid)",
    },
    Check {
        entry: plan::OWN_ARCHIVE,
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT name FROM pg_settings WHERE name IN ('archive_command', 'archive_library') \
              AND setting NOT IN ('', '(disabled)') AND setting NOT LIKE '%pgctl-wal%'",
    },
    Check {
        entry: plan::FULL_IDENTITY,
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT c.oid::regclass::text || ': REPLICA IDENTITY FULL, ' || pg_size_pretty(pg_relation_size(c.oid)) \
              || coalesce((SELECT format('; run \"ALTER TABLE %s REPLICA IDENTITY DEFAULT\"', c.oid::regclass) FROM pg_index \
                           WHERE indrelid = c.oid AND indisprimary AND indimmediate), '') \
              FROM pg_class c WHERE c.relkind = 'r' AND c.relreplident = 'f' AND pg_relation_size(c.oid) > 1048576",
    },
    Check {
        entry: plan::LARGE_OBJECTS,
        scope: CheckScope::Database,
        verdict: Severity::Block,
        sql: "SELECT count(*) || ' large objects' FROM pg_largeobject_metadata \
              HAVING count(*) > 10000 OR count(*) > 0 AND pg_relation_size('pg_largeobject') > 100 * 1024 * 1024",
    },
    Check {
        entry: plan::PREPARED_TRANSACTIONS,
        scope: CheckScope::Cluster,
        verdict: Severity::Block,
        sql: "SELECT format('%s in %s, since %s; there, run \"COMMIT PREPARED %1$L\" or \"ROLLBACK PREPARED %1$L\"', \
              gid, database, date_trunc('second', prepared)) FROM pg_prepared_xacts",
    },
    Check {
        entry: plan::LONG_TRANSACTIONS,
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT 'pid ' || pid || ' of ' || coalesce(usename, '?') || ', for ' || date_trunc('second', now() - xact_start) \
              FROM pg_stat_activity WHERE backend_type = 'client backend' AND now() - xact_start > interval '15 s'",
    },
    Check {
        entry: plan::UNLOGGED_TABLES,
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT format('%s; to copy its rows, run \"ALTER TABLE %1$s SET LOGGED\"', oid::regclass) \
              FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u'",
    },
    Check {
        entry: plan::MATERIALIZED_VIEWS,
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'm'",
    },
    Check {
        entry: plan::REMOTE_VIEWS,
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        // `reads` follows each materialized view through the views that it uses.
        sql: "WITH RECURSIVE reads (view, classid, objid) AS (SELECT oid, tableoid, oid FROM pg_class WHERE relkind = 'm' \
                UNION SELECT view, d.refclassid, d.refobjid FROM reads JOIN pg_rewrite r ON r.ev_class = reads.objid \
                JOIN pg_depend d ON (d.classid, d.objid) = (r.tableoid, r.oid) WHERE reads.classid = 'pg_class'::regclass) \
              SELECT DISTINCT view::regclass::text FROM reads WHERE (classid, objid) IN ( \
                SELECT tableoid, oid FROM pg_class WHERE relkind = 'f' UNION ALL SELECT tableoid, oid FROM pg_proc WHERE proname = 'dblink')",
    },
    Check {
        entry: plan::TABLESPACES,
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT spcname || ': ' || pg_size_pretty(pg_tablespace_size(oid)) || ' in ' || pg_tablespace_location(oid) \
              FROM pg_tablespace WHERE pg_tablespace_location(oid) <> ''",
    },
    Check {
        entry: plan::OTHER_SLOTS,
        scope: CheckScope::Cluster,
        verdict: Severity::Warn,
        sql: "SELECT slot_name || ' (' || plugin || ') of ' || database || CASE WHEN active THEN '' ELSE ', inactive' END \
              FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT starts_with(slot_name, 'upgrade_')",
    },
    Check {
        entry: plan::ALL_TABLES_PUBLICATIONS,
        scope: CheckScope::Database,
        verdict: Severity::Block,
        sql: "SELECT 'publication ' || quote_ident(pubname) || ' is FOR ALL TABLES' FROM pg_publication \
              WHERE puballtables AND EXISTS (SELECT FROM pg_replication_slots WHERE plugin = 'pgoutput' \
              AND database = current_database() AND NOT starts_with(slot_name, 'upgrade_'))",
    },
    Check {
        entry: plan::SUBSCRIPTIONS,
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT subname FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
              WHERE d.datname = current_database() AND subname <> 'pgctl_upgrade'",
    },
    Check {
        entry: plan::EVENT_TRIGGERS,
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT evtname FROM pg_event_trigger WHERE evtname NOT LIKE 'pgctl_upgrade%'",
    },
    Check {
        entry: plan::EXTENSION_ROWS,
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        // The cutover copies an extension's table only up to 10,000 rows. This uses the server's row estimate.
        sql: "SELECT c.oid::regclass || ' of ' || extname || ', ' || c.reltuples::bigint || ' rows' \
              FROM pg_extension, unnest(extconfig) AS id JOIN pg_class c ON c.oid = id WHERE c.relkind = 'r' AND c.reltuples > 10000",
    },
    Check {
        entry: plan::NEW_PARTITIONS,
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT 'extension ' || extname FROM pg_extension WHERE extname IN ('pg_partman', 'pg_pathman')",
    },
    Check {
        entry: plan::TRIGGERS_ON_REPLICAS,
        scope: CheckScope::Database,
        verdict: Severity::Warn,
        sql: "SELECT tgname || ' on ' || tgrelid::regclass FROM pg_trigger WHERE tgenabled IN ('A', 'R') AND NOT tgisinternal",
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::{FEATURE_LEVEL, UPGRADE_LEVEL};

    #[test]
    fn no_check_reports_an_invalid_database() {
        for check in CHECKS {
            let sql = check.query(18);
            let lists = sql.matches("FROM pg_database").count();
            assert_eq!(sql.matches(VALID_DATABASE).count(), lists, "{}", check.entry.id);
        }
    }

    #[test]
    fn all_tables_check_needs_replication_and_outdated_agents() {
        assert!(applies(ALL_TABLES, Method::CopyRows, UPGRADE_LEVEL));
        assert!(!applies(ALL_TABLES, Method::Offline, UPGRADE_LEVEL));
        assert!(!applies(ALL_TABLES, Method::CopyRows, FEATURE_LEVEL));
        assert!(applies("wal-level", Method::CopyRows, FEATURE_LEVEL));
    }
}

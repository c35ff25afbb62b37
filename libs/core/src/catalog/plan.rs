//! The checks of `pgctl upgrade plan`. Each summary states the condition under which the check passes.

use super::Remedy::{Command, Manual};

entries! {
    AGENTS = "agents", [Manual], "every agent supports major upgrades",
        "Update the agents that \"pgctl status\" lists as outdated.";
    ALL_TABLES_PUBLICATIONS = "all-tables-publications", [Manual],
        "no outdated agent can stop the consumers of a FOR ALL TABLES publication",
        "Update the agents that \"pgctl status\" lists as outdated.";
    CLOSED_DATABASES = "closed-databases", [Command], "every database can be copied",
        "The cutover will name these as differences.";
    COMPARABLE_ROWS = "comparable-rows", [Manual], "rows of tables without a key can be compared",
        "Replicated updates and deletes of these tables would fail, or could change the wrong row. Add a primary key, \
         or use --pg-upgrade.";
    DATA_DIRECTORY = "data-directory", [Manual], "the new data directory is unused",
        "Move these files away, on every node. An aborted upgrade would delete them.";
    DATA_VOLUME = "data-volume", [Manual], "the new data directory is on the volume of the old one",
        "The new data directory is created next to \"postgres.data_dir\". Change one node at a time, standbys first: \
         stop its agent and server, make the change that is named for it, and start the agent.";
    DBLINK = "dblink", [Manual], "applications cannot open connections with dblink",
        "Make sure that the connection strings that applications pass to dblink name a TCP host. Until finish, the \
         usual Unix socket leads to the old cluster.";
    DIFFERENCES = "differences", [Manual], "the rehearsal loses nothing",
        "Remove these differences before you start, or give the name of each to --accept at the cutover.";
    EVENT_TRIGGERS = "event-triggers", [Manual], "there are no event triggers",
        "Event triggers fire while the schema is created on the new cluster. Make sure that they can run there.";
    EXTENSION_ROWS = "extension-rows", [Manual], "user data in extension tables can be copied",
        "These tables are not synchronized: the new cluster has the rows of its initial file copy, or none. Delete \
         old rows, or copy them manually after the cutover (pg_dump --data-only --table).";
    EXTENSIONS = "extensions", [Manual], "the new version has the extensions that are in use",
        "Install the extension packages of the new version on every node, or remove unused extensions with DROP \
         EXTENSION.";
    FULL_IDENTITY = "full-identity", [Command, Manual], "no large table uses REPLICA IDENTITY FULL",
        "Add a primary key where there is none, and make it the replica identity. Without a suitable index, each \
         update or delete scans the whole table on the subscriber.";
    FUNCTION_SEARCH_PATH = "function-search-path", [Manual], "constraints and indexes work without a search path",
        "Replication workers have an empty search path. Qualify the names, or run ALTER FUNCTION ... SET \
         search_path.";
    GENERATED_IDENTITY = "generated-identity", [Manual], "no replica identity contains a generated column",
        "Updates of these tables would fail. Use a primary key or REPLICA IDENTITY USING INDEX without generated \
         columns, or use --pg-upgrade.";
    IN_PROGRESS = "in-progress", [Command], "no upgrade is in progress",
        "See \"pgctl upgrade status\". Another upgrade can neither start nor be rehearsed meanwhile.";
    INITIAL_COPY = "initial-copy", [Manual], "the method suits the size of the databases",
        "Add --copy-files. It is much faster than copying rows, and rebuilds no indexes.";
    JOBS = "jobs", [Manual], "only the cluster that serves clients runs jobs",
        "Correct or stop each of these for the duration of the upgrade, or use --pg-upgrade.";
    LARGE_OBJECTS = "large-objects", [Manual], "large objects are few enough to copy at the cutover",
        "The limit is 10,000 large objects or 100 MB per database. Move their content to bytea columns, or use \
         --pg-upgrade, which requires downtime.";
    LOCK_CAPACITY = "lock-capacity", [Manual], "max_locks_per_transaction allows as many locks in the new version",
        "PostgreSQL 19 needs twice the value for as many locks. Double the setting, unless you already have.";
    LOCKS = "locks", [Command], "the lock table is large enough to read the schema",
        "After these commands, run \"pgctl restart --pending\".";
    LOGIN_BLOCK = "login-block", [Manual], "the cluster without clients can block superusers",
        "pgctl needs \"local_preload_libraries\" to prevent writes that would be lost. Reset these values. To keep \
         loading the libraries, set the parameter with \"pgctl config set\", or use \"session_preload_libraries\".";
    LONG_TRANSACTIONS = "long-transactions", [Manual], "no transaction is older than 15 seconds",
        "Replication starts only after all running transactions have ended.";
    MATERIALIZED_VIEWS = "materialized-views", [Manual], "there are no materialized views",
        "The cutover refreshes them on the new cluster before it pauses clients. Allow time for that.";
    MEMORY = "memory", [Manual], "this machine has memory for a second server",
        "Both servers allocate shared_buffers, and huge pages if those are on. Lower it, or use --pg-upgrade.";
    NEW_PARTITIONS = "new-partitions", [Manual], "no extension creates partitions",
        "The extension cannot create partitions until the upgrade is finished. Create enough partitions in advance \
         (premake).";
    NEW_VERSION = "new-version", [Manual], "the new PostgreSQL binaries are installed",
        "Install the new version's server packages on every node, or specify the directory of the binaries with \
         --bin-dir.";
    OTHER_SLOTS = "other-slots", [Manual], "there are no other logical replication slots",
        "Consumers continue with a slot of the same name, at the position that \"pgctl upgrade status\" shows. A \
         cutover cannot start until every consumer has caught up, so drop unused slots. With --pg-upgrade from version \
         16 or earlier, recreate the slots.";
    OWN_ARCHIVE = "own-archive", [Manual], "no other program archives the WAL",
        "These settings are not copied. Each cluster needs its own archive, so configure one for the new cluster.";
    PRELOADED_LIBRARIES = "preloaded-libraries", [Manual], "no unknown library can start background workers",
        "Before the start, make sure that these libraries run no jobs. The cutover asks you to accept each.";
    PREPARED_TRANSACTIONS = "prepared-transactions", [Command], "there are no prepared transactions",
        "Finish each as its transaction manager has decided. Replication cannot start until then.";
    REHEARSAL = "rehearsal", [Manual], "the new version accepts the configuration and the schema",
        "Change these settings or objects on the old cluster. Loading a database stops at its first error.";
    REMOTE_VIEWS = "remote-views", [Manual], "no materialized view reads a foreign table or calls dblink",
        "A cluster without clients rejects connections from itself. If these views use one, a cutover or rollback \
         asks you to accept them, and you must refresh them afterward.";
    REMOVED_FEATURES = "removed-features", [Manual], "the cluster uses no feature that the new version has removed",
        "PostgreSQL 19 does not support these. Replace or remove them first.";
    REPLICA_IDENTITY = "replica-identity", [Command, Manual], "updates and deletes can be replicated",
        "Add a primary key, or run ALTER TABLE ... REPLICA IDENTITY USING INDEX with a unique index on NOT NULL \
         columns. A small table can use REPLICA IDENTITY FULL, unless a column is generated, has no equality \
         operator (json), or can hold equal values that differ (citext, float, interval, jsonb, numeric without a \
         scale). A deferrable key does not count.";
    // A new grant would replace the options of an existing membership, so that one only gets `ADMIN`.
    ROLE_ADMINISTRATORS = "role-administrators", [Command], "no role relies on CREATEROLE to manage existing roles",
        "From PostgreSQL 16 on, it manages only roles on which it has ADMIN, and can revoke only the memberships that \
         it has granted since. After `finish`, run this on the primary:\npsql -d postgres -c 'DO $$ DECLARE a regrole; \
         r regrole; BEGIN FOR a, r IN SELECT x.oid, y.oid FROM pg_roles x, pg_roles y WHERE x.rolcreaterole AND NOT \
         x.rolsuper AND NOT (y.rolsuper OR y.rolreplication) AND y.rolname !~ $q$^(pg_|pgctl)$q$ LOOP CONTINUE WHEN \
         pg_has_role(r, a, $q$MEMBER$q$); EXECUTE format($q$GRANT %s TO %s WITH ADMIN TRUE%s$q$, r, a, CASE WHEN NOT \
         EXISTS (SELECT FROM pg_auth_members WHERE (roleid, member, grantor) = (r, a, 10)) THEN $q$, INHERIT FALSE, \
         SET FALSE$q$ END); END LOOP; END $$'";
    ROLLBACK_WORKERS = "rollback-workers", [Command], "the old cluster has enough workers and origins for a rollback",
        "After these commands, run \"pgctl restart --pending\".";
    ROOM = "room", [Manual], "every data node has disk space for both clusters",
        "Free disk space, or enlarge the volume of the data directory. Copying pauses before a disk is full.";
    ROOM_FOR_SLOTS = "room-for-slots", [Command],
        "there are enough replication slots and WAL senders for all databases",
        "After these commands, run \"pgctl restart --pending\".";
    SCHEMA_VERSIONS = "schema-versions", [Command], "no version of \"pgctl ddl expand\" is open",
        "That completes the version once the old one has been unused for 10 minutes (--unused-for). To revert it \
         instead, add --back.";
    SELF_CONNECTIONS = "self-connections", [Manual],
        "no foreign server or stored dblink call uses this server's Unix socket",
        "Use host=localhost instead. Otherwise these connections fail between cutover and finish, or reach the old \
         cluster, where their writes are lost. The cutover of an online upgrade asks you to accept each.";
    STANDBY_CLUSTERS = "standby-clusters", [Manual], "only this cluster's nodes receive physical replication",
        "A standby cluster or an external standby cannot follow another major version. Create it again after the \
         cutover.";
    SUBSCRIPTIONS = "subscriptions", [Manual], "there are no subscriptions",
        "Subscriptions are not copied, and the cutover asks you to accept that. Disable them before it, and recreate \
         them on the new cluster afterward. With --pg-upgrade from version 17 or later, they are kept.";
    TABLESPACES = "tablespaces", [Manual], "there are no tablespaces outside the data directory",
        "Use df on every data node to check that each tablespace has space for a second copy. The agents do not check \
         this.";
    TEMPLATE_DATABASES = "template-databases", [Manual], "there are no template databases of your own",
        "Templates are not replicated. The cutover copies each one as a whole, so do not write to them meanwhile.";
    TRIGGERS_ON_REPLICAS = "triggers-on-replicas", [Manual], "no trigger fires for replicated rows",
        "ENABLE ALWAYS and ENABLE REPLICA triggers fire on both clusters, so their writes are duplicated. The cutover \
         asks you to accept that.";
    UNLOGGED_TABLES = "unlogged-tables", [Command], "there are no unlogged tables",
        "Their rows are not copied, and the cutover asks you to accept that.";
    WAL_LEVEL = "wal-level", [Command], "wal_level is logical",
        "Run \"pgctl config set postgres.wal_level=logical\", then \"pgctl restart --pending\".";
    WAL_RATE = "wal-rate", [Command, Manual], "the WAL written during the initial copy fits slot_budget_bytes",
        "Increase slot_budget_bytes, or start under less load. Otherwise the copy starts again.";
    WATCHDOG = "watchdog", [Manual], "the new cluster has every fencing layer",
        "Provide the device, or change \"fencing.watchdog\" in node.toml, and reload the agent.";
}

//! The queries that find tables whose updates and deletes cannot be replicated, and suggest a replica identity.

/// Defines two relations for the query that follows:
///
/// * `unidentified` has the permanent user tables whose replica identity is NOTHING (`n`), the default (`d`) without a
///   usable primary key, or an index (`i`) that no longer exists. Tables of extensions are left out.
/// * `incomparable` has the columns of tables without a primary key whose type has no default B-tree or hash operator
///   class. `parts` expands domains, arrays and composite types for it.
macro_rules! with_keyless_tables {
    ($query:expr) => {
        concat!(
            "WITH RECURSIVE unidentified AS ( \
               SELECT c.* FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
               WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND n.nspname !~ '^pg_' \
               AND n.nspname NOT IN ('information_schema', 'pgctl', 'pgctl_upgrade') \
               AND (c.relreplident = 'n' OR c.relreplident = 'd' AND NOT EXISTS \
                 (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary AND i.indimmediate) \
                 OR c.relreplident = 'i' AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisreplident)) \
               AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')), \
             parts (relid, attname, typid) AS ( \
               SELECT c.oid, attname, atttypid FROM pg_class c JOIN pg_attribute ON attrelid = c.oid \
               WHERE relkind = 'r' AND relpersistence = 'p' AND attnum > 0 AND NOT attisdropped AND attgenerated = '' \
               AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate) \
               UNION SELECT relid, parts.attname, part FROM parts JOIN pg_type t ON t.oid = typid, LATERAL ( \
                 SELECT typbasetype WHERE typtype = 'd' UNION ALL SELECT typelem WHERE typlen = -1 AND typelem <> 0 \
                 UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0 AND NOT attisdropped) p (part)), \
             incomparable AS ( \
               SELECT parts.* FROM parts JOIN pg_type t ON t.oid = typid \
               WHERE typtype = 'b' AND NOT (typlen = -1 AND typelem <> 0) AND NOT EXISTS ( \
                 SELECT FROM pg_opclass o JOIN pg_am m ON m.oid = opcmethod WHERE opcdefault AND amname IN ('btree', 'hash') \
                 AND (opcintype = typid OR opcintype IN (SELECT casttarget FROM pg_cast WHERE castsource = typid \
                   AND castmethod = 'b' AND castcontext = 'i')))) ",
            $query
        )
    };
}

/// Describes each table without a replica identity.
pub(super) const MISSING: &str = with_keyless_tables!(
    "SELECT oid::regclass::text || CASE relreplident WHEN 'n' THEN ': REPLICA IDENTITY NOTHING' \
     WHEN 'i' THEN ': its replica identity index was dropped' ELSE ': no primary key' END FROM unidentified"
);

/// Describes each column that keeps `REPLICA IDENTITY FULL` from working.
pub(super) const INCOMPARABLE: &str = with_keyless_tables!(
    "SELECT format('%s: type %s of column %I has no equality operator', relid::regclass, typid::regtype, attname) \
     FROM incomparable JOIN pg_class c ON c.oid = relid WHERE relreplident = 'f'"
);

/// Returns the statements that set the missing identities.
pub(super) const SUGGESTIONS: &str = with_keyless_tables!(include_str!("replica_identities.sql"));

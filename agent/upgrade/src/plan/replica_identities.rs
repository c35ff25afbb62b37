//! The queries that find tables whose updates and deletes cannot be replicated, and suggest a replica identity.

/// Prefixes a query with the definitions of `unidentified`, `incomparable` and `look_alike`.
macro_rules! with_keyless_tables {
    ($query:expr) => {
        concat!(
            include_str!("keyless_tables.sql"),
            include_str!("look_alike_rows.sql"),
            $query
        )
    };
}

/// Describes each table without a replica identity.
pub(super) const MISSING: &str = with_keyless_tables!(
    "SELECT oid::regclass::text || CASE relreplident WHEN 'n' THEN ': REPLICA IDENTITY NOTHING' \
     WHEN 'i' THEN ': its replica identity index was dropped' ELSE ': no primary key' END FROM unidentified"
);

/// Describes each column that keeps `REPLICA IDENTITY FULL` from finding a row, or from finding the right one.
pub(super) const INCOMPARABLE: &str = with_keyless_tables!(
    "SELECT format('%s: type %s of column %I has no equality operator', relid::regclass, typid::regtype, attname) \
     FROM incomparable JOIN pg_class c ON c.oid = relid WHERE relreplident = 'f' \
     UNION SELECT format('%s: column %I can hold values that are equal but not identical (%s)', \
       relid::regclass, attname, string_agg(DISTINCT cause, ', ')) \
     FROM look_alike JOIN pg_class c ON c.oid = relid \
     WHERE relreplident = 'f' AND relid NOT IN (SELECT relid FROM incomparable) GROUP BY relid, attname ORDER BY 1"
);

/// Returns the statements that set the missing identities.
pub(super) const SUGGESTIONS: &str = with_keyless_tables!(include_str!("replica_identities.sql"));

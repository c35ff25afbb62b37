//! The queries that find tables whose updates and deletes cannot be replicated, and suggest a replica identity.

/// Prefixes a query with the definitions of `unidentified` and `incomparable`.
macro_rules! with_keyless_tables {
    ($query:expr) => {
        concat!(include_str!("keyless_tables.sql"), $query)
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

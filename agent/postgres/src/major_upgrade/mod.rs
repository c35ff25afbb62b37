//! Converting a data directory with `pg_upgrade`.

pub(crate) mod converted_tablespaces;
pub(crate) mod copy_at;
pub(crate) mod extensions;
pub(crate) mod pg_upgrade;
pub(crate) mod predecessor;
pub(crate) mod rehearsal;

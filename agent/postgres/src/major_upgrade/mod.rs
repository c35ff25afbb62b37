//! Converting a data directory with `pg_upgrade`.

pub(crate) mod converted_tablespaces;
pub(crate) mod copy_at_lsn;
pub(crate) mod extensions;
pub(crate) mod inherit_config;
pub(crate) mod pg_upgrade;
pub(crate) mod rehearsal;

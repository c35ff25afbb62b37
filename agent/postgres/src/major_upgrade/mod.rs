//! The file-level work of a major version upgrade on one node: rehearsing it on a temporary server, copying the data
//! and configuration, and converting the data directory with `pg_upgrade`.
//!
//! `PgUpgrade` is a borrowed view of the local server's `Instance`. Its methods are implemented in the submodules.

pub(crate) mod converted_tablespaces;
pub(crate) mod copy_at_lsn;
pub(crate) mod extensions;
mod failure_report;
pub(crate) mod inherit_config;
mod initdb_options;
pub(crate) mod local_server;
pub(crate) mod pg_upgrade;
pub(crate) mod rehearsal;

use crate::{Instance, InstanceConfig};

/// Rehearses and runs the conversion of the data directory to another major version.
#[derive(Clone, Copy)]
pub struct PgUpgrade<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}

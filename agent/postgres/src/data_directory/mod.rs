//! Creates, inspects, rewinds and replaces the PostgreSQL data directory.
//!
//! Old data is *set aside*: renamed with a suffix instead of deleted. New data is *staged* in a temporary directory and
//! then *installed* by a rename. The structs below are borrowed views of an `Instance`, the agent's handle on its local
//! server. Their methods are implemented in the submodules.

pub(crate) mod control_file;
pub(crate) mod copy_space;
pub(crate) mod data_dir;
pub(crate) mod data_id;
pub(crate) mod directories;
pub(crate) mod durable_file;
pub(crate) mod fork_point;
pub(crate) mod initdb;
mod outside_writes;
pub(crate) mod replacement;
pub(crate) mod restored;
pub(crate) mod rewind;
pub(crate) mod set_aside;
pub(crate) mod state;
pub(crate) mod tablespaces;
pub(crate) mod volumes;
pub(crate) mod wal_reset;

use crate::processes::account::Account;
use crate::processes::binaries::Binaries;
use crate::{Instance, InstanceConfig};
use state::DataDirState;
use std::sync::Arc;

/// Creates, restores and sets aside the data directory, and lets one job at a time use it.
#[derive(Clone, Copy)]
pub struct DataDirectory<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
    pub(crate) state: &'a Arc<DataDirState>,
}

/// Rewinds a diverged data directory with `pg_rewind`.
#[derive(Clone, Copy)]
pub struct Rewinder<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}

/// Stages, installs and sets aside external tablespaces together with their data directory.
#[derive(Clone, Copy)]
pub struct Tablespaces<'a> {
    pub(crate) config: &'a InstanceConfig,
    pub(crate) binaries: &'a Binaries,
    pub(crate) account: &'a Account,
}

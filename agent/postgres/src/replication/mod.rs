//! Maintains the local server's replication slots, connects to the servers that it replicates from, and diagnoses why
//! streaming fails.
//!
//! The structs below are borrowed views of an `Instance`, the agent's handle on its local server. Their methods are
//! implemented in the submodules.

pub(crate) mod copy_source;
pub(crate) mod external_slots;
pub(crate) mod logical_slots;
pub(crate) mod remote_target;
pub(crate) mod site_probe;
pub(crate) mod slots;
pub(crate) mod source;
pub(crate) mod stream_monitor;
pub(crate) mod upstream_probe;
pub(crate) mod walsender;

use crate::{Instance, InstanceConfig};
use external_slots::ExternalSlots;
use stream_monitor::StreamMonitor;

/// Maintains the physical replication slots.
#[derive(Clone, Copy)]
pub struct Slots<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
    pub(crate) external: &'a ExternalSlots,
}

/// Maintains a standby's copies of the primary's logical replication slots.
#[derive(Clone, Copy)]
pub struct LogicalSlots<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}

/// Connects to and inspects the servers that this one copies or streams from.
#[derive(Clone, Copy)]
pub struct RemoteServers<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}

/// Finds out why a standby is not streaming.
#[derive(Clone, Copy)]
pub(crate) struct StreamInspector<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
    pub(crate) monitor: &'a StreamMonitor,
}

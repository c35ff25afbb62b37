//! Replication slots, and connections to other servers.

pub(crate) mod external_slots;
pub(crate) mod logical_slots;
pub(crate) mod remote_target;
pub(crate) mod site_probe;
pub(crate) mod slots;
pub(crate) mod source;
pub(crate) mod stream_monitor;
pub(crate) mod upstream_probe;
pub(crate) mod walsender;

//! Starting, stopping, disconnecting and promoting the server.

pub(crate) mod adopt;
pub(crate) mod clients;
pub(crate) mod disconnect_upstream;
pub(crate) mod lifecycle;
mod log_limit;
pub(crate) mod promote;
pub(crate) mod replay;
pub(crate) mod shutdown;
pub(crate) mod socket_dir;

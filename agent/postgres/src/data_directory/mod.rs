//! Creating, inspecting, rewinding and replacing the data directory.

pub(crate) mod control_file;
pub(crate) mod data_dir;
pub(crate) mod data_id;
pub(crate) mod directories;
pub(crate) mod durable_file;
pub(crate) mod fork_point;
pub(crate) mod initdb;
pub(crate) mod restored;
pub(crate) mod rewind;
pub(crate) mod set_aside;
pub(crate) mod tablespaces;
pub(crate) mod volumes;

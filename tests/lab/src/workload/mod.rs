//! A write workload: the clients, their history, and its comparison with the final data.

mod history;
mod verify;
mod writer;

pub use history::{Ack, Gap, History};
pub use verify::{Verdict, verify};
pub use writer::{Target, Writer, WriterOptions};

/// The table that the writers fill, with one row per transaction. It has no unique key, so that duplicates can be
/// detected.
pub(crate) const TABLE: &str = "public.lab_writes";

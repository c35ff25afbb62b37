//! Takes logical dumps.

mod catalog;
mod client;
pub(super) mod directory_dump;
pub(super) mod dumps;
pub(super) mod error;

//! Takes logical dumps.

pub(super) mod directory_dump;
pub(super) mod dumps;

//! The repository's integration tests, in one binary to shorten the build. `kills` and `stores` are separate.

mod archive;
mod flushing;
mod released_blocks;
#[cfg(feature = "s3")]
mod store_faults;

//! Gives `pgctl-wal` the same `--version` as the other binaries.

#[path = "../../proto/build_version.rs"]
mod build_version;

fn main() {
    build_version::emit();
}

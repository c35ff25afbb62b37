//! Tests the names and file offsets that pgctl relies on against every supported version.

mod files;
mod names;
mod settings;
mod source;

use crate::fixture::{Fixture, Node};
use pg_formats::SUPPORTED_VERSIONS;

/// Runs `test` with a new primary of each supported major version.
fn on_all_versions(mut test: impl AsyncFnMut(u32, &Fixture, &Node)) {
    let list = std::env::var_os("PGCTL_TEST_PG_ALL_BINDIRS").expect("run this with scripts/run-tests");
    for major in SUPPORTED_VERSIONS {
        println!("--- PostgreSQL {major}");
        let bin_dir = std::env::split_paths(&list).find(|dir| dir.ends_with(format!("{major}/bin")));
        let fixture = Fixture::new(bin_dir.expect("every supported version is installed"));
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            test(major, &fixture, &fixture.primary("n1", 2).await).await;
        });
    }
}

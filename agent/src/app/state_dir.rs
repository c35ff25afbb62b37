//! Creates the state directory, for the agent's account only.

use anyhow::Context;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

pub(super) fn create(path: &Path) -> anyhow::Result<()> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .with_context(|| {
            format!(
                "could not create node.state_dir \"{}\" (check the permissions of its parent directory)",
                path.display()
            )
        })
}

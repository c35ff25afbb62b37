//! Creates and checks `node.state_dir` at startup. That directory holds the agent's own durable state, such as its
//! identity and the Raft log, and only the agent's account may access it.

use agent_consensus::IDENTITY_FILE;
use anyhow::Context;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

const REFILL_INTERVAL: Duration = Duration::from_secs(5);

/// Prepares the directory for this start of the agent, and returns the number of the start (the incarnation).
pub(super) fn prepare(path: &Path) -> anyhow::Result<u64> {
    create(path)?;
    check_complete(path)?;
    let incarnation = crate::incarnation::next(path).with_context(|| {
        format!(
            "could not update the incarnation file in directory \"{}\"",
            path.display()
        )
    })?;
    keep_reserve(path)?;
    Ok(incarnation)
}

fn create(path: &Path) -> anyhow::Result<()> {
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

/// Fails if a member has lost a file that every agent writes before it joins. Starting from the default values would
/// revoke the node's commitment never to support a replaced primary again (`pledge`), or reuse a value of its start
/// counter (`incarnation`). A node without an identity file has not joined yet, and needs neither.
fn check_complete(path: &Path) -> anyhow::Result<()> {
    if !path.join(IDENTITY_FILE).exists() {
        return Ok(());
    }
    for name in ["pledge", "incarnation"] {
        let file = path.join(name);
        anyhow::ensure!(
            file.exists(),
            "file \"{}\" is missing; move the state directory aside, and restart the agent to rejoin with a new \
             identity",
            file.display()
        );
    }
    Ok(())
}

/// Keeps disk space reserved for the agent's own writes, for as long as the agent runs.
fn keep_reserve(path: &Path) -> anyhow::Result<()> {
    let path = path.to_owned();
    let refill = move || {
        loop {
            if let Err(error) = agent_ports::reserve::refill(&path) {
                tracing::debug!(%error, "could not reserve space in the state directory");
            }
            std::thread::sleep(REFILL_INTERVAL);
        }
    };
    let thread = std::thread::Builder::new()
        .name("reserve".to_owned())
        .spawn(refill);
    thread
        .map(drop)
        .context("could not start a thread (check the thread limit)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_needs_its_pledge_and_incarnation() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        check_complete(dir.path()).expect("a new node has no files");
        for name in [IDENTITY_FILE, "pledge"] {
            std::fs::write(dir.path().join(name), "").expect("writable");
            assert!(check_complete(dir.path()).is_err(), "after writing {name}");
        }
        std::fs::write(dir.path().join("incarnation"), "").expect("writable");
        check_complete(dir.path()).expect("complete");
        std::fs::remove_file(dir.path().join("pledge")).expect("removable");
        assert!(check_complete(dir.path()).is_err());
    }
}

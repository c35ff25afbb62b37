//! Reads `node.toml`, the configuration of one node, for both the agent and `pgctl`.
//!
//! A value comes from the first of these that has one: a [`Successor`] that a major upgrade has recorded, an
//! [environment variable](environment), the file, and the [`defaults`].
//!
//! Nothing here validates the file as a whole, because a restore or a repair must work with a partial or invalid one.
//! The agent validates it in `agent-config`.

pub mod defaults;
mod document;
pub mod environment;
mod successor;

pub use document::{Directories, Document};
pub use successor::Successor;

use std::path::Path;

/// Returns whether the node is configured through environment variables alone, so that `path` need not exist.
#[must_use]
pub fn is_replaced_by_environment(path: &Path) -> bool {
    path == Path::new(defaults::CONFIG_FILE)
        && !path.exists()
        && std::env::var_os(environment::variable_name("node.name")).is_some()
}

/// Returns the values of `node.state_dir` that a text seems to have, even if it is not valid TOML.
#[must_use]
pub fn guess_state_dirs(text: &str) -> Vec<&Path> {
    let assignments = text.lines().filter_map(|line| line.split_once('='));
    assignments
        .filter(|(key, _)| key.trim().ends_with("state_dir"))
        .filter_map(|(_, value)| value.split(['"', '\'']).nth(1))
        .map(Path::new)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_file_still_names_its_state_directory() {
        let text = "[node\nname = \"n1\"\nstate_dir = '/srv/state' # here\n";
        assert_eq!(guess_state_dirs(text), [Path::new("/srv/state")]);
    }
}

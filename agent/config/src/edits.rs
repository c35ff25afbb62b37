//! Finds the PostgreSQL parameters that were edited in `node.toml` after the agent read it. Only an agent restart
//! applies them, so a restart of the server would not.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Returns a function that lists the parameters whose value in the file at `path` is no longer the `loaded` one. It
/// parses the file only when its text has changed. A file that is unreadable or invalid cannot be applied, and lists
/// none.
pub fn edited_parameters(
    path: PathBuf,
    loaded: BTreeMap<String, String>,
) -> impl FnMut() -> Vec<String> + Send {
    let (mut parsed_text, mut edited) = (None, Vec::new());
    move || {
        let text = limits::read_to_string(&path).ok();
        if text != parsed_text {
            parsed_text = text;
            let current = super::load(&path, super::process_environment()).ok();
            let current = current.and_then(|file| file.config.postgres);
            edited = current.map_or_else(Vec::new, |postgres| {
                differing_names(&loaded, &postgres.parameters)
            });
        }
        edited.clone()
    }
}

fn differing_names(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Vec<String> {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let differing = names.into_iter().filter(|name| old.get(*name) != new.get(*name));
    differing.cloned().collect()
}

//! Runs the checks of a start on parameters that are not in the server's files yet.

use super::libraries::{Library, Loader};
use super::{Settings, directories, trial_start};
use crate::Instance;
use agent_core::readiness::{Problem, Verdict};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Where installations keep `$libdir`, relative to the parent of their binaries.
const LIBRARY_DIRS: [&str; 5] = ["lib", "lib/postgresql", "lib64", "lib64/pgsql", "lib/pgsql"];

/// Returns why the server would not start with `parameters`. A failure that its current files have too is omitted, so
/// that it does not block a change, which may be part of its repair.
pub(crate) fn obstacles(instance: &Instance, parameters: &BTreeMap<String, String>) -> Vec<String> {
    let current = Settings::read(instance.data_dir());
    let lowercase = parameters
        .iter()
        .map(|(name, value)| (name.to_ascii_lowercase(), value.clone()));
    let changed =
        BTreeMap::from_iter(lowercase.filter(|(name, value)| current.values.get(name) != Some(value)));
    if changed.is_empty() {
        return Vec::new();
    }
    let mut proposed = current.clone();
    proposed.values.extend(changed.clone());
    proposed.withheld = changed;
    let checks: [fn(&Instance, &Settings) -> Verdict; 3] = [check_libraries, check_trial, directories::check];
    let new_failure = |check: fn(&Instance, &Settings) -> Verdict| match check(instance, &proposed) {
        Err(failure @ Problem::Failed { .. }) if check(instance, &current).as_ref() == Err(&failure) => None,
        Err(Problem::Failed { cause, .. }) => Some(format!(
            "postgres.parameters: the server would not start: {cause}"
        )),
        Ok(()) | Err(Problem::Unknown { .. }) => None,
    };
    checks.into_iter().filter_map(new_failure).collect()
}

fn check_trial(instance: &Instance, settings: &Settings) -> Verdict {
    trial_start::run(instance, settings)?.check_memory(settings)
}

fn check_libraries(instance: &Instance, settings: &Settings) -> Verdict {
    let dir = library_dir(instance).ok_or_else(|| Problem::unknown("the library directory is unknown"))?;
    Loader::new(instance, &dir, settings).check(&Library::configured(settings))
}

fn library_dir(instance: &Instance) -> Option<PathBuf> {
    let program = instance.binaries().program("postgres").canonicalize().ok()?;
    let root = program.parent()?.parent()?;
    LIBRARY_DIRS
        .iter()
        .map(|name| root.join(name))
        .find(|dir| dir.join("plpgsql.so").exists())
}

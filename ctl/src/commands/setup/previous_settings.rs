//! Reads the operator's PostgreSQL configuration from a data directory that an earlier cluster has managed, such as a
//! restored backup. The next agent overwrites the generated files that hold it.

use super::node_file::NodeFile;
use super::rebuild::selection::{Mode, Selection};
use crate::commands::restore::isolation;
use crate::failure::Failure;
use agent_core::cluster::InitialState;
use pg_conf_files::{Activity, COPY_FILE};
use pg_formats::parse_setting;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The heading of the operator's parameters in `pgctl.conf`, and its wording up to release 0.2.0.
const PARAMETER_HEADINGS: [&str; 2] = ["# user settings", "# the operator's"];
const BLOCK_BEGIN: &str = "# >>> pgctl-agent";
const BLOCK_END: &str = "# <<< pgctl-agent";

/// The configuration that a data directory shows.
#[derive(Default)]
pub(super) struct PreviousSettings {
    /// Cluster settings, in the form of `pgctl config set`.
    pub settings: BTreeMap<String, String>,
    pub superuser: Option<String>,
}

/// Returns the state with which a cluster keeps the configuration of the data directory that it adopts.
pub(super) fn adopt(file: &mut NodeFile) -> Result<InitialState, Failure> {
    let data_dir = PathBuf::from(file.required("postgres", "data_dir")?);
    let (previous, is_isolated) = (read(&data_dir)?, data_dir.join(COPY_FILE).exists());
    if let Some(superuser) = previous.superuser {
        file.set("postgres.superuser", superuser.into());
    }
    if previous.settings.is_empty() && !is_isolated {
        return Ok(InitialState::default());
    }
    // The earlier cluster may still be running, so its archive commands must not be.
    let mut selection = Selection::new(Mode::Clone);
    selection.add_settings(previous.settings, &|path| Path::new(path).exists());
    // A restored copy stays isolated, through settings that reach all nodes.
    if is_isolated {
        let original = isolation::original_settings(&data_dir);
        let mut settings = isolation::settings_for_users(&original);
        settings.retain(|it| it.activity != Activity::Archiving);
        selection.turn_off(&settings, &original);
    }
    let names: Vec<&str> = selection
        .initial
        .state
        .settings
        .keys()
        .map(String::as_str)
        .collect();
    eprintln!("keeping the previous cluster's settings: {}", names.join(", "));
    for omission in &selection.not_restored {
        eprintln!("warning: not keeping {omission}");
    }
    eprintln!("Schedules and other settings of pgctl are restored only by \"pgctl init --from-repository\".");
    Ok(selection.initial)
}

/// Removes the file that isolates a restored copy, once the state from [`adopt`] is stored.
pub(super) fn remove_isolation_file(file: &NodeFile) -> Result<(), Failure> {
    let path = Path::new(file.required("postgres", "data_dir")?).join(COPY_FILE);
    if !path.exists() {
        return Ok(());
    }
    os_account::managed::remove_file(&path)
        .map_err(|error| Failure::local(format!("could not remove file \"{}\": {error}", path.display())))
}

pub(super) fn read(data_dir: &Path) -> Result<PreviousSettings, Failure> {
    if !data_dir.join("pgctl.conf").exists() {
        return Ok(PreviousSettings::default());
    }
    let text = |name: &str| match os_account::read(data_dir.join(name)) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) => Err(Failure::local(format!(
            "could not read file \"{name}\" in \"{}\": {error}",
            data_dir.display()
        ))),
    };
    Ok(parse(
        &text("pgctl.conf")?,
        &text("pg_hba.conf")?,
        &text("pg_ident.conf")?,
    ))
}

fn parse(generated: &str, hba: &str, ident: &str) -> PreviousSettings {
    let section = generated
        .lines()
        .skip_while(|line| !PARAMETER_HEADINGS.contains(line));
    let parameters = section.skip(1).map_while(parse_setting);
    let mut settings: BTreeMap<String, String> = parameters
        .map(|(name, value)| (format!("postgres.parameters.{name}"), value))
        .collect();
    // Each of the agent's entries mentions its own roles, map or files.
    for (key, text) in [("postgres.hba", hba), ("postgres.ident", ident)] {
        let entries: Vec<&str> = block(text).skip_while(|line| line.contains("pgctl")).collect();
        settings.extend((!entries.is_empty()).then(|| (key.to_owned(), entries.join("\n"))));
    }
    let first_entry = block(hba)
        .next()
        .and_then(|line| line.strip_prefix("local all \""));
    let superuser = first_entry.and_then(|rest| rest.strip_suffix("\" peer map=pgctl"));
    PreviousSettings {
        settings,
        superuser: superuser.map(|name| name.replace("\"\"", "\"")),
    }
}

/// Returns the entries in the agent's block of an authentication file.
fn block(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .skip_while(|line| !line.starts_with(BLOCK_BEGIN))
        .take_while(|line| *line != BLOCK_END)
        .filter(|line| !line.starts_with('#'))
}

//! Converts Patroni's configuration into `node.toml` files and cluster settings that the agent accepts.
//!
//! `import` first identifies the nodes, then converts the cluster-wide settings, and then builds one file for each
//! node, section by section. Cluster-wide PostgreSQL settings go into a shell script, `settings.sh`.
//!
//! The `take` functions remove each setting from the parsed document as it is converted. Whatever remains at the end is
//! reported as not imported.

mod node_file;

use super::document::{is_true, list_remaining, quoted, take, take_lines, take_table, take_text, text_of};
use pg_formats::overrides_setting;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use units::Unit;

/// The default port on which the agents connect to each other. Further nodes on the same machine use the following
/// ports.
const PEER_PORT: usize = 7432;
/// The PostgreSQL parameter that becomes `postgres.socket_dir` instead of being imported as a parameter.
const SOCKETS: &str = "unix_socket_directories";

/// The reason why the configuration cannot be converted.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("two files have the node name \"{name}\"; set \"name\" in \"{file}\"")]
    DuplicateName { name: String, file: PathBuf },
    #[error("key \"postgresql.connect_address\" is missing in \"{0}\"")]
    NoAddress(PathBuf),
    #[error("key \"postgresql.data_dir\" is missing for node \"{node}\"")]
    NoDataDir { node: String },
    #[error("the files must have one \"scope\", but have {0:?}")]
    NotOneScope(Vec<String>),
    #[error("{file}: {source}")]
    Path { file: PathBuf, source: std::io::Error },
}

/// The files to write, and every difference from Patroni's configuration.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// The name and contents of each file.
    pub files: Vec<(String, String)>,
    /// The settings that were not imported, each with the reason.
    pub left_out: Vec<String>,
    /// The settings that were imported with a different value or meaning.
    pub changed: Vec<String>,
}

impl Imported {
    fn add_changed(&mut self, message: String) {
        if !self.changed.contains(&message) {
            self.changed.push(message);
        }
    }

    fn add_not_imported(&mut self, message: String) {
        if !self.left_out.contains(&message) {
            self.left_out.push(message);
        }
    }
}

/// The PostgreSQL parameters of a `postgresql` section.
struct Parameters {
    /// The names and values of those that the agent would use.
    values: Vec<(String, String)>,
    socket_dirs: Option<String>,
}

/// Removes the parameters from `document`, and reports those that the agent would override.
fn take_parameters(document: &mut Value, imported: &mut Imported) -> Parameters {
    let mut given = take_table(document, "postgresql.parameters");
    given.extend(take_table(document, "postgresql.recovery_conf"));
    let socket_dirs = given
        .extract_if(.., |(name, _)| name == SOCKETS)
        .next()
        .map(|(_, value)| value);
    let mut values = Vec::new();
    for (name, value) in given {
        match overrides_setting(&name, &value) {
            Some(reason) => imported.add_not_imported(format!("postgresql.parameters.{name}: {reason}")),
            None => values.push((name, value)),
        }
    }
    Parameters { values, socket_dirs }
}

/// One node, with the settings of its Patroni file (`document`) that have not been converted yet.
struct Node {
    name: String,
    /// The address at which other nodes reach this node's machine.
    host: String,
    /// The number of earlier nodes on the same machine.
    index_on_host: usize,
    /// The directory of the node's Patroni file, against which relative paths are resolved.
    directory: PathBuf,
    document: Value,
}

impl Node {
    /// Returns the address at which the other agents reach this node's agent.
    fn peer(&self) -> String {
        format!("{}:{}", self.host, PEER_PORT + self.index_on_host)
    }
}

/// The settings that all node files share.
struct SharedSettings {
    /// The cluster name, which Patroni calls `scope`.
    scope: String,
    /// The entries of `cluster.members`, as TOML.
    members: String,
    /// The `[bootstrap]` section, as TOML.
    bootstrap: String,
    /// The cluster-wide value of `unix_socket_directories`.
    socket_dirs: Option<String>,
}

/// Splits `host:port` into the host and the port, if it has one.
fn split_address(address: &str) -> (&str, Option<&str>) {
    match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => (host, Some(port)),
        _ => (address, None),
    }
}

/// Replaces each character that is not an ASCII letter, a digit or one of `extra_chars` with `-`, and truncates the
/// result to `max_length` characters.
fn sanitize_name(given: &str, extra_chars: &[char], max_length: usize) -> String {
    let keep = |c: char| {
        if c.is_ascii_alphanumeric() || extra_chars.contains(&c) {
            c
        } else {
            '-'
        }
    };
    given.chars().map(keep).take(max_length).collect()
}

/// Converts a Patroni member name to a valid node name, which is lowercase and has at most 40 characters.
fn node_name(given: &str) -> String {
    sanitize_name(&given.to_ascii_lowercase(), &['_'], 40)
}

fn take_node_name(file: &Path, document: &mut Value, imported: &mut Imported) -> String {
    let file_name = file.display();
    let legacy_name = take_text(document, "postgresql.name");
    let given = take_text(document, "name").or(legacy_name);
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let name = node_name(given.as_deref().unwrap_or(&stem));
    match given {
        None => imported.add_changed(format!(
            "name: \"{file_name}\" has none, so the node is named \"{name}\""
        )),
        Some(given) if given != name => imported.add_changed(format!("name: \"{given}\" becomes \"{name}\"")),
        Some(_) => {}
    }
    name
}

/// Returns the first address in a Patroni file that names a single host, not a wildcard or a list.
fn find_host(document: &Value) -> Option<String> {
    const ADDRESS_KEYS: [&str; 4] = [
        "/postgresql/connect_address",
        "/restapi/connect_address",
        "/postgresql/listen",
        "/restapi/listen",
    ];
    const WILDCARDS: [&str; 5] = ["", "*", "0.0.0.0", "::", "[::]"];
    ADDRESS_KEYS
        .iter()
        .filter_map(|path| document.pointer(path).and_then(text_of))
        .map(|address| split_address(&address).0.to_owned())
        .find(|host| !WILDCARDS.contains(&host.as_str()) && !host.contains(','))
}

/// Determines a node's name and host from its Patroni file. `earlier` holds the nodes that were read before it.
fn identify_node(
    file: &Path,
    mut document: Value,
    earlier: &[Node],
    imported: &mut Imported,
) -> Result<Node, ImportError> {
    let name = take_node_name(file, &mut document, imported);
    if earlier.iter().any(|other| other.name == name) {
        return Err(ImportError::DuplicateName {
            name,
            file: file.to_owned(),
        });
    }
    let host = find_host(&document).ok_or_else(|| ImportError::NoAddress(file.to_owned()))?;
    let absolute_file = std::path::absolute(file).map_err(|source| ImportError::Path {
        file: file.to_owned(),
        source,
    })?;
    Ok(Node {
        index_on_host: earlier.iter().filter(|other| other.host == host).count(),
        directory: absolute_file.parent().unwrap_or(&absolute_file).to_owned(),
        name,
        host,
        document,
    })
}

/// Converts the Patroni file of each node, given with its path. `dynamic` is the output of `patronictl show-config`.
pub fn import(documents: Vec<(PathBuf, Value)>, dynamic: Option<Value>) -> Result<Imported, ImportError> {
    let mut imported = Imported::default();
    let mut nodes: Vec<Node> = Vec::new();
    for (file, document) in documents {
        nodes.push(identify_node(&file, document, &nodes, &mut imported)?);
    }
    let scope = take_scope(&mut nodes, &mut imported)?;
    // Patroni reads `bootstrap.dcs` only when it creates the cluster, so the dynamic configuration takes precedence.
    let bootstrap_settings = take_bootstrap_settings(&mut nodes);
    let mut settings = dynamic.or(bootstrap_settings).unwrap_or_else(|| json!({}));
    let parameters = take_parameters(&mut settings, &mut imported);
    let shared = SharedSettings {
        scope,
        members: nodes.iter().map(member_line).collect(),
        bootstrap: bootstrap_section(&mut settings, &mut imported),
        socket_dirs: parameters.socket_dirs,
    };
    for node in &mut nodes {
        let text = node_file::contents(node, &shared, &mut imported)?;
        imported.files.push((format!("{}.toml", node.name), text));
    }
    if let Some(script) = settings_script(&parameters.values, &mut settings) {
        imported.files.push(("settings.sh".to_owned(), script));
    }
    report_unconverted(&nodes, &settings, &mut imported);
    if let Some(warning) = cluster_size_warning(nodes.len()) {
        imported.left_out.push(warning.to_owned());
    }
    Ok(imported)
}

/// Removes the scope, which must be the same in all files, and returns it as a valid cluster name.
fn take_scope(nodes: &mut [Node], imported: &mut Imported) -> Result<String, ImportError> {
    let mut scopes: Vec<String> = Vec::new();
    for node in nodes {
        let legacy_scope = take_text(&mut node.document, "postgresql.scope");
        scopes.extend(take_text(&mut node.document, "scope").or(legacy_scope));
    }
    scopes.dedup();
    let [given_scope] = scopes.as_slice() else {
        return Err(ImportError::NotOneScope(scopes));
    };
    let scope = sanitize_name(given_scope, &['_', '.'], 60);
    if scope != *given_scope {
        imported.add_changed(format!("scope: \"{given_scope}\" becomes \"{scope}\""));
    }
    Ok(scope)
}

/// Removes `bootstrap.dcs` from every file, and returns the first.
fn take_bootstrap_settings(nodes: &mut [Node]) -> Option<Value> {
    let mut first = None;
    for node in nodes {
        let settings = take(&mut node.document, "bootstrap.dcs");
        first = first.or(settings);
    }
    first
}

fn member_line(node: &Node) -> String {
    format!(
        "  {{ name = {}, peer = {} }},\n",
        quoted(&node.name),
        quoted(&node.peer())
    )
}

fn report_unconverted(nodes: &[Node], settings: &Value, imported: &mut Imported) {
    let mut unconverted = Vec::new();
    for node in nodes {
        list_remaining(&node.document, "", &mut unconverted);
    }
    list_remaining(&json!({ "bootstrap": { "dcs": settings } }), "", &mut unconverted);
    for message in unconverted {
        imported.add_not_imported(message);
    }
}

fn cluster_size_warning(node_count: usize) -> Option<&'static str> {
    match node_count {
        1 => Some(
            "other members: one file yields a one-node cluster, and the agent refuses to start one from a standby; \
             if Patroni has more members, pass all their files in one command",
        ),
        2 => Some("two nodes have no majority if one fails: add a witness to cluster.members"),
        _ => None,
    }
}

/// The `[bootstrap]` section, from Patroni's dynamic configuration.
fn bootstrap_section(settings: &mut Value, imported: &mut Imported) -> String {
    let is_synchronous =
        take_text(settings, "synchronous_mode").is_some_and(|mode| is_true(&mode) || mode == "quorum");
    let is_strict = take_text(settings, "synchronous_mode_strict").is_some_and(|text| is_true(&text));
    let mode = match (is_synchronous, is_strict) {
        (false, _) => "async",
        (true, true) => "strict",
        (true, false) => "quorum",
    };
    let mut text = format!("\n[bootstrap]\nsync_mode = \"{mode}\"\n");
    for (patroni_key, pgctl_key) in [
        ("synchronous_node_count", "sync_standbys"),
        ("maximum_lag_on_failover", "max_lag_bytes"),
    ] {
        let Some(given) = take_text(settings, patroni_key) else {
            continue;
        };
        match valid_number(pgctl_key, &given) {
            Some(number) => text += &format!("{pgctl_key} = {number}\n"),
            None => imported.add_not_imported(format!(
                "bootstrap.dcs.{patroni_key}: {pgctl_key} does not allow the value {given}"
            )),
        }
    }
    text
}

/// Returns `given` as a number, if it is positive and the agent accepts it for the setting `key`.
fn valid_number(key: &str, given: &str) -> Option<u64> {
    let number = Unit::Bytes.parse(given).ok().filter(|number| *number > 0)?;
    let mut settings = agent_core::cluster::Settings::default();
    settings
        .assign(key, &number.to_string())
        .is_ok()
        .then_some(number)
}

/// Returns the shell script that applies the cluster-wide PostgreSQL settings, or only validates them with `--check`.
/// Returns `None` if there are no settings.
fn settings_script(parameters: &[(String, String)], settings: &mut Value) -> Option<String> {
    let shell_quote = pg_quote::shell_word;
    let mut set_arguments: Vec<String> = parameters
        .iter()
        .map(|(name, value)| shell_quote(&format!("postgres.{name}={value}")))
        .collect();
    let hba = take_lines(settings, "postgresql.pg_hba");
    let ident = take_lines(settings, "postgresql.pg_ident");
    for (name, lines) in [("hba", &hba), ("ident", &ident)] {
        if !lines.is_empty() {
            set_arguments.push(shell_quote(&format!("postgres.{name}={}", lines.join("\n"))));
        }
    }
    if set_arguments.is_empty() {
        return None;
    }
    // For `--check`, the same settings are passed to the agent as TOML values in environment variables.
    let parameter_entries: Vec<String> = parameters
        .iter()
        .map(|(name, value)| format!("{} = {}", quoted(name), quoted(value)))
        .collect();
    let hba_entries: Vec<String> = hba.iter().map(|line| quoted(line)).collect();
    // The script's `--check` branch runs the agent's check twice: on the node's file alone, and then with these
    // variables. Without `--check`, the script runs `pgctl config set`.
    Some(format!(
        "#!/bin/sh\n# Cluster-wide settings from Patroni. Run this script once the agents manage the cluster.\n\
         # With --check [FILE], it only validates the node's file and these settings, while Patroni is still running.\n\
         if [ \"${{1:-}}\" = --check ]; then\n  \
         set -- pgctl-agent --check-config --config \"${{2:-/etc/pgctl/node.toml}}\"\n  \
         \"$@\" && exec env {} {} \"$@\" >/dev/null\n  exit\nfi\nexec pgctl config set \\\n  {}\n",
        shell_quote(&format!(
            "PGCTL_POSTGRES__PARAMETERS={{ {} }}",
            parameter_entries.join(", ")
        )),
        shell_quote(&format!("PGCTL_POSTGRES__HBA=[{}]", hba_entries.join(", "))),
        set_arguments.join(" \\\n  ")
    ))
}

#[cfg(test)]
mod tests;

//! Converts Patroni's configuration into `node.toml` files and cluster settings that the agent accepts.
//!
//! `import` first identifies the nodes, then converts the cluster-wide settings, and then builds one file for each
//! node, section by section. Cluster-wide PostgreSQL settings go into a shell script, `settings.sh`.
//!
//! The `take` functions remove each setting from the parsed document as it is converted. Whatever remains at the end is
//! reported as not imported.

use super::document::{is_true, list_remaining, quoted, take, take_lines, take_table, take_text, text_of};
use pg_formats::overrides_setting;
use serde_json::{Value, json};
use std::net::IpAddr;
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

    /// Removes the parameters from a `postgresql` section. Returns those that the agent would use, and the socket
    /// directories.
    fn parameters(&mut self, document: &mut Value) -> (Vec<(String, String)>, Option<String>) {
        let mut parameters = take_table(document, "postgresql.parameters");
        parameters.extend(take_table(document, "postgresql.recovery_conf"));
        let sockets = parameters
            .extract_if(.., |(name, _)| name == SOCKETS)
            .next()
            .map(|(_, value)| value);
        // Drop and report each parameter that the agent would override. `overrides_setting` returns the reason.
        parameters.retain(|(name, value)| {
            let override_reason = overrides_setting(name, value);
            override_reason
                .map(|override_reason| {
                    self.add_not_imported(format!("postgresql.parameters.{name}: {override_reason}"))
                })
                .is_none()
        });
        (parameters, sockets)
    }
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
    sockets: Option<String>,
}

/// Splits `host:port` into the host and the port, if it has one.
fn split_address(address: &str) -> (&str, Option<&str>) {
    match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => (host, Some(port)),
        _ => (address, None),
    }
}

/// Returns `address` as `host:port`, with `default_port` if it has no port.
fn with_port(address: &str, default_port: &str) -> String {
    let (host, port) = split_address(address);
    format!("{host}:{}", port.unwrap_or(default_port))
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

/// Determines a node's name and host from its Patroni file. `earlier` holds the nodes that were read before it.
fn node(
    file: &Path,
    mut document: Value,
    earlier: &[Node],
    imported: &mut Imported,
) -> Result<Node, ImportError> {
    let file_name = file.display();
    let legacy_name = take_text(&mut document, "postgresql.name");
    let given = take_text(&mut document, "name").or(legacy_name);
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let name = node_name(given.as_deref().unwrap_or(&stem));
    match given {
        None => imported.add_changed(format!(
            "name: \"{file_name}\" has none, so the node is named \"{name}\""
        )),
        Some(given) if given != name => imported.add_changed(format!("name: \"{given}\" becomes \"{name}\"")),
        Some(_) => {}
    }
    if earlier.iter().any(|other| other.name == name) {
        return Err(ImportError::DuplicateName {
            name,
            file: file.to_owned(),
        });
    }
    // The node's host is the first of these addresses that names a single host, not a wildcard or a list.
    let address_keys = [
        "/postgresql/connect_address",
        "/restapi/connect_address",
        "/postgresql/listen",
        "/restapi/listen",
    ];
    let candidates = address_keys
        .iter()
        .filter_map(|path| document.pointer(path).and_then(text_of));
    let mut hosts = candidates.map(|address| split_address(&address).0.to_owned());
    let host = hosts
        .find(|host| !["", "*", "0.0.0.0", "::", "[::]"].contains(&host.as_str()) && !host.contains(','));
    let host = host.ok_or_else(|| ImportError::NoAddress(file.to_owned()))?;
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
        nodes.push(node(&file, document, &nodes, &mut imported)?);
    }
    // All files must have the same scope, which becomes the cluster name, of at most 60 characters.
    let mut scopes: Vec<String> = Vec::new();
    for node in &mut nodes {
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
    // Patroni reads `bootstrap.dcs` only when it creates the cluster, so the dynamic configuration takes precedence.
    let bootstrap_settings: Vec<Value> = nodes
        .iter_mut()
        .filter_map(|node| take(&mut node.document, "bootstrap.dcs"))
        .collect();
    let mut settings = dynamic
        .or(bootstrap_settings.into_iter().next())
        .unwrap_or_else(|| json!({}));
    let (parameters, sockets) = imported.parameters(&mut settings);
    // Build each node's file and the settings script.
    let member_line = |node: &Node| {
        format!(
            "  {{ name = {}, peer = {} }},\n",
            quoted(&node.name),
            quoted(&node.peer())
        )
    };
    let shared = SharedSettings {
        scope,
        members: nodes.iter().map(member_line).collect(),
        bootstrap: bootstrap(&mut settings, &mut imported),
        sockets,
    };
    for node in &mut nodes {
        let text = node_file(node, &shared, &mut imported)?;
        imported.files.push((format!("{}.toml", node.name), text));
    }
    let settings_script = settings_script(&parameters, &mut settings);
    imported
        .files
        .extend(settings_script.map(|text| ("settings.sh".to_owned(), text)));
    // Report the settings that no conversion has taken, and warn about a cluster of only one or two nodes.
    let mut unconverted = Vec::new();
    nodes
        .iter()
        .for_each(|node| list_remaining(&node.document, "", &mut unconverted));
    list_remaining(&json!({ "bootstrap": { "dcs": settings } }), "", &mut unconverted);
    unconverted
        .into_iter()
        .for_each(|message| imported.add_not_imported(message));
    imported.left_out.extend(match nodes.len() {
        1 => Some(
            "other members: one file yields a one-node cluster, and the agent refuses to start one from a standby; \
             if Patroni has more members, pass all their files in one command"
                .to_owned(),
        ),
        2 => Some("two nodes have no majority if one fails: add a witness to cluster.members".to_owned()),
        _ => None,
    });
    Ok(imported)
}

/// The `[bootstrap]` section, from Patroni's dynamic configuration.
fn bootstrap(settings: &mut Value, imported: &mut Imported) -> String {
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
        // Import a number only if it is positive and the agent accepts it for that setting.
        let number = Unit::Bytes.parse(&given).ok().filter(|number| *number > 0);
        match number.filter(|number| {
            agent_core::cluster::Settings::default()
                .assign(pgctl_key, &number.to_string())
                .is_ok()
        }) {
            Some(number) => text += &format!("{pgctl_key} = {number}\n"),
            None => imported.add_not_imported(format!(
                "bootstrap.dcs.{patroni_key}: {pgctl_key} does not allow the value {given}"
            )),
        }
    }
    text
}

/// Returns the shell script that applies the cluster-wide PostgreSQL settings, or only validates them with `--check`.
/// Returns `None` if there are no settings.
fn settings_script(parameters: &[(String, String)], settings: &mut Value) -> Option<String> {
    // Build the arguments of `pgctl config set`.
    let shell_quote = pg_quote::shell_word;
    let mut set_arguments: Vec<String> = parameters
        .iter()
        .map(|(name, value)| shell_quote(&format!("postgres.{name}={value}")))
        .collect();
    let (hba, ident) = (
        take_lines(settings, "postgresql.pg_hba"),
        take_lines(settings, "postgresql.pg_ident"),
    );
    for (name, lines) in [("hba", &hba), ("ident", &ident)] {
        set_arguments.extend(
            (!lines.is_empty()).then(|| shell_quote(&format!("postgres.{name}={}", lines.join("\n")))),
        );
    }
    // For `--check`, the same settings are passed to the agent as TOML values in environment variables.
    let parameter_entries: Vec<String> = parameters
        .iter()
        .map(|(name, value)| format!("{} = {}", quoted(name), quoted(value)))
        .collect();
    let hba_entries: Vec<String> = hba.iter().map(|line| quoted(line)).collect();
    // The script's `--check` branch runs the agent's check twice: on the node's file alone, and then with these
    // variables. Without `--check`, the script runs `pgctl config set`.
    (!set_arguments.is_empty()).then(|| {
        format!(
            "#!/bin/sh\n# Cluster-wide settings from Patroni. Run this script once the agents manage the cluster.\n\
             # With --check [FILE], it only validates the node's file and these settings, while Patroni is still running.\n\
             if [ \"${{1:-}}\" = --check ]; then\n  \
             set -- pgctl-agent --check-config --config \"${{2:-/etc/pgctl/node.toml}}\"\n  \
             \"$@\" && exec env {} {} \"$@\" >/dev/null\n  exit\nfi\nexec pgctl config set \\\n  {}\n",
            shell_quote(&format!("PGCTL_POSTGRES__PARAMETERS={{ {} }}", parameter_entries.join(", "))),
            shell_quote(&format!("PGCTL_POSTGRES__HBA=[{}]", hba_entries.join(", "))),
            set_arguments.join(" \\\n  ")
        )
    })
}

/// Returns the contents of one node's `node.toml`.
fn node_file(
    node: &mut Node,
    shared: &SharedSettings,
    imported: &mut Imported,
) -> Result<String, ImportError> {
    // Nodes that share a machine need separate state directories, so only the first one gets the default.
    let state_dir = match node.index_on_host {
        0 => "/var/lib/pgctl".to_owned(),
        _ => format!("/var/lib/pgctl-{}", node.name),
    };
    let mut lines = vec![
        format!(
            "# Imported from the Patroni configuration of {}. docs/config.md explains every key.",
            node.name
        ),
        format!(
            "[node]\nname = {}\nstate_dir = {}",
            quoted(&node.name),
            quoted(&state_dir)
        ),
    ];
    lines.extend(tags(&mut node.document, imported));
    // A host in brackets is an IPv6 address, so the agent must listen on IPv6.
    let wildcard_address = if node.host.starts_with('[') {
        "[::]"
    } else {
        "0.0.0.0"
    };
    lines.extend([
        format!(
            "\n[cluster]\nname = {}\nmembers = [\n{}]",
            quoted(&shared.scope),
            shared.members
        ),
        format!(
            "\n[peer]\nlisten = \"{wildcard_address}:{}\"\nadvertise = {}",
            PEER_PORT + node.index_on_host,
            quoted(&node.peer())
        ),
        "\n[security]\n# Create this file once with `pgctl secret new` and copy it to every node.\n\
         secret_file = \"/etc/pgctl/cluster.key\"\n\n[http]\npatroni_compatible = true"
            .to_owned(),
    ]);
    // Patroni's REST API settings complete the `[http]` section.
    lines.extend(address_lines(node, "restapi", "8008", imported));
    if let [Some(certificate), Some(key)] =
        ["certfile", "keyfile"].map(|key| node.document["restapi"].get(key).cloned())
    {
        lines.push(format!("certificate = {certificate}\nkey = {key}"));
        for key in ["restapi.certfile", "restapi.keyfile"] {
            take(&mut node.document, key);
        }
    }
    lines.push("\n[postgres]".to_owned());
    lines.extend(postgres(node, shared, imported)?);
    // An enabled watchdog becomes the `[fencing]` section. Its other settings are discarded without a report.
    let mode = take_text(&mut node.document, "watchdog.mode");
    if let Some(mode) = mode.filter(|mode| ["automatic", "required"].contains(&mode.as_str())) {
        lines.push(format!("\n[fencing]\nwatchdog = {}", quoted(&mode)));
        let device = take_text(&mut node.document, "watchdog.device");
        lines.extend(device.map(|device| format!("watchdog_device = {}", quoted(&device))));
        imported.add_changed(
            "watchdog: the machine is reset after 1 s instead of after ttl minus safety_margin (docs/fencing.md)".to_owned(),
        );
    }
    take(&mut node.document, "watchdog");
    // Translate Python's log levels. Any other level, such as `info`, leaves the agent's default in place.
    let level = match take_text(&mut node.document, "log.level")
        .map(|level| level.to_ascii_lowercase())
        .as_deref()
    {
        Some("debug") => Some("debug"),
        Some("warning") => Some("warn"),
        Some("error" | "critical") => Some("error"),
        _ => None,
    };
    lines.extend(level.map(|level| format!("\n[log]\nlevel = \"{level}\"")));
    Ok(lines.join("\n") + "\n" + &shared.bootstrap)
}

/// Converts Patroni's tags to lines of the `[node]` section. `nofailover` becomes a key of its own, and the other
/// imported tags go into the `tags` table. Patroni's predefined boolean tags are omitted if they are false.
fn tags(document: &mut Value, imported: &mut Imported) -> Vec<String> {
    let (mut lines, mut table_entries) = (Vec::new(), Vec::new());
    for (name, value) in take_table(document, "tags") {
        // Compute the tag's value for the `tags` table. An arm with `continue` keeps the tag out of that table.
        let value = match name.as_str() {
            "nofailover" | "nosync" | "noloadbalance" | "clonefrom" | "nostream" if !is_true(&value) => {
                continue;
            }
            "nofailover" => {
                lines.push("nofailover = true".to_owned());
                continue;
            }
            "clonefrom" | "nostream" | "sync_priority" => {
                imported.add_not_imported(format!(
                    "tags.{name}: the agents choose sources and synchronous standbys automatically"
                ));
                continue;
            }
            // A negative priority becomes 0, which means that the node is never promoted automatically.
            "failover_priority" if value.starts_with('-') => "0".to_owned(),
            "replicatefrom" if value.is_empty() => continue,
            "replicatefrom" => node_name(&value),
            "nosync" | "noloadbalance" => "true".to_owned(),
            // Any other tag keeps its value, except that `on` is spelled `true`.
            _ if value == "on" => "true".to_owned(),
            _ => value,
        };
        table_entries.push(format!("{} = {}", quoted(&name), quoted(&value)));
    }
    lines.extend((!table_entries.is_empty()).then(|| format!("tags = {{ {} }}", table_entries.join(", "))));
    lines
}

/// Returns the `listen` and `advertise` lines. Patroni can listen on several addresses and on host names, but the agent
/// listens on one IP address.
fn address_lines(node: &mut Node, section: &str, default_port: &str, imported: &mut Imported) -> [String; 2] {
    let given = take_text(&mut node.document, &format!("{section}.listen")).unwrap_or_else(|| "*".to_owned());
    let (hosts, port) = split_address(&given);
    let port = port.unwrap_or(default_port);
    // A wildcard, a host name or a list does not parse as an IP address, and becomes 0.0.0.0 (all IPv4 addresses).
    let ip = hosts.trim_matches(['[', ']']).parse().unwrap_or_else(|_| {
        if !["", "*"].contains(&hosts) {
            imported.add_changed(format!(
                "{section}.listen: \"{hosts}\" becomes all IPv4 addresses"
            ));
        }
        IpAddr::from([0; 4])
    });
    let advertised = take_text(&mut node.document, &format!("{section}.connect_address"));
    let advertised = with_port(advertised.as_deref().unwrap_or(&node.host), port);
    let listen = if ip.is_ipv6() {
        format!("[{ip}]:{port}")
    } else {
        format!("{ip}:{port}")
    };
    [
        format!("listen = {}", quoted(&listen)),
        format!("advertise = {}", quoted(&advertised)),
    ]
}

/// Returns the lines of the `[postgres]` section.
fn postgres(
    node: &mut Node,
    shared: &SharedSettings,
    imported: &mut Imported,
) -> Result<Vec<String>, ImportError> {
    let mut lines = address_lines(node, "postgresql", "5432", imported).to_vec();
    // Make the directories absolute.
    let [data_dir, bin_dir, config_dir] = ["data_dir", "bin_dir", "config_dir"].map(|key| {
        let given =
            take_text(&mut node.document, &format!("postgresql.{key}")).filter(|path| !path.is_empty())?;
        let path: PathBuf = node.directory.join(&given).components().collect();
        if Path::new(&given).is_relative() {
            imported.add_changed(format!(
                "postgresql.{key}: \"{given}\" is taken as \"{}\"",
                path.display()
            ));
        }
        Some(path.display().to_string())
    });
    let data_dir = data_dir.ok_or_else(|| ImportError::NoDataDir {
        node: node.name.clone(),
    })?;
    lines.push(format!("data_dir = {}", quoted(&data_dir)));
    lines.extend(bin_dir.map(|path| format!("bin_dir = {}", quoted(&path))));
    let (parameters, sockets) = imported.parameters(&mut node.document);
    let sockets = sockets.or_else(|| shared.sockets.clone());
    // The agent uses a single socket directory: the first absolute path in the list.
    let socket_dir = sockets
        .iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .find(|path| path.starts_with('/'));
    let socket_dir = socket_dir.unwrap_or("/run/postgresql");
    if sockets.as_deref().is_some_and(|given| given != socket_dir) {
        imported.add_changed(format!(
            "{SOCKETS}: only \"{socket_dir}\" is used after the next restart"
        ));
    }
    lines.push(format!("socket_dir = {}", quoted(socket_dir)));
    // A running server can be adopted only if its configuration is in the data directory.
    lines.push(match config_dir.filter(|directory| *directory != data_dir) {
        Some(directory) => {
            imported.add_changed(format!("postgresql.config_dir: the agent copies the files in \"{directory}\", which needs a restart"));
            format!("# The agent adopts the configuration in {directory} when it starts the server: stop PostgreSQL after Patroni.")
        }
        None => "# Adopt the server that Patroni left running, without a restart.\nadopt_running = true".to_owned(),
    });
    // The superuser is written only if it is not the default.
    let superuser = take_text(&mut node.document, "postgresql.authentication.superuser.username");
    lines.extend(
        superuser
            .filter(|name| name != "postgres")
            .map(|name| format!("superuser = {}", quoted(&name))),
    );
    // An empty list would make the agent accept passwords from any address, so it gets a placeholder comment.
    let mut hba = take_lines(&mut node.document, "postgresql.pg_hba");
    hba.extend(hba.is_empty().then(|| crate::local_node::NO_HBA_ENTRY.to_owned()));
    let entries: String = hba.iter().map(|line| format!("  {},\n", quoted(line))).collect();
    lines.push(format!("hba = [\n{entries}]"));
    lines.extend((!parameters.is_empty()).then(|| "\n[postgres.parameters]".to_owned()));
    lines.extend(
        parameters
            .iter()
            .map(|(name, value)| format!("{} = {}", quoted(name), quoted(value))),
    );
    Ok(lines)
}

#[cfg(test)]
mod tests;

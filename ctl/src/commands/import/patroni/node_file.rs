//! Builds one node's `node.toml` from its Patroni file, section by section.

use super::{
    ImportError, Imported, Node, PEER_PORT, SOCKETS, SharedSettings, node_name, split_address,
    take_parameters,
};
use crate::commands::import::document::{is_true, quoted, take, take_lines, take_table, take_text};
use serde_json::Value;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

const SECURITY_SECTION: &str = "\n[security]\n# Create this file once with `pgctl secret new` and copy it to every node.\n\
                                secret_file = \"/etc/pgctl/cluster.key\"";

pub(super) fn contents(
    node: &mut Node,
    shared: &SharedSettings,
    imported: &mut Imported,
) -> Result<String, ImportError> {
    let mut lines = vec![format!(
        "# Imported from the Patroni configuration of {}. docs/config.md explains every key.",
        node.name
    )];
    lines.extend(node_section(node, imported));
    lines.push(cluster_section(shared));
    lines.push(peer_section(node));
    lines.push(SECURITY_SECTION.to_owned());
    lines.extend(http_section(node, imported));
    lines.extend(postgres_section(node, shared, imported)?);
    lines.extend(fencing_section(&mut node.document, imported));
    lines.extend(log_section(&mut node.document));
    Ok(lines.join("\n") + "\n" + &shared.bootstrap)
}

fn node_section(node: &mut Node, imported: &mut Imported) -> Vec<String> {
    // Nodes that share a machine need separate state directories, so only the first one gets the default.
    let state_dir = match node.index_on_host {
        0 => "/var/lib/pgctl".to_owned(),
        _ => format!("/var/lib/pgctl-{}", node.name),
    };
    let mut lines = vec![format!(
        "[node]\nname = {}\nstate_dir = {}",
        quoted(&node.name),
        quoted(&state_dir)
    )];
    lines.extend(tag_lines(&mut node.document, imported));
    lines
}

fn cluster_section(shared: &SharedSettings) -> String {
    format!(
        "\n[cluster]\nname = {}\nmembers = [\n{}]",
        quoted(&shared.scope),
        shared.members
    )
}

fn peer_section(node: &Node) -> String {
    // A host in brackets is an IPv6 address, so the agent must listen on IPv6.
    let wildcard_address = if node.host.starts_with('[') {
        "[::]"
    } else {
        "0.0.0.0"
    };
    format!(
        "\n[peer]\nlisten = \"{wildcard_address}:{}\"\nadvertise = {}",
        PEER_PORT + node.index_on_host,
        quoted(&node.peer())
    )
}

/// Converts the settings of Patroni's REST API.
fn http_section(node: &mut Node, imported: &mut Imported) -> Vec<String> {
    let mut lines = vec!["\n[http]\npatroni_compatible = true".to_owned()];
    lines.extend(address_lines(node, "restapi", "8008", imported));
    if let [Some(certificate), Some(key)] =
        ["certfile", "keyfile"].map(|key| node.document["restapi"].get(key).cloned())
    {
        lines.push(format!("certificate = {certificate}\nkey = {key}"));
        for key in ["restapi.certfile", "restapi.keyfile"] {
            take(&mut node.document, key);
        }
    }
    lines
}

/// Converts an enabled watchdog. Its settings other than the mode and the device are discarded without a report.
fn fencing_section(document: &mut Value, imported: &mut Imported) -> Vec<String> {
    let mut lines = Vec::new();
    let mode = take_text(document, "watchdog.mode");
    if let Some(mode) = mode.filter(|mode| ["automatic", "required"].contains(&mode.as_str())) {
        lines.push(format!("\n[fencing]\nwatchdog = {}", quoted(&mode)));
        let device = take_text(document, "watchdog.device");
        lines.extend(device.map(|device| format!("watchdog_device = {}", quoted(&device))));
        imported.add_changed(
            "watchdog: the machine is reset after 1 s instead of after ttl minus safety_margin (docs/fencing.md)".to_owned(),
        );
    }
    take(document, "watchdog");
    lines
}

/// Translates Python's log levels. Any other level, such as `info`, leaves the agent's default in place.
fn log_section(document: &mut Value) -> Option<String> {
    let level = match take_text(document, "log.level")?.to_ascii_lowercase().as_str() {
        "debug" => "debug",
        "warning" => "warn",
        "error" | "critical" => "error",
        _ => return None,
    };
    Some(format!("\n[log]\nlevel = \"{level}\""))
}

/// What a Patroni tag becomes in the `[node]` section.
enum Tag {
    /// An entry with this value in the `tags` table.
    Entry(String),
    /// The key `nofailover`.
    NoFailover,
    /// Nothing, because the tag has its default value.
    Unset,
    Unsupported,
}

fn convert_tag(name: &str, value: String) -> Tag {
    match name {
        "nofailover" | "nosync" | "noloadbalance" | "clonefrom" | "nostream" if !is_true(&value) => {
            Tag::Unset
        }
        "nofailover" => Tag::NoFailover,
        "clonefrom" | "nostream" | "sync_priority" => Tag::Unsupported,
        // A negative priority becomes 0, which means that the node is never promoted automatically.
        "failover_priority" if value.starts_with('-') => Tag::Entry("0".to_owned()),
        "replicatefrom" if value.is_empty() => Tag::Unset,
        "replicatefrom" => Tag::Entry(node_name(&value)),
        "nosync" | "noloadbalance" => Tag::Entry("true".to_owned()),
        _ if value == "on" => Tag::Entry("true".to_owned()),
        _ => Tag::Entry(value),
    }
}

fn tag_lines(document: &mut Value, imported: &mut Imported) -> Vec<String> {
    let (mut lines, mut entries) = (Vec::new(), Vec::new());
    for (name, value) in take_table(document, "tags") {
        match convert_tag(&name, value) {
            Tag::Entry(value) => entries.push(format!("{} = {}", quoted(&name), quoted(&value))),
            Tag::NoFailover => lines.push("nofailover = true".to_owned()),
            Tag::Unset => {}
            Tag::Unsupported => imported.add_not_imported(format!(
                "tags.{name}: the agents choose sources and synchronous standbys automatically"
            )),
        }
    }
    if !entries.is_empty() {
        lines.push(format!("tags = {{ {} }}", entries.join(", ")));
    }
    lines
}

/// Returns `address` as `host:port`, with `default_port` if it has no port.
fn with_port(address: &str, default_port: &str) -> String {
    let (host, port) = split_address(address);
    format!("{host}:{}", port.unwrap_or(default_port))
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

fn postgres_section(
    node: &mut Node,
    shared: &SharedSettings,
    imported: &mut Imported,
) -> Result<Vec<String>, ImportError> {
    let mut lines = vec!["\n[postgres]".to_owned()];
    lines.extend(address_lines(node, "postgresql", "5432", imported));
    let data_dir = take_directory(node, "data_dir", imported);
    let bin_dir = take_directory(node, "bin_dir", imported);
    let config_dir = take_directory(node, "config_dir", imported);
    let data_dir = data_dir.ok_or_else(|| ImportError::NoDataDir {
        node: node.name.clone(),
    })?;
    lines.push(format!("data_dir = {}", quoted(&data_dir)));
    lines.extend(bin_dir.map(|path| format!("bin_dir = {}", quoted(&path))));
    let parameters = take_parameters(&mut node.document, imported);
    let socket_dirs = parameters
        .socket_dirs
        .as_deref()
        .or(shared.socket_dirs.as_deref());
    lines.push(socket_dir_line(socket_dirs, imported));
    lines.push(adoption_lines(config_dir.as_deref(), &data_dir, imported));
    let superuser = take_text(&mut node.document, "postgresql.authentication.superuser.username");
    if let Some(name) = superuser.filter(|name| name != "postgres") {
        lines.push(format!("superuser = {}", quoted(&name)));
    }
    lines.push(hba_lines(&mut node.document));
    if !parameters.values.is_empty() {
        lines.push("\n[postgres.parameters]".to_owned());
    }
    for (name, value) in &parameters.values {
        lines.push(format!("{} = {}", quoted(name), quoted(value)));
    }
    Ok(lines)
}

/// Removes `postgresql.KEY`, and returns it as an absolute path.
fn take_directory(node: &mut Node, key: &str, imported: &mut Imported) -> Option<String> {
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
}

/// The agent uses a single socket directory: the first absolute path in the list `socket_dirs`.
fn socket_dir_line(socket_dirs: Option<&str>, imported: &mut Imported) -> String {
    let socket_dir = socket_dirs
        .unwrap_or_default()
        .split(',')
        .map(str::trim)
        .find(|path| path.starts_with('/'))
        .unwrap_or("/run/postgresql");
    if socket_dirs.is_some_and(|given| given != socket_dir) {
        imported.add_changed(format!(
            "{SOCKETS}: only \"{socket_dir}\" is used after the next restart"
        ));
    }
    format!("socket_dir = {}", quoted(socket_dir))
}

/// A running server can be adopted only if its configuration is in the data directory.
fn adoption_lines(config_dir: Option<&str>, data_dir: &str, imported: &mut Imported) -> String {
    let Some(directory) = config_dir.filter(|directory| *directory != data_dir) else {
        return "# Adopt the server that Patroni left running, without a restart.\nadopt_running = true"
            .to_owned();
    };
    imported.add_changed(format!(
        "postgresql.config_dir: the agent copies the files in \"{directory}\", which needs a restart"
    ));
    format!(
        "# The agent adopts the configuration in {directory} when it starts the server: stop PostgreSQL after Patroni."
    )
}

fn hba_lines(document: &mut Value) -> String {
    let mut hba = take_lines(document, "postgresql.pg_hba");
    // An empty list would make the agent accept passwords from any address, so it gets a placeholder comment.
    if hba.is_empty() {
        hba.push(crate::local_node::NO_HBA_ENTRY.to_owned());
    }
    let entries: String = hba.iter().map(|line| format!("  {},\n", quoted(line))).collect();
    format!("hba = [\n{entries}]")
}

//! Patroni's configuration as ours. What is understood is taken out of the document; what is left is told.

use serde_json::{Map, Value, json};
use std::fmt::Write;
use yaml_rust2::{Yaml, YamlLoader};

/// Files by name, and what has no place in them.
#[derive(Debug, PartialEq, Eq)]
pub struct Imported {
    pub files: Vec<(String, String)>,
    pub left_out: Vec<String>,
}

type Table = Map<String, Value>;

/// Why something of Patroni's has no counterpart, by the beginning of its name.
const REASONS: [(&str, &str); 28] = [
    ("etcd", "pgctl has built-in Raft and needs no external DCS"),
    ("etcd3", "pgctl has built-in Raft and needs no external DCS"),
    ("consul", "pgctl has built-in Raft and needs no external DCS"),
    ("zookeeper", "pgctl has built-in Raft and needs no external DCS"),
    ("exhibitor", "pgctl has built-in Raft and needs no external DCS"),
    ("kubernetes", "pgctl has built-in Raft and needs no external DCS"),
    ("raft", "pgctl has built-in Raft and needs no external DCS"),
    ("namespace", "pgctl has built-in Raft and needs no external DCS"),
    (
        "restapi",
        "the HTTP API is read-only; pgctl commands use TLS (docs/security.md)",
    ),
    (
        "ctl",
        "pgctl authenticates with the cluster secret (docs/security.md)",
    ),
    ("bootstrap.dcs.ttl", "set the lease timing with bootstrap.timing"),
    (
        "bootstrap.dcs.loop_wait",
        "set the lease timing with bootstrap.timing",
    ),
    (
        "bootstrap.dcs.retry_timeout",
        "set the lease timing with bootstrap.timing",
    ),
    (
        "bootstrap.dcs.postgresql.use_",
        "the agents handle this automatically",
    ),
    (
        "bootstrap.dcs.slots",
        "create these slots on the primary; the agents do not modify slots that they did not create",
    ),
    (
        "bootstrap.dcs.ignore_slots",
        "the agents do not modify slots that they did not create",
    ),
    (
        "bootstrap.dcs.standby_cluster",
        "configure a standby cluster with cluster.follows (see \"pgctl site --help\")",
    ),
    (
        "bootstrap.dcs.primary_start_timeout",
        "failover starts as soon as a standby can be promoted",
    ),
    (
        "bootstrap.dcs.master_start_timeout",
        "failover starts as soon as a standby can be promoted",
    ),
    (
        "bootstrap.dcs.failsafe_mode",
        "there is no external DCS that could fail",
    ),
    ("bootstrap.dcs", "no automatic conversion"),
    ("bootstrap", "the database cluster is already initialized"),
    (
        "postgresql.authentication",
        "the agents create their own roles and use the Unix-domain socket",
    ),
    ("postgresql.pgpass", "the agents manage their own password file"),
    (
        "postgresql.callbacks",
        "use hooks.run in node.toml; the event names differ (docs/config.md)",
    ),
    (
        "postgresql.create_replica_methods",
        "standbys are preferably cloned from a repository or another standby (docs/backup.md)",
    ),
    ("postgresql.use_", "the agents handle this automatically"),
    ("tags.clonefrom", "the clone source is chosen automatically"),
];

/// One document.
pub fn read(text: &str) -> Result<Value, String> {
    let documents = YamlLoader::load_from_str(text).map_err(|error| format!("invalid YAML: {error}"))?;
    let document = documents.first().ok_or("file is empty")?;
    match value(document) {
        table @ Value::Object(_) => Ok(table),
        _ => Err("not a Patroni configuration".to_owned()),
    }
}

fn value(yaml: &Yaml) -> Value {
    match yaml {
        Yaml::Integer(number) => json!(number),
        Yaml::Boolean(truth) => json!(truth),
        Yaml::Real(text) | Yaml::String(text) => json!(text),
        Yaml::Array(values) => Value::Array(values.iter().map(value).collect()),
        Yaml::Hash(table) => {
            let fields = table
                .iter()
                .filter_map(|(key, field)| Some((text_of(&value(key))?, value(field))));
            Value::Object(fields.collect())
        }
        Yaml::Alias(_) | Yaml::Null | Yaml::BadValue => Value::Null,
    }
}

/// A scalar as a configuration file has it.
fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(truth) => Some(if *truth { "on" } else { "off" }.to_owned()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Takes what is at `path` out of a document.
fn take(document: &mut Value, path: &str) -> Option<Value> {
    let (folder, name) = path.rsplit_once('.').unwrap_or(("", path));
    let mut at = document;
    for part in folder.split('.').filter(|part| !part.is_empty()) {
        at = at.get_mut(part)?;
    }
    at.as_object_mut()?.remove(name).filter(|value| !value.is_null())
}

fn take_text(document: &mut Value, path: &str) -> Option<String> {
    take(document, path).as_ref().and_then(text_of)
}

fn take_table(document: &mut Value, path: &str) -> Vec<(String, String)> {
    let table = match take(document, path) {
        Some(Value::Object(table)) => table,
        _ => Table::new(),
    };
    let fields = table
        .iter()
        .filter_map(|(name, value)| Some((name.clone(), text_of(value)?)));
    fields.collect()
}

fn take_lines(document: &mut Value, path: &str) -> Vec<String> {
    match take(document, path) {
        Some(Value::Array(lines)) => lines.iter().filter_map(text_of).collect(),
        _ => Vec::new(),
    }
}

/// A text as TOML has it.
fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

/// What is left in a document: each value's path, with the reason that is known for it.
fn left(document: &Value, path: &str, found: &mut Vec<String>) {
    let reason = REASONS.iter().find(|(prefix, _)| {
        let rest = path.strip_prefix(prefix);
        rest.is_some_and(|rest| rest.is_empty() || prefix.ends_with('_') || rest.starts_with('.'))
    });
    // A table is told as a whole, unless there is more to say of what is in it.
    let inside = format!("{path}.");
    let deeper = REASONS.iter().any(|(prefix, _)| prefix.starts_with(&inside));
    match (document, reason) {
        (Value::Null, _) => {}
        (Value::Object(table), _) if table.is_empty() => {}
        (Value::Object(table), reason) if reason.is_none() || deeper => {
            for (name, value) in table {
                let path = if path.is_empty() {
                    name.clone()
                } else {
                    format!("{path}.{name}")
                };
                left(value, &path, found);
            }
        }
        (_, Some((_, reason))) => found.push(format!("{path}: {reason}")),
        (_, None) => found.push(format!("{path}: no automatic conversion")),
    }
}

/// The host of `host:port`.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Patroni listens at several addresses, and at names; an agent at one IP address.
fn listen(given: &str) -> String {
    let (hosts, port) = given.rsplit_once(':').unwrap_or((given, "5432"));
    let one = hosts.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    match one {
        Ok(_) => format!("{hosts}:{port}"),
        Err(_) => format!("0.0.0.0:{port}"),
    }
}

struct Node {
    name: String,
    /// How others reach its machine.
    host: String,
    document: Value,
}

fn node(mut document: Value) -> Result<Node, String> {
    let given =
        take_text(&mut document, "name").ok_or("key \"name\" is missing from one of the Patroni files")?;
    let plain = |c: char| {
        if c.is_ascii_alphanumeric() || matches!(c, '_' | '-') {
            c
        } else {
            '-'
        }
    };
    let name: String = given.to_ascii_lowercase().chars().map(plain).take(40).collect();
    let address = |path: &str| document.pointer(path).and_then(text_of);
    let reached = address("/postgresql/connect_address").or(address("/restapi/connect_address"));
    let reached =
        reached.ok_or_else(|| format!("key \"connect_address\" is missing for node \"{given}\""))?;
    Ok(Node {
        host: host_of(&reached).to_owned(),
        name,
        document,
    })
}

pub fn import(documents: Vec<Value>, dynamic: Option<Value>) -> Result<Imported, String> {
    let mut nodes = documents.into_iter().map(node).collect::<Result<Vec<_>, _>>()?;
    let mut left_out = Vec::new();
    let first = nodes.first_mut().ok_or("no file specified")?;
    let scope =
        take_text(&mut first.document, "scope").ok_or("key \"scope\" is missing from the first file")?;
    // Patroni looks at it once, when the cluster is created.
    let of_bootstrap = take(&mut first.document, "bootstrap.dcs");
    let mut shared = dynamic.or(of_bootstrap).unwrap_or_else(|| json!({}));
    let members: String = nodes.iter().fold(String::new(), |mut members, node| {
        // Writing into a String cannot fail.
        let peer = quoted(&format!("{}:7432", node.host));
        let _ = writeln!(members, "  {{ name = {}, peer = {peer} }},", quoted(&node.name));
        members
    });
    let bootstrap = bootstrap(&mut shared);
    let mut files = Vec::new();
    for node in &mut nodes {
        files.push((
            format!("{}.toml", node.name),
            node_file(node, &scope, &members, &bootstrap),
        ));
        take(&mut node.document, "bootstrap.dcs");
        let mut found = Vec::new();
        left(&node.document, "", &mut found);
        for what in found {
            if !left_out.contains(&what) {
                left_out.push(what);
            }
        }
    }
    let settings = settings(&mut shared);
    if let Some(settings) = settings {
        files.push(("settings.sh".to_owned(), settings));
    }
    left(&json!({ "bootstrap": { "dcs": shared } }), "", &mut left_out);
    if nodes.len() == 1 {
        left_out.push(
            "other members: one file yields a one-node cluster, and the agent refuses to start one from a standby; \
             if Patroni has more members, pass all their files in one command".to_owned(),
        );
    }
    if nodes.len() == 2 {
        left_out.push("two nodes have no majority if one fails: add a witness to cluster.members".to_owned());
    }
    Ok(Imported { files, left_out })
}

/// `[bootstrap]`, out of what Patroni keeps for all nodes.
fn bootstrap(shared: &mut Value) -> String {
    let mut text = String::from("\n[bootstrap]\n");
    let mode = take_text(shared, "synchronous_mode").unwrap_or_else(|| "off".to_owned());
    let strict = take_text(shared, "synchronous_mode_strict").as_deref() == Some("on");
    let mode = match mode.as_str() {
        "off" | "false" => "async",
        _ if strict => "strict",
        _ => "quorum",
    };
    let _ = writeln!(text, "sync_mode = \"{mode}\"");
    for (theirs, ours) in [
        ("synchronous_node_count", "sync_standbys"),
        ("maximum_lag_on_failover", "max_lag_bytes"),
    ] {
        if let Some(number) = take_text(shared, theirs).and_then(|text| text.parse::<u64>().ok()) {
            let _ = writeln!(text, "{ours} = {number}");
        }
    }
    text
}

/// PostgreSQL's settings of all nodes, as commands for the running cluster.
fn settings(shared: &mut Value) -> Option<String> {
    let shell = pg_quote::shell_word;
    let mut words: Vec<String> = take_table(shared, "postgresql.parameters")
        .into_iter()
        .filter(|(name, _)| !is_the_agents(name))
        .map(|(name, value)| shell(&format!("postgres.{name}={value}")))
        .collect();
    for (theirs, ours) in [("postgresql.pg_hba", "hba"), ("postgresql.pg_ident", "ident")] {
        let lines = take_lines(shared, theirs);
        if !lines.is_empty() {
            words.push(shell(&format!("postgres.{ours}={}", lines.join("\n"))));
        }
    }
    (!words.is_empty()).then(|| {
        format!(
            "#!/bin/sh\n# Cluster-wide settings from Patroni. Run this script once the agents manage the cluster.\nexec pgctl config set \\\n  {}\n",
            words.join(" \\\n  ")
        )
    })
}

/// What Patroni must be told of and the agents set themselves.
fn is_the_agents(name: &str) -> bool {
    const OURS: [&str; 9] = [
        "hot_standby",
        "wal_log_hints",
        "max_wal_senders",
        "max_replication_slots",
        "wal_keep_segments",
        "wal_keep_size",
        "synchronous_standby_names",
        "primary_conninfo",
        "cluster_name",
    ];
    OURS.contains(&name)
}

fn node_file(node: &mut Node, scope: &str, members: &str, bootstrap: &str) -> String {
    let document = &mut node.document;
    take(document, "scope");
    let mut text = String::new();
    let mut line = |line: String| {
        text.push_str(&line);
        text.push('\n');
    };
    line(format!(
        "# Imported from the Patroni configuration of {}. docs/config.md explains every key.",
        node.name
    ));
    line(format!(
        "[node]\nname = {}\nstate_dir = \"/var/lib/pgctl\"",
        quoted(&node.name)
    ));
    let tags = take_table(document, "tags");
    let said = |name: &str| {
        tags.iter()
            .find(|(tag, _)| tag == name)
            .map(|(_, value)| value.clone())
    };
    if said("nofailover").as_deref() == Some("on") {
        line("nofailover = true".to_owned());
    }
    let own = tags.iter().filter(|(name, value)| match name.as_str() {
        "nofailover" | "clonefrom" => false,
        name => value != "off" || !name.starts_with("no"),
    });
    let own: Vec<String> = own
        .map(|(name, value)| {
            let value = if value == "on" { "true" } else { value };
            format!("{} = {}", quoted(name), quoted(value))
        })
        .collect();
    if !own.is_empty() {
        line(format!("tags = {{ {} }}", own.join(", ")));
    }
    line(format!(
        "\n[cluster]\nname = {}\nmembers = [\n{members}]",
        quoted(scope)
    ));
    line(format!(
        "\n[peer]\nlisten = \"0.0.0.0:7432\"\nadvertise = {}",
        quoted(&format!("{}:7432", node.host))
    ));
    line("\n[security]\n# Create this file once with `pgctl secret new` and copy it to every node.\nsecret_file = \"/etc/pgctl/cluster.key\"".to_owned());
    let http = take_text(document, "restapi.listen").unwrap_or_else(|| "0.0.0.0:8008".to_owned());
    line(format!("\n[http]\nlisten = {}", quoted(&listen(&http))));
    if let Some(address) = take_text(document, "restapi.connect_address") {
        line(format!("advertise = {}", quoted(&address)));
    }
    line("\n[postgres]".to_owned());
    for key in ["data_dir", "bin_dir"] {
        if let Some(path) = take_text(document, &format!("postgresql.{key}")).filter(|path| !path.is_empty())
        {
            line(format!("{key} = {}", quoted(&path)));
        }
    }
    let given = take_text(document, "postgresql.listen").unwrap_or_else(|| "0.0.0.0:5432".to_owned());
    line(format!("listen = {}", quoted(&listen(&given))));
    if let Some(address) = take_text(document, "postgresql.connect_address") {
        line(format!("advertise = {}", quoted(&address)));
    }
    let parameters = take_table(document, "postgresql.parameters");
    let sockets = parameters
        .iter()
        .find(|(name, _)| name == "unix_socket_directories");
    let socket = sockets.and_then(|(_, folders)| {
        folders
            .split(',')
            .map(str::trim)
            .find(|folder| !folder.is_empty())
    });
    line(format!(
        "socket_dir = {}",
        quoted(socket.unwrap_or("/run/postgresql"))
    ));
    line(match take_text(document, "postgresql.config_dir") {
        Some(folder) => format!(
            "# The agent adopts the configuration in {folder} when it starts the server: stop PostgreSQL after Patroni."
        ),
        None => "# Adopt the server that Patroni left running, without a restart.\nadopt_running = true"
            .to_owned(),
    });
    let superuser = take_text(document, "postgresql.authentication.superuser.username");
    if let Some(superuser) = superuser.filter(|name| name != "postgres") {
        line(format!("superuser = {}", quoted(&superuser)));
    }
    let hba = take_lines(document, "postgresql.pg_hba");
    if !hba.is_empty() {
        let lines: Vec<String> = hba.iter().map(|line| format!("  {},\n", quoted(line))).collect();
        line(format!("hba = [\n{}]", lines.concat()));
    }
    let parameters = parameters
        .iter()
        .filter(|(name, _)| !is_the_agents(name) && name != "unix_socket_directories");
    let parameters: Vec<String> = parameters
        .map(|(name, value)| format!("{} = {}\n", quoted(name), quoted(value)))
        .collect();
    if !parameters.is_empty() {
        line(format!(
            "\n[postgres.parameters]\n{}",
            parameters.concat().trim_end()
        ));
    }
    if let Some(mode) = take_text(document, "watchdog.mode").filter(|mode| mode != "off") {
        line(format!("\n[fencing]\nwatchdog = {}", quoted(&mode)));
        if let Some(device) = take_text(document, "watchdog.device") {
            line(format!("watchdog_device = {}", quoted(&device)));
        }
    }
    take(document, "watchdog");
    text + bootstrap
}

#[cfg(test)]
mod tests {
    use super::*;

    const N1: &str = "
scope: main
namespace: /service/
name: N1.example
restapi:
  listen: 0.0.0.0:8008
  connect_address: 10.0.0.1:8008
etcd3:
  hosts: 10.0.0.7:2379
bootstrap:
  dcs:
    ttl: 30
    synchronous_mode: quorum
    maximum_lag_on_failover: 1048576
    postgresql:
      use_pg_rewind: true
      parameters: {max_connections: 200, hot_standby: 'on', work_mem: 16MB}
      pg_hba:
      - host all all 10.0.0.0/24 scram-sha-256
  initdb: [data-checksums]
postgresql:
  listen: 127.0.0.1,10.0.0.1:5432
  connect_address: 10.0.0.1:5432
  data_dir: /var/lib/postgresql/15/main
  authentication:
    superuser: {username: admin, password: hunter2}
  parameters:
    unix_socket_directories: /run/postgresql
    shared_buffers: 2GB
tags:
  nofailover: false
  noloadbalance: true
  clonefrom: false
watchdog: {mode: automatic, device: /dev/watchdog1}
";

    fn imported() -> Imported {
        let second = N1.replace("N1.example", "n2").replace("10.0.0.1:", "10.0.0.2:");
        let documents = [N1, &second].map(|text| read(text).expect("YAML"));
        import(documents.to_vec(), None).expect("both are Patroni's")
    }

    #[test]
    fn node_files_have_what_patroni_had() {
        let imported = imported();
        let names: Vec<&str> = imported.files.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["n1-example.toml", "n2.toml", "settings.sh"]);
        let file: toml::Table = imported.files[0].1.parse().expect("TOML");
        let at = |section: &str, key: &str| file[section][key].clone();
        assert_eq!(at("cluster", "name").as_str(), Some("main"));
        assert_eq!(at("cluster", "members").as_array().map(Vec::len), Some(2));
        assert_eq!(at("postgres", "listen").as_str(), Some("0.0.0.0:5432"));
        assert_eq!(at("postgres", "superuser").as_str(), Some("admin"));
        assert_eq!(
            at("postgres", "parameters")["shared_buffers"].as_str(),
            Some("2GB")
        );
        assert_eq!(at("postgres", "adopt_running").as_bool(), Some(true));
        assert_eq!(at("node", "tags")["noloadbalance"].as_str(), Some("true"));
        assert_eq!(at("bootstrap", "sync_mode").as_str(), Some("quorum"));
        assert_eq!(at("fencing", "watchdog_device").as_str(), Some("/dev/watchdog1"));
        let settings = &imported.files[2].1;
        assert!(settings.contains("'postgres.max_connections=200'"), "{settings}");
        assert!(settings.contains("'postgres.hba=host all all 10.0.0.0/24 scram-sha-256'"));
        assert!(!settings.contains("hot_standby"));
    }

    #[test]
    fn a_server_with_its_configuration_elsewhere_has_to_stop() {
        let text = N1.replace(
            "  data_dir:",
            "  config_dir: /etc/postgresql/15/main\n  data_dir:",
        );
        let imported = import(vec![read(&text).expect("YAML")], None).expect("it is Patroni's");
        let file = &imported.files[0].1;
        assert!(
            !file.contains("adopt_running") && file.contains("stop PostgreSQL"),
            "{file}"
        );
    }

    #[test]
    fn what_does_not_carry_over_is_told_with_its_reason_and_without_secrets() {
        let told = imported().left_out;
        for what in ["etcd3: ", "bootstrap.dcs.ttl: ", "two nodes have no majority"] {
            assert!(told.iter().any(|line| line.starts_with(what)), "{what}: {told:?}");
        }
        assert!(!format!("{told:?}").contains("hunter2"));
    }

    #[test]
    fn other_files_are_refused() {
        assert!(read("- a\n- b").is_err());
        assert!(read("a: [").is_err());
        let nameless = read("scope: main").expect("YAML");
        assert!(import(vec![nameless], None).is_err());
    }
}

//! Builds and validates a `NodeConfig` from the raw values of `node.toml` and the environment.
//!
//! Most functions read the section or key that they are named after. They record each problem in the `Reader` and
//! continue, so that the operator sees all problems at once. `None` means that a value is absent, or that a problem was
//! recorded. `listen` is the address to bind, and `advertise` the one at which others reach it.
//! A *witness* is a member without PostgreSQL.

use super::addresses::{Advertise, address_unless_wildcard, advertise, http, listen, peer};
use super::model::{Cluster, ClusterMember, Log, LogFormat, Node, NodeConfig, Postgres, Security};
use super::reader::{Reader, scalar};
use super::server;
use super::{HostPort, closest_match, cross_checks};
use ::config::{Value, ValueKind};
use agent_core::cluster::{AssignError, SETTING_KEYS, Settings, SettingsError, SourceSite, normalize_tag};
use agent_ports::source_conninfo;
use node_toml::defaults;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};
use trust::PkiFiles;

/// The maximum length of a Unix socket path, including the file name.
const SOCKET_PATH_MAX: usize = 107;
const SOCKET_NAME_LEN: usize = "/.s.PGSQL.65535.lock".len();

/// Returns the configuration and its warnings, or `None` if a required value is missing or invalid. `reader` may have
/// recorded problems in either case.
pub(super) fn build(reader: &mut Reader) -> Option<(NodeConfig, Vec<String>)> {
    let node = node(reader);
    let cluster = cluster(reader);
    let postgres = if reader.has_section("postgres") {
        Some(postgres(reader))
    } else {
        None
    };
    // This node's own entry in `cluster.members`.
    let own_member = cluster.as_ref().zip(node.as_ref()).and_then(|(cluster, node)| {
        cluster
            .members
            .iter()
            .find(|member| member.name == node.name)
            .cloned()
    });
    // Membership is unknown if the node name or the member list is invalid.
    let is_unlisted = own_member.is_none() && node.is_some() && cluster.is_some();
    let peer = peer(reader, own_member.as_ref(), is_unlisted);
    let http = http(reader, peer.as_ref());
    let files = ["http.certificate", "http.key"].map(|key| (key, optional_path(reader, key)));
    let http_tls = all_or_none(reader, files);
    let security = security(reader);
    let fencing = super::fencing::fencing(reader);
    let repositories = super::archive::repositories(reader);
    let rollout_role = role(reader, "rollout.role");
    let hooks = super::integrations::hooks(reader);
    let addresses = super::integrations::addresses(reader);
    let poolers = super::integrations::poolers(reader);
    let bootstrap = bootstrap(reader);
    let log = log(reader);
    let config = NodeConfig {
        node: node?,
        cluster: cluster?,
        peer: peer?,
        http: http?,
        http_tls,
        patroni_compatible: reader.boolean("http.patroni_compatible"),
        security,
        // No `[postgres]` section is valid, but an invalid section fails the whole configuration.
        postgres: match postgres {
            None => None,
            Some(postgres) => Some(postgres?),
        },
        fencing,
        repositories,
        rollout_role,
        hooks,
        addresses,
        poolers,
        bootstrap,
        log: log?,
        omits_secrets: reader.boolean("archive.omit_secrets"),
        backup_workers: super::archive::workers(reader),
        shared: super::shared::supplied(reader),
    };
    cross_checks::check(reader, &config, own_member.as_ref());
    let warnings = cross_checks::warnings(&config);
    Some((config, warnings))
}

fn node(reader: &mut Reader) -> Option<Node> {
    let mut name = reader.required("node.name");
    if name.take_if(|name| !is_node_name(name)).is_some() {
        reader.reject_value("node.name");
    }
    let state_dir = required_path(reader, "node.state_dir");
    let tags = reader.table("node.tags").into_iter().map(normalize_tag).collect();
    let nofailover = reader.boolean("node.nofailover");
    Some(Node {
        overrides: super::shared::overrides(reader),
        name: name?,
        state_dir: state_dir?,
        tags,
        nofailover,
    })
}

fn is_node_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' || c == '-';
    (1..=40).contains(&name.len()) && name.chars().all(allowed)
}

fn cluster(reader: &mut Reader) -> Option<Cluster> {
    let name = reader.required("cluster.name");
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    if name
        .as_deref()
        .is_some_and(|name| name.is_empty() || name.len() > 60 || !name.chars().all(allowed))
    {
        reader.reject_value("cluster.name");
    }
    if !reader.is_set("cluster.members") {
        reader.add_problem(
            "cluster.members",
            "required key is missing; specify [{ name = \"n1\", peer = \"10.0.0.1:7432\" }, ...]",
        );
        return None;
    }
    let entries = reader.list("cluster.members");
    let mut members = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        members.extend(member(reader, index, entry));
    }
    if entries.is_empty() {
        reader.add_problem("cluster.members", "list at least one node");
    } else if members.len() == entries.len() {
        check_members(reader, &members);
    }
    Some(Cluster {
        name: name?,
        members,
        refuses_clients: reader.boolean("cluster.refuses_clients"),
        awaits_data: reader.boolean("cluster.awaits_data"),
        join_only: reader.boolean("cluster.join_only"),
        forward_port_offsets: forward_port_offsets(reader),
        follows: follows(reader),
    })
}

/// Reads how much lower the port numbers were in each cluster that this one has replaced in a major upgrade.
/// Connections to those ports are also accepted.
fn forward_port_offsets(reader: &mut Reader) -> Vec<u16> {
    const KEY: &str = "cluster.forward_port_offsets";
    let offset = |value| {
        super::reader::scalar(value)?
            .parse()
            .ok()
            .filter(|offset| *offset > 0)
    };
    let list = reader.list(KEY);
    let offsets: Option<Vec<u16>> = list.iter().map(offset).collect();
    offsets.unwrap_or_else(|| {
        reader.reject_value(KEY);
        Vec::new()
    })
}

/// Reads the source cluster from which this cluster replicates, if it is a standby cluster.
fn follows(reader: &mut Reader) -> Option<SourceSite> {
    const KEY: &str = "cluster.follows";
    let slot = reader.text("cluster.follows_slot").unwrap_or_default();
    let text = reader.text(KEY).filter(|text| !text.is_empty())?;
    match source_conninfo::parse(&text, &slot) {
        Ok(site) => Some(site),
        Err(why) => {
            reader.add_problem(KEY, why.to_string());
            None
        }
    }
}

fn member(reader: &mut Reader, index: usize, entry: &Value) -> Option<ClusterMember> {
    const KEY: &str = "cluster.members";
    const FIELDS: [&str; 3] = ["name", "peer", "witness"];
    let position = format!("entry {}", index + 1);
    let ValueKind::Table(table) = &entry.kind else {
        reader.add_problem(
            KEY,
            format!("{position} must be a table such as {{ name = \"n1\", peer = \"10.0.0.1:7432\" }}"),
        );
        return None;
    };
    for field in table.keys().filter(|field| !FIELDS.contains(&field.as_str())) {
        let hint = closest_match(field, FIELDS)
            .map(|near| format!("; did you mean {near}?"))
            .unwrap_or_default();
        reader.add_problem(KEY, format!("{position} has an unknown field {field}{hint}"));
    }
    let name = table.get("name").and_then(scalar).unwrap_or_default();
    if !is_node_name(&name) {
        reader.add_problem(
            KEY,
            format!("{position}: name = {name:?} must be 1 to 40 characters from a-z 0-9 _ -"),
        );
    }
    let given = table.get("peer").and_then(scalar).unwrap_or_default();
    let peer = HostPort::parse(&given);
    if peer.is_none() {
        reader.add_problem(
            KEY,
            format!("{position}: peer = {given:?} must be host:port, such as 10.0.0.1:7432"),
        );
    }
    let witness = match table.get("witness").map(|value| &value.kind) {
        None => Some(false),
        Some(ValueKind::Boolean(witness)) => Some(*witness),
        Some(_) => {
            reader.add_problem(KEY, format!("{position}: witness must be true or false"));
            None
        }
    };
    Some(ClusterMember {
        name,
        peer: peer?,
        witness: witness?,
    })
}

fn check_members(reader: &mut Reader, members: &[ClusterMember]) {
    let (mut names, mut peers) = (BTreeSet::new(), BTreeSet::new());
    for member in members {
        if !names.insert(&member.name) {
            reader.add_problem(
                "cluster.members",
                format!("member name \"{}\" is listed twice", member.name),
            );
        }
        if !peers.insert(&member.peer) {
            reader.add_problem(
                "cluster.members",
                format!("peer address \"{}\" is listed twice", member.peer),
            );
        }
    }
    if members.iter().all(|member| member.witness) {
        reader.add_problem(
            "cluster.members",
            "all members are witnesses; at least one must run PostgreSQL",
        );
    }
}

fn security(reader: &mut Reader) -> Security {
    let secret_file = optional_path(reader, "security.secret_file");
    let plaintext = match reader.text("security.plaintext").as_deref() {
        None | Some("refused") => false,
        Some("accepted") => true,
        Some(_) => {
            reader.reject_value("security.plaintext");
            false
        }
    };
    let keys = ["security.ca", "security.certificate", "security.key"];
    let files = keys.map(|key| (key, optional_path(reader, key)));
    if secret_file.is_some() && files.iter().any(|(_, file)| file.is_some()) {
        reader.add_problem("security.ca", "cannot be combined with security.secret_file");
    }
    let pki = all_or_none(reader, files).map(|[ca, certificate, key]| PkiFiles { ca, certificate, key });
    Security {
        secret_file,
        pki,
        plaintext,
    }
}

/// Returns the paths if all are set. Records a problem if only some are set.
fn all_or_none<const N: usize>(
    reader: &mut Reader,
    files: [(&'static str, Option<PathBuf>); N],
) -> Option<[PathBuf; N]> {
    if files.iter().any(|(_, file)| file.is_some()) {
        for (name, _) in files.iter().filter(|(_, file)| file.is_none()) {
            reader.add_problem(
                name,
                "key is missing; this section's TLS files must be set together",
            );
        }
    }
    let given: Option<Vec<PathBuf>> = files.into_iter().map(|(_, file)| file).collect();
    given?.try_into().ok()
}

fn postgres(reader: &mut Reader) -> Option<Postgres> {
    let data_dir = required_path(reader, "postgres.data_dir");
    let bin_dir = optional_path(reader, "postgres.bin_dir");
    let listen = listen(reader, "postgres.listen", defaults::POSTGRES_PORT);
    let advertise = postgres_advertise(reader, listen);
    let socket_dir = socket_dir(reader);
    let names = server::names(reader);
    let os_user = reader.text("postgres.os_user");
    if os_user.as_deref().is_some_and(str::is_empty) {
        reader.reject_value("postgres.os_user");
    }
    let superuser = role(reader, "postgres.superuser").unwrap_or_else(|| defaults::SUPERUSER.to_owned());
    let hba = hba(reader);
    let parameters = parameters(reader);
    let tablespace_map = tablespace_map(reader);
    let wal_dir = optional_path(reader, "postgres.wal_dir");
    let environment_file = optional_path(reader, "postgres.environment_file");
    let (initdb_options, log_max_bytes) = (server::initdb_options(reader), server::log_max_bytes(reader));
    Some(Postgres {
        data_dir: data_dir?,
        bin_dir,
        listen: listen?,
        advertise: advertise?,
        socket_dir,
        adopt_running: reader.boolean("postgres.adopt_running"),
        names,
        os_user,
        superuser,
        hba,
        parameters,
        tablespace_map,
        wal_dir,
        environment_file,
        initdb_options,
        log_max_bytes,
    })
}

fn postgres_advertise(reader: &mut Reader, listen: Option<SocketAddr>) -> Option<HostPort> {
    match (advertise(reader, "postgres.advertise"), listen) {
        (Advertise::Valid(given), _) => Some(given),
        (Advertise::Unset, Some(listen)) => {
            let address = address_unless_wildcard(listen);
            if address.is_none() {
                reader.add_problem(
                    "postgres.advertise",
                    "required key is missing; specify the host:port at which clients and standbys \
                     reach the server, because it listens on all addresses",
                );
            }
            address
        }
        (Advertise::Invalid, _) | (Advertise::Unset, None) => None,
    }
}

fn socket_dir(reader: &mut Reader) -> PathBuf {
    let socket_dir =
        optional_path(reader, "postgres.socket_dir").unwrap_or_else(|| PathBuf::from(defaults::SOCKET_DIR));
    if socket_dir.as_os_str().len() + SOCKET_NAME_LEN > SOCKET_PATH_MAX {
        let max_len = SOCKET_PATH_MAX - SOCKET_NAME_LEN;
        reader.add_problem(
            "postgres.socket_dir",
            format!("path is too long for a Unix-domain socket (maximum {max_len} bytes)"),
        );
    }
    socket_dir
}

fn parameters(reader: &mut Reader) -> BTreeMap<String, String> {
    let parameters = reader.table("postgres.parameters");
    for (name, value) in &parameters {
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.');
        if name.is_empty() || !name.chars().all(is_name_char) {
            reader.add_problem("postgres.parameters", format!("invalid parameter name {name:?}"));
        }
        if value.contains(['\n', '\r', '\0']) {
            reader.add_problem(
                "postgres.parameters",
                format!("the value of {name} must be on one line"),
            );
        }
    }
    parameters
}

fn tablespace_map(reader: &mut Reader) -> BTreeMap<PathBuf, PathBuf> {
    let mut map = BTreeMap::new();
    for (from, to) in reader.table("postgres.tablespace_map") {
        let safe_path = |text: &str| -> Option<PathBuf> {
            let path: PathBuf = Path::new(text).components().collect();
            let is_unsafe = text.contains(['\n', '\r', '\0'])
                || path.components().any(|part| part == Component::ParentDir);
            (path.is_absolute() && path.file_name().is_some() && !is_unsafe).then_some(path)
        };
        match (safe_path(&from), safe_path(&to)) {
            (Some(from), Some(to)) => {
                map.insert(from, to);
            }
            _ => reader.add_problem(
                "postgres.tablespace_map",
                format!("{from:?} = {to:?}: both must be absolute paths below the root, without `..`"),
            ),
        }
    }
    let mut target_dirs: Vec<&PathBuf> = map.values().collect();
    target_dirs.sort();
    // After sorting, a directory is directly followed by any that is nested in it.
    if target_dirs.windows(2).any(|two| two[1].starts_with(two[0])) {
        reader.add_problem(
            "postgres.tablespace_map",
            "tablespace directories cannot be identical or nested",
        );
    }
    map
}

fn hba(reader: &mut Reader) -> Vec<String> {
    let mut lines = Vec::new();
    for (index, value) in reader.list("postgres.hba").iter().enumerate() {
        let text = match &value.kind {
            ValueKind::String(text) => text.trim(),
            _ => "",
        };
        if is_hba_line(text) {
            lines.push(text.to_owned());
            continue;
        }
        let position = index + 1;
        let text = redact::text(text);
        reader.add_problem(
            "postgres.hba",
            format!(
                "invalid pg_hba.conf entry {text:?} at position {position}; expected an entry such as \
                 \"host all all 10.0.0.0/8 scram-sha-256\""
            ),
        );
    }
    lines
}

fn is_hba_line(text: &str) -> bool {
    const CONNECTION_TYPES: [&str; 6] = [
        "local",
        "host",
        "hostssl",
        "hostnossl",
        "hostgssenc",
        "hostnogssenc",
    ];
    const MIN_FIELDS: usize = 4;
    if text.contains(['\n', '\r']) {
        return false;
    }
    let fields: Vec<&str> = text.split_whitespace().collect();
    text.starts_with('#') || (fields.len() >= MIN_FIELDS && CONNECTION_TYPES.contains(&fields[0]))
}

/// Reads and validates a database role name.
fn role(reader: &mut Reader, key: &str) -> Option<String> {
    let role = reader.text(key);
    // PostgreSQL limits identifiers to 63 bytes.
    let is_invalid = |role: &str| role.is_empty() || role.len() > 63 || role.chars().any(char::is_control);
    if role.as_deref().is_some_and(is_invalid) {
        reader.reject_value(key);
    }
    role
}

/// Reads `[bootstrap]`, the cluster-wide settings with which a new cluster starts.
fn bootstrap(reader: &mut Reader) -> Settings {
    let mut settings = Settings::default();
    for setting in SETTING_KEYS {
        let key = format!("bootstrap.{}", setting.name);
        let Some(text) = reader.scalar(&key) else { continue };
        // Validate each value against the defaults, so that every invalid value is reported and not just the first.
        let mut isolated = Settings::default();
        match isolated.assign(setting.name, &text).map(|()| isolated.validate()) {
            Err(AssignError::BadValue { reason, .. }) => reader.add_problem(&key, reason.to_string()),
            Err(_) => reader.reject_value(&key),
            Ok(Err(SettingsError::OutOfRange {
                key: range_key,
                range,
                ..
            })) if range_key == setting.name => {
                reader.add_problem(&key, format!("must be {range}"));
            }
            // The value is accepted. Other validation errors are ignored here, because they can come from combining it
            // with the defaults of the other settings.
            Ok(Ok(()) | Err(_)) => {
                // This cannot fail: the same assignment succeeded above, and parsing does not depend on other values.
                let _ = settings.assign(setting.name, &text);
            }
        }
    }
    // The timing values must also satisfy rules together. Report each broken rule with its arithmetic.
    for failed_check in settings.timing.check().into_iter().filter(|check| !check.holds) {
        reader.add_problem(
            "bootstrap.timing",
            format!(
                "{}: {}; choose a profile (lan-fastest, lan-fast, default, wan) or raise promise_ms",
                failed_check.rule, failed_check.arithmetic
            ),
        );
    }
    settings
}

fn log(reader: &mut Reader) -> Option<Log> {
    let level = reader.text("log.level").unwrap_or_else(|| "info".to_owned());
    let is_filter_expression = level.contains('=') && tracing_subscriber::EnvFilter::try_new(&level).is_ok();
    if !is_filter_expression && !["error", "warn", "info", "debug", "trace"].contains(&level.as_str()) {
        reader.reject_value("log.level");
    }
    let format = match reader.text("log.format").as_deref() {
        None | Some("text") => Some(LogFormat::Text),
        Some("json") => Some(LogFormat::Json),
        Some(_) => {
            reader.reject_value("log.format");
            None
        }
    };
    Some(Log {
        level,
        format: format?,
    })
}

/// Reads an absolute path. A missing key is a problem too.
fn required_path(reader: &mut Reader, key: &str) -> Option<PathBuf> {
    let text = reader.required(key)?;
    validate_path(reader, key, &text)
}

/// Reads an absolute path, if the key is set.
pub(super) fn optional_path(reader: &mut Reader, key: &str) -> Option<PathBuf> {
    let text = reader.text(key)?;
    validate_path(reader, key, &text)
}

fn validate_path(reader: &mut Reader, key: &str, text: &str) -> Option<PathBuf> {
    let path = PathBuf::from(text);
    let has_parent_component = path.components().any(|part| part == Component::ParentDir);
    if !path.is_absolute() || has_parent_component || text.contains(['\n', '\0', '\'']) {
        reader.add_problem(
            key,
            "must be an absolute path, without \"..\", quotes or line breaks",
        );
        return None;
    }
    Some(path)
}

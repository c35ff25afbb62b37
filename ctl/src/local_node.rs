//! Reads the configuration of the node on this machine, from `node.toml` or the agent's environment variables.

use crate::failure::Failure;
use crate::session::Session;
use nix::unistd::{Uid, User, seteuid};
use std::path::{Path, PathBuf};
use std::time::Duration;
use toml::{Table, Value};

pub const DEFAULT_CONFIG: &str = "/etc/pgctl/node.toml";
/// A value for `postgres.hba` that adds no entry. An empty list would make the agent add an entry that accepts
/// passwords from any address.
pub const NO_HBA_ENTRY: &str = "# Clients use the existing entries below.";

/// Reads a `node.toml` as the agent does: `PGCTL_SECTION__KEY` variables override it, or replace the default file.
pub fn read(path: &Path) -> Result<Table, Failure> {
    let is_replaced =
        path == Path::new(DEFAULT_CONFIG) && !path.exists() && std::env::var_os("PGCTL_NODE__NAME").is_some();
    Ok(with_environment(if is_replaced {
        Table::new()
    } else {
        read_file(path)?
    }))
}

/// Reads only what the file says.
pub fn read_file(path: &Path) -> Result<Table, Failure> {
    let shown = path.display();
    let text = limits::read_to_string(path).map_err(|error| {
        let hint = match error.kind() {
            std::io::ErrorKind::PermissionDenied => "run pgctl with sudo, or specify a file with --config",
            _ => "specify a file with --config",
        };
        Failure::usage(format!("could not read file \"{shown}\": {error}; {hint}"))
    })?;
    text.parse().map_err(|error| unparsable(path, &error))
}

pub fn unparsable(path: &Path, error: &toml::de::Error) -> Failure {
    Failure::usage(format!(
        "could not parse file \"{}\": {}",
        path.display(),
        redact::toml_error(error.message())
    ))
}

/// Applies the `PGCTL_SECTION__KEY` variables. A value that starts with `[` or `{` is parsed as TOML if possible, and any
/// other is a string.
fn with_environment(mut file: Table) -> Table {
    for (name, text) in
        std::env::vars_os().filter_map(|(name, text)| name.into_string().ok().zip(text.into_string().ok()))
    {
        let name = name.to_ascii_lowercase();
        let Some((section, key)) = name.strip_prefix("pgctl_").and_then(|rest| rest.split_once("__")) else {
            continue;
        };
        let structured = format!("value = {text}")
            .parse::<Table>()
            .ok()
            .filter(|_| text.starts_with(['[', '{']));
        let value = structured
            .and_then(|mut table| table.remove("value"))
            .unwrap_or(Value::String(text));
        if let Value::Table(section) = file.entry(section).or_insert_with(|| Table::new().into()) {
            section.insert(key.to_owned(), value);
        }
    }
    file
}

/// The string at `section.key`.
pub fn text<'a>(file: &'a Table, section: &str, key: &str) -> Option<&'a str> {
    file.get(section)?.get(key)?.as_str()
}

/// Fails if `path` belongs on a volume that is not mounted, according to the system or the node of the file `config`.
pub fn require_volume(config: &Path, path: &Path) -> Result<(), Failure> {
    register_volumes(config);
    mounts::require_mounted(path)
        .map_err(|error| Failure::local(format!("cannot write to \"{}\": {error}", path.display())))
}

/// Makes the volumes that the node has recorded expected. Returns its state directory, if this machine is a node.
fn register_volumes(config: &Path) -> Option<PathBuf> {
    mounts::Record::next_to_config(config).register();
    let state_dir = PathBuf::from(text(&read(config).ok()?, "node", "state_dir")?);
    mounts::Record::in_state_dir(&state_dir).register();
    Some(state_dir)
}

/// Warns if this machine's agent waits for the volume of its state directory, which it cannot report itself.
pub fn warn_of_missing_state_volume() {
    let path = std::env::var_os("PGCTL_NODE_CONFIG").map_or(DEFAULT_CONFIG.into(), PathBuf::from);
    if let Some(state_dir) = register_volumes(&path)
        && let Err(error) = mounts::require_mounted(&state_dir)
    {
        let state_dir = state_dir.display();
        eprintln!("warning: this machine's agent cannot use state directory \"{state_dir}\": {error}");
    }
}

/// Returns whether something accepts TCP connections at `address`.
pub fn is_listening(address: &str) -> bool {
    let mut addresses = std::net::ToSocketAddrs::to_socket_addrs(address)
        .into_iter()
        .flatten();
    addresses.any(|it| std::net::TcpStream::connect_timeout(&it, Duration::from_secs(2)).is_ok())
}

/// The identity of this machine's node.
pub struct LocalNode {
    pub name: String,
    pub cluster: String,
    /// As configured. See also [`LocalNode::current_state_dir`].
    pub state_dir: PathBuf,
    /// The address of its agent.
    pub peer: String,
    secret_file: Option<PathBuf>,
}

impl LocalNode {
    pub fn read(path: &Path) -> Result<LocalNode, Failure> {
        let file = read(path)?;
        let required = |section, key| {
            let missing = || Failure::usage(format!("file \"{}\" has no {section}.{key}", path.display()));
            text(&file, section, key).map(str::to_owned).ok_or_else(missing)
        };
        Ok(LocalNode {
            name: required("node", "name")?,
            cluster: required("cluster", "name")?,
            state_dir: text(&file, "node", "state_dir")
                .unwrap_or("/var/lib/pgctl")
                .into(),
            peer: required("peer", "advertise").or_else(|_| required("peer", "listen"))?,
            secret_file: text(&file, "security", "secret_file").map(PathBuf::from),
        })
    }

    /// Returns the state directory in use, which each major upgrade moves into a subdirectory.
    pub fn current_state_dir(&self) -> PathBuf {
        let successor = |dir: &PathBuf| {
            let file = read_file(&dir.join("successor.toml")).ok()?;
            Some(PathBuf::from(file.get("state_dir")?.as_str()?)).filter(|it| it.parent() == Some(dir))
        };
        std::iter::successors(Some(self.state_dir.clone()), successor)
            .last()
            .unwrap_or_default()
    }

    /// Returns a session with the `agents` of this node's cluster.
    pub fn session(&self, agents: Vec<String>, timeout: Duration) -> Result<Session, Failure> {
        let trust = crate::credentials::trust(self.secret_file.as_deref(), None, self.secret_file.is_none())?;
        Ok(Session::new(agents, timeout, trust))
    }
}

/// The parameters for connecting to this node's server as its superuser, with peer authentication over the Unix socket.
pub struct LocalServer {
    pub cluster: String,
    pub node: String,
    pub socket_dir: String,
    pub port: String,
    pub superuser: String,
    pub account: User,
}

impl LocalServer {
    /// Returns the local server if root runs the command on a data node and no libpq environment variable selects
    /// another server or user.
    pub fn for_root() -> Option<LocalServer> {
        let has_libpq_override = ["PGHOST", "PGHOSTADDR", "PGPORT", "PGUSER", "PGSERVICE"]
            .iter()
            .any(|name| std::env::var_os(name).is_some());
        if !Uid::effective().is_root() || has_libpq_override {
            return None;
        }
        let path = std::env::var_os("PGCTL_NODE_CONFIG").map_or(DEFAULT_CONFIG.into(), PathBuf::from);
        let file = read(&path).ok()?;
        let key = |key| text(&file, "postgres", key);
        // A node without a data directory is a witness, which has no server.
        key("data_dir")?;
        Some(LocalServer {
            cluster: text(&file, "cluster", "name")?.to_owned(),
            node: text(&file, "node", "name")?.to_owned(),
            socket_dir: key("socket_dir").unwrap_or("/run/pgctl").to_owned(),
            port: key("listen")
                .and_then(|it| it.rsplit_once(':'))
                .map_or("5432", |(_, port)| port)
                .to_owned(),
            superuser: key("superuser").unwrap_or("postgres").to_owned(),
            account: User::from_name(key("os_user").unwrap_or("postgres")).ok()??,
        })
    }

    /// Runs `connect` as the server's account. The server checks the account only when the socket is connected.
    pub async fn as_account<T>(&self, connect: impl Future<Output = T>) -> Result<T, Failure> {
        let switch = |uid| {
            seteuid(uid)
                .map_err(|error| Failure::local(format!("could not switch to user ID {uid}: {error}")))
        };
        switch(self.account.uid)?;
        let connected = connect.await;
        switch(Uid::from_raw(0)).map(|()| connected)
    }
}

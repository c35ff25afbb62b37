//! Reads the configuration of the node on this machine, from `node.toml` or the agent's environment variables.

use crate::failure::Failure;
use crate::session::Session;
use nix::unistd::{Uid, User, seteuid};
use node_toml::{Document, Successor, defaults};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const DEFAULT_CONFIG: &str = defaults::CONFIG_FILE;
/// A value for `postgres.hba` that adds no entry. An empty list would make the agent add an entry that accepts
/// passwords from any address.
pub const NO_HBA_ENTRY: &str = "# Clients use the existing entries below.";

/// Reads a `node.toml` as the agent does: `PGCTL_SECTION__KEY` variables override it, or replace the default file.
pub fn read(path: &Path) -> Result<Document, Failure> {
    let mut file = match node_toml::is_replaced_by_environment(path) {
        true => Document::default(),
        false => read_file(path)?,
    };
    file.apply_environment(node_toml::environment::of_process());
    Ok(file)
}

/// Returns the configuration file of this machine's node, for a command that has no `--config` option.
fn own_config() -> PathBuf {
    std::env::var_os("PGCTL_NODE_CONFIG").map_or(DEFAULT_CONFIG.into(), PathBuf::from)
}

/// Reads only what the file says.
pub fn read_file(path: &Path) -> Result<Document, Failure> {
    let shown = path.display();
    let text = limits::read_to_string(path).map_err(|error| {
        let hint = match error.kind() {
            std::io::ErrorKind::PermissionDenied => "run pgctl with sudo, or specify a file with --config",
            _ => "specify a file with --config",
        };
        Failure::usage(format!("could not read file \"{shown}\": {error}; {hint}"))
    })?;
    Document::parse(&text).map_err(|error| unparsable(path, &error))
}

pub fn unparsable(path: &Path, error: &toml::de::Error) -> Failure {
    Failure::usage(format!(
        "could not parse file \"{}\": {}",
        path.display(),
        redact::toml_error(error.message())
    ))
}

/// Returns the string `key` of the `file` that was read from `path`.
pub fn required<'a>(file: &'a Document, path: &Path, key: &str) -> Result<&'a str, Failure> {
    let missing = || Failure::usage(format!("file \"{}\" has no {key}", path.display()));
    file.text(key).ok_or_else(missing)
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
    let state_dir = read(config).ok()?.state_dir()?;
    mounts::Record::in_state_dir(&state_dir).register();
    Some(state_dir)
}

/// Warns if this machine's agent waits for the volume of its state directory, which it cannot report itself.
pub fn warn_of_missing_state_volume() {
    if let Some(state_dir) = register_volumes(&own_config())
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
        Ok(LocalNode {
            name: required(&file, path, "node.name")?.to_owned(),
            cluster: required(&file, path, "cluster.name")?.to_owned(),
            state_dir: file
                .state_dir()
                .unwrap_or_else(|| PathBuf::from(defaults::STATE_DIR)),
            peer: file.peer_address(),
            secret_file: file.text("security.secret_file").map(PathBuf::from),
        })
    }

    /// Returns the state directory in use, which each major upgrade moves into a subdirectory.
    pub fn current_state_dir(&self) -> PathBuf {
        let newest = Successor::readable_chain(&self.state_dir).pop();
        newest.map_or_else(|| self.state_dir.clone(), |successor| successor.state_dir)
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
    pub port: u16,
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
        let file = read(&own_config()).ok()?;
        // A node without a data directory is a witness, which has no server.
        file.text("postgres.data_dir")?;
        Some(LocalServer {
            cluster: file.text("cluster.name")?.to_owned(),
            node: file.text("node.name")?.to_owned(),
            socket_dir: file.socket_dir().to_owned(),
            // No server listens on port 0. Without a local server, libpq's defaults could select another one.
            port: file.postgres_port().unwrap_or(0),
            superuser: file.superuser().to_owned(),
            account: User::from_name(file.text("postgres.os_user").unwrap_or("postgres")).ok()??,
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

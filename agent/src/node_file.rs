//! Chooses the `node.toml` that the agent starts with. A mistake in that file must not take a running server down, so
//! the agent keeps a copy of the last one that it has started with, and falls back on it.

use agent_config::{ConfigError, Loaded, NodeConfig, defaults, guess_state_dirs, process_environment};
use agent_consensus::IDENTITY_FILE;
use pg_formats::lock_file::{LOCK_FILE, LockFile};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// The copy, in the state directory. Its first line names the original.
const COPY_FILE: &str = "node.last-valid.toml";
/// Passes the error of a failed start to the agent that replaces this process.
pub const START_ERROR_VARIABLE: &str = "PGCTL_START_ERROR";

/// The text that this agent was configured from.
pub struct Source {
    pub path: PathBuf,
    pub text: String,
    /// Set if `text` is that of the copy.
    pub rejection: Option<Rejection>,
    /// Whether a start that fails can be repeated with the copy.
    can_fall_back: AtomicBool,
}

/// Why the file is not in use.
#[derive(Clone)]
pub struct Rejection {
    /// The rejected text, or `None` if the file is unreadable.
    pub text: Option<String>,
    pub why: String,
}

impl Source {
    /// Loads the file itself.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn read(path: &Path) -> Result<(Source, Loaded), ConfigError> {
        let file = path.display().to_string();
        let text = limits::read_to_string(path).map_err(|error| ConfigError::Unreadable { file, error })?;
        let source = Source {
            path: path.to_owned(),
            text,
            rejection: None,
            can_fall_back: false.into(),
        };
        let loaded = source.load()?;
        Ok((source, loaded))
    }

    /// Loads the file, or else its copy.
    ///
    /// # Errors
    /// The file is unreadable or invalid, and this machine has no member that has started with an earlier version.
    pub fn choose(path: &Path) -> Result<(Source, Loaded), ConfigError> {
        let current = Source::read(path);
        let text = match path.is_file() {
            true => limits::read_to_string(path).ok(),
            false => None,
        };
        let Some(mut copy) = find_copy(path, text.as_deref()) else {
            return current;
        };
        if text.as_ref() == Some(&copy.source.text) {
            return current;
        }
        // The file has changed since the last successful start. Use it unless there is a reason to reject it.
        let why = match current {
            Err(error) => error.to_string(),
            Ok((source, loaded)) => {
                let start_error = std::env::var(START_ERROR_VARIABLE).ok();
                let why = start_error.or_else(|| endangers_server(&copy.loaded.config, &loaded.config));
                let Some(why) = why else {
                    source.can_fall_back.store(true, Ordering::Relaxed);
                    return Ok((source, loaded));
                };
                why
            }
        };
        copy.source.rejection = Some(Rejection { text, why });
        Ok((copy.source, copy.loaded))
    }

    /// Returns why a start would prefer the copy to this text, which is that of the file.
    #[must_use]
    pub fn obstacle(&self, config: &NodeConfig) -> Option<String> {
        let copy = find_copy(&self.path, Some(&self.text))?;
        endangers_server(&copy.loaded.config, config)
    }

    /// Parses the text again, with what the state directory overrides now.
    ///
    /// # Errors
    /// The configuration is invalid.
    pub fn load(&self) -> Result<Loaded, ConfigError> {
        agent_config::load_text(&self.path, &self.text, process_environment())
    }

    #[must_use]
    pub fn can_fall_back(&self) -> bool {
        self.can_fall_back.load(Ordering::Relaxed)
    }

    /// Stores the copy, once the agent has started with this text.
    pub fn record_as_valid(&self) {
        self.can_fall_back.store(false, Ordering::Relaxed);
        if self.rejection.is_some() || !self.path.is_file() {
            return;
        }
        // Unlike `load`, this ignores the directories of major upgrades, which an invalid file does not lead to.
        let configured =
            agent_config::parse("", &self.text, process_environment()).map(|it| it.config.node.state_dir);
        let content = header(&self.path) + &self.text;
        for path in configured
            .into_iter()
            .chain(unit_state_dir())
            .map(|dir| dir.join(COPY_FILE))
        {
            if limits::read_to_string(&path).ok().as_ref() != Some(&content)
                && let Err(error) = agent_ports::durable::replace(&path, content.as_bytes())
            {
                tracing::warn!(%error, "could not keep a copy of the node configuration in \"{}\"", path.display());
            }
        }
    }
}

/// Returns the first line of the copy of the file at `path`.
fn header(path: &Path) -> String {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    format!("# The last valid version of {path:?}\n")
}

/// Returns the state directory that systemd has created for the agent's unit, if any.
fn unit_state_dir() -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("STATE_DIRECTORY")?).next()
}

/// The last configuration that the agent has started with.
struct ValidCopy {
    source: Source,
    loaded: Loaded,
}

/// Finds the copy of the file at `path`, whose invalid `text` may still name the state directory.
fn find_copy(path: &Path, text: Option<&str>) -> Option<ValidCopy> {
    let mut state_dirs = Vec::new();
    state_dirs.extend(std::env::var_os("PGCTL_NODE__STATE_DIR").map(PathBuf::from));
    let named = guess_state_dirs(text.unwrap_or_default());
    state_dirs.extend(named.into_iter().map(Path::to_path_buf));
    state_dirs.extend(unit_state_dir());
    state_dirs.push(PathBuf::from(defaults::STATE_DIR));
    state_dirs.iter().find_map(|dir| load_copy(path, dir))
}

/// Loads the copy in `state_dir`, if it is a usable copy of the file at `path`.
fn load_copy(path: &Path, state_dir: &Path) -> Option<ValidCopy> {
    let content = limits::read_to_string(state_dir.join(COPY_FILE)).ok()?;
    let source = Source {
        path: path.to_owned(),
        text: content.strip_prefix(&header(path))?.to_owned(),
        rejection: None,
        can_fall_back: false.into(),
    };
    let loaded = source.load().ok()?;
    // Without its identity, the node would start as a new one.
    let has_identity = loaded.config.node.state_dir.join(IDENTITY_FILE).exists();
    has_identity.then_some(ValidCopy { source, loaded })
}

/// Returns why the server of `old` could not continue with `new`.
fn endangers_server(old: &NodeConfig, new: &NodeConfig) -> Option<String> {
    abandons_server(old, new).or_else(|| new_socket_dir_error(old, new))
}

/// If `new` changes the server's socket directory, returns why that directory is unusable.
fn new_socket_dir_error(old: &NodeConfig, new: &NodeConfig) -> Option<String> {
    let (old_postgres, new_postgres) = (old.postgres.as_ref()?, new.postgres.as_ref()?);
    if old_postgres.socket_dir == new_postgres.socket_dir {
        return None;
    }
    let instance = crate::config_check::inspect(new, new_postgres).ok()?;
    let error = instance.lifecycle().check_socket_dir().err()?;
    Some(error.to_string())
}

/// Returns why `new` would leave the running server of `old` without its agent.
fn abandons_server(old: &NodeConfig, new: &NodeConfig) -> Option<String> {
    let data_dir = old.postgres.as_ref()?.data_dir.canonicalize().ok()?;
    if !has_running_server(&data_dir) {
        return None;
    }
    let differs =
        |old: &Path, new: Option<&Path>| new.and_then(|it| it.canonicalize().ok()) != old.canonicalize().ok();
    let changes = [
        (
            "postgres.data_dir",
            differs(&data_dir, new.postgres.as_ref().map(|it| it.data_dir.as_path())),
        ),
        (
            "node.state_dir",
            differs(&old.node.state_dir, Some(&new.node.state_dir)),
        ),
        ("cluster.name", old.cluster.name != new.cluster.name),
    ];
    let (key, _) = changes.iter().find(|(_, has_changed)| *has_changed)?;
    Some(format!(
        "\"{key}\" cannot change while the server in \"{}\" is running",
        data_dir.display()
    ))
}

/// Returns whether the postmaster that the lock file names is running in `data_dir`, which is a canonical path.
fn has_running_server(data_dir: &Path) -> bool {
    let path = data_dir.join(LOCK_FILE);
    // The server's account controls this path, so only a regular file is opened.
    if !std::fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_file()) {
        return false;
    }
    let lock_file = limits::read_to_string(&path)
        .ok()
        .and_then(|text| LockFile::parse(&text));
    lock_file.filter(|it| !it.single_user).is_some_and(|it| {
        std::fs::read_link(format!("/proc/{}/cwd", it.pid)).is_ok_and(|directory| directory == data_dir)
    })
}

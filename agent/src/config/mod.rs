//! The configuration of one node: a TOML file, and environment variables over it.
//!
//! [`load`] reads, checks everything, and touches nothing: no directory is made, no port opened. What is wrong is told
//! all at once. Settings of the whole cluster live in the replicated state instead; `[bootstrap]` only says what they
//! are at its creation.

mod archive;
mod build;
mod ca_file;
mod contradictions;
mod derived;
mod dump;
mod fencing;
mod keys;
mod model;
mod neighbours;
mod pooler;
mod problem;
mod reader;
mod reference;
mod secrets;
mod server;
pub mod successor;

#[cfg(test)]
mod odd_text_tests;
#[cfg(test)]
mod tests;

pub use agent_fencing::{FenceDevice, FenceMethod, FencePolicy, HttpCall, is_secret, load_ca_file};
pub use agent_ports::host_port::HostPort;
pub use agent_ports::nearest::nearest;
pub use derived::with_changes;
pub use model::{
    Cluster, ClusterMember, Fencing, Listener, Log, LogFormat, Node, NodeConfig, Postgres, Security,
};
pub use neighbours::Hook;
pub use problem::{ConfigError, Problem};
pub use reference::reference;

use agent_core::units::Span;
use reader::Reader;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A valid configuration, and where each of its values came from.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The values.
    pub config: NodeConfig,
    /// What is allowed and probably not meant; for the log and for `--check-config`.
    pub warnings: Vec<String>,
    /// The state directory of the cluster that the last major upgrade has replaced.
    pub replaced: Option<std::path::PathBuf>,
    origins: BTreeMap<String, String>,
}

impl Loaded {
    /// The effective configuration as TOML, each value with where it came from: what `--dump-config` prints. It is a
    /// valid configuration file itself, except for redacted secrets.
    #[must_use]
    pub fn dump(&self) -> String {
        dump::dump(&self.config, &self.origins)
    }

    /// What `--check-config` prints of a valid configuration: the warnings, and the timing.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut lines = vec![format!("the configuration of {} is valid", self.config.node.name)];
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        let promise = Span(self.config.bootstrap.timing.promise());
        lines.push(format!("timing: OK; with the [bootstrap] settings, failover starts about {promise} after the primary is lost"));
        if self.config.fencing.watchdog != FencePolicy::Off {
            let timeout = self.config.fencing.watchdog_timeout_s;
            for check in self.config.bootstrap.timing.watchdog_check(timeout) {
                lines.push(format!("watchdog: {}: {}", check.rule, check.arithmetic));
            }
        }
        lines.join("\n")
    }
}

/// Reads the file at `path`, with `environment` over it: `PGCTL_NODE__NAME` stands for `node.name`.
///
/// # Errors
/// The file cannot be read, or everything that is wrong in it; a program should end with [`ConfigError::EXIT_CODE`].
pub fn load(
    path: &Path,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Loaded, ConfigError> {
    let file = path.display().to_string();
    let text = limits::read_to_string(path).map_err(|error| ConfigError::Unreadable {
        file: file.clone(),
        error,
    })?;
    let mut loaded = successor::parse(&file, &text, environment.into_iter().collect())?;
    let readable = secrets::readable_files(path, &loaded);
    loaded.warnings.extend(readable);
    loaded
        .warnings
        .extend(ca_file::warnings(&loaded.config.fencing.devices));
    let data_dir = loaded.config.postgres.as_ref().map(|postgres| &postgres.data_dir);
    if let Some(data_dir) = data_dir.filter(|path| is_mount_point(path)) {
        loaded.warnings.push(format!(
            "data directory \"{}\" is a mount point and cannot be renamed, which reinitialization \
             requires; move the data to a subdirectory and update postgres.data_dir",
            data_dir.display()
        ));
    }
    Ok(loaded)
}

/// Whether another file system begins there.
fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| std::fs::metadata(path).map(|metadata| metadata.dev()).ok();
    let above = path.parent().and_then(device);
    device(path).zip(above).is_some_and(|(here, above)| here != above)
}

/// The same with the file's content at hand; `file` is its name, for messages.
///
/// # Errors
/// Everything that is wrong in it.
pub fn parse(
    file: &str,
    text: &str,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Loaded, ConfigError> {
    let mut reader = Reader::new(file, text, environment)?;
    let built = build::build(&mut reader);
    let (problems, origins) = reader.finish();
    match built {
        Some((config, warnings)) if problems.is_empty() => Ok(Loaded {
            config,
            warnings,
            replaced: None,
            origins,
        }),
        _ => Err(ConfigError::Invalid { problems }),
    }
}

/// This process's environment, without what is not UTF-8.
pub fn process_environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

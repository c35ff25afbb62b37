//! Validates the node configuration, which the crate `node-toml` reads: a file with overrides from the environment.
//!
//! [`load`] validates everything and reports all problems together. It has no side effects. Cluster-wide settings are
//! stored in the replicated state; `[bootstrap]` only supplies their initial values.

mod addresses;
mod archive;
mod build;
mod ca_file;
mod cross_checks;
mod derived;
mod dump;
mod edits;
mod entry;
mod fencing;
mod integrations;
mod ipnet;
mod keys;
mod model;
mod pooler;
mod problem;
mod reader;
mod secrets;
mod server;
mod shared;
mod shared_files;
pub mod successor;

#[cfg(test)]
mod fuzz_tests;
#[cfg(test)]
mod tests;

pub use agent_fencing::{FenceDevice, FenceMethod, FencePolicy, HttpCall, is_secret, load_ca_file};
pub use agent_ports::host_port::HostPort;
pub use agent_ports::suggest::closest_match;
pub use derived::with_changes;
pub use dump::dump_for_report;
pub use edits::edited_parameters;
pub use integrations::{Addresses, Hook, HookEvent};
pub use ipnet::IpNet;
pub use model::{
    Cluster, ClusterMember, Fencing, Listener, Log, LogFormat, Node, NodeConfig, Postgres, Security,
};
pub use node_toml::environment::of_process as process_environment;
pub use node_toml::{defaults, guess_state_dirs, is_replaced_by_environment};
pub use problem::{ConfigError, Problem};

use reader::Reader;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use units::HumanDuration;

/// A valid configuration and the source of each value.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The effective values.
    pub config: NodeConfig,
    /// Settings that are valid but probably unintended, for the log and `--check-config`.
    pub warnings: Vec<String>,
    /// The state directory of the cluster that the last major upgrade has replaced.
    pub replaced: Option<std::path::PathBuf>,
    /// The source of each value that was set, by key.
    origins: BTreeMap<String, String>,
}

impl Loaded {
    /// Returns whether the file or the environment sets `key`, even if to its default.
    #[must_use]
    pub fn is_set(&self, key: &str) -> bool {
        self.origins.contains_key(key)
    }

    /// Returns the output of `--dump-config`: the effective configuration as TOML, with the source of each value. Apart
    /// from redacted secrets, it is a valid configuration file.
    #[must_use]
    pub fn dump(&self) -> String {
        dump::dump(&self.config, &self.origins)
    }

    /// Returns the output of `--check-config` for a valid configuration: warnings and timing.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut lines = vec![format!("the configuration of {} is valid", self.config.node.name)];
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        // The promise is how long the other nodes wait after the primary's last lease renewal before they replace it.
        let promise = HumanDuration(self.config.bootstrap.timing.promise());
        lines.push(format!("timing: OK; with the [bootstrap] settings, failover starts about {promise} after the primary is lost"));
        if self.config.fencing.watchdog != FencePolicy::Off {
            let timeout = self.config.fencing.watchdog_timeout_s;
            // Show each constraint on the watchdog's timeout. `arithmetic` is the inequality with its actual values.
            for check in self.config.bootstrap.timing.watchdog_check(timeout) {
                lines.push(format!("watchdog: {}: {}", check.rule, check.arithmetic));
            }
        }
        lines.join("\n")
    }
}

/// Loads the file at `path` and applies overrides from `environment`. For example, `PGCTL_NODE__NAME` sets `node.name`.
///
/// # Errors
///
/// Fails if the file is unreadable or invalid. The program should then exit with [`ConfigError::EXIT_CODE`].
pub fn load(
    path: &Path,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Loaded, ConfigError> {
    let file = path.display().to_string();
    let text = limits::read_to_string(path).map_err(|error| ConfigError::Unreadable {
        file: file.clone(),
        error,
    })?;
    load_text(path, &text, environment)
}

/// Like [`load`], with `text` as the content of the file.
///
/// # Errors
/// Fails if the configuration is invalid.
pub fn load_text(
    path: &Path,
    text: &str,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Loaded, ConfigError> {
    let file = path.display().to_string();
    let mut loaded = successor::parse(&file, text, environment.into_iter().collect())?;
    let permission_warnings = secrets::readable_files(path, &loaded);
    loaded.warnings.extend(permission_warnings);
    loaded
        .warnings
        .extend(ca_file::warnings(&loaded.config.fencing.devices));
    let data_dir = loaded.config.postgres.as_ref().map(|postgres| &postgres.data_dir);
    if let Some(data_dir) = data_dir.filter(|path| is_mount_point(path)) {
        loaded.warnings.push(mount_point_warning(data_dir));
    }
    Ok(loaded)
}

fn mount_point_warning(data_dir: &Path) -> String {
    let (kind, remedy) = match data_dir.is_symlink() {
        true => (
            "symbolic link to another volume",
            "set postgres.data_dir to its target",
        ),
        false => (
            "mount point",
            "move the data to a subdirectory and update postgres.data_dir",
        ),
    };
    format!(
        "data directory \"{}\" is a {kind} and cannot be renamed, which reinitialization requires; {remedy}",
        data_dir.display()
    )
}

fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| std::fs::metadata(path).map(|metadata| metadata.dev()).ok();
    let parent_device = path.parent().and_then(device);
    device(path)
        .zip(parent_device)
        .is_some_and(|(path_device, parent_device)| path_device != parent_device)
}

/// Like [`load`], but parses `text`. `file` is the name to use in messages.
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

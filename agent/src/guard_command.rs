//! The `pgctl-agent guard` subcommand: its arguments, and the setup of the guard process.
//!
//! The guard is a separate process that kills or freezes ("fences") the PostgreSQL server when the primary's lease, its
//! time-limited permission to accept writes, expires. It does so even if the agent hangs. A `Rule` names a safety
//! mechanism that a test can disable.

use crate::telemetry;
use agent_config::{Log, LogFormat};
use agent_core::sabotage::Rule;
use agent_fencing::clock;
use agent_fencing::guard::{self, Freezer, GuardHooks};
use agent_fencing::{Kill, KillOutcome};
use agent_postgres::TreeKiller;
use clap::Args;
use std::ffi::OsString;
use std::path::PathBuf;

/// The guard's settings. It reads no configuration file, because that may have changed since the agent read it.
#[derive(Debug, Clone, Args)]
pub struct GuardArguments {
    /// The agent's state directory, for the guard's socket and lock
    #[arg(long, value_name = "DIR")]
    pub state_dir: PathBuf,
    /// The data directory of the server to fence
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// The cluster's name
    #[arg(long)]
    pub cluster: String,
    /// The node's name
    #[arg(long)]
    pub node: String,
    /// Log level, as `log.level` in node.toml
    #[arg(long, default_value = "info")]
    pub log_level: String,
    /// Log format, as `log.format` in node.toml
    #[arg(long, value_enum, default_value = "text")]
    pub log_format: LogFormat,
}

impl GuardArguments {
    /// Returns the command line that starts a guard with these arguments.
    #[must_use]
    pub fn as_command_line(&self) -> Vec<OsString> {
        let format = match self.log_format {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        };
        let mut args: Vec<OsString> = vec!["guard".into()];
        for (name, value) in [
            ("--state-dir", self.state_dir.clone().into_os_string()),
            ("--data-dir", self.data_dir.clone().into_os_string()),
            ("--cluster", self.cluster.clone().into()),
            ("--node", self.node.clone().into()),
            ("--log-level", self.log_level.clone().into()),
            ("--log-format", format.into()),
        ] {
            args.push(name.into());
            args.push(value);
        }
        args
    }

    /// Runs the guard until it is no longer needed.
    ///
    /// # Errors
    ///
    /// Fails if another guard is running for this node, or if the socket cannot be created.
    pub fn run(&self) -> anyhow::Result<()> {
        let log = Log {
            level: self.log_level.clone(),
            format: self.log_format,
        };
        telemetry::start(&log)?;
        let killer = TreeKiller::for_server(&self.cluster, &self.node, &self.data_dir, &self.state_dir);
        let lookup_killer = killer.clone();
        guard::run(&GuardHooks {
            state_dir: self.state_dir.clone(),
            now: clock::read,
            locate_server: Box::new(move || lookup_killer.refresh_and_count()),
            freezer: Box::new(CgroupFreezer(killer.clone())),
            kill: kill_callback(killer, Rule::Guard),
        })?;
        Ok(())
    }
}

/// Suspends and resumes the server's processes through the cgroup freezer.
struct CgroupFreezer(TreeKiller);

impl Freezer for CgroupFreezer {
    fn is_available(&self) -> bool {
        !Rule::Guard.is_off() && self.0.can_freeze()
    }

    fn freeze(&self) -> std::io::Result<()> {
        self.0.freeze()
    }

    fn thaw(&self) {
        self.0.thaw();
    }
}

/// Returns the callback with which the agent and the guard kill the server. It does nothing if a test has disabled
/// `rule`.
pub fn kill_callback(killer: TreeKiller, rule: Rule) -> Kill {
    Box::new(move |deadline| match rule.is_off() {
        true => Ok(KillOutcome::default()),
        false => match killer.fence(deadline) {
            Ok(report) => Ok(KillOutcome {
                processes: report.killed.len(),
                harmless_after: report.signaled_after,
            }),
            Err(failed) => Err(failed.into()),
        },
    })
}

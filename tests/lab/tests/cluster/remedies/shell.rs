//! Runs the shell commands of a scenario, with the cluster's facts in their environment.

use super::script;
use anyhow::{Context, Result};
use lab::{Cluster, binaries};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::io::{Read, Seek};
use std::time::Duration;

const TIME_LIMIT: Duration = Duration::from_secs(300);

/// A shell command. Dropping it kills its process group.
pub struct Job {
    child: tokio::process::Child,
    output: std::fs::File,
}

impl Job {
    pub fn start(cluster: &Cluster, variables: &BTreeMap<String, String>, text: &str) -> Result<Job> {
        let (lab, scenarios, new) = (cluster.lab(), script::directory(), binaries::newest_postgres()?);
        let pgctl = binaries::pgctl_binary("pgctl")?;
        let path = [pgctl.parent().context("no directory")?, &new].map(|it| it.display().to_string());
        let output = tempfile::tempfile()?;
        let mut shell = tokio::process::Command::new("bash");
        shell
            .args(["-c", &format!(". \"$SCENARIOS/prelude.sh\"\n{text}")])
            .envs(
                cluster
                    .pgctl_command()?
                    .get_envs()
                    .filter_map(|(name, value)| Some((name, value?))),
            )
            .envs(variables)
            .env("PATH", format!("{}:{}", path.join(":"), std::env::var("PATH")?))
            .env("SCENARIOS", scenarios)
            .env("LAB", lab.dir())
            .env("REPO", lab.dir().join("repository"))
            .env("NEW_MAJOR", binaries::major_version(&new).to_string())
            .env("NEW_BIN", new)
            .env("SERVER_UID", lab.servers_run_as().uid.to_string())
            .env("SERVER_GID", lab.servers_run_as().gid.to_string())
            .current_dir(lab.dir())
            .process_group(0)
            .stdin(std::process::Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output.try_clone()?);
        for node in cluster.nodes() {
            let facts = [
                ("DIR", Some(node.host().dir().display().to_string())),
                ("IP", Some(node.host().ip().to_string())),
                ("PORT", node.pg_address().ok().map(|it| it.port().to_string())),
                ("PEER", Some(node.peer_address().to_string())),
                ("AGENT", node.agent_pid().map(|it| it.to_string())),
                ("MACHINE", node.host().unshare_pid().map(|it| it.to_string())),
            ];
            shell.envs(
                facts
                    .into_iter()
                    .filter_map(|(fact, value)| Some((format!("{fact}_{}", node.name()), value?))),
            );
            shell.envs(node.config.postgres.iter().map(|it| ("BIN", &it.bin_dir)));
        }
        Ok(Job {
            child: shell.spawn()?,
            output,
        })
    }

    /// Returns whether the command succeeded, and its output.
    pub async fn finish(mut self) -> Result<(bool, String)> {
        let status = tokio::time::timeout(TIME_LIMIT, self.child.wait()).await;
        let mut bytes = Vec::new();
        self.output.rewind()?;
        self.output.read_to_end(&mut bytes)?;
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let status = status.with_context(|| format!("the command did not end: {text}"))??;
        Ok((status.success(), text))
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Some(pid) = self.child.id() {
            killpg(Pid::from_raw(pid as i32), Signal::SIGKILL).ok();
        }
    }
}

//! The backup tools under comparison. Each archives, backs up and restores with two workers and Zstandard level 3, and
//! flushes all output to disk.

use crate::archiver::CLUSTER;
use crate::measure::{Samples, peak_mib};
use crate::server::{Workspace, remove};
use anyhow::{Context, Result, ensure};
use lab::binaries;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fmt::Write as _;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Names of the metrics for a helper's peak memory, which is read when the helper is stopped.
pub const PEAK_MEMORY_DRAIN: &str = "peak memory of a drain, MiB";
pub const PEAK_MEMORY_BACKUP: &str = "peak memory of a backup, MiB";
pub const PEAK_MEMORY_UNDER_LOAD: &str = "peak memory under load, MiB";

/// The names under which each tool's results are recorded.
pub const PGCTL: &str = "pgctl";
pub const PGCTL_ENCRYPTED: &str = "pgctl, encrypted";
pub const PGBACKREST: &str = "pgBackRest";
pub const PGBACKREST_ENCRYPTED: &str = "pgBackRest, encrypted";

/// The process that a tool runs alongside the server, if any.
pub type HelperProcess = Option<Child>;

/// Reads one line from the helper, which writes only in reply to a request.
fn read_reply(child: &mut Child) -> Result<String> {
    let output = child.stdout.as_mut().context("the helper has no output pipe")?;
    let mut line = Vec::new();
    let mut byte = [0];
    while output.read(&mut byte)? == 1 && byte != *b"\n" {
        line.push(byte[0]);
    }
    Ok(String::from_utf8_lossy(&line).into_owned())
}

pub trait BackupTool {
    fn name(&self) -> &'static str;
    /// Returns the name of the tool's repository directory within the workspace.
    fn repository(&self) -> &'static str;
    fn archive_command(&self, workspace: &Workspace) -> Result<String>;
    /// Creates an empty repository.
    fn prepare(&self, workspace: &Workspace, data: &Path) -> Result<()>;
    /// Starts the helper process that must run before the server starts.
    fn start_helper(&self, workspace: &Workspace, data: &Path) -> Result<HelperProcess>;
    /// Stops the helper and waits for any other processes that the tool started.
    fn stop_helper(
        &self,
        workspace: &Workspace,
        helper: HelperProcess,
        peak_metric: &'static str,
        samples: &mut Samples,
    ) -> Result<()>;
    /// Performs unmeasured setup after the server has started.
    fn after_server_start(&self, _: &Workspace) -> Result<()> {
        Ok(())
    }
    fn back_up(&self, workspace: &Workspace, helper: &mut HelperProcess) -> Result<()>;
    fn restore(&self, workspace: &Workspace, into: &Path, samples: &mut Samples) -> Result<()>;
}

/// The agent's archiver with `pgctl-wal`, and `pgctl restore`.
pub struct Pgctl {
    config: PathBuf,
    /// The key file, if the repository is encrypted (AES-256-GCM).
    key_file: Option<PathBuf>,
}

impl Pgctl {
    pub fn new(workspace: &Workspace, encrypted: bool) -> Result<Pgctl> {
        let config = workspace.path("pgctl.toml");
        let mut text = format!(
            "[cluster]\nname = {CLUSTER:?}\n[[archive.repositories]]\nname = \"bench\"\npath = {:?}\n",
            workspace.path("pgctl-repository")
        );
        let key_file = encrypted.then(|| workspace.path("key"));
        if let Some(key_file) = &key_file {
            fs::write(key_file, "5a".repeat(32))?;
            fs::set_permissions(key_file, fs::Permissions::from_mode(0o600))?;
            nix::unistd::chown(key_file, Some(workspace.user.uid), Some(workspace.user.gid))?;
            writeln!(text, "key_file = {key_file:?}")?;
        }
        fs::write(&config, text)?;
        Ok(Pgctl { config, key_file })
    }
}

impl BackupTool for Pgctl {
    fn name(&self) -> &'static str {
        if self.key_file.is_some() {
            PGCTL_ENCRYPTED
        } else {
            PGCTL
        }
    }

    fn repository(&self) -> &'static str {
        "pgctl-repository"
    }

    fn archive_command(&self, workspace: &Workspace) -> Result<String> {
        workspace.push_command()
    }

    fn prepare(&self, workspace: &Workspace, _: &Path) -> Result<()> {
        for name in [self.repository(), "pgctl-state"] {
            remove(&workspace.path(name))?;
            workspace.user.make_dir(&workspace.path(name))?;
        }
        Ok(())
    }

    fn start_helper(&self, workspace: &Workspace, data: &Path) -> Result<HelperProcess> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg("archiver")
            .arg("--data")
            .arg(data)
            .arg("--programs")
            .arg(&workspace.postgres)
            .arg("--sockets")
            .arg(workspace.path("sockets"))
            .args(["--port", &workspace.port.to_string()])
            .arg("--repository")
            .arg(workspace.path(self.repository()))
            .arg("--state")
            .arg(workspace.path("pgctl-state"))
            .args(
                self.key_file
                    .iter()
                    .flat_map(|file| ["--key-file".as_ref(), file.as_os_str()]),
            )
            .uid(workspace.user.uid.as_raw())
            .gid(workspace.user.gid.as_raw())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().context("could not start the archiver")?;
        let reply = read_reply(&mut child)?;
        ensure!(reply == "ready", "unexpected reply from the archiver: {reply:?}");
        Ok(Some(child))
    }

    fn stop_helper(
        &self,
        _: &Workspace,
        helper: HelperProcess,
        peak_metric: &'static str,
        samples: &mut Samples,
    ) -> Result<()> {
        let Some(mut child) = helper else { return Ok(()) };
        if let Some(mib) = peak_mib(child.id()) {
            samples.add(peak_metric, self.name(), mib);
        }
        kill(Pid::from_raw(i32::try_from(child.id())?), Signal::SIGTERM)?;
        // The child may already have been reaped.
        let _ = child.wait();
        Ok(())
    }

    fn back_up(&self, _: &Workspace, helper: &mut HelperProcess) -> Result<()> {
        let child = helper.as_mut().context("the archiver is not running")?;
        let input = child.stdin.as_mut().context("the archiver has no input pipe")?;
        writeln!(input, "bench-{}", std::process::id())?;
        let reply = read_reply(child)?;
        ensure!(reply == "done", "the backup failed: {reply}");
        Ok(())
    }

    fn restore(&self, workspace: &Workspace, into: &Path, samples: &mut Samples) -> Result<()> {
        let mut command = Command::new(binaries::pgctl_binary("pgctl")?);
        command
            .args(["restore", "--to-immediate", "--config"])
            .arg(&self.config)
            .arg("--into")
            .arg(into)
            .uid(workspace.user.uid.as_raw())
            .gid(workspace.user.gid.as_raw())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let mut child = command.spawn()?;
        let mut peak_memory = 0.0_f64;
        let status = loop {
            peak_memory = peak_memory.max(peak_mib(child.id()).unwrap_or(0.0));
            if let Some(status) = child.try_wait()? {
                break status;
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        ensure!(status.success(), "pgctl restore: {status}");
        samples.add("peak memory of a restore, MiB", self.name(), peak_memory);
        Ok(())
    }
}

/// pgBackRest, archiving asynchronously.
pub struct PgBackRest {
    config: PathBuf,
    encrypted: bool,
}

impl PgBackRest {
    pub fn new(workspace: &Workspace, encrypted: bool) -> Result<PgBackRest> {
        let config = workspace.path("pgbackrest.conf");
        let path_of = |name: &str| workspace.path(name).display().to_string();
        let cipher = if encrypted {
            "repo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass=5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a\n"
        } else {
            ""
        };
        let text = format!(
            "[global]\nrepo1-path={}\nrepo1-bundle=y\ncompress-type=zst\ncompress-level=3\narchive-async=y\n\
             spool-path={}\nlock-path={}\nlog-path={}\nlog-level-file=off\nlog-level-console=warn\nprocess-max=2\nstart-fast=y\n{cipher}\
             [bench]\npg1-path={}\npg1-socket-path={}\npg1-port={}\npg1-user=postgres\n",
            path_of("backrest-repository"),
            path_of("backrest-spool"),
            path_of("backrest-lock"),
            path_of("backrest-log"),
            path_of("data"),
            path_of("sockets"),
            workspace.port
        );
        fs::write(&config, text)?;
        Ok(PgBackRest { config, encrypted })
    }

    fn command(&self) -> Command {
        let mut command = Command::new("pgbackrest");
        command
            .arg(format!("--config={}", self.config.display()))
            .arg("--stanza=bench");
        command
    }
}

impl BackupTool for PgBackRest {
    fn name(&self) -> &'static str {
        if self.encrypted {
            PGBACKREST_ENCRYPTED
        } else {
            PGBACKREST
        }
    }

    fn repository(&self) -> &'static str {
        "backrest-repository"
    }

    fn archive_command(&self, _: &Workspace) -> Result<String> {
        Ok(format!(
            "pgbackrest --config={} --stanza=bench archive-push %p",
            self.config.display()
        ))
    }

    fn prepare(&self, workspace: &Workspace, _: &Path) -> Result<()> {
        for name in [
            self.repository(),
            "backrest-spool",
            "backrest-lock",
            "backrest-log",
        ] {
            remove(&workspace.path(name))?;
            workspace.user.make_dir(&workspace.path(name))?;
        }
        workspace.run(self.command().args(["--no-online", "stanza-create"]))?;
        Ok(())
    }

    fn start_helper(&self, _: &Workspace, _: &Path) -> Result<HelperProcess> {
        Ok(None)
    }

    fn stop_helper(
        &self,
        workspace: &Workspace,
        _: HelperProcess,
        _: &'static str,
        _: &mut Samples,
    ) -> Result<()> {
        // pgBackRest's workers keep running briefly and hold a lock.
        let started = Instant::now();
        loop {
            crate::measure::reap();
            let locks = fs::read_dir(workspace.path("backrest-lock"))?.count();
            if locks == 0 || started.elapsed() > Duration::from_secs(15) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn back_up(&self, workspace: &Workspace, _: &mut HelperProcess) -> Result<()> {
        workspace.run(self.command().args(["--type=full", "backup"]))?;
        Ok(())
    }

    fn restore(&self, workspace: &Workspace, into: &Path, _: &mut Samples) -> Result<()> {
        workspace.user.make_dir(into)?;
        workspace.run(
            self.command()
                .arg(format!("--pg1-path={}", into.display()))
                .args(["--type=immediate", "restore"]),
        )?;
        Ok(())
    }
}

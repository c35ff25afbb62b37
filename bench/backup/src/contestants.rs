//! The backup tools under comparison. Each archives, backs up and restores with two workers and Zstandard level 3, and
//! flushes all output to disk.

use crate::archiver::CLUSTER;
use crate::measure::{Samples, peak_mib};
use crate::server::{Ground, remove};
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
pub const PEAK_OF_A_DRAIN: &str = "peak memory of a drain, MiB";
pub const PEAK_OF_A_BACKUP: &str = "peak memory of a backup, MiB";
pub const PEAK_UNDER_LOAD: &str = "peak memory under load, MiB";

/// The names under which each tool's results are recorded.
pub const PGCTL: &str = "pgctl";
pub const PGCTL_ENCRYPTED: &str = "pgctl, encrypted";
pub const PGBACKREST: &str = "pgBackRest";
pub const PGBACKREST_ENCRYPTED: &str = "pgBackRest, encrypted";

/// The process that a tool runs alongside the server, if any.
pub type Helpers = Option<Child>;

/// Reads one line from the helper, which writes only in reply to a request.
fn answer(child: &mut Child) -> Result<String> {
    let output = child.stdout.as_mut().context("it has a pipe")?;
    let mut line = Vec::new();
    let mut byte = [0];
    while output.read(&mut byte)? == 1 && byte != *b"\n" {
        line.push(byte[0]);
    }
    Ok(String::from_utf8_lossy(&line).into_owned())
}

pub trait Contestant {
    fn name(&self) -> &'static str;
    /// Returns the name of the tool's repository directory within the workspace.
    fn repository(&self) -> &'static str;
    fn archive_command(&self, ground: &Ground) -> Result<String>;
    /// Creates an empty repository.
    fn prepare(&self, ground: &Ground, data: &Path) -> Result<()>;
    /// Starts the helper process that must run before the server starts.
    fn begin(&self, ground: &Ground, data: &Path) -> Result<Helpers>;
    /// Stops the helper and waits for any other processes that the tool started.
    fn end(&self, ground: &Ground, helpers: Helpers, peak: &'static str, samples: &mut Samples)
    -> Result<()>;
    /// Performs unmeasured setup after the server has started.
    fn meet(&self, _: &Ground) -> Result<()> {
        Ok(())
    }
    fn back_up(&self, ground: &Ground, helpers: &mut Helpers) -> Result<()>;
    fn restore(&self, ground: &Ground, into: &Path, samples: &mut Samples) -> Result<()>;
}

/// The agent's archiver with `pgctl-wal`, and `pgctl restore`.
pub struct Pgctl {
    config: PathBuf,
    /// The key file, if the repository is encrypted (AES-256-GCM).
    key_file: Option<PathBuf>,
}

impl Pgctl {
    pub fn new(ground: &Ground, encrypted: bool) -> Result<Pgctl> {
        let config = ground.path("pgctl.toml");
        let mut text = format!(
            "[cluster]\nname = {CLUSTER:?}\n[[archive.repositories]]\nname = \"bench\"\npath = {:?}\n",
            ground.path("pgctl-repository")
        );
        let key_file = encrypted.then(|| ground.path("key"));
        if let Some(key_file) = &key_file {
            fs::write(key_file, "5a".repeat(32))?;
            fs::set_permissions(key_file, fs::Permissions::from_mode(0o600))?;
            nix::unistd::chown(key_file, Some(ground.user.uid), Some(ground.user.gid))?;
            writeln!(text, "key_file = {key_file:?}")?;
        }
        fs::write(&config, text)?;
        Ok(Pgctl { config, key_file })
    }
}

impl Contestant for Pgctl {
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

    fn archive_command(&self, ground: &Ground) -> Result<String> {
        ground.push_command()
    }

    fn prepare(&self, ground: &Ground, _: &Path) -> Result<()> {
        for name in [self.repository(), "pgctl-state"] {
            remove(&ground.path(name))?;
            ground.user.make_dir(&ground.path(name))?;
        }
        Ok(())
    }

    fn begin(&self, ground: &Ground, data: &Path) -> Result<Helpers> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg("archiver")
            .arg("--data")
            .arg(data)
            .arg("--programs")
            .arg(&ground.postgres)
            .arg("--sockets")
            .arg(ground.path("sockets"))
            .args(["--port", &ground.port.to_string()])
            .arg("--repository")
            .arg(ground.path(self.repository()))
            .arg("--state")
            .arg(ground.path("pgctl-state"))
            .args(
                self.key_file
                    .iter()
                    .flat_map(|file| ["--key-file".as_ref(), file.as_os_str()]),
            )
            .uid(ground.user.uid.as_raw())
            .gid(ground.user.gid.as_raw())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().context("the archiver does not start")?;
        let said = answer(&mut child)?;
        ensure!(said == "ready", "the archiver says {said:?}");
        Ok(Some(child))
    }

    fn end(&self, _: &Ground, helpers: Helpers, peak: &'static str, samples: &mut Samples) -> Result<()> {
        let Some(mut child) = helpers else { return Ok(()) };
        if let Some(mib) = peak_mib(child.id()) {
            samples.add(peak, self.name(), mib);
        }
        kill(Pid::from_raw(i32::try_from(child.id())?), Signal::SIGTERM)?;
        // The child may already have been reaped.
        let _ = child.wait();
        Ok(())
    }

    fn back_up(&self, _: &Ground, helpers: &mut Helpers) -> Result<()> {
        let child = helpers.as_mut().context("the archiver runs")?;
        let input = child.stdin.as_mut().context("it has a pipe")?;
        writeln!(input, "bench-{}", std::process::id())?;
        let said = answer(child)?;
        ensure!(said == "done", "the backup failed: {said}");
        Ok(())
    }

    fn restore(&self, ground: &Ground, into: &Path, samples: &mut Samples) -> Result<()> {
        let mut command = Command::new(binaries::ours("pgctl")?);
        command
            .args(["restore", "--to-immediate", "--config"])
            .arg(&self.config)
            .arg("--into")
            .arg(into)
            .uid(ground.user.uid.as_raw())
            .gid(ground.user.gid.as_raw())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let mut child = command.spawn()?;
        let mut peak = 0.0_f64;
        let status = loop {
            peak = peak.max(peak_mib(child.id()).unwrap_or(0.0));
            if let Some(status) = child.try_wait()? {
                break status;
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        ensure!(status.success(), "pgctl restore: {status}");
        samples.add("peak memory of a restore, MiB", self.name(), peak);
        Ok(())
    }
}

/// pgBackRest, archiving asynchronously.
pub struct PgBackRest {
    config: PathBuf,
    encrypted: bool,
}

impl PgBackRest {
    pub fn new(ground: &Ground, encrypted: bool) -> Result<PgBackRest> {
        let config = ground.path("pgbackrest.conf");
        let place = |name: &str| ground.path(name).display().to_string();
        let cipher = if encrypted {
            "repo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass=5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a\n"
        } else {
            ""
        };
        let text = format!(
            "[global]\nrepo1-path={}\nrepo1-bundle=y\ncompress-type=zst\ncompress-level=3\narchive-async=y\n\
             spool-path={}\nlock-path={}\nlog-path={}\nlog-level-file=off\nlog-level-console=warn\nprocess-max=2\nstart-fast=y\n{cipher}\
             [bench]\npg1-path={}\npg1-socket-path={}\npg1-port={}\npg1-user=postgres\n",
            place("backrest-repository"),
            place("backrest-spool"),
            place("backrest-lock"),
            place("backrest-log"),
            place("data"),
            place("sockets"),
            ground.port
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

impl Contestant for PgBackRest {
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

    fn archive_command(&self, _: &Ground) -> Result<String> {
        Ok(format!(
            "pgbackrest --config={} --stanza=bench archive-push %p",
            self.config.display()
        ))
    }

    fn prepare(&self, ground: &Ground, _: &Path) -> Result<()> {
        for name in [
            self.repository(),
            "backrest-spool",
            "backrest-lock",
            "backrest-log",
        ] {
            remove(&ground.path(name))?;
            ground.user.make_dir(&ground.path(name))?;
        }
        ground.run(self.command().args(["--no-online", "stanza-create"]))?;
        Ok(())
    }

    fn begin(&self, _: &Ground, _: &Path) -> Result<Helpers> {
        Ok(None)
    }

    fn end(&self, ground: &Ground, _: Helpers, _: &'static str, _: &mut Samples) -> Result<()> {
        // pgBackRest's workers keep running briefly and hold a lock.
        let begun = Instant::now();
        loop {
            crate::measure::reap();
            let locks = fs::read_dir(ground.path("backrest-lock"))?.count();
            if locks == 0 || begun.elapsed() > Duration::from_secs(15) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn back_up(&self, ground: &Ground, _: &mut Helpers) -> Result<()> {
        ground.run(self.command().args(["--type=full", "backup"]))?;
        Ok(())
    }

    fn restore(&self, ground: &Ground, into: &Path, _: &mut Samples) -> Result<()> {
        ground.user.make_dir(into)?;
        ground.run(
            self.command()
                .arg(format!("--pg1-path={}", into.display()))
                .args(["--type=immediate", "restore"]),
        )?;
        Ok(())
    }
}

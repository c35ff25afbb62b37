//! Parallel dumps. `pg_dump` writes its directory format into a temporary directory next to the data directory, which
//! is then uploaded to the repositories.

use super::dumps::{client, conninfo, now_ms};
use super::in_place::free_bytes;
use super::{Archive, ArchiveConfig, scratch};
use agent_core::units::Size;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use repository::{Dump, DumpFormat, DumpWriter, Line, Repository, write_folder};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;

/// The space that must remain free on the data directory's volume.
const SPARE: u64 = 1 << 30;
const LOOK: Duration = Duration::from_millis(500);

/// Returns the path of the temporary directory, whether or not it exists.
pub(super) fn place(config: &ArchiveConfig) -> PathBuf {
    let mut name = config.data_dir.file_name().unwrap_or_default().to_owned();
    name.push(".pgctl-dump");
    config.data_dir.with_file_name(name)
}

/// The temporary directory, which is removed on drop.
struct Folder(PathBuf);

impl Folder {
    fn make(config: &ArchiveConfig) -> Result<Folder, String> {
        let path = place(config);
        let failed = |error: std::io::Error| format!("{}: {error}", path.display());
        match os_account::managed::remove_dir_all(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
        os_account::managed::create_dir(&path, 0o700).map_err(failed)?;
        Ok(Folder(path))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let path = self.0.clone();
        // Removal can be slow, and this may run on an async thread.
        std::thread::spawn(move || {
            if let Err(error) = os_account::managed::remove_dir_all(&path) {
                tracing::warn!(%error, folder = %path.display(), "could not remove temporary dump directory; will retry at the next agent start");
            }
        });
    }
}

/// A running `pg_dump`. It gets SIGTERM on drop, because it then stops its workers, which it cannot do after SIGKILL.
struct Running(tokio::process::Child);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id().and_then(|pid| i32::try_from(pid).ok()) {
            // The process may already have exited.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    }
}

/// Dumps one database with `jobs` connections.
pub(super) async fn take(
    archive: &Archive,
    repositories: &[Repository],
    line: &Line,
    mut of: Dump,
    jobs: u32,
    tell: impl Fn(u64),
) -> Result<Dump, String> {
    let _turn = archive
        .dumping
        .try_lock()
        .map_err(|_| "another parallel dump is running on this node; wait for it to finish")?;
    let beside = archive.config.data_dir.parent().unwrap_or(Path::new("/"));
    check_room(archive, beside, &of.database).await?;
    let folder = Folder::make(&archive.config)?;
    let inside = folder.0.join("dump");
    let mut command = client(archive, "pg_dump");
    // The repository compresses the dump.
    command.args(["--format=directory", "--compress=0"]);
    command.arg(format!("--jobs={jobs}"));
    command.arg(format!("--file={}", inside.display()));
    command.arg(format!("--dbname={}", conninfo(&of.database)));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let child = tokio::process::Command::from(command).spawn();
    let mut running = Running(child.map_err(|error| error.to_string())?);
    let errors = running.0.stderr.take();
    let said = tokio::spawn(async move {
        let mut said = String::new();
        if let Some(mut errors) = errors {
            // A read error only loses part of the error message.
            let _ = errors.read_to_string(&mut said).await;
        }
        said
    });
    let status = loop {
        match tokio::time::timeout(LOOK, running.0.wait()).await {
            Ok(status) => break status.map_err(|error| error.to_string())?,
            Err(_) if free_bytes(beside)? < SPARE / 2 => {
                return Err(format!(
                    "dump canceled because the volume of \"{}\" is almost full; retry with --jobs 1",
                    beside.display()
                ));
            }
            Err(_) => {}
        }
    };
    if !status.success() {
        let said = said.await.unwrap_or_default();
        return Err(format!("{status}: {}", said.trim()));
    }
    of.format = DumpFormat::Directory;
    let writer = DumpWriter::begin(repositories, line, of).await;
    let mut writer = writer.map_err(|error| error.to_string())?;
    write_folder(&inside, &mut writer, tell)
        .await
        .map_err(|error| error.to_string())?;
    writer.finish(now_ms()).await.map_err(|error| error.to_string())
}

/// Checks that the volume has space for the dump, which is rarely larger than the database even without compression.
async fn check_room(archive: &Archive, beside: &Path, database: &str) -> Result<(), String> {
    let mut command = client(archive, "psql");
    command.args(["-AtX", "-c", "SELECT pg_database_size(current_database())"]);
    command.arg(format!("--dbname={}", conninfo(database)));
    let size = match scratch::run(command).await? {
        Some((true, said)) => said.trim().parse::<u64>().map_err(|_| said.trim().to_owned())?,
        Some((false, said)) => return Err(format!("psql: {}", said.trim())),
        None => {
            return Err("psql is not installed with the PostgreSQL binaries; retry with --jobs 1".to_owned());
        }
    };
    let (needed, free) = (size.saturating_add(SPARE), free_bytes(beside)?);
    if free < needed {
        return Err(format!(
            "not enough free disk space for a parallel dump on the volume of \"{}\": {} required, {} \
             available; retry with --jobs 1, which needs no local space",
            beside.display(),
            Size(needed),
            Size(free)
        ));
    }
    Ok(())
}

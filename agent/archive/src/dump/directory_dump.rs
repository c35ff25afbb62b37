//! Parallel dumps. `pg_dump` writes its directory format into a temporary directory next to the data directory, which
//! is then uploaded to the repositories.

use crate::disk_space::free_bytes;
use crate::dump::client::{client_command, conninfo};
use crate::{Archive, ArchiveConfig, drill::temp_server};
use agent_core::units::Size;
use agent_ports::wall_time::now_ms;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use repository::{Dump, DumpFormat, DumpWriter, IncarnationKey, Repository, write_directory_dump};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;

/// The space that must remain free on the data directory's volume.
const RESERVED_BYTES: u64 = 1 << 30;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the path of the temporary directory, whether or not it exists.
pub(crate) fn temp_dir_path(config: &ArchiveConfig) -> PathBuf {
    let mut name = config.data_dir.file_name().unwrap_or_default().to_owned();
    name.push(".pgctl-dump");
    config.data_dir.with_file_name(name)
}

/// The temporary directory, which is removed on drop.
struct TempDumpDir(PathBuf);

impl TempDumpDir {
    fn create(config: &ArchiveConfig) -> Result<TempDumpDir, String> {
        let path = temp_dir_path(config);
        let failed = |error: std::io::Error| format!("{}: {error}", path.display());
        match os_account::managed::remove_dir_all(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
        os_account::managed::create_dir(&path, 0o700).map_err(failed)?;
        Ok(TempDumpDir(path))
    }
}

impl Drop for TempDumpDir {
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
struct DumpProcess(tokio::process::Child);

impl Drop for DumpProcess {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id().and_then(|pid| i32::try_from(pid).ok()) {
            // The process may already have exited.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    }
}

/// Dumps one database with `jobs` connections.
pub(crate) async fn dump_in_parallel(
    archive: &Archive,
    repositories: &[Repository],
    incarnation: &IncarnationKey,
    mut metadata: Dump,
    jobs: u32,
    progress: impl Fn(u64),
) -> Result<Dump, String> {
    let _guard = archive
        .parallel_dump_lock
        .try_lock()
        .map_err(|_| "another parallel dump is running on this node; wait for it to finish")?;
    let parent_dir = archive.config.data_dir.parent().unwrap_or(Path::new("/"));
    check_free_space(archive, parent_dir, &metadata.database).await?;
    let temp_dir = TempDumpDir::create(&archive.config)?;
    let output_dir = temp_dir.0.join("dump");
    let mut command = client_command(archive, "pg_dump");
    // The repository compresses the dump.
    command.args(["--format=directory", "--compress=0"]);
    command.arg(format!("--jobs={jobs}"));
    command.arg(format!("--file={}", output_dir.display()));
    command.arg(format!("--dbname={}", conninfo(&metadata.database)));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let child = tokio::process::Command::from(command).spawn();
    let mut running = DumpProcess(child.map_err(|error| error.to_string())?);
    let errors = running.0.stderr.take();
    let output = tokio::spawn(async move {
        let mut output = String::new();
        if let Some(mut errors) = errors {
            // A read error only loses part of the error message.
            let _ = errors.read_to_string(&mut output).await;
        }
        output
    });
    let status = loop {
        match tokio::time::timeout(SPACE_CHECK_INTERVAL, running.0.wait()).await {
            Ok(status) => break status.map_err(|error| error.to_string())?,
            Err(_) if free_bytes(parent_dir)? < RESERVED_BYTES / 2 => {
                return Err(format!(
                    "dump canceled because the volume of \"{}\" is almost full; retry with --jobs 1",
                    parent_dir.display()
                ));
            }
            Err(_) => {}
        }
    };
    if !status.success() {
        let output = output.await.unwrap_or_default();
        return Err(format!("{status}: {}", output.trim()));
    }
    metadata.format = DumpFormat::Directory;
    let writer = DumpWriter::begin(repositories, incarnation, metadata).await;
    let mut writer = writer.map_err(|error| error.to_string())?;
    write_directory_dump(&output_dir, &mut writer, progress)
        .await
        .map_err(|error| error.to_string())?;
    writer.finish(now_ms()).await.map_err(|error| error.to_string())
}

/// Checks that the volume has space for the dump, which is rarely larger than the database even without compression.
async fn check_free_space(archive: &Archive, parent_dir: &Path, database: &str) -> Result<(), String> {
    let mut command = client_command(archive, "psql");
    command.args(["-AtX", "-c", "SELECT pg_database_size(current_database())"]);
    command.arg(format!("--dbname={}", conninfo(database)));
    let size = match temp_server::run_to_completion(command).await? {
        Some((true, output)) => output
            .trim()
            .parse::<u64>()
            .map_err(|_| output.trim().to_owned())?,
        Some((false, output)) => return Err(format!("psql: {}", output.trim())),
        None => {
            return Err("psql is not installed with the PostgreSQL binaries; retry with --jobs 1".to_owned());
        }
    };
    let (needed, free) = (size.saturating_add(RESERVED_BYTES), free_bytes(parent_dir)?);
    if free < needed {
        return Err(format!(
            "not enough free disk space for a parallel dump on the volume of \"{}\": {} required, {} \
             available; retry with --jobs 1, which needs no local space",
            parent_dir.display(),
            Size(needed),
            Size(free)
        ));
    }
    Ok(())
}

//! Parallel dumps. `pg_dump` writes its directory format into a temporary directory next to the data directory, which
//! is then uploaded to the repositories.

use crate::disk_space::free_bytes;
use crate::dump::catalog::Catalog;
use crate::dump::client::{collect_messages, pg_dump_command};
use crate::dump::error::DumpError;
use crate::error::FileError;
use crate::{Archive, ArchiveConfig};
use agent_ports::wall_time::now_ms;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use repository::{Dump, DumpFormat, DumpWriter, IncarnationKey, Repository, write_directory_dump};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use units::Size;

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
    fn create(config: &ArchiveConfig) -> Result<TempDumpDir, FileError> {
        let path = temp_dir_path(config);

        match os_account::managed::remove_dir_all(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(FileError::at(&path)(error));
            }
            _ => {}
        }
        os_account::managed::create_dir(&path, 0o700).map_err(FileError::at(&path))?;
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

/// Dumps one database with `jobs` connections. Cancels the dump if the volume is about to fill up. `incarnation`
/// selects this cluster's part of the repositories.
pub(crate) async fn dump_in_parallel(
    archive: &Archive,
    catalog: &Catalog,
    repositories: &[Repository],
    incarnation: &IncarnationKey,
    mut metadata: Dump,
    jobs: u32,
    progress: impl Fn(u64),
) -> Result<Dump, DumpError> {
    let _guard = archive
        .parallel_dump_lock
        .try_lock()
        .map_err(|_| DumpError::Busy)?;
    let parent_dir = archive.config.data_dir.parent().unwrap_or(Path::new("/"));
    check_free_space(parent_dir, catalog.size(&metadata.database).await?)?;
    let temp_dir = TempDumpDir::create(&archive.config)?;
    let output_dir = temp_dir.0.join("dump");
    let mut command = pg_dump_command(archive, catalog, &metadata.database).await?;
    command.arg("--format=directory");
    command.arg(format!("--jobs={jobs}"));
    command.arg(format!("--file={}", output_dir.display()));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let child = tokio::process::Command::from(command).spawn();
    let mut running = DumpProcess(child?);
    let output = collect_messages(running.0.stderr.take().ok_or(DumpError::NoOutput)?);
    let status = loop {
        match tokio::time::timeout(SPACE_CHECK_INTERVAL, running.0.wait()).await {
            Ok(status) => break status?,
            Err(_) if free_bytes(parent_dir)? < RESERVED_BYTES / 2 => {
                return Err(DumpError::AlmostFull {
                    dir: parent_dir.to_owned(),
                });
            }
            Err(_) => {}
        }
    };
    if !status.success() {
        let stderr = output.await.unwrap_or_default();
        return Err(DumpError::Program { status, stderr });
    }
    metadata.format = DumpFormat::Directory;
    let mut writer = DumpWriter::begin(repositories, incarnation, metadata).await?;
    write_directory_dump(&output_dir, &mut writer, progress).await?;
    Ok(writer.finish(now_ms()).await?)
}

/// Checks that the volume has space for the dump, which is rarely larger than the database even without compression.
fn check_free_space(parent_dir: &Path, database_bytes: u64) -> Result<(), DumpError> {
    let (needed, free) = (
        database_bytes.saturating_add(RESERVED_BYTES),
        free_bytes(parent_dir)?,
    );
    if free < needed {
        return Err(DumpError::NoSpace {
            dir: parent_dir.to_owned(),
            needed: Size(needed),
            free: Size(free),
        });
    }
    Ok(())
}

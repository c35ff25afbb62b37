//! Converts this server's data directory to another major version with `pg_upgrade`. The new version's data directory
//! is called the *successor*.
//!
//! An upgrade calls these methods in order:
//!
//! * `begin_successor` runs `initdb`, and `check_successor` runs `pg_upgrade --check`.
//! * `convert` converts the stopped server itself. Alternatively, `convert_copy` converts a copy of it, while the
//!   server keeps running.
//! * `install_successor` moves the result to its final path.
//! * `analyze_successor` collects statistics on the running new server.
//!
//! `clear_successor` cleans up after a failed attempt, and `discard_successor` after an aborted upgrade. An old data
//! directory that has become unusable is *set aside*: renamed instead of deleted.
//!
//! The successor is built next to its final path. The suffix of its name records the progress, so that an agent can
//! resume after a crash:
//!
//! * `.making`: `initdb` is running.
//! * `.empty`: `initdb` has finished.
//! * `.converting`: `pg_upgrade` is running.
//! * `.whole`: the conversion is complete.

use crate::data_directory::directories::remove_tree;
use crate::processes::program::Program;
use crate::{LocalServer, PgError, PgUpgrade, TreeKiller, data_directory::durable_file};
use agent_core::cluster::TransferMode;
use pg_formats::ControlState;
use pg_formats::lock_file::LOCK_FILE;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The client encoding of programs that connect to each database by a name that they have queried. The name in a login
/// is not converted, so the query must not convert it either.
const NO_CONVERSION: &str = "SQL_ASCII";
/// How long the processes of a failed `pg_upgrade` may take to exit once they are killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server that has shut down may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// `pg_upgrade` renames the old control file to this before the two versions share files.
const RENAMED_CONTROL_FILE: &str = "global/pg_control.old";
/// The permanent name of the old control file once the new version uses the shared files. It keeps the old server from
/// starting.
const SHARED_CONTROL_FILE: &str = "global/pg_control.shared-with-the-new-version";
/// A marker in the old data directory during `pg_upgrade --swap`, which starts moving files once it has renamed the
/// control file.
const SWAP_MARKER: &str = "pgctl-upgrade-moves-files";
/// The subdirectory of the old data directory that keeps the moved files of an unfinished swap. They may be the only
/// complete copy.
const MOVED_FILES_DIR: &str = "moved-by-pg_upgrade";
/// A script that `pg_upgrade` writes to its working directory.
const UPDATE_EXTENSIONS_SCRIPT: &str = "update_extensions.sql";
const DELETE_OLD_SCRIPT: &str = "delete_old_cluster.sh";
/// Part of the message with which `pg_upgrade` reports that the file system can neither link nor clone files.
const UNSUPPORTED_TRANSFER_MESSAGE: &str = "between old and new data directories";
/// The `max_replication_slots` for the new server during `pg_upgrade`. The control file does not record the old value,
/// so this is more than any server has in practice.
const MAX_SLOTS: u32 = 4096;
/// `pg_upgrade` starts the old server with its normal configuration. It must then neither archive nor wait for
/// standbys.
const OLD_SERVER_OPTIONS: &str =
    "-c archive_mode=off -c synchronous_standby_names='' -c pg_partman_bgw.dbname=''";

/// The target of a conversion: the new version's binaries and directories. The new server has an agent of its own.
#[derive(Debug, Clone)]
pub struct Successor {
    pub major: u32,
    /// The directory of the new version's binaries.
    pub bin_dir: PathBuf,
    /// The final path of the new data directory.
    pub data_dir: PathBuf,
    /// The state directory of the new server's agent.
    pub state_dir: PathBuf,
    /// How `pg_upgrade` transfers the data files. With `--link` or `--swap`, the new version uses the old version's
    /// files, which this module calls *shared*.
    pub transfer: TransferMode,
}

/// The progress of a conversion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConversionProgress {
    NotStarted,
    /// `initdb` has run, so `pg_upgrade --check` is possible.
    Initialized,
    /// `pg_upgrade` has finished.
    Converted,
    /// The directory is at its final path.
    Installed,
}

impl Successor {
    /// Returns the final path with `suffix` appended.
    pub(crate) fn stage_dir(&self, suffix: &str) -> PathBuf {
        let mut name = self.data_dir.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        self.data_dir.with_file_name(name)
    }

    fn initdb_dir(&self) -> PathBuf {
        self.stage_dir(".making")
    }

    /// Returns the path of the copy of this server that is recovered to a fixed LSN.
    pub(crate) fn copy_dir(&self) -> PathBuf {
        self.stage_dir(".copy")
    }

    fn empty_dir(&self) -> PathBuf {
        self.stage_dir(".empty")
    }

    fn converting_dir(&self) -> PathBuf {
        self.stage_dir(".converting")
    }

    fn converted_dir(&self) -> PathBuf {
        self.stage_dir(".whole")
    }

    /// Returns whether a conversion has started and its result is not installed yet.
    #[must_use]
    pub fn is_begun(&self) -> bool {
        self.converting_dir().exists() || self.converted_dir().exists() || self.copy_dir().exists()
    }

    #[must_use]
    pub fn progress(&self) -> ConversionProgress {
        let is_data_dir = |path: &Path| path.join("PG_VERSION").exists();
        if is_data_dir(&self.data_dir) {
            ConversionProgress::Installed
        } else if is_data_dir(&self.converted_dir()) {
            ConversionProgress::Converted
        } else if is_data_dir(&self.empty_dir()) {
            ConversionProgress::Initialized
        } else {
            ConversionProgress::NotStarted
        }
    }
}

impl PgUpgrade<'_> {
    /// Initializes an empty data directory of the new version that is compatible with this server, which must be
    /// running.
    pub async fn begin_successor(self, successor: &Successor) -> Result<(), PgError> {
        self.clear_successor(successor).await?;
        let dir = successor.initdb_dir();
        mounts::require_mounted(&dir)?;
        let initdb = self.matching_initdb(successor, &dir).await?;
        // The closure selects progress lines to omit from the output. None of the programs in this file has any.
        self.instance.programs().run(initdb, |_| false).await?;
        // Move `pg_wal` to the node's separate WAL location, if it has one, and record that `initdb` has finished.
        let (instance, empty_dir) = (self.instance.clone(), successor.empty_dir());
        let task = tokio::task::spawn_blocking(move || {
            instance.wal_files().relocate_wal(&dir)?;
            rename(&dir, &empty_dir)
        });
        task.await.map_err(|error| PgError::Process {
            action: "set up the WAL directory of the new data directory".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Returns the command that initializes `dir` for the new version.
    pub(super) async fn matching_initdb(self, successor: &Successor, dir: &Path) -> Result<Program, PgError> {
        let mut initdb = Program::new("initdb")
            .with_bin_dir(&successor.bin_dir)
            .arg("--pgdata")
            .arg(dir)
            .arg(format!("--username={}", self.config.superuser))
            // Only the upgrade uses this `trust` authentication, through a private socket directory. The old server's
            // `pg_hba.conf` replaces it afterward.
            .arg("--auth=trust");
        for argument in self.matching_initdb_options(successor.major).await? {
            initdb = initdb.arg(argument);
        }
        Ok(initdb)
    }

    /// Runs `pg_upgrade --check` while this server keeps running.
    ///
    /// # Errors
    ///
    /// Returns [`PgError::Program`] with the problems that it found.
    pub async fn check_successor(self, successor: &Successor) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        self.run_pg_upgrade(successor, data_dir, &successor.empty_dir(), &["--check"])
            .await
    }

    /// Converts the copy of this server's data, while this server keeps running.
    pub async fn convert_copy(self, successor: &Successor) -> Result<(), PgError> {
        let dir = successor.converting_dir();
        rename(&successor.empty_dir(), &dir)?;
        self.run_pg_upgrade(successor, &successor.copy_dir(), &dir, &[])
            .await?;
        self.instance
            .tablespaces()
            .install_converted_tablespaces(&dir, successor.major)?;
        self.finish_conversion(successor)?;
        // The copy is no longer needed.
        self.instance.tablespaces().remove_tablespaces_of_copy()?;
        remove_tree(&successor.copy_dir())
    }

    /// Copies the operator's configuration into the converted directory, and marks the conversion as complete.
    fn finish_conversion(self, successor: &Successor) -> Result<(), PgError> {
        let dir = successor.converting_dir();
        self.instance.config_files().copy_configuration_to(&dir)?;
        durable_file::remove(&dir.join(UPDATE_EXTENSIONS_SCRIPT))?;
        durable_file::remove(&dir.join(DELETE_OLD_SCRIPT))?;
        rename(&dir, &successor.converted_dir())
    }

    /// Converts this server's data directory with `pg_upgrade`. The server must have been shut down cleanly.
    ///
    /// # Errors
    ///
    /// After a failure, this server's data directory is unchanged, or set aside if files were already moved.
    pub async fn convert(self, successor: &Successor) -> Result<(), PgError> {
        self.instance.lifecycle().wait_exit(EXIT_TIMEOUT).await?;
        // The claim keeps this agent's other operations away from the data directory.
        let claim = self
            .instance
            .data_directory()
            .claim("upgrade the database", "pg_upgrade")?;
        let state = self.instance.data_directory().existing_control()?.file.state;
        if state != ControlState::ShutDown {
            return Err(PgError::Unusable {
                path: self.config.data_dir.clone(),
                why: "the server was not shut down cleanly and must be started again first".to_owned(),
            });
        }
        let data_dir = &self.config.data_dir;
        // A postmaster that is killed after its shutdown checkpoint leaves this file. pg_upgrade would then test the
        // server through libpq's default socket directory, and fail.
        durable_file::remove(&data_dir.join(LOCK_FILE))?;
        let dir = successor.converting_dir();
        rename(&successor.empty_dir(), &dir)?;
        if successor.transfer == TransferMode::Swap {
            durable_file::replace(&data_dir.join(SWAP_MARKER), "", 0o600)?;
        }
        let result = self.run_pg_upgrade(successor, data_dir, &dir, &[]).await;
        if let Err(error) = result {
            // `pg_upgrade` may have been killed while it was running this server.
            self.instance.lifecycle().kill_leftover_processes()?;
            drop(claim);
            self.recover_old_data_dir(successor)?;
            return Err(error);
        }
        self.finish_conversion(successor)
    }

    /// Moves the converted directory to its final path. From then on this server must not start on shared files, so its
    /// control file is renamed permanently.
    pub fn install_successor(self, successor: &Successor) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        // `pg_upgrade` renames the control file only if the two versions share files.
        let renamed_control = data_dir.join(RENAMED_CONTROL_FILE);
        if renamed_control.exists() {
            rename(&renamed_control, &data_dir.join(SHARED_CONTROL_FILE))?;
        }
        rename(&successor.converted_dir(), &successor.data_dir)
    }

    /// Removes the leftovers of an attempt, and makes this server's data directory usable again if possible.
    ///
    /// # Errors
    ///
    /// Fails if processes that an earlier agent started do not exit, or on an I/O error.
    pub async fn clear_successor(self, successor: &Successor) -> Result<(), PgError> {
        let (instance, successor) = (self.instance.clone(), successor.clone());
        let task = tokio::task::spawn_blocking(move || {
            let dirs = [
                successor.initdb_dir(),
                successor.empty_dir(),
                successor.converting_dir(),
                successor.converted_dir(),
                successor.copy_dir(),
            ];
            let dirs: Vec<PathBuf> = dirs.into_iter().filter(|dir| dir.exists()).collect();
            // Kill whatever still runs in these directories, then repair the old data directory, and only then remove
            // them.
            for dir in &dirs {
                // `dir` is passed as both the data directory and the state directory, so that the processes are
                // identified by this directory, not by the new agent's record of its server.
                let killer = TreeKiller::for_server("pg_upgrade", &instance.config().node_name, dir, dir);
                killer.kill(KILL_TIMEOUT).map_err(|failed| PgError::Unusable {
                    path: dir.clone(),
                    why: failed.to_string(),
                })?;
            }
            instance.pg_upgrade().recover_old_data_dir(&successor)?;
            for dir in dirs.iter().filter(|dir| dir.exists()) {
                instance
                    .tablespaces()
                    .remove_tablespaces_of(dir, successor.major)?;
                remove_tree(dir)?;
            }
            instance.tablespaces().remove_tablespaces_of_copy()
        });
        task.await.map_err(|error| PgError::Process {
            action: "remove leftover upgrade files".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Removes the files of an aborted upgrade. If the old data directory shared files with the new server, it is
    /// unusable and is set aside.
    pub async fn discard_successor(self, successor: &Successor) -> Result<(), PgError> {
        self.clear_successor(successor).await?;
        self.instance
            .tablespaces()
            .remove_tablespaces_of(&successor.data_dir, successor.major)?;
        if self.config.data_dir.join(SHARED_CONTROL_FILE).exists() {
            let why = format!(
                "PostgreSQL {} has modified files that pg_upgrade linked or moved from this data directory",
                successor.major
            );
            let dir = self.instance.data_directory().set_data_aside(&why)?;
            tracing::info!(place = %dir.display(), why, "the old data directory was set aside; this node will be reinitialized");
        }
        Ok(())
    }

    /// Restores the old control file after an unfinished `pg_upgrade`. While it has the name that `pg_upgrade` gave it,
    /// the new server has never started on shared files.
    ///
    /// If `--swap` has moved files, the old data directory is incomplete and is set aside instead. The node then counts
    /// as having an empty disk, and another one takes over.
    fn recover_old_data_dir(self, successor: &Successor) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let (control, renamed_control) = (
            data_dir.join("global/pg_control"),
            data_dir.join(RENAMED_CONTROL_FILE),
        );
        let swap_marker = data_dir.join(SWAP_MARKER);
        if renamed_control.exists() && !control.exists() {
            if swap_marker.exists() {
                return self.set_aside_after_swap(successor);
            }
            // `pg_upgrade` had only renamed the control file.
            rename(&renamed_control, &control)?;
        }
        durable_file::remove(&swap_marker)
    }

    /// Sets the old data directory aside together with the files that an unfinished `pg_upgrade --swap` has moved out
    /// of it.
    fn set_aside_after_swap(self, successor: &Successor) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let partial_dir = [successor.converting_dir(), successor.converted_dir()];
        if let Some(partial_dir) = partial_dir.iter().find(|partial_dir| partial_dir.exists()) {
            rename(partial_dir, &data_dir.join(MOVED_FILES_DIR))?;
        }
        self.instance
            .tablespaces()
            .set_aside_tablespaces_of(successor.major, &format!(".{MOVED_FILES_DIR}"))?;
        let why = format!(
            "pg_upgrade --swap did not finish; the moved files are in {MOVED_FILES_DIR}, and in \
                     tablespace directories with that suffix"
        );
        let dir = self.instance.data_directory().set_data_aside(&why)?;
        tracing::warn!(place = %dir.display(), why, "the old data directory was set aside; a standby will take over");
        Ok(())
    }

    /// Collects the planner statistics, which `pg_upgrade` leaves to be done on the running new server.
    pub async fn analyze_successor(self, successor: &Successor, server: &LocalServer) -> Result<(), PgError> {
        let vacuumdb = Program::new("vacuumdb")
            .with_bin_dir(&successor.bin_dir)
            .arg(format!("--maintenance-db={}", server.conninfo("postgres")))
            .arg("--no-password")
            .env("PGCLIENTENCODING", NO_CONVERSION.to_owned())
            .arg("--all")
            .arg("--analyze-in-stages");
        self.instance.programs().run(vacuumdb, |_| false).await.map(drop)
    }

    /// Runs `pg_upgrade` from the data directory `old_dir` into `new_dir`, which is also its working directory.
    pub(super) async fn run_pg_upgrade(
        self,
        successor: &Successor,
        old_dir: &Path,
        new_dir: &Path,
        extra_arguments: &[&str],
    ) -> Result<(), PgError> {
        let jobs = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let config = self.config;
        let new_server_options = self.new_server_options()?;
        let mut program = Program::new("pg_upgrade")
            .with_bin_dir(&successor.bin_dir)
            .with_working_dir(new_dir)
            .env("PGCLIENTENCODING", NO_CONVERSION.to_owned())
            .arg("--old-bindir")
            .arg(self.instance.binaries().dir())
            .arg("--new-bindir")
            .arg(&successor.bin_dir)
            .arg("--old-datadir")
            .arg(old_dir)
            .arg("--new-datadir")
            .arg(new_dir)
            .arg(format!("--old-options={OLD_SERVER_OPTIONS}"))
            .arg(format!("--new-options={new_server_options}"))
            .arg(format!("--old-port={}", config.port))
            // The port is only a name here: both servers are reached through sockets in the working directory.
            // Flipping the lowest bit yields a number that differs from the old port.
            .arg(format!("--new-port={}", config.port ^ 1))
            .arg(format!("--username={}", config.superuser))
            .arg(format!("--jobs={jobs}"));
        if successor.transfer != TransferMode::Copy {
            program = program.arg(format!("--{}", successor.transfer.name()));
        }
        for argument in extra_arguments {
            program = program.arg(*argument);
        }
        let result = self.instance.programs().run(program, |_| false).await;
        result.map(drop).map_err(|error| explain_failure(error, new_dir))
    }

    /// Returns the options with which `pg_upgrade` starts the new server.
    fn new_server_options(self) -> Result<String, PgError> {
        // The new control file records these, and a server that starts in recovery cannot lower them.
        let limits = self.instance.data_directory().existing_control()?.limits;
        let limits = format!(
            "-c max_connections={} -c max_worker_processes={} -c max_locks_per_transaction={}",
            limits.max_connections, limits.max_worker_processes, limits.max_locks_per_transaction
        );
        // From version 17, pg_upgrade migrates logical slots, and refuses a new server that could not hold them.
        Ok(match self.instance.version_num() >= 170_000 {
            true => format!("{limits} -c wal_level=logical -c max_replication_slots={MAX_SLOTS}"),
            false => limits,
        })
    }
}

/// Adds advice, and the details from the report files in `new_dir`, to a failure of `pg_upgrade`.
fn explain_failure(mut error: PgError, new_dir: &Path) -> PgError {
    if let PgError::Program { advice, output, .. } = &mut error {
        *advice = if output.contains(UNSUPPORTED_TRANSFER_MESSAGE) {
            "the file system does not support this transfer mode; run \"pgctl upgrade \
             abort\", then start again with --pg-upgrade=copy"
        } else {
            "fix the reported problem in the old cluster; nothing was changed"
        };
        *output = super::failure_report::describe(new_dir, output.as_str());
    }
    error
}

/// Renames a file or directory durably.
fn rename(from: &Path, to: &Path) -> Result<(), PgError> {
    os_account::managed::rename(from, to).map_err(PgError::file("rename", from))?;
    durable_file::sync_parent(to)
}

//! Converts this server's data directory to another major version with `pg_upgrade`.
//!
//! The new directory is built next to its final path. Its name records the progress, so that an agent can resume after
//! a crash.

use crate::data_directory::aside::remove_tree;
use crate::processes::program::Program;
use crate::{Instance, PgError, TreeKiller, data_directory::durable_file};
use agent_core::cluster::Transfer;
use agent_core::pg::ControlState;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DOING: &str = "read the locales and encodings of the databases";
const WITHIN: Duration = Duration::from_secs(10);
/// How long a server that has shut down may take to exit.
const ENDED_WITHIN: Duration = Duration::from_secs(30);
/// The first major version whose `initdb` has `--locale-provider`.
const PROVIDERS: u32 = 15;
/// The first major version whose `initdb` enables data checksums by default.
const CHECKSUMS_BY_THEMSELVES: u32 = 18;
/// `pg_upgrade` renames the old control file to this before the two versions share files.
const OUT_OF_THE_WAY: &str = "global/pg_control.old";
const SHARED: &str = "global/pg_control.shared-with-the-new-version";
/// A marker in the old data directory during `pg_upgrade --swap`, which starts moving files once it has renamed the
/// control file.
const MOVES: &str = "pgctl-upgrade-moves-files";
/// The subdirectory of the old data directory that keeps the moved files of an unfinished swap. They may be the only
/// complete copy.
const MOVED: &str = "moved-by-pg_upgrade";
/// A script that `pg_upgrade` writes to its working directory.
const EXTENSIONS: &str = "update_extensions.sql";
const REMOVES_THE_OLD_DATA: &str = "delete_old_cluster.sh";
/// Part of the message with which `pg_upgrade` reports that the file system can neither link nor clone files.
const NOT_ON_THIS_DISK: &str = "between old and new data directories";
/// More than a server has in practice. The control file does not record this setting.
const MAX_SLOTS: u32 = 4096;
/// The maximum number of lines quoted from each of `pg_upgrade`'s report files.
const FOUND: usize = 5;
/// `pg_upgrade` starts the old server with its normal configuration. It must then neither archive nor wait for
/// standbys.
const OLD_OPTIONS: &str = "-c archive_mode=off -c synchronous_standby_names=''";

/// The target of a conversion: the new version's binaries and directories.
#[derive(Debug, Clone)]
pub struct Successor {
    pub major: u32,
    /// The directory of the new version's binaries.
    pub programs: PathBuf,
    /// The final path of the new data directory.
    pub data_dir: PathBuf,
    /// The state directory of the new server's agent.
    pub state_dir: PathBuf,
    pub transfer: Transfer,
}

/// The progress of a conversion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Nothing,
    /// `initdb` has run, so `pg_upgrade --check` is possible.
    Empty,
    /// `pg_upgrade` has finished.
    Whole,
    /// The directory is at its final path.
    InPlace,
}

impl Successor {
    pub(crate) fn stage(&self, ending: &str) -> PathBuf {
        let mut name = self.data_dir.file_name().unwrap_or_default().to_owned();
        name.push(ending);
        self.data_dir.with_file_name(name)
    }

    fn making(&self) -> PathBuf {
        self.stage(".making")
    }

    /// Returns the path of the copy of this server that is recovered to a fixed LSN.
    pub(crate) fn copy(&self) -> PathBuf {
        self.stage(".copy")
    }

    fn empty(&self) -> PathBuf {
        self.stage(".empty")
    }

    fn at_work(&self) -> PathBuf {
        self.stage(".converting")
    }

    fn whole(&self) -> PathBuf {
        self.stage(".whole")
    }

    /// Returns whether a conversion has started and its result is not installed yet.
    #[must_use]
    pub fn is_begun(&self) -> bool {
        self.at_work().exists() || self.whole().exists() || self.copy().exists()
    }

    #[must_use]
    pub fn progress(&self) -> Progress {
        let there = |path: &Path| path.join("PG_VERSION").exists();
        match () {
            () if there(&self.data_dir) => Progress::InPlace,
            () if there(&self.whole()) => Progress::Whole,
            () if there(&self.empty()) => Progress::Empty,
            () => Progress::Nothing,
        }
    }
}

impl Instance {
    /// Initializes an empty data directory of the new version that is compatible with this server, which must be
    /// running.
    pub async fn begin_successor(&self, successor: &Successor) -> Result<(), PgError> {
        self.clear_successor(successor).await?;
        let place = successor.making();
        let mut initdb = Program::new("initdb")
            .of(&successor.programs)
            .arg("--pgdata")
            .arg(&place)
            .arg(format!("--username={}", self.config().superuser))
            // Only `pg_upgrade` connects with this, through a private socket directory. This server's entries replace
            // it afterward.
            .arg("--auth=trust");
        for argument in self.like_this_server(successor.major).await? {
            initdb = initdb.arg(argument);
        }
        self.run(initdb, |_| false).await?;
        let (instance, empty) = (self.clone(), successor.empty());
        let placing = tokio::task::spawn_blocking(move || {
            instance.place_wal(&place)?;
            rename(&place, &empty)
        });
        placing.await.map_err(|error| PgError::Process {
            action: "set up the WAL directory of the new data directory".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Returns the `initdb` options that match this server's encoding, locale, checksums and segment size, as
    /// `pg_upgrade` requires.
    pub async fn like_this_server(&self, major: u32) -> Result<Vec<String>, PgError> {
        let session = self.session(&[], WITHIN).await?;
        // The name of the locale column differs between versions.
        let sql = "SELECT pg_encoding_to_char(encoding), datcollate, datctype, to_jsonb(d) ->> 'datlocprovider', \
                   coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale') \
                   FROM pg_database d WHERE datname = 'template0'";
        let rows = session.rows(DOING, sql, WITHIN).await?;
        let mut row = rows.into_iter().next().unwrap_or_default().into_iter();
        let mut next = || row.next().flatten();
        let (encoding, collate, ctype, provider, locale) = (next(), next(), next(), next(), next());
        let mut options: Vec<String> = [
            ("encoding", encoding),
            ("lc-collate", collate),
            ("lc-ctype", ctype),
        ]
        .into_iter()
        .filter_map(|(name, value)| Some(format!("--{name}={}", value?)))
        .collect();
        if major >= PROVIDERS {
            let (provider, option) = match provider.as_deref() {
                Some("i") => ("icu", "icu-locale"),
                Some("b") => ("builtin", "builtin-locale"),
                _ => ("libc", ""),
            };
            options.push(format!("--locale-provider={provider}"));
            options.extend(
                locale
                    .filter(|_| !option.is_empty())
                    .map(|locale| format!("--{option}={locale}")),
            );
        }
        let control = self.existing_control()?;
        match control.file.checksums {
            true => options.push("--data-checksums".to_owned()),
            false if major >= CHECKSUMS_BY_THEMSELVES => options.push("--no-data-checksums".to_owned()),
            false => {}
        }
        options.push(format!("--wal-segsize={}", control.segment_size >> 20));
        Ok(options)
    }

    /// Runs `pg_upgrade --check` while this server keeps running.
    ///
    /// # Errors
    ///
    /// Returns [`PgError::Program`] with the problems that it found.
    pub async fn check_successor(&self, successor: &Successor) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        self.pg_upgrade(successor, data_dir, &successor.empty(), &["--check"])
            .await
    }

    /// Converts the copy of this server's data, while this server keeps running.
    pub async fn convert_copy(&self, successor: &Successor) -> Result<(), PgError> {
        let place = successor.at_work();
        rename(&successor.empty(), &place)?;
        self.pg_upgrade(successor, &successor.copy(), &place, &[]).await?;
        self.settle_converted_tablespaces(&place, successor.major)?;
        self.finish_conversion(successor)?;
        // The copy is no longer needed.
        self.remove_tablespaces_of_copy()?;
        remove_tree(&successor.copy())
    }

    fn finish_conversion(&self, successor: &Successor) -> Result<(), PgError> {
        let place = successor.at_work();
        self.hand_configuration_on(&place)?;
        durable_file::remove(&place.join(REMOVES_THE_OLD_DATA))?;
        rename(&place, &successor.whole())
    }

    /// Converts this server's data directory with `pg_upgrade`. The server must have been shut down cleanly.
    ///
    /// # Errors
    ///
    /// After a failure, this server's data directory is unchanged, or set aside if files were already moved.
    pub async fn convert(&self, successor: &Successor) -> Result<(), PgError> {
        self.wait_exit(ENDED_WITHIN).await?;
        let claim = self.claim("upgrade the database", "pg_upgrade")?;
        let state = self.existing_control()?.file.state;
        if state != ControlState::ShutDown {
            return Err(PgError::Unusable {
                path: self.config().data_dir.clone(),
                why: "the server was not shut down cleanly and must be started again first".to_owned(),
            });
        }
        let data_dir = &self.config().data_dir;
        // A postmaster that is killed after its shutdown checkpoint leaves this file. pg_upgrade would then test the
        // server through libpq's default socket directory, and fail.
        durable_file::remove(&data_dir.join("postmaster.pid"))?;
        let place = successor.at_work();
        rename(&successor.empty(), &place)?;
        if successor.transfer == Transfer::Swap {
            durable_file::replace(&data_dir.join(MOVES), "", 0o600)?;
        }
        let done = self.pg_upgrade(successor, data_dir, &place, &[]).await;
        if let Err(error) = done {
            // `pg_upgrade` may have been killed while it was running this server.
            self.end_remains()?;
            drop(claim);
            self.take_files_back(successor)?;
            return Err(error);
        }
        self.finish_conversion(successor)
    }

    /// Moves the converted directory to its final path. From then on this server must not start on shared files, so its
    /// control file is renamed permanently.
    pub fn hand_over_to(&self, successor: &Successor) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        let control = data_dir.join(OUT_OF_THE_WAY);
        if control.exists() {
            rename(&control, &data_dir.join(SHARED))?;
        }
        rename(&successor.whole(), &successor.data_dir)
    }

    /// Removes the leftovers of an attempt, and makes this server's data directory usable again if possible.
    ///
    /// # Errors
    ///
    /// Fails if processes that an earlier agent started do not exit, or on an I/O error.
    pub async fn clear_successor(&self, successor: &Successor) -> Result<(), PgError> {
        let (instance, successor) = (self.clone(), successor.clone());
        let clearing = tokio::task::spawn_blocking(move || {
            let places = [
                successor.making(),
                successor.empty(),
                successor.at_work(),
                successor.whole(),
                successor.copy(),
            ];
            let places: Vec<PathBuf> = places.into_iter().filter(|place| place.exists()).collect();
            for place in &places {
                // Identify the processes by this directory, not by the new agent's record of its server.
                let killer = TreeKiller::of("pg_upgrade", &instance.config().node_name, place, place);
                killer.kill(WITHIN).map_err(|failed| PgError::Unusable {
                    path: place.clone(),
                    why: failed.to_string(),
                })?;
            }
            instance.take_files_back(&successor)?;
            for place in places.iter().filter(|place| place.exists()) {
                instance.remove_tablespaces_of(place, successor.major)?;
                remove_tree(place)?;
            }
            instance.remove_tablespaces_of_copy()
        });
        clearing.await.map_err(|error| PgError::Process {
            action: "remove leftover upgrade files".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Removes the files of an aborted upgrade. If the old data directory shared files with the new server, it is
    /// unusable and is set aside.
    pub async fn give_successor_up(&self, successor: &Successor) -> Result<(), PgError> {
        self.clear_successor(successor).await?;
        self.remove_tablespaces_of(&successor.data_dir, successor.major)?;
        if self.config().data_dir.join(SHARED).exists() {
            let why = format!(
                "PostgreSQL {} has modified files that pg_upgrade linked or moved from this data directory",
                successor.major
            );
            let place = self.set_data_aside(&why)?;
            tracing::info!(place = %place.display(), why, "the old data directory was set aside; this node will be reinitialized");
        }
        Ok(())
    }

    /// Restores the old control file after an unfinished `pg_upgrade`. While it has the name that `pg_upgrade` gave it,
    /// the new server has never started on shared files.
    ///
    /// If `--swap` has moved files, the old data directory is incomplete and is set aside instead. The node then counts
    /// as having an empty disk, and another one takes over.
    fn take_files_back(&self, successor: &Successor) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        let (control, aside) = (data_dir.join("global/pg_control"), data_dir.join(OUT_OF_THE_WAY));
        let moves = data_dir.join(MOVES);
        match aside.exists() && !control.exists() {
            true if moves.exists() => {
                let made = [successor.at_work(), successor.whole()];
                if let Some(made) = made.iter().find(|made| made.exists()) {
                    rename(made, &data_dir.join(MOVED))?;
                }
                self.keep_tablespaces_of(successor.major, &format!(".{MOVED}"))?;
                let why = format!(
                    "pg_upgrade --swap did not finish; the moved files are in {MOVED}, and in \
                     tablespace directories with that suffix"
                );
                let place = self.set_data_aside(&why)?;
                tracing::warn!(place = %place.display(), why, "the old data directory was set aside; a standby will take over");
                return Ok(());
            }
            true => rename(&aside, &control)?,
            false => {}
        }
        durable_file::remove(&moves)
    }

    /// Updates the extensions and analyzes the databases, which `pg_upgrade` leaves to be done on the running new
    /// server.
    pub async fn finish_successor(&self, successor: &Successor, port: u16) -> Result<(), PgError> {
        let reaches = |program: Program| {
            program
                .of(&successor.programs)
                .arg(format!("--host={}", self.config().socket_dir.display()))
                .arg(format!("--port={port}"))
                .arg(format!("--username={}", self.config().superuser))
                .arg("--no-password")
                // This name is exempt from the event triggers that freeze the schema.
                .env("PGAPPNAME", "pgctl-upgrade".to_owned())
        };
        let extensions = successor.data_dir.join(EXTENSIONS);
        if extensions.exists() {
            let psql = reaches(Program::new("psql"))
                .arg("--no-psqlrc")
                .arg("--dbname=template1");
            self.run(psql.arg("--file").arg(&extensions), |_| false).await?;
            durable_file::remove(&extensions)?;
        }
        let vacuumdb = reaches(Program::new("vacuumdb"))
            .arg("--all")
            .arg("--analyze-in-stages");
        self.run(vacuumdb, |_| false).await.map(drop)
    }

    async fn pg_upgrade(
        &self,
        successor: &Successor,
        old: &Path,
        place: &Path,
        more: &[&str],
    ) -> Result<(), PgError> {
        let jobs = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let config = self.config();
        // The new control file records these, and a server that starts in recovery cannot lower them.
        let limits = self.existing_control()?.limits;
        let limits = format!(
            "-c max_connections={} -c max_worker_processes={} -c max_locks_per_transaction={}",
            limits.max_connections, limits.max_worker_processes, limits.max_locks_per_transaction
        );
        // From version 17, pg_upgrade migrates logical slots, and refuses a new server that could not hold them.
        let limits = match self.version_num() >= 170_000 {
            true => format!("{limits} -c wal_level=logical -c max_replication_slots={MAX_SLOTS}"),
            false => limits,
        };
        let mut program = Program::new("pg_upgrade")
            .of(&successor.programs)
            .within(place)
            .arg("--old-bindir")
            .arg(self.binaries().dir())
            .arg("--new-bindir")
            .arg(&successor.programs)
            .arg("--old-datadir")
            .arg(old)
            .arg("--new-datadir")
            .arg(place)
            .arg(format!("--old-options={OLD_OPTIONS}"))
            .arg(format!("--new-options={limits}"))
            .arg(format!("--old-port={}", config.port))
            // The port is only a name here: both servers are reached through sockets in the working directory.
            .arg(format!("--new-port={}", config.port ^ 1))
            .arg(format!("--username={}", config.superuser))
            .arg(format!("--jobs={jobs}"));
        if successor.transfer != Transfer::Copy {
            program = program.arg(format!("--{}", successor.transfer.name()));
        }
        for argument in more {
            program = program.arg(*argument);
        }
        match self.run(program, |_| false).await {
            Ok(_) => Ok(()),
            Err(PgError::Program {
                program,
                status,
                said,
                log,
                ..
            }) => Err(PgError::Program {
                program,
                status,
                advice: match said.contains(NOT_ON_THIS_DISK) {
                    true => {
                        "the file system does not support this transfer mode; run \"pgctl upgrade \
                         abort\", then start again with --pg-upgrade=copy"
                    }
                    false => "fix the reported problem in the old cluster; nothing was changed",
                },
                said: format!("{said}{}", lists(place)),
                log,
            }),
            Err(error) => Err(error),
        }
    }
}

/// Collects the details of a failure from the files that `pg_upgrade` has written.
fn lists(place: &Path) -> String {
    let entries = |folder: PathBuf| {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.path())
    };
    // Each run has a directory named after its start time.
    let Some(newest) = entries(place.join("pg_upgrade_output.d")).max() else {
        return String::new();
    };
    let mut told = String::new();
    // A failure to restore the schema is explained only in the log of that database.
    for log in entries(newest.join("log")) {
        let text = os_account::read_log(&log, 0).unwrap_or_default();
        let errors = text.lines().filter(|line| {
            line.starts_with("pg_restore: error:") || line.starts_with("pg_restore: from TOC")
        });
        for line in errors.take(FOUND) {
            told.push_str(" | ");
            told.push_str(line.trim());
        }
    }
    for list in entries(newest).filter(|path| path.extension().is_some_and(|ending| ending == "txt")) {
        let text = os_account::read_log(&list, 0).unwrap_or_default();
        for line in text.lines().filter(|line| !line.trim().is_empty()).take(FOUND) {
            told.push_str(" | ");
            told.push_str(line.trim());
        }
    }
    told
}

fn rename(from: &Path, to: &Path) -> Result<(), PgError> {
    os_account::managed::rename(from, to).map_err(PgError::file("rename", from))?;
    durable_file::sync_parent(to)
}

//! The data directory of another major version, made out of this server's by `pg_upgrade`.
//!
//! It is made beside the place where its server will look for it, under names that say how far it has come: whoever comes after an agent
//! that has died goes by those.

use crate::data_directory::aside::remove_tree;
use crate::processes::program::Program;
use crate::{Instance, PgError, TreeKiller, data_directory::durable_file};
use agent_core::cluster::Transfer;
use agent_core::pg::ControlState;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DOING: &str = "read the locales and encodings of the databases";
const WITHIN: Duration = Duration::from_secs(10);
/// How long a server that has shut down may take to be gone.
const ENDED_WITHIN: Duration = Duration::from_secs(30);
/// From this version on `initdb` knows who sorts.
const PROVIDERS: u32 = 15;
/// From this version on `initdb` makes checksums unless it is told not to.
const CHECKSUMS_BY_THEMSELVES: u32 = 18;
/// `pg_upgrade` puts the old control file out of the way before both servers share files.
const OUT_OF_THE_WAY: &str = "global/pg_control.old";
const SHARED: &str = "global/pg_control.shared-with-the-new-version";
/// Lies in the old data directory while `pg_upgrade` moves files out of it, which it does when the control file is out of the way.
const MOVES: &str = "pgctl-upgrade-moves-files";
/// Where the moved files are kept, in the old data directory, if that did not come to its end: another copy may not be whole.
const MOVED: &str = "moved-by-pg_upgrade";
/// Written by `pg_upgrade` where it runs.
const EXTENSIONS: &str = "update_extensions.sql";
const REMOVES_THE_OLD_DATA: &str = "delete_old_cluster.sh";
/// So it says that files can be neither linked nor cloned where the data directories lie.
const NOT_ON_THIS_DISK: &str = "between old and new data directories";
/// More than a server has in practice. The control file does not record this setting.
const MAX_SLOTS: u32 = 4096;
/// How much of what it found is told, lines for each list.
const FOUND: usize = 5;
/// The old server is started by `pg_upgrade` as it is configured, and must archive nothing then, nor wait for standbys.
const OLD_OPTIONS: &str = "-c archive_mode=off -c synchronous_standby_names=''";

/// What is made, and where.
#[derive(Debug, Clone)]
pub struct Successor {
    pub major: u32,
    /// The new version's.
    pub programs: PathBuf,
    /// Where its server looks for it.
    pub data_dir: PathBuf,
    /// Where the new server's agent keeps its own files.
    pub state_dir: PathBuf,
    pub transfer: Transfer,
}

/// How far a successor has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Nothing,
    /// It is empty, and `pg_upgrade --check` may look at it.
    Empty,
    /// It has everything.
    Whole,
    /// It is where its server looks for it.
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

    /// Of this server's data, as they were at one point of its WAL.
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

    /// Whether `pg_upgrade` has begun, and what it made is not in its place.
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
    /// Makes an empty data directory of the new version, such that `pg_upgrade` takes it. This server has to be up.
    ///
    /// # Errors
    /// When the server does not answer, or `initdb` fails.
    pub async fn begin_successor(&self, successor: &Successor) -> Result<(), PgError> {
        self.clear_successor(successor).await?;
        let place = successor.making();
        let mut initdb = Program::new("initdb")
            .of(&successor.programs)
            .arg("--pgdata")
            .arg(&place)
            .arg(format!("--username={}", self.config().superuser))
            // Only `pg_upgrade` connects to it like that, in a folder of its own; then this server's rules take the place of these.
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

    /// Options of `initdb` by which a database cluster is like this one: `pg_upgrade` refuses others.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn like_this_server(&self, major: u32) -> Result<Vec<String>, PgError> {
        let session = self.session(&[], WITHIN).await?;
        // The name of the last column differs from version to version.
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

    /// Whether `pg_upgrade` would take both as they are; this server goes on serving.
    ///
    /// # Errors
    /// [`PgError::Program`] with what it found in its way.
    pub async fn check_successor(&self, successor: &Successor) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        self.pg_upgrade(successor, data_dir, &successor.empty(), &["--check"])
            .await
    }

    /// Makes the new data directory whole out of a copy of this server's data, which goes on serving.
    ///
    /// # Errors
    /// When it does not come off.
    pub async fn convert_copy(&self, successor: &Successor) -> Result<(), PgError> {
        let place = successor.at_work();
        rename(&successor.empty(), &place)?;
        self.pg_upgrade(successor, &successor.copy(), &place, &[]).await?;
        self.settle_converted_tablespaces(&place, successor.major)?;
        self.finish_conversion(successor)?;
        // Nothing else has links to its files, or needs them.
        self.remove_tablespaces_of_copy()?;
        remove_tree(&successor.copy())
    }

    fn finish_conversion(&self, successor: &Successor) -> Result<(), PgError> {
        let place = successor.at_work();
        self.hand_configuration_on(&place)?;
        durable_file::remove(&place.join(REMOVES_THE_OLD_DATA))?;
        rename(&place, &successor.whole())
    }

    /// Makes the new data directory whole. Takes as long as `pg_upgrade` does; this server has to be shut down cleanly.
    ///
    /// # Errors
    /// When it does not come off. This server's data are as they were then, or set aside if files were already moved.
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
            // It may have been killed while it had this server up.
            self.end_remains()?;
            drop(claim);
            self.take_files_back(successor)?;
            return Err(error);
        }
        self.finish_conversion(successor)
    }

    /// Puts the new data directory where its server looks for it. From then on this server must not start on files that both share.
    ///
    /// # Errors
    /// When files cannot be renamed.
    pub fn hand_over_to(&self, successor: &Successor) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        let control = data_dir.join(OUT_OF_THE_WAY);
        if control.exists() {
            rename(&control, &data_dir.join(SHARED))?;
        }
        rename(&successor.whole(), &successor.data_dir)
    }

    /// Removes what is left of an attempt, and has this server's files as they were.
    ///
    /// # Errors
    /// When what an earlier agent has started does not end, or files cannot be renamed or removed.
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
                // By what runs there, and not by what the new agent knows of its server.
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

    /// Removes all of a successor that was given up. Data that it has shared are set aside: nobody can start on them.
    ///
    /// # Errors
    /// When something cannot be removed or renamed.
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

    /// The new server has never started on shared files as long as the control file has the name that `pg_upgrade` gave it. Where files were
    /// moved instead, this server has lost them: its node is one whose disk was emptied, and another takes over.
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

    /// What `pg_upgrade` leaves to be done once the new server serves: newer versions of extensions, and statistics.
    ///
    /// # Errors
    /// When a program fails.
    pub async fn finish_successor(&self, successor: &Successor, port: u16) -> Result<(), PgError> {
        let reaches = |program: Program| {
            program
                .of(&successor.programs)
                .arg(format!("--host={}", self.config().socket_dir.display()))
                .arg(format!("--port={port}"))
                .arg(format!("--username={}", self.config().superuser))
                .arg("--no-password")
                // The guard of the schema lets it through.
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
            // No server listens there: both are reached in the folder where the program runs.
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

/// What `pg_upgrade` has found, which it writes into files.
fn lists(place: &Path) -> String {
    let entries = |folder: PathBuf| {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.path())
    };
    // One folder for each run, named after its time.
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

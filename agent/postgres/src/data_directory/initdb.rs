//! Making a new database cluster.

use crate::data_directory::data_dir::Condition;
use crate::processes::program::Program;
use crate::{Instance, PgError, data_directory::durable_file, data_directory::rewind};
use agent_core::pg::SystemId;
use std::path::{Path, PathBuf};

/// The ending of a data directory in the making. Nothing of value ever lies under that name: what is found there is
/// left of an attempt that did not end, and is removed.
pub(crate) const UNFINISHED: &str = ".pgctl-new";
/// The locale that sorts the same on every machine and knows all of Unicode, and the one that is everywhere.
const LOCALES: [&str; 2] = ["C.UTF-8", "C"];

impl Instance {
    /// Makes a new database cluster with data checksums, SCRAM and UTF-8. It takes its place only when it is complete and
    /// on disk, so that a crash leaves no half of one.
    ///
    /// # Errors
    /// If the data directory is not empty, a server or another job uses it, or `initdb` fails.
    pub async fn initdb(&self) -> Result<SystemId, PgError> {
        let result = self.initdb_unnoted().await;
        self.note(result)
    }

    async fn initdb_unnoted(&self) -> Result<SystemId, PgError> {
        let _claim = self.claim("initialize the data directory", "initdb")?;
        self.require_absent()?;
        let mut locales = LOCALES.into_iter();
        loop {
            let Some(locale) = locales.next() else {
                return Err(PgError::Setting {
                    name: "locale".to_owned(),
                    why: format!("none of these locales is installed: {}", LOCALES.join(", ")),
                });
            };
            let place = self.unfinished_place()?;
            let program = Program::new("initdb")
                .arg("--pgdata")
                .arg(&place)
                .arg(format!("--username={}", self.config().superuser))
                .arg("--data-checksums")
                .arg("--encoding=UTF8")
                .arg(format!("--locale={locale}"))
                .arg("--auth-local=peer")
                .arg("--auth-host=scram-sha-256");
            let like_the_old = self
                .old_server()
                .map(|old| old.initdb.as_slice())
                .unwrap_or_default();
            let options = &self.config().initdb_options;
            let program = like_the_old.iter().chain(options).fold(program, Program::arg);
            match self.run(program, |_| false).await {
                Ok(_) => {
                    // So that its control file has the operator's limits instead of the defaults.
                    self.record_limits(&place, &self.config().parameters).await?;
                    self.finish(&place)?;
                }
                Err(PgError::Program { said, .. })
                    if said.contains("invalid locale") && said.contains(locale) =>
                {
                    continue;
                }
                Err(error) => return Err(error),
            }
            return Ok(self.existing_control()?.file.system_id);
        }
    }

    /// That there is nothing in the way of a new data directory.
    pub(crate) fn require_absent(&self) -> Result<(), PgError> {
        match self.condition() {
            Condition::Absent => Ok(()),
            Condition::Usable | Condition::HalfRewound(_) | Condition::Unusable(_) => {
                Err(PgError::Unusable {
                    path: self.config().data_dir.clone(),
                    why: "the directory is not empty and will not be overwritten; move it away first"
                        .to_owned(),
                })
            }
        }
    }

    /// An empty folder for the server's user beside the data directory.
    pub(crate) fn unfinished_place(&self) -> Result<PathBuf, PgError> {
        let place = self.config().beside(UNFINISHED);
        self.check_movable()?;
        self.finish_setting_aside()?;
        self.finish_deletion()?;
        self.remove_unfinished_tablespaces(&place)?;
        match os_account::managed::remove_dir_all(&place) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(PgError::file("remove", &place)(error));
            }
            _ => {}
        }
        if let Some(parent) = place.parent() {
            os_account::managed::create_parents(&place).map_err(PgError::file("create", parent))?;
        }
        if let Some(why) = crate::data_directory::data_dir::blocked_way(&place, self.account()) {
            return Err(PgError::Unusable { path: place, why });
        }
        durable_file::ensure_dir(&place, 0o700)?;
        Ok(place)
    }

    /// Gives a complete data directory its name. An empty folder of that name is replaced.
    pub(crate) fn finish(&self, place: &Path) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        self.place_wal(place)?;
        let left = self.settle_tablespaces(place)?;
        os_account::managed::rename(place, data_dir).map_err(PgError::file("install", data_dir))?;
        durable_file::sync_parent(data_dir)?;
        for folder in left {
            if let Err(error) = os_account::managed::remove_dir_all(&folder) {
                tracing::warn!(folder = %folder.display(), %error, "could not remove an empty directory; the next base backup removes it");
            }
        }
        // Whatever was half changed under this name is gone.
        rewind::forget_unfinished(&self.config().state_dir)?;
        self.data_dir_replaced();
        self.discard_saved_node_files()
    }
}

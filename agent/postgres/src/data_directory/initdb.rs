//! Runs `initdb`, and provides the staging directory in which any new data directory is built, whether by `initdb`, a
//! copy or a restore. The staging directory is next to the data directory and is renamed into place when complete.

use crate::data_directory::data_dir::{DataDirCondition, dangling_link};
use crate::processes::program::Program;
use crate::{DataDirectory, PgError, data_directory::durable_file, data_directory::rewind};
use pg_formats::SystemId;
use std::path::{Path, PathBuf};

/// The suffix of a data directory that is being built. It never holds the only copy of anything, so a leftover of an
/// interrupted attempt may be removed.
pub(crate) const STAGING_SUFFIX: &str = ".pgctl-new";
/// The preferred locale, which sorts the same on every machine and supports Unicode, and a fallback that always exists.
const LOCALES: [&str; 2] = ["C.UTF-8", "C"];

impl DataDirectory<'_> {
    /// Initializes a database cluster with data checksums, SCRAM and UTF-8. It becomes the data directory only when it
    /// is complete and durable, so a crash leaves no partial one.
    ///
    /// # Errors
    ///
    /// Fails if the data directory is not empty, if a server or job is using it, or if `initdb` fails.
    pub async fn initdb(self) -> Result<SystemId, PgError> {
        let result = self.initdb_inner().await;
        self.record_result(result)
    }

    async fn initdb_inner(self) -> Result<SystemId, PgError> {
        let _claim = self.claim("initialize the data directory", agent_core::view::INITDB_JOB)?;
        self.require_absent()?;
        for locale in LOCALES {
            let staging_dir = self.create_staging_dir()?;
            let program = self.initdb_program(&staging_dir, locale);
            match self.instance.programs().run(program, |_| false).await {
                Ok(_) => {}
                Err(error) if rejects_locale(&error, locale) => continue,
                Err(error) => return Err(error),
            }
            // Record the operator's limits in the control file instead of the defaults.
            self.instance
                .config_files()
                .record_limits(&staging_dir, &self.config.parameters)
                .await?;
            self.install_data_dir(&staging_dir)?;
            return Ok(self.existing_control()?.file.system_id);
        }
        Err(PgError::Setting {
            name: "locale".to_owned(),
            why: format!("none of these locales is installed: {}", LOCALES.join(", ")),
        })
    }

    /// Returns the command that initializes `staging_dir`.
    fn initdb_program(self, staging_dir: &Path, locale: &str) -> Program {
        let program = Program::new("initdb")
            .arg("--pgdata")
            .arg(staging_dir)
            .arg(format!("--username={}", self.config.superuser))
            .arg("--data-checksums")
            .arg("--encoding=UTF8")
            .arg(format!("--locale={locale}"))
            .arg("--auth-local=peer")
            .arg("--auth-host=scram-sha-256");
        // The new cluster of a major upgrade is initialized with options that match the old cluster.
        let old_server_options = self
            .instance
            .old_server()
            .map(|old| old.initdb.as_slice())
            .unwrap_or_default();
        let options = old_server_options.iter().chain(&self.config.initdb_options);
        options.fold(program, Program::arg)
    }

    /// Fails unless the data directory is missing or empty.
    pub(crate) fn require_absent(self) -> Result<(), PgError> {
        match self.instance.observer().condition() {
            DataDirCondition::Absent => Ok(()),
            DataDirCondition::Usable | DataDirCondition::HalfRewound(_) | DataDirCondition::Unusable(_) => {
                Err(PgError::Unusable {
                    path: self.config.data_dir.clone(),
                    why: "the directory is not empty and will not be overwritten; move it away first"
                        .to_owned(),
                })
            }
        }
    }

    /// Creates an empty staging directory next to the data directory, owned by the server's user.
    pub(crate) fn create_staging_dir(self) -> Result<PathBuf, PgError> {
        let staging_dir = self.config.sibling_path(STAGING_SUFFIX);
        self.check_movable()?;
        // Complete or remove whatever an interrupted earlier operation has left behind.
        self.instance.tablespaces().finish_setting_aside()?;
        self.finish_deletion()?;
        self.instance
            .tablespaces()
            .remove_unfinished_tablespaces(&staging_dir)?;
        match os_account::managed::remove_dir_all(&staging_dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(PgError::file("remove", &staging_dir)(error));
            }
            _ => {}
        }
        // A new disk lacks the target of a link. The server's user may control that link, so root must not create it.
        if let Some(target) = dangling_link(&self.config.data_dir).map(mounts::resolve_links) {
            os_account::create_dir_all(&target).map_err(PgError::file("create", &target))?;
        }
        if let Some(parent) = staging_dir.parent() {
            os_account::managed::create_parents(&staging_dir).map_err(PgError::file("create", parent))?;
        }
        if let Some(why) =
            crate::data_directory::data_dir::inaccessible_ancestor(&staging_dir, self.instance.account())
        {
            return Err(PgError::Unusable {
                path: staging_dir,
                why,
            });
        }
        durable_file::ensure_dir(&staging_dir, 0o700)?;
        Ok(staging_dir)
    }

    /// Renames a complete staging directory to the data directory, replacing an empty directory of that name.
    pub(crate) fn install_data_dir(self, staging_dir: &Path) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        self.instance.wal_files().relocate_wal(staging_dir)?;
        let leftover_dirs = self.instance.tablespaces().install_tablespaces(staging_dir)?;
        os_account::managed::rename(staging_dir, data_dir).map_err(PgError::file("install", data_dir))?;
        durable_file::sync_parent(data_dir)?;
        for dir in leftover_dirs {
            if let Err(error) = os_account::managed::remove_dir_all(&dir) {
                tracing::warn!(folder = %dir.display(), %error, "could not remove an empty directory; the next base backup removes it");
            }
        }
        // The directory that a rewind may have left inconsistent no longer exists.
        rewind::clear_rewind_marker(&self.config.state_dir)?;
        self.data_dir_replaced();
        self.discard_saved_node_files()
    }
}

/// Returns whether `initdb` has failed because `locale` is not installed.
fn rejects_locale(error: &PgError, locale: &str) -> bool {
    matches!(error, PgError::Program { output, .. } if output.contains("invalid locale") && output.contains(locale))
}

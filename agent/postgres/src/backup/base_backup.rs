//! Creates this node's data directory from a base backup of another, running server.
//!
//! The copy is made in a staging directory. It resumes an interrupted copy or reuses an old data directory where
//! possible, and otherwise runs `pg_basebackup`.
//!
//! `DataCopy` is a small handle to the local PostgreSQL `instance` and to the `CopyAttempts`, through which earlier
//! failures affect the next attempt.

use crate::configuration::certificates::conninfo_pairs;
use crate::configuration::conf_text::write_conninfo;
use crate::data_directory::control_file;
use crate::data_directory::tablespaces::StagedFiles;
use crate::processes::program::Program;
use crate::{DataCopy, PgError, RemoteServers, data_directory::durable_file};
use agent_core::view::Upstream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// The last message of `pg_basebackup` if a page checksum is incorrect.
const CHECKSUM_FAILURE: &str = "checksum error occurred";
/// Only the owner may access configuration files.
const CONF_MODE: u32 = 0o600;
/// An interrupted copy is discarded after this many attempts to resume it have failed with an error other than a
/// connection failure.
const RESUME_TRIES: u32 = 3;

/// The outcome of earlier attempts to copy from a source.
#[derive(Default)]
pub(crate) struct CopyAttempts {
    /// A copy has failed on a page checksum, and none has succeeded since.
    found_damage: AtomicBool,
    /// How many attempts in a row have failed with an error that is likely to recur.
    recurring_failures: AtomicU32,
}

impl DataCopy<'_> {
    /// Whether a copy has failed on a page checksum, and none has succeeded since.
    #[must_use]
    pub fn copy_found_damage(self) -> bool {
        self.attempts.found_damage.load(Ordering::Relaxed)
    }

    /// Copies the database cluster that runs at `from`, with the WAL that the copy needs. The copy becomes the data
    /// directory only when it is complete and durable. `progress` receives the bytes copied and, once known, the total.
    ///
    /// # Errors
    ///
    /// Fails if the data directory is not empty (set it aside first), if a server or another job is using it, or if the
    /// copy fails. The next call resumes the copy.
    pub async fn base_backup(
        self,
        from: &Upstream,
        progress: impl Fn(u64, Option<u64>) + Send + Sync,
    ) -> Result<(), PgError> {
        let result = self.base_backup_inner(from, progress).await;
        // Keep the error for later observations of the server, or clear it on success.
        self.instance.data_directory().record_result(result)
    }

    async fn base_backup_inner(
        self,
        from: &Upstream,
        progress: impl Fn(u64, Option<u64>) + Send + Sync,
    ) -> Result<(), PgError> {
        // Lock out the server and other jobs. The first text is for error messages, and the second names the running
        // job.
        let _claim = self
            .instance
            .data_directory()
            .claim("take a base backup", "base backup")?;
        self.instance.data_directory().require_absent()?;
        let tablespaces = self.instance.remote_servers().source_tablespaces(from).await?;
        let copied = self.copy_by_best_method(from, &tablespaces, progress).await;
        // Remember what the outcome means for the next attempt.
        match &copied {
            Ok(_) => self.attempts.found_damage.store(false, Ordering::Relaxed),
            Err(PgError::DamagedPage { .. }) => self.attempts.found_damage.store(true, Ordering::Relaxed),
            // Discard the partial copy, because the agent may need the same volume.
            Err(error) if error.is_disk_full() => {
                // Both calls are made only because they empty the staging directories.
                self.instance.data_directory().create_staging_dir()?;
                self.prepare_tablespace_mappings(&tablespaces)?;
            }
            Err(error) if is_likely_to_recur(error) => {
                self.attempts.recurring_failures.fetch_add(1, Ordering::Relaxed);
            }
            Err(_) => {}
        }
        let dir = copied?;
        self.attempts.recurring_failures.store(0, Ordering::Relaxed);
        control_file::check_copy(&dir)?;
        // `outside` means that the source does not belong to this cluster, so pgctl does not manage its configuration
        // files.
        if from.outside {
            self.complete_configuration(&dir)?;
        }
        // A seeded source's recovery is its own.
        crate::data_directory::durable_file::remove(
            &dir.join(crate::configuration::conf::seed::RECOVERY_SIGNAL),
        )?;
        self.instance.data_directory().restore_node_files(&dir)?;
        self.instance.data_directory().install_data_dir(&dir)
    }

    /// Transfers only the differences if this node has much of the data. After `RESUME_TRIES` failures that are likely
    /// to recur, it copies everything instead. Returns the directory of the copy.
    async fn copy_by_best_method(
        self,
        from: &Upstream,
        tablespaces: &[String],
        progress: impl Fn(u64, Option<u64>) + Send + Sync,
    ) -> Result<PathBuf, PgError> {
        // Before version 15, only `pg_basebackup` may request the checkpoint at which a copy begins.
        let needs_checkpoint = self.instance.major() < 15
            && self
                .instance
                .remote_servers()
                .has_recent_mapped_tablespace(from)
                .await?;
        if needs_checkpoint || self.attempts.recurring_failures.load(Ordering::Relaxed) >= RESUME_TRIES {
            return self.full_copy(from, tablespaces, progress).await;
        }
        self.instance.data_directory().finish_deletion()?;
        // Prefer to resume an interrupted copy, then to reuse an old data directory, and only then copy everything.
        let previous = self.reusable_data().await;
        if let Some(dir) = self.interrupted_copy(tablespaces.to_vec()).await {
            self.resume_copy(from, &dir, previous, &progress).await?;
            return Ok(dir);
        }
        // Reusing old data works like resuming a copy that is still empty.
        if previous.is_some() {
            let dir = self.instance.data_directory().create_staging_dir()?;
            match self.resume_copy(from, &dir, previous, &progress).await {
                Err(error) if is_likely_to_recur(&error) => {
                    tracing::warn!(%error, "could not reuse the old data directory; copying everything");
                }
                result => return result.map(|()| dir),
            }
        }
        self.full_copy(from, tablespaces, progress).await
    }

    /// Runs `pg_basebackup` into an empty directory, and returns that directory.
    async fn full_copy(
        self,
        from: &Upstream,
        tablespaces: &[String],
        progress: impl Fn(u64, Option<u64>) + Send,
    ) -> Result<PathBuf, PgError> {
        self.attempts.recurring_failures.store(0, Ordering::Relaxed);
        let dir = self.instance.data_directory().create_staging_dir()?;
        let mapping_options = self.prepare_tablespace_mappings(tablespaces)?;
        let credentials = self.instance.credentials();
        let program = Program::new("pg_basebackup")
            .arg("--pgdata")
            .arg(&dir)
            .arg(format!(
                "--dbname={}",
                self.instance
                    .remote_servers()
                    .source_conninfo(from, &credentials.replication_user, None)?
            ))
            .arg("--wal-method=stream")
            .arg("--checkpoint=fast")
            .arg("--no-clean")
            .arg("--no-password")
            .arg("--progress")
            .env("PGPASSWORD", credentials.replication_password.expose().to_owned());
        let program = mapping_options.into_iter().fold(program, Program::arg);
        // The previous copy failed on a page checksum, and this attempt normally uses another source. Skip
        // verification, because even if that source is damaged too, a damaged standby is better than none.
        let program = match self.copy_found_damage() {
            true => program.arg("--no-verify-checksums"),
            false => program,
        };
        // The closure returns `true` for a progress line, which keeps that line out of the recorded output.
        let copied = self
            .instance
            .programs()
            .run(program, move |line| match parse_progress(line) {
                Some((done, total)) => {
                    progress(done, total);
                    true
                }
                None => false,
            })
            .await;
        if matches!(&copied, Err(PgError::Program { output: stderr, .. }) if stderr.contains(CHECKSUM_FAILURE))
        {
            self.attempts.found_damage.store(true, Ordering::Relaxed);
        }
        copied.map(|_| dir)
    }

    /// Creates missing configuration files. Debian keeps them outside the data directory, so a copy has none.
    fn complete_configuration(self, dir: &Path) -> Result<(), PgError> {
        for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
            let file = dir.join(name);
            if !file.exists() {
                let text = "# The source server keeps its configuration outside its data directory.\n";
                durable_file::replace(&file, text, CONF_MODE)?;
            }
        }
        Ok(())
    }

    /// Empties the directories for the source's `tablespaces`, and returns the options of `pg_basebackup` for them.
    fn prepare_tablespace_mappings(self, tablespaces: &[String]) -> Result<Vec<String>, PgError> {
        let mut mapping_options = Vec::new();
        for location in tablespaces {
            let dir = self
                .instance
                .tablespaces()
                .stage_tablespace(Path::new(location), StagedFiles::Discard)?;
            let escaped = |path: &str| path.replace('=', r"\=");
            mapping_options.push(format!(
                "--tablespace-mapping={}={}",
                escaped(location),
                escaped(&dir.display().to_string())
            ));
        }
        Ok(mapping_options)
    }
}

impl RemoteServers<'_> {
    /// Builds the connection string for a program that copies from `from`.
    pub(crate) fn source_conninfo(
        self,
        from: &Upstream,
        user: &str,
        dbname: Option<&str>,
    ) -> Result<String, PgError> {
        // A node without data may not have written its certificate files yet.
        self.instance.certificate_files().write_certificates()?;
        let port = from.port.to_string();
        let options = crate::configuration::login_block::bypass_options();
        let mut pairs = vec![
            ("host", from.host.as_str()),
            ("port", &port),
            ("user", user),
            ("application_name", "pgctl-copy"),
            ("connect_timeout", "5"),
            ("keepalives_idle", "5"),
            ("keepalives_interval", "2"),
            ("keepalives_count", "3"),
            ("tcp_user_timeout", "15000"),
            ("options", &options),
        ];
        pairs.extend(dbname.map(|dbname| ("dbname", dbname)));
        let extra_pairs = conninfo_pairs(self.config, &self.instance.credentials(), from);
        pairs.extend(
            extra_pairs
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str())),
        );
        Ok(write_conninfo(&pairs))
    }
}

/// Returns whether `error` is likely to recur on a retry, unlike an outage. That includes a connection that the server
/// `answered` but refused.
fn is_likely_to_recur(error: &PgError) -> bool {
    error.is_statement_error()
        || matches!(
            error,
            PgError::File { .. } | PgError::Connect { answered: true, .. }
        )
}

/// Parses a line such as `  23456/78901 kB (29%), 0/1 tablespace (...)` into the bytes done and the total.
fn parse_progress(line: &str) -> Option<(u64, Option<u64>)> {
    let (done, rest) = line.trim_start().split_once('/')?;
    let (total, _) = rest.split_once(" kB")?;
    let kib = |text: &str| text.trim().parse::<u64>().ok()?.checked_mul(1024);
    Some((kib(done)?, kib(total).filter(|total| *total > 0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn reads_the_progress_reports() {
        let line = "  23456/78901 kB (29%), 0/1 tablespace (...data/base/1/1255)";
        assert_eq!(parse_progress(line), Some((23_456 * 1024, Some(78_901 * 1024))));
        assert_eq!(parse_progress("pg_basebackup: initiating base backup"), None);
        assert_eq!(parse_progress("0/0 kB"), Some((0, None)));
    }

    proptest! {
        #[test]
        fn parses_any_progress_line(done in 0..1_u64 << 40, total in 1..1_u64 << 40) {
            let line = format!("{done:>12}/{total} kB ({}%), 0/1 tablespace", done * 100 / total);
            prop_assert_eq!(parse_progress(&line), Some((done * 1024, Some(total * 1024))));
        }

        #[test]
        fn mangled_progress_is_parsed_or_ignored(
            line in prop_oneof![
                mangled::any_text(0..80),
                mangled::text("  23456/78901 kB (29%), 0/1 tablespace (...data/base/1/1255)"),
            ],
        ) {
            if let Some((done, total)) = parse_progress(&line) {
                prop_assert!(line.contains('/') && done % 1024 == 0);
                prop_assert!(total.is_none_or(|total| total > 0 && total % 1024 == 0));
            }
        }
    }
}

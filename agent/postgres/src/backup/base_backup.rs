//! Copying a whole database cluster from a running server.

use super::program_copy::CHECKSUM_FAILURE;
use crate::configuration::certificates::conninfo_pairs;
use crate::configuration::conf_text::write_conninfo;
use crate::processes::program::Program;
use crate::{Instance, PgError, data_directory::durable_file};
use agent_core::view::Upstream;
use std::path::Path;
use std::sync::atomic::Ordering;

/// Configuration is for its owner alone.
const CONF_MODE: u32 = 0o600;

impl Instance {
    /// Whether a copy has failed on a page checksum, and none has succeeded since.
    #[must_use]
    pub fn copy_found_damage(&self) -> bool {
        self.last_copy_was_damaged().load(Ordering::Relaxed)
    }

    /// Copies the database cluster that runs at `from`, with the WAL that the copy needs. It takes its place only when it
    /// is complete and on disk. `progress` is told the bytes that have come and, once known, how many it will be.
    ///
    /// # Errors
    /// If the data directory is not empty (set it aside first), a server or another job uses it, or the copy fails: full
    /// disk, wrong password, source gone. What had come until then is removed at the next try.
    pub async fn base_backup(
        &self,
        from: &Upstream,
        progress: impl Fn(u64, Option<u64>) + Send,
    ) -> Result<(), PgError> {
        let result = self.base_backup_unnoted(from, progress).await;
        self.note(result)
    }

    async fn base_backup_unnoted(
        &self,
        from: &Upstream,
        progress: impl Fn(u64, Option<u64>) + Send,
    ) -> Result<(), PgError> {
        let _claim = self.claim("take a base backup", "base backup")?;
        self.require_absent()?;
        let place = self.unfinished_place()?;
        let mappings = self.mappings(from).await?;
        let credentials = self.credentials();
        let program = Program::new("pg_basebackup")
            .arg("--pgdata")
            .arg(&place)
            .arg(format!(
                "--dbname={}",
                self.source(from, &credentials.replication_user, None)?
            ))
            .arg("--wal-method=stream")
            .arg("--checkpoint=fast")
            .arg("--no-password")
            .arg("--progress")
            .env("PGPASSWORD", credentials.replication_password.expose().to_owned());
        let program = mappings.into_iter().fold(program, Program::arg);
        // The next attempt normally has another source. If that one is damaged too, a standby is better than none.
        let program = match self.copy_found_damage() {
            true => program.arg("--no-verify-checksums"),
            false => program,
        };
        let copied = self
            .run(program, move |line| match parse_progress(line) {
                Some((done, total)) => {
                    progress(done, total);
                    true
                }
                None => false,
            })
            .await;
        let is_damaged =
            matches!(&copied, Err(PgError::Program { said, .. }) if said.contains(CHECKSUM_FAILURE));
        if is_damaged || copied.is_ok() {
            self.last_copy_was_damaged().store(is_damaged, Ordering::Relaxed);
        }
        copied?;
        if from.outside {
            self.complete_configuration(&place)?;
        }
        self.restore_node_files(&place)?;
        self.finish(&place)
    }

    /// Debian's servers keep their configuration elsewhere, and a copy has none.
    fn complete_configuration(&self, place: &Path) -> Result<(), PgError> {
        for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
            let file = place.join(name);
            if !file.exists() {
                let text = "# The source server keeps its configuration outside its data directory.\n";
                durable_file::replace(&file, text, CONF_MODE)?;
            }
        }
        Ok(())
    }
}

impl Instance {
    /// Where the source's tablespaces go, in the words of `pg_basebackup`.
    async fn mappings(&self, from: &Upstream) -> Result<Vec<String>, PgError> {
        let mut mappings = Vec::new();
        for location in self.tablespaces_of(from).await? {
            let place = self.place_tablespace(Path::new(&location), false)?;
            let escaped = |path: &str| path.replace('=', r"\=");
            mappings.push(format!(
                "--tablespace-mapping={}={}",
                escaped(&location),
                escaped(&place.display().to_string())
            ));
        }
        Ok(mappings)
    }
}

impl Instance {
    /// The connection string of a program that reads from `from`.
    pub(crate) fn source(
        &self,
        from: &Upstream,
        user: &str,
        dbname: Option<&str>,
    ) -> Result<String, PgError> {
        // A node that is still empty has written none.
        self.write_certificates()?;
        let port = from.port.to_string();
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
        ];
        pairs.extend(dbname.map(|dbname| ("dbname", dbname)));
        let rest = conninfo_pairs(self.config(), &self.credentials(), from);
        pairs.extend(rest.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        Ok(write_conninfo(&pairs))
    }
}

/// Reads `  23456/78901 kB (29%), 0/1 tablespace (...)` into bytes.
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
        fn progress_is_read_as_the_program_writes_it(done in 0..1_u64 << 40, total in 1..1_u64 << 40) {
            let line = format!("{done:>12}/{total} kB ({}%), 0/1 tablespace", done * 100 / total);
            prop_assert_eq!(parse_progress(&line), Some((done * 1024, Some(total * 1024))));
        }

        #[test]
        fn mangled_progress_is_a_number_or_another_line(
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

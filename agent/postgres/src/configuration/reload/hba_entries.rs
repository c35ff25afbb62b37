//! Finds the `pg_hba.conf` entries that a running server rejects, and disables them.

use super::SQL_TIMEOUT;
use crate::{PgError, Reloader, ServerConf};
use pg_client::{Row, RowError};
use std::path::Path;

/// An entry of `pg_hba.conf` that the server rejects.
struct InvalidHbaEntry {
    /// `None` before version 16, which has no includes.
    file: Option<String>,
    line: usize,
    error: String,
}

impl InvalidHbaEntry {
    fn from_row(row: &Row) -> Result<InvalidHbaEntry, RowError> {
        Ok(InvalidHbaEntry {
            file: row.get("file_name")?,
            line: row.get("line_number")?,
            error: row.get("error")?,
        })
    }
}

impl Reloader<'_> {
    /// Disables invalid `pg_hba.conf` entries and reloads. A single invalid entry makes the server keep all old
    /// entries, and prevents its next start.
    pub(super) async fn disable_invalid_hba_entries(self, conf: &ServerConf) -> Result<(), PgError> {
        // Includes exist from version 16 on. An entry with a type was accepted, and its error is only a warning, such
        // as for `hostssl` while `ssl` is off.
        let file = if self.instance.major() >= 16 {
            "file_name"
        } else {
            "NULL"
        };
        let sql = format!(
            "SELECT {file} AS file_name, line_number, error FROM pg_hba_file_rules \
             WHERE error IS NOT NULL AND type IS NULL ORDER BY line_number"
        );
        let rejected = self
            .instance
            .control_queries()
            .control_rows("read the pg_hba.conf entries", &sql, SQL_TIMEOUT)
            .await?
            .read(InvalidHbaEntry::from_row)?;
        if rejected.is_empty() {
            return Ok(());
        }
        let (instance, conf) = (self.instance.clone(), conf.clone());
        let task = tokio::task::spawn_blocking(move || {
            for entry in rejected {
                let file = entry.file.as_deref().map(Path::new);
                instance
                    .user_settings()
                    .disable_hba_entry(file, entry.line, &entry.error)?;
            }
            instance.config_files().write_configuration(&conf)
        });
        task.await.map_err(|error| PgError::Process {
            action: "disable the rejected pg_hba.conf entries".to_owned(),
            source: std::io::Error::other(error),
        })??;
        self.signal_reload()
    }
}

//! Creates and reads the server's log files, to explain why a start has failed or the server has exited.
//!
//! They are in the directory `<data_dir>.log`. `startup.log` receives the server's output until its logging collector
//! starts.

use crate::{PgError, ServerLogs};
use pg_formats::relevant_lines;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// How much of the end of the log is searched after a server has died.
const TAIL_BYTES: usize = 64 << 10;
const TAIL_LINES: usize = 5;

impl ServerLogs<'_> {
    /// Returns the file that the server logs to until its logging collector starts.
    pub(crate) fn log_path(self) -> PathBuf {
        self.config.sibling_path(".log").join("startup.log")
    }

    /// Creates a new `startup.log` for the server's standard output and standard error.
    pub(super) fn startup_log(self) -> Result<std::fs::File, PgError> {
        crate::data_directory::durable_file::ensure_dir(&self.config.sibling_path(".log"), 0o750)?;
        let path = self.log_path();
        // Keep the previous file, which may explain why this start was necessary.
        match os_account::managed::rename(&path, path.with_extension("log.1")) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(PgError::file("rename", &path)(error));
            }
            _ => {}
        }
        let mut options = OpenOptions::new();
        options.create_new(true).append(true).mode(0o640);
        // The 0 means no additional `open(2)` flags.
        os_account::managed::open(&path, &options, 0).map_err(PgError::file("create", &path))
    }

    /// Returns the server's log files and their sizes, newest first.
    pub(crate) fn logs(self) -> Vec<(PathBuf, u64)> {
        let entries = std::fs::read_dir(self.config.sibling_path(".log"))
            .into_iter()
            .flatten()
            .flatten();
        let mut logs: Vec<_> = entries
            .filter_map(|entry| {
                let metadata = entry.metadata().ok().filter(std::fs::Metadata::is_file)?;
                Some((metadata.modified().ok()?, entry.path(), metadata.len()))
            })
            .collect();
        logs.sort();
        logs.into_iter()
            .rev()
            .map(|(_, path, length)| (path, length))
            .collect()
    }

    /// Returns everything that was logged since the last server start.
    pub(crate) fn log_of_last_start(self) -> String {
        let sizes_at_start = self.memory.log_sizes_at_start();
        let mut text = String::new();
        for (path, _) in self.logs() {
            let size_at_start = sizes_at_start
                .iter()
                .find(|(earlier, _)| *earlier == path)
                .map_or(0, |(_, length)| *length);
            text.push_str(&os_account::read_log(&path, size_at_start).unwrap_or_default());
        }
        text
    }

    /// Returns the server's last significant log lines, and the file that contains them.
    pub(crate) fn log_tail(self) -> (String, PathBuf) {
        let newest = self.logs().into_iter().find(|(_, length)| *length > 0);
        let path = newest.map_or_else(|| self.log_path(), |(path, _)| path);
        // Read from byte 0, and keep only the last `TAIL_BYTES`.
        let bytes = os_account::read_log(&path, 0).unwrap_or_default().into_bytes();
        let tail = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]).into_owned();
        (
            relevant_lines(&redact::server_log(&tail), TAIL_LINES).join(" | "),
            path,
        )
    }
}

//! Keeps the server's log directory below a size limit, which PostgreSQL cannot do itself.
//!
//! The oldest logs are deleted first. When the current log grows large, it is *closed*: renamed, after which the server
//! is told to open a new one. The closed file can then be deleted like any other.

use crate::Lifecycle;
use std::path::{Path, PathBuf};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);
const ROTATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Appended to the name of a log that was closed early.
const CLOSED_SUFFIX: &str = ".closed-";

/// The logs to delete and to close.
#[derive(Debug, Default, PartialEq, Eq)]
struct TrimPlan<'a> {
    delete: Vec<&'a Path>,
    /// The log that is being written, if it has reached a quarter of the limit.
    close: Option<&'a Path>,
}

/// Decides what to do with `logs`, which are sorted newest first.
fn plan(logs: &[(PathBuf, u64)], limit: u64) -> TrimPlan<'_> {
    let is_named = |path: &Path, text: &str| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().contains(text))
    };
    let current = logs
        .iter()
        .find(|(path, _)| !is_named(path, CLOSED_SUFFIX) && !is_named(path, "startup.log"));
    let mut plan = TrimPlan::default();
    let mut total = current.map_or(0, |(_, bytes)| *bytes);
    for log in logs.iter().filter(|log| Some(*log) != current) {
        total += log.1;
        if total > limit && !log.0.ends_with("startup.log") {
            plan.delete.push(&log.0);
        }
    }
    plan.close = current
        .filter(|(_, bytes)| *bytes > limit / 4)
        .map(|(path, _)| path.as_path());
    plan
}

impl Lifecycle<'_> {
    /// Enforces `limit` periodically, until the agent exits.
    pub async fn limit_logs(self, limit: u64) {
        let mut must_rotate = false;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let instance = self.instance.clone();
            match tokio::task::spawn_blocking(move || instance.lifecycle().trim_logs(limit)).await {
                Ok(Ok(closed)) => must_rotate |= closed,
                Ok(Err(error)) => tracing::warn!(%error, "could not limit the size of the server's logs"),
                Err(_) => return,
            }
            if must_rotate && let Ok(session) = self.instance.sessions().session(&[], ROTATE_TIMEOUT).await {
                let rotated = session.execute("rotate the log", "SELECT pg_rotate_logfile()", ROTATE_TIMEOUT);
                must_rotate = rotated.await.is_err();
            }
        }
    }

    /// Deletes and renames logs. Returns whether the server must open a new one.
    fn trim_logs(self, limit: u64) -> std::io::Result<bool> {
        let logs = self.instance.server_logs().logs();
        let TrimPlan { delete, close } = plan(&logs, limit);
        delete.into_iter().try_for_each(os_account::remove_file)?;
        if let Some(current) = close {
            let mut closed = current.as_os_str().to_owned();
            closed.push(format!("{CLOSED_SUFFIX}{}", agent_ports::wall_time::stamp().0));
            os_account::rename(current, closed)?;
        }
        Ok(close.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletes_oldest_logs_and_closes_a_large_one() {
        // Names and sizes, newest first. With a limit of 100, the total is exceeded at Sunday's log, and the current
        // log, Tuesday's, is larger than a quarter of the limit.
        let logs = [
            ("Tue.log.closed-2", 30),
            ("Tue.log", 26),
            ("Mon.log", 40),
            ("Sun.log", 10),
            ("startup.log", 1),
        ];
        let logs = logs.map(|(name, bytes)| (PathBuf::from(name), bytes));
        let expected = TrimPlan {
            delete: vec![Path::new("Sun.log")],
            close: Some(Path::new("Tue.log")),
        };
        assert_eq!(plan(&logs, 100), expected);
        assert_eq!(plan(&logs, 1000), TrimPlan::default());
    }
}

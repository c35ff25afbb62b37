//! The audit log of API requests: the file `audit.log` in the state directory, with one JSON record per line.
//!
//! An accepted request is written twice with the same ID: before it runs, and with its outcome. Writing needs no
//! quorum, and a full or stalled disk never prevents the request.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};

const ROTATE_AT_BYTES: u64 = 8 << 20;
/// How long a request waits for its record. The write continues afterward.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of records that may wait for a stalled disk.
const QUEUE_LENGTH: usize = 1_000;

/// The outcome of a request that is still running, or was interrupted.
pub const STARTED: &str = "started";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// Absent in records of version 0.2.0.
    #[serde(default)]
    pub id: Option<String>,
    pub at_unix_ms: u64,
    /// The caller's identity.
    pub by: String,
    /// The caller's IP address.
    pub from: String,
    pub method: String,
    /// The fields of the request, redacted.
    #[serde(default)]
    pub arguments: String,
    /// The resulting change, if the service reports one.
    #[serde(default)]
    pub what: String,
    /// `started`, `taken` (accepted), or the reason for the rejection.
    pub outcome: String,
}

pub struct AuditLog {
    path: PathBuf,
    /// An async mutex, so that a stalled disk occupies only one thread.
    writer: Arc<Mutex<()>>,
    queue: Arc<Semaphore>,
}

impl AuditLog {
    pub fn new(state_dir: &Path) -> AuditLog {
        AuditLog {
            path: state_dir.join("audit.log"),
            writer: Arc::default(),
            queue: Arc::new(Semaphore::new(QUEUE_LENGTH)),
        }
    }

    /// Writes `record` to the agent's log and to the file.
    pub async fn write(&self, record: AuditRecord) {
        tracing::info!(
            method = record.method.as_str(),
            by = %record.by,
            from = %record.from,
            what = record.what.as_str(),
            outcome = record.outcome.as_str(),
            arguments = %record.arguments,
            "API request"
        );
        let Ok(slot) = self.queue.clone().try_acquire_owned() else {
            tracing::error!("the audit log's disk is stalled; the request is recorded only in this log");
            return;
        };
        let (path, writer) = (self.path.clone(), self.writer.clone());
        let writing = tokio::spawn(async move {
            let _held = (slot, writer.lock_owned().await);
            let written = tokio::task::spawn_blocking(move || append(&path, &record)).await;
            if let Ok(Err(error)) = written {
                tracing::error!(%error, "could not write to the audit log; the request is recorded only in this log");
            }
        });
        let _ = tokio::time::timeout(WRITE_TIMEOUT, writing).await;
    }

    /// Returns the newest `limit` requests since `unix_ms`, oldest first. Blocks on the disk.
    pub fn since(&self, unix_ms: u64, limit: usize) -> io::Result<Vec<AuditRecord>> {
        let mut requests = Requests::default();
        for path in [rotated(&self.path), self.path.clone()] {
            let file = match File::open(&path) {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            for line in BufReader::new(file).split(b'\n') {
                // A crash or a full disk can leave a partial line.
                let record = serde_json::from_slice::<AuditRecord>(&line?).ok();
                let Some(record) = record.filter(|record| record.at_unix_ms >= unix_ms) else {
                    continue;
                };
                requests.add(record);
            }
        }
        let mut records = requests.records;
        let excess = records.len().saturating_sub(limit);
        Ok(records.split_off(excess))
    }
}

/// One record for each request, in the order of their first records.
#[derive(Default)]
struct Requests {
    records: Vec<AuditRecord>,
    /// The index into `records`, by record ID.
    positions: BTreeMap<String, usize>,
}

impl Requests {
    /// Adds a record. A request's final outcome replaces its `started` record.
    fn add(&mut self, record: AuditRecord) {
        if let Some(id) = &record.id {
            if let Some(&position) = self.positions.get(id) {
                if record.outcome != STARTED {
                    self.records[position] = record;
                }
                return;
            }
            self.positions.insert(id.clone(), self.records.len());
        }
        self.records.push(record);
    }
}

fn rotated(path: &Path) -> PathBuf {
    path.with_extension("log.1")
}

fn append(path: &Path, record: &AuditRecord) -> io::Result<()> {
    if std::fs::metadata(path).is_ok_and(|file| file.len() >= ROTATE_AT_BYTES) {
        std::fs::rename(path, rotated(path))?;
    }
    let mut file = OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    let mut last = *b"\n";
    if let Some(offset) = file.metadata()?.len().checked_sub(1) {
        file.read_exact_at(&mut last, offset)?;
    }
    // A partial line must not damage this record.
    let separator = if last == *b"\n" { "" } else { "\n" };
    let json = limits::one_line(&serde_json::to_string(record)?);
    file.write_all(format!("{separator}{json}\n").as_bytes())?;
    if record.outcome == STARTED {
        // The request may power off this machine.
        file.sync_data()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: &str, outcome: &str) -> AuditRecord {
        AuditRecord {
            id: Some(id.to_owned()),
            outcome: outcome.to_owned(),
            ..AuditRecord::default()
        }
    }

    #[test]
    fn records_are_merged_after_oversized_and_partial_lines() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let log = AuditLog::new(directory.path());
        let long = "a".repeat(120_000);
        let old_format_record =
            format!(r#"{{"at_unix_ms":1,"by":"","from":"","method":"","what":"{long}","outcome":"taken"}}"#);
        std::fs::write(
            &log.path,
            [old_format_record.as_bytes(), b"\n{\"by\":\"\xc3".as_slice()].concat(),
        )
        .expect("written");
        for (id, outcome) in [("1", STARTED), ("2", STARTED), ("2", "taken")] {
            append(&log.path, &record(id, outcome)).expect("written");
        }
        assert_eq!(
            log.since(0, 2).expect("readable"),
            [record("1", STARTED), record("2", "taken")]
        );
        assert_eq!(log.since(1, 9).expect("readable")[0].what, long);
        assert!(log.since(2, 9).expect("readable").is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_or_stalled_write_does_not_block() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let log = AuditLog::new(&directory.path().join("missing"));
        log.write(record("1", STARTED)).await;
        let _stalled = log.writer.lock().await;
        let written = tokio::time::timeout(WRITE_TIMEOUT * 2, log.write(record("2", STARTED)));
        assert!(written.await.is_ok());
    }
}

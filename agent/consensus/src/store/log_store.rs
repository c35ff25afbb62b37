//! Implements openraft's log storage. The whole log is kept in memory, and every change is queued for the disk thread.

use super::content::{self, LogContent};
use super::directory::Directory;
use super::worker::{DiskHealth, DiskJobs, DiskWorker, Task};
use super::{LOG_FILE, OpenError, SNAPSHOT_FILE, frame, snapshot_file};
use crate::types::{Entry, LogId, PgctlRaftTypes, Snapshot, Vote};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use prost::Message;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

/// The log of one node. Clones share it.
#[derive(Clone)]
pub struct LogStore {
    content: Arc<Mutex<LogContent>>,
    jobs: DiskJobs,
    health: Arc<DiskHealth>,
}

impl LogStore {
    /// Loads the log and snapshot from the directory, and truncates a torn last record. Creates a missing log if
    /// `may_create` is set. The returned worker must be spawned.
    ///
    /// # Errors
    /// Fails if a file is damaged or missing, or cannot be read or written. Each error includes a hint.
    pub fn open(
        mut directory: Box<dyn Directory>,
        may_create: bool,
    ) -> Result<(LogStore, DiskWorker, Option<Snapshot>), OpenError> {
        let log_path = directory.display_path(LOG_FILE);
        let snapshot_path = directory.display_path(SNAPSHOT_FILE);
        let snapshot = read_snapshot(directory.as_mut(), &snapshot_path)?;
        let stored_log = directory
            .read(LOG_FILE)
            .map_err(failed("could not read", &log_path))?;
        let bytes = match stored_log {
            Some(bytes) => bytes,
            None if may_create && snapshot.is_none() => create_log(directory.as_mut(), &log_path)?,
            None => {
                return Err(incomplete(
                    &log_path,
                    "Raft log is missing, so the votes of this node are lost",
                ));
            }
        };
        let (content, valid_len) = LogContent::read(&bytes, &log_path)?;
        // The last entry that the snapshot covers.
        let covered = snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
        if content.purged > covered {
            return Err(incomplete(
                &snapshot_path,
                "snapshot is missing or older than the start of the Raft log",
            ));
        }
        let mut file = directory
            .open_to_append(LOG_FILE)
            .map_err(failed("could not open", &log_path))?;
        if valid_len < bytes.len() {
            file.truncate(valid_len as u64)
                .map_err(failed("could not truncate an incomplete record in", &log_path))?;
        }
        // The previous agent may have been killed between a write and its fsync. This agent acts on the data that it
        // has read, so that data must be durable.
        file.sync().map_err(failed("could not fsync", &log_path))?;

        let content = Arc::new(Mutex::new(content));
        let health = Arc::new(DiskHealth::default());
        let (jobs, worker) = DiskWorker::new(
            directory,
            file,
            valid_len as u64,
            Arc::clone(&content),
            covered,
            Arc::clone(&health),
        );
        let store = LogStore {
            content,
            jobs,
            health,
        };
        Ok((store, worker, snapshot))
    }

    /// Returns the queue of the disk thread.
    #[must_use]
    pub fn jobs(&self) -> DiskJobs {
        self.jobs.clone()
    }

    /// Returns the health of the disk.
    #[must_use]
    pub fn health(&self) -> Arc<DiskHealth> {
        Arc::clone(&self.health)
    }

    /// Returns a copy of the current log.
    #[must_use]
    pub fn content(&self) -> LogContent {
        self.content.lock().clone()
    }

    /// Waits until everything in [`LogStore::content`] is durable.
    ///
    /// # Errors
    /// Fails if the store has stopped or is closed.
    pub async fn flush(&self) -> io::Result<()> {
        self.jobs.flush().await
    }

    async fn write(&self, records: Vec<proto::peer::Record>) -> io::Result<()> {
        self.jobs.perform(|done| Task::Write { records, done }).await
    }
}

fn read_snapshot(directory: &mut dyn Directory, path: &str) -> Result<Option<Snapshot>, OpenError> {
    let bytes = directory
        .read(SNAPSHOT_FILE)
        .map_err(failed("could not read", path))?;
    bytes.map(|bytes| snapshot_file::read(&bytes, path)).transpose()
}

/// Creates an empty log file, and returns its content.
fn create_log(directory: &mut dyn Directory, path: &str) -> Result<Vec<u8>, OpenError> {
    let header = frame::header(content::MAGIC).to_vec();
    directory
        .replace(LOG_FILE, &header)
        .map_err(failed("could not create", path))?;
    Ok(header)
}

/// Returns the conversion of an I/O error on the file `path`. `what` begins the message.
fn failed(what: &'static str, path: &str) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| OpenError::Io { what, path, source }
}

fn incomplete(path: &str, why: &str) -> OpenError {
    OpenError::Incomplete {
        path: path.to_owned(),
        why: why.to_owned(),
    }
}

/// Replaces the stored state with `snapshot` and an empty log. After a crash, call it again before opening the store.
pub fn reset(directory: &mut dyn Directory, snapshot: &Snapshot) -> io::Result<()> {
    let last = snapshot.meta.last_log_id;
    let log = LogContent {
        vote: last.map(|id| Vote::new(id.leader_id.term, id.leader_id.node_id)),
        committed: last,
        purged: last,
        ..LogContent::default()
    };
    let mut bytes = frame::header(content::MAGIC).to_vec();
    bytes.extend(frame::frame(&log.as_batch().encode_to_vec()).ok_or(io::ErrorKind::InvalidInput)?);
    directory.replace(SNAPSHOT_FILE, &snapshot_file::write(snapshot)?)?;
    directory.replace(LOG_FILE, &bytes)
}

impl<C: PgctlRaftTypes> RaftLogReader<C> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
        if is_empty(&bounds) {
            return Ok(Vec::new());
        }
        Ok(self
            .content
            .lock()
            .entries
            .range(bounds)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.content.lock().vote)
    }
}

/// Detects empty and reversed ranges, because `BTreeMap::range` panics on a reversed one.
fn is_empty(bounds: &(std::ops::Bound<u64>, std::ops::Bound<u64>)) -> bool {
    use std::ops::Bound::{Excluded, Included};
    match bounds {
        (Included(start), Excluded(end)) => start >= end,
        (Included(start), Included(end)) => start > end,
        (Excluded(start), Excluded(end) | Included(end)) => start >= end,
        _ => false,
    }
}

impl<C: PgctlRaftTypes> RaftLogStorage<C> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let content = self.content.lock();
        Ok(LogState {
            last_purged_log_id: content.purged,
            last_log_id: content.last(),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write(vec![content::vote_record(vote)]).await?;
        self.content.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.content.lock().committed = committed;
        // The record is queued behind the entries that it covers. Raft's core does not wait for the write, because it
        // must keep responding while the disk stalls. The state machine waits instead.
        self.jobs.send(Task::Write {
            records: committed.iter().map(content::committed_record).collect(),
            done: Box::new(drop),
        });
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.content.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut records = Vec::new();
        {
            let mut content = self.content.lock();
            for entry in entries {
                records.push(content::entry_record(&entry));
                content
                    .put(entry)
                    .map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))?;
            }
        }
        self.jobs.send(Task::Write {
            records,
            done: Box::new(move |outcome| callback.io_completed(outcome)),
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.content.lock().truncate_after(last);
        self.write(vec![content::truncate_record(last.as_ref())]).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.content.lock().purge(upto);
        self.jobs.perform(|done| Task::Compact { done }).await
    }
}

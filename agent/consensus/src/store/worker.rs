//! The store's single writer. It executes jobs in order, and reports each as complete only once it is durable.
//!
//! `DiskJobs` queues the jobs, and `DiskWorker` executes them. Consecutive appends are combined into one write and one
//! fsync. A failed write is repeated until it succeeds or the agent shuts down. `DiskHealth` has its error meanwhile.

use super::content::{self, LogContent};
use super::directory::{AppendFile, Directory};
use super::frame;
use super::{LOG_FILE, SNAPSHOT_FILE, snapshot_file};
use crate::types::{LogId, Snapshot};
use agent_core::log_latency::LogWriteLatency;
use parking_lot::Mutex;
use prost::Message;
use proto::peer;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use units::Size;

/// Receives the outcome of a job.
pub(super) type Completion = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A queued operation for the writer. It is an opaque wrapper, so that code outside the store can pass a `Task` around.
pub struct Job(pub(super) Task);

/// The operation of a job. The callback `done` receives its outcome.
pub(super) enum Task {
    /// Append these records.
    Write {
        records: Vec<peer::Record>,
        done: Completion,
    },
    /// Rewrite the log file from the log in memory, which is shorter after a purge.
    Compact { done: Completion },
    /// Store this snapshot in place of an older one.
    Snapshot {
        snapshot: Box<Snapshot>,
        done: Completion,
    },
    /// Close the files and unlock the directory.
    Close { done: Completion },
}

impl Task {
    /// Returns the task's completion callback, without calling it.
    fn done(self) -> Completion {
        match self {
            Task::Write { done, .. }
            | Task::Compact { done }
            | Task::Snapshot { done, .. }
            | Task::Close { done } => done,
        }
    }
}

/// The sending side of the writer's queue.
#[derive(Clone)]
pub struct DiskJobs(mpsc::UnboundedSender<Job>);

impl DiskJobs {
    /// Queues a job. Its callback is called even if the writer has exited.
    pub(super) fn send(&self, task: Task) {
        if let Err(mpsc::error::SendError(Job(task))) = self.0.send(Job(task)) {
            task.done()(Err(Closed::error()));
        }
    }

    /// Queues a job and waits until it is durable.
    pub(super) async fn perform(&self, task: impl FnOnce(Completion) -> Task) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        self.send(task(Box::new(move |outcome| drop(tx.send(outcome)))));
        rx.await
            .unwrap_or_else(|_| Err(io::Error::other("the Raft store's writer thread exited")))
    }

    /// Waits until everything that was queued earlier is durable.
    ///
    /// # Errors
    /// Fails if the store has stopped or is closed.
    pub async fn flush(&self) -> io::Result<()> {
        let records = Vec::new();
        self.perform(|done| Task::Write { records, done }).await
    }

    /// Stores `snapshot` on disk, unless a newer one is there.
    ///
    /// # Errors
    /// Fails if the store has stopped or is closed.
    pub async fn store_snapshot(&self, snapshot: Snapshot) -> io::Result<()> {
        self.perform(|done| Task::Snapshot {
            snapshot: Box::new(snapshot),
            done,
        })
        .await
    }

    /// Completes the queued jobs, closes the files and unlocks the directory. Later jobs fail.
    pub async fn close(&self) {
        // The only error is that the store is closed already.
        drop(self.perform(|done| Task::Close { done }).await);
    }
}

/// The disk's write latencies and failure state, which the supervisor reads.
#[derive(Debug, Default)]
pub struct DiskHealth(Mutex<DiskState>);

#[derive(Debug, Default)]
struct DiskState {
    busy_since: Option<Instant>,
    slowest: Duration,
    /// The durations of the last [`LogWriteLatency::MAX_SAMPLES`] writes, oldest first.
    recent: VecDeque<Duration>,
    /// The error of the write that is being repeated.
    write_error: Option<String>,
    /// The agent is shutting down, so a failed write is not repeated.
    is_closing: bool,
    failure: Option<String>,
}

impl DiskHealth {
    /// Returns how long the current write has been running, or zero if there is none.
    #[must_use]
    pub fn pending(&self) -> Duration {
        self.0
            .lock()
            .busy_since
            .map(|since| since.elapsed())
            .unwrap_or_default()
    }

    /// Returns the duration of the slowest write since the last call.
    #[must_use]
    pub fn take_slowest(&self) -> Duration {
        std::mem::take(&mut self.0.lock().slowest)
    }

    /// Returns statistics of the recent writes, or `None` before the first.
    #[must_use]
    pub fn writes(&self) -> Option<LogWriteLatency> {
        LogWriteLatency::from_samples(self.0.lock().recent.iter().copied())
    }

    /// Returns the error that has stopped the store, if any.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.0.lock().failure.clone()
    }

    /// Returns the error of the current write, if that has failed and is being repeated.
    #[must_use]
    pub fn write_error(&self) -> Option<String> {
        self.0.lock().write_error.clone()
    }

    /// Makes a failed write stop the store, so that a shutdown does not wait for the disk to recover.
    pub fn stop_retrying(&self) {
        self.0.lock().is_closing = true;
    }

    fn begin(&self) {
        self.0.lock().busy_since = Some(Instant::now());
    }

    fn end(&self) {
        let mut state = self.0.lock();
        if let Some(since) = state.busy_since.take() {
            let took = since.elapsed();
            state.slowest = state.slowest.max(took);
            if state.recent.len() == LogWriteLatency::MAX_SAMPLES {
                state.recent.pop_front();
            }
            state.recent.push_back(took);
        }
    }
}

/// The writer. [`DiskWorker::spawn`] runs it on a thread; a simulation calls [`DiskWorker::perform`] directly.
pub struct DiskWorker {
    directory: Box<dyn Directory>,
    file: Box<dyn AppendFile>,
    /// The length of the log file up to the end of its last durable frame.
    durable_len: u64,
    /// An append has failed, so the file may have a partial frame after `durable_len`.
    has_partial_frame: bool,
    content: Arc<Mutex<LogContent>>,
    /// The last entry that the snapshot on disk covers.
    snapshot: Option<LogId>,
    health: Arc<DiskHealth>,
    jobs: mpsc::UnboundedReceiver<Job>,
}

/// Consecutive writes, which share one fsync.
#[derive(Default)]
struct PendingWrites {
    records: Vec<peer::Record>,
    /// The callback of each write.
    waiting: Vec<Completion>,
}

/// The maximum number of jobs in one durable write.
const MAX_GROUP_JOBS: usize = 256;
/// The delay before a failed write is repeated. It doubles up to the maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

impl DiskWorker {
    pub(super) fn new(
        directory: Box<dyn Directory>,
        file: Box<dyn AppendFile>,
        durable_len: u64,
        content: Arc<Mutex<LogContent>>,
        snapshot_last_log_id: Option<LogId>,
        health: Arc<DiskHealth>,
    ) -> (DiskJobs, DiskWorker) {
        let (tx, jobs) = mpsc::unbounded_channel();
        (
            DiskJobs(tx),
            DiskWorker {
                directory,
                file,
                durable_len,
                has_partial_frame: false,
                content,
                snapshot: snapshot_last_log_id,
                health,
                jobs,
            },
        )
    }

    /// Runs the writer on its own thread, until the store is closed or all senders are dropped.
    pub fn spawn(mut self) -> io::Result<()> {
        let mut run = move || {
            while let Some(first) = self.jobs.blocking_recv() {
                if !self.perform(first) {
                    return;
                }
            }
        };
        std::thread::Builder::new()
            .name("raft-disk".to_owned())
            .spawn(move || {
                agent_ports::hardening::raise_thread_priority();
                run();
            })
            .map(drop)
    }

    /// Waits for the next job. Returns `None` once all senders are dropped.
    pub async fn next(&mut self) -> Option<Job> {
        self.jobs.recv().await
    }

    /// Performs `first` and the jobs queued behind it. Returns `false` once the store is closed.
    pub fn perform(&mut self, first: Job) -> bool {
        let mut queue = vec![first.0];
        while queue.len() < MAX_GROUP_JOBS
            && let Ok(job) = self.jobs.try_recv()
        {
            queue.push(job.0);
        }
        // Collect consecutive writes. Flush them before any other task, to keep the order.
        let mut writes = PendingWrites::default();
        for task in queue {
            match task {
                Task::Write { records, done } => {
                    writes.records.extend(records);
                    writes.waiting.push(done);
                }
                Task::Compact { done } => {
                    self.flush(&mut writes);
                    self.attempt(done, DiskWorker::compact);
                }
                Task::Snapshot { snapshot, done } => {
                    self.flush(&mut writes);
                    self.attempt(done, |worker| worker.store_snapshot(&snapshot));
                }
                Task::Close { done } => {
                    self.flush(&mut writes);
                    self.close();
                    done(Ok(()));
                    return false;
                }
            }
        }
        self.flush(&mut writes);
        true
    }

    /// Rejects further jobs, and drops the files so that another agent can lock the directory.
    fn close(&mut self) {
        self.jobs.close();
        self.directory = Box::new(Closed);
        self.file = Box::new(Closed);
    }

    /// Writes all collected records with one fsync, and completes their jobs.
    fn flush(&mut self, writes: &mut PendingWrites) {
        let PendingWrites { records, waiting } = std::mem::take(writes);
        if waiting.is_empty() {
            return;
        }
        let complete_all: Completion = Box::new(move |outcome| {
            for done in waiting {
                done(match &outcome {
                    Ok(()) => Ok(()),
                    Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
                });
            }
        });
        // A bare flush writes nothing, and must not count as a fast write in the statistics.
        if records.is_empty() && self.health.failure().is_none() {
            return complete_all(Ok(()));
        }
        let batch = peer::Batch { records }.encode_to_vec();
        self.attempt(complete_all, |worker| worker.append(&batch));
    }

    /// Runs `work` until it succeeds. If that is given up, the store stops permanently.
    fn attempt(&mut self, done: Completion, work: impl Fn(&mut DiskWorker) -> io::Result<()>) {
        if let Some(failure) = self.health.failure() {
            done(Err(io::Error::other(failure)));
            return;
        }
        self.health.begin();
        let outcome = self.repeat_until_written(work);
        self.health.end();
        if let Err(error) = &outcome {
            self.health.0.lock().failure = Some(error.to_string());
        }
        done(outcome);
    }

    /// Repeats `work` until it succeeds. Fails only if no attempt can succeed, or if the agent is shutting down.
    fn repeat_until_written(&mut self, work: impl Fn(&mut DiskWorker) -> io::Result<()>) -> io::Result<()> {
        let mut delay = MIN_RETRY_DELAY;
        while let Err(error) = work(self) {
            let message = self.describe_write_error(&error);
            let is_first_error = self
                .health
                .0
                .lock()
                .write_error
                .replace(message.clone())
                .is_none();
            if is_first_error {
                tracing::error!("{message}");
            }
            let can_never_succeed = error.kind() == io::ErrorKind::FileTooLarge;
            if can_never_succeed || self.is_shutting_down() {
                return Err(io::Error::new(error.kind(), message));
            }
            std::thread::sleep(delay);
            delay = (delay * 2).min(MAX_RETRY_DELAY);
        }
        if self.health.0.lock().write_error.take().is_some() {
            tracing::info!("the Raft state can be written again");
        }
        Ok(())
    }

    fn describe_write_error(&self, error: &io::Error) -> String {
        let hint = match agent_ports::reserve::is_out_of_space(error) {
            true => "free space on its disk",
            false => "check its disk",
        };
        format!(
            "could not write the Raft state in \"{}\": {error}; {hint}",
            self.directory.display_path("")
        )
    }

    fn is_shutting_down(&self) -> bool {
        self.health.0.lock().is_closing || self.jobs.is_closed()
    }

    /// Appends `batch` as one frame, after removing what a failed attempt has left.
    fn append(&mut self, batch: &[u8]) -> io::Result<()> {
        let frame = frame::frame(batch).ok_or_else(|| too_long(batch.len()))?;
        self.remove_partial_frame()?;
        if let Err(error) = self.file.append(&frame).and_then(|()| self.file.sync()) {
            self.has_partial_frame = true;
            // Do not wait for the next attempt: a restarted agent would read the frame from the page cache, and its
            // fsync would succeed without writing it.
            drop(self.remove_partial_frame());
            return Err(error);
        }
        self.durable_len += frame.len() as u64;
        Ok(())
    }

    fn remove_partial_frame(&mut self) -> io::Result<()> {
        if self.has_partial_frame {
            self.file = self.directory.open_to_append(LOG_FILE)?;
            self.file.truncate(self.durable_len)?;
            self.has_partial_frame = false;
        }
        Ok(())
    }

    /// Replaces the log file with one that holds the current log in a single frame.
    fn compact(&mut self) -> io::Result<()> {
        let content = self.content.lock().clone();
        let mut bytes = frame::header(content::MAGIC).to_vec();
        let batch = content.as_batch().encode_to_vec();
        if !batch.is_empty() {
            bytes.extend(frame::frame(&batch).ok_or_else(|| too_long(batch.len()))?);
        }
        self.directory.replace(LOG_FILE, &bytes)?;
        self.file = self.directory.open_to_append(LOG_FILE)?;
        self.durable_len = bytes.len() as u64;
        Ok(())
    }

    fn store_snapshot(&mut self, snapshot: &Snapshot) -> io::Result<()> {
        if snapshot.meta.last_log_id < self.snapshot {
            return Ok(());
        }
        self.directory
            .replace(SNAPSHOT_FILE, &snapshot_file::write(snapshot)?)?;
        self.snapshot = snapshot.meta.last_log_id;
        Ok(())
    }
}

fn too_long(bytes: usize) -> io::Error {
    io::Error::new(
        io::ErrorKind::FileTooLarge,
        format!("Raft log record is too large ({})", Size(bytes as u64)),
    )
}

/// Replaces the directory and the log file after closing. Every operation fails.
struct Closed;

impl Closed {
    fn error() -> io::Error {
        io::Error::other("the Raft store is closed")
    }
}

impl Directory for Closed {
    fn read(&mut self, _name: &str) -> io::Result<Option<Vec<u8>>> {
        Err(Closed::error())
    }
    fn replace(&mut self, _name: &str, _contents: &[u8]) -> io::Result<()> {
        Err(Closed::error())
    }
    fn open_to_append(&mut self, _name: &str) -> io::Result<Box<dyn AppendFile>> {
        Err(Closed::error())
    }
    fn display_path(&self, name: &str) -> String {
        name.to_owned()
    }
}

impl AppendFile for Closed {
    fn truncate(&mut self, _len: u64) -> io::Result<()> {
        Err(Closed::error())
    }
    fn append(&mut self, _bytes: &[u8]) -> io::Result<()> {
        Err(Closed::error())
    }
    fn sync(&mut self) -> io::Result<()> {
        Err(Closed::error())
    }
}

//! Tests the Raft store with real files and with an in-memory directory that simulates crashes and I/O errors.
//!
//! A store does its I/O on a worker thread, which `store.jobs()` sends requests to. `store.content()` is its vote,
//! entries and commit index. `RECOVERY` is the hint that errors about unusable state must contain.

use super::frame::HEADER_LEN;
use super::*;
use crate::StateMachine;
use crate::types::{Entry, LeaderId, LogId, Payload, Proposal, RaftTypes, Snapshot, SnapshotMeta, Vote};
use agent_core::cluster::Command;
use agent_core::time::WallTime;
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

fn log_id(term: u64, index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term, node_id: 1 },
        index,
    }
}

/// Returns a log entry that records an event, with the given Raft term and index.
fn note_entry(term: u64, index: u64) -> Entry {
    let command = Command::Note {
        kind: "test".into(),
        text: format!("entry {index}"),
        at: WallTime(index),
    };
    Entry {
        log_id: log_id(term, index),
        payload: Payload::Normal(Proposal(command)),
    }
}

fn vote(term: u64) -> Vote {
    Vote {
        leader_id: LeaderId { term, node_id: 1 },
        committed: true,
    }
}

/// Opens the store in `path`, creating its log if necessary, and starts its worker.
fn open_at(path: &Path) -> Result<(LogStore, Option<Snapshot>), OpenError> {
    let (store, worker, snapshot) = LogStore::open(Box::new(StateDir::open(path)?), true)?;
    worker.spawn().expect("a thread");
    Ok((store, snapshot))
}

/// Appends `entries`. This helper and the following ones only fill in the type parameter of `RaftLogStorage`.
async fn append(store: &mut LogStore, entries: Vec<Entry>) -> io::Result<()> {
    RaftLogStorageExt::<RaftTypes>::blocking_append(store, entries)
        .await
        .map_err(io::Error::other)
}
async fn save_vote(store: &mut LogStore, vote: Vote) -> io::Result<()> {
    RaftLogStorage::<RaftTypes>::save_vote(store, &vote).await
}
async fn truncate_after(store: &mut LogStore, last: LogId) -> io::Result<()> {
    RaftLogStorage::<RaftTypes>::truncate_after(store, Some(last)).await
}
async fn purge(store: &mut LogStore, upto: LogId) -> io::Result<()> {
    RaftLogStorage::<RaftTypes>::purge(store, upto).await
}
async fn save_committed(store: &mut LogStore, id: LogId) {
    RaftLogStorage::<RaftTypes>::save_committed(store, Some(id))
        .await
        .expect("queued");
    store.flush().await.expect("flush");
}

struct TempDirStoreBuilder;

impl StoreBuilder<RaftTypes, LogStore, StateMachine, tempfile::TempDir> for TempDirStoreBuilder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, StateMachine), openraft::StorageError<RaftTypes>> {
        let dir = tempfile::tempdir().expect("temp dir");
        let (store, snapshot) = open_at(dir.path()).expect("opens");
        let (machine, _) = StateMachine::new(snapshot, store.jobs()).expect("readable");
        Ok((dir, store, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn passes_openraft_storage_suite() {
    Suite::<RaftTypes, LogStore, StateMachine, TempDirStoreBuilder, tempfile::TempDir>::test_all(
        TempDirStoreBuilder,
    )
    .await
    .expect("the suite passes");
}

#[tokio::test]
async fn acknowledged_writes_survive_restart() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (mut store, _) = open_at(dir.path()).expect("opens");
    save_vote(&mut store, vote(2)).await.expect("vote");
    append(&mut store, (0..10).map(|index| note_entry(1, index)).collect())
        .await
        .expect("append");
    truncate_after(&mut store, log_id(1, 6)).await.expect("truncate");
    append(&mut store, vec![note_entry(2, 7), note_entry(2, 8)])
        .await
        .expect("append");
    save_committed(&mut store, log_id(2, 7)).await;
    let before = store.content();
    store.jobs().close().await;
    drop(store);

    let (store, _) = open_at(dir.path()).expect("opens again");
    assert_eq!(store.content(), before);
    assert_eq!(store.content().last(), Some(log_id(2, 8)));
}

#[tokio::test]
async fn purge_shrinks_log_and_survives_restart() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (mut store, _) = open_at(dir.path()).expect("opens");
    save_vote(&mut store, vote(1)).await.expect("vote");
    append(&mut store, (0..500).map(|index| note_entry(1, index)).collect())
        .await
        .expect("append");
    let len_before_purge = std::fs::metadata(dir.path().join(LOG_FILE)).expect("log").len();
    store
        .jobs()
        .store_snapshot(snapshot_upto(log_id(1, 489)))
        .await
        .expect("snapshot");
    purge(&mut store, log_id(1, 489)).await.expect("purge");
    append(&mut store, vec![note_entry(1, 500)])
        .await
        .expect("append");
    let before = store.content();
    assert_eq!(before.entries.len(), 11);
    assert!(std::fs::metadata(dir.path().join(LOG_FILE)).expect("log").len() < len_before_purge / 10);
    store.jobs().close().await;

    let (store, snapshot) = open_at(dir.path()).expect("opens again");
    assert_eq!(store.content(), before);
    assert_eq!(
        snapshot.and_then(|snapshot| snapshot.meta.last_log_id),
        Some(log_id(1, 489))
    );
}

#[tokio::test]
async fn an_older_snapshot_never_replaces_a_newer_one() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (store, _) = open_at(dir.path()).expect("opens");
    store
        .jobs()
        .store_snapshot(snapshot_upto(log_id(2, 9)))
        .await
        .expect("snapshot");
    store
        .jobs()
        .store_snapshot(snapshot_upto(log_id(1, 5)))
        .await
        .expect("the older snapshot is ignored without an error");
    store.jobs().close().await;
    let (_, snapshot) = open_at(dir.path()).expect("opens again");
    assert_eq!(
        snapshot.and_then(|snapshot| snapshot.meta.last_log_id),
        Some(log_id(2, 9))
    );
}

#[tokio::test]
async fn missing_snapshot_is_rejected_with_recovery_hint() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (mut store, _) = open_at(dir.path()).expect("opens");
    append(&mut store, (0..9).map(|index| note_entry(1, index)).collect())
        .await
        .expect("append");
    store
        .jobs()
        .store_snapshot(snapshot_upto(log_id(1, 5)))
        .await
        .expect("snapshot");
    purge(&mut store, log_id(1, 5)).await.expect("purge");
    store.jobs().close().await;
    drop(store);
    std::fs::remove_file(dir.path().join(SNAPSHOT_FILE)).expect("remove");
    let error = open_at(dir.path()).err().expect("refused").to_string();
    assert!(
        error.contains(SNAPSHOT_FILE) && error.contains(RECOVERY),
        "{error}"
    );
}

fn snapshot_upto(last: LogId) -> Snapshot {
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        ..SnapshotMeta::default()
    };
    Snapshot {
        meta,
        snapshot: b"{}".to_vec(),
    }
}

/// An in-memory directory that can inject a failure, and tracks which data would survive a crash.
#[derive(Clone, Default)]
struct MemoryDirectory(Arc<Mutex<MemoryFiles>>);

#[derive(Default)]
struct MemoryFiles {
    files: BTreeMap<String, Vec<u8>>,
    /// The synced length of the log.
    durable: usize,
    /// The number of modifying calls so far.
    calls: usize,
    /// The sequence number of the call that must fail, and the error that it returns.
    fail_at: Option<(usize, io::ErrorKind)>,
}

impl MemoryDirectory {
    /// Counts a modifying call and performs it, unless it is the call that must fail.
    fn change<T>(&self, change: impl FnOnce(&mut MemoryFiles) -> T) -> io::Result<T> {
        let mut files = self.0.lock().expect("no panic");
        files.calls += 1;
        match files.fail_at {
            Some((at, kind)) if files.calls == at => Err(kind.into()),
            _ => Ok(change(&mut files)),
        }
    }

    /// Returns the files after a machine crash, which loses the unsynced end of the log.
    fn after_a_crash(&self) -> MemoryDirectory {
        let files = self.0.lock().expect("no panic");
        let mut kept = files.files.clone();
        kept.get_mut(LOG_FILE).expect("a log").truncate(files.durable);
        MemoryDirectory(Arc::new(Mutex::new(MemoryFiles {
            files: kept,
            durable: files.durable,
            ..MemoryFiles::default()
        })))
    }

    fn with_log(bytes: &[u8]) -> MemoryDirectory {
        let files = BTreeMap::from([(LOG_FILE.to_owned(), bytes.to_vec())]);
        MemoryDirectory(Arc::new(Mutex::new(MemoryFiles {
            files,
            durable: bytes.len(),
            ..MemoryFiles::default()
        })))
    }

    fn log(&self) -> Vec<u8> {
        self.0.lock().expect("no panic").files[LOG_FILE].clone()
    }

    fn open(&self) -> Result<LogStore, OpenError> {
        let (store, worker, _) = LogStore::open(Box::new(self.clone()), true)?;
        worker.spawn().expect("a thread");
        Ok(store)
    }
}

impl Directory for MemoryDirectory {
    fn read(&mut self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().expect("no panic").files.get(name).cloned())
    }
    fn replace(&mut self, name: &str, contents: &[u8]) -> io::Result<()> {
        self.change(|files| {
            if name == LOG_FILE {
                files.durable = contents.len();
            }
            files.files.insert(name.to_owned(), contents.to_vec());
        })
    }
    fn open_to_append(&mut self, _name: &str) -> io::Result<Box<dyn AppendFile>> {
        Ok(Box::new(self.clone()))
    }
    fn display_path(&self, name: &str) -> String {
        format!("memory/{name}")
    }
}

impl AppendFile for MemoryDirectory {
    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.change(|files| {
            let log = files.files.get_mut(LOG_FILE).expect("a log");
            log.truncate(usize::try_from(len).expect("small"));
            files.durable = log.len();
        })
    }
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        // A failing write leaves half of its bytes in the file.
        let next = self.calls() + 1;
        let will_fail = self
            .0
            .lock()
            .expect("no panic")
            .fail_at
            .is_some_and(|(at, _)| at == next);
        let written = if will_fail {
            &bytes[..bytes.len() / 2]
        } else {
            bytes
        };
        let write_to_log = |files: &mut MemoryFiles| {
            files
                .files
                .get_mut(LOG_FILE)
                .expect("a log")
                .extend_from_slice(written)
        };
        // `change` does not run its closure for the failing call, so the partial write is made here.
        if will_fail {
            write_to_log(&mut self.0.lock().expect("no panic"));
        }
        self.change(|files| {
            if !will_fail {
                write_to_log(files)
            }
        })
    }
    fn sync(&mut self) -> io::Result<()> {
        self.change(|files| files.durable = files.files[LOG_FILE].len())
    }
}

impl MemoryDirectory {
    fn calls(&self) -> usize {
        self.0.lock().map(|files| files.calls).unwrap_or_default()
    }
}

/// Writes every kind of record, and returns the log's bytes and content after each step.
async fn log_after_each_step() -> Vec<(Vec<u8>, LogContent)> {
    let memory = MemoryDirectory::default();
    let mut store = memory.open().expect("opens");
    let mut steps = vec![(memory.log(), store.content())];
    for step in 0..7 {
        match step {
            0 => save_vote(&mut store, vote(1)).await.expect("vote"),
            1 => append(
                &mut store,
                vec![note_entry(1, 0), note_entry(1, 1), note_entry(1, 2)],
            )
            .await
            .expect("append"),
            2 => save_vote(&mut store, vote(2)).await.expect("vote"),
            3 => truncate_after(&mut store, log_id(1, 1)).await.expect("truncate"),
            4 => append(&mut store, vec![note_entry(2, 2), note_entry(2, 3)])
                .await
                .expect("append"),
            5 => save_committed(&mut store, log_id(2, 2)).await,
            _ => append(&mut store, vec![note_entry(2, 4)]).await.expect("append"),
        }
        steps.push((memory.log(), store.content()));
    }
    steps
}

#[tokio::test]
async fn the_commit_index_is_durable_before_an_entry_is_applied() {
    let memory = MemoryDirectory::default();
    let mut store = memory.open().expect("opens");
    let (mut machine, view) = StateMachine::new(None, store.jobs()).expect("empty");
    append(&mut store, vec![note_entry(1, 0), note_entry(1, 1)])
        .await
        .expect("append");
    let committed = Some(log_id(1, 1));
    let saved = RaftLogStorage::<RaftTypes>::save_committed(&mut store, committed);
    saved.await.expect("queued");
    let entries = futures::stream::iter([note_entry(1, 0), note_entry(1, 1)].map(|entry| Ok((entry, None))));
    let applied = openraft::storage::RaftStateMachine::<RaftTypes>::apply(&mut machine, entries);
    applied.await.expect("apply");
    assert_eq!(view.applied_index(), 1);
    let restarted = memory.after_a_crash().open().expect("opens");
    assert_eq!(restarted.content().committed, committed);
}

#[tokio::test]
async fn records_that_a_killed_agent_did_not_fsync_are_durable_once_read() {
    let (log, content) = log_after_each_step().await.pop().expect("steps");
    let memory = MemoryDirectory::with_log(&log);
    // Only the header was synced before the kill. Opening the store must sync the rest.
    memory.0.lock().expect("no panic").durable = HEADER_LEN;
    memory.open().expect("opens");
    assert_eq!(memory.after_a_crash().open().expect("opens").content(), content);
}

#[tokio::test]
async fn log_truncated_anywhere_keeps_durable_prefix() {
    let steps = log_after_each_step().await;
    let (complete, _) = steps.last().expect("steps");
    // A log that is cut after its header recovers the last step that it contains completely.
    for len in HEADER_LEN..=complete.len() {
        let (durable, content) = steps
            .iter()
            .rfind(|(bytes, _)| bytes.len() <= len)
            .expect("the header");
        let memory = MemoryDirectory::with_log(&complete[..len]);
        let store = memory
            .open()
            .unwrap_or_else(|error| panic!("cut at {len}: {error}"));
        assert_eq!(&store.content(), content, "cut at {len}");
        assert_eq!(
            &memory.log(),
            durable,
            "cut at {len}: the torn record must be gone"
        );
    }
    // A log that is cut within its header is damaged.
    for len in 0..HEADER_LEN {
        assert!(
            matches!(
                MemoryDirectory::with_log(&complete[..len]).open(),
                Err(OpenError::Damaged { .. })
            ),
            "cut at {len}"
        );
    }
}

#[tokio::test]
async fn flipped_byte_is_rejected_with_recovery_hint() {
    let steps = log_after_each_step().await;
    let (complete, _) = steps.last().expect("steps");
    for at in 0..complete.len() {
        for mask in [0x01, 0x80, 0xff] {
            let mut bytes = complete.clone();
            bytes[at] ^= mask;
            let error = MemoryDirectory::with_log(&bytes)
                .open()
                .err()
                .unwrap_or_else(|| panic!("byte {at} ^ {mask:#x}"));
            let message = error.to_string();
            assert!(
                message.contains("memory/raft.log") && message.contains(RECOVERY),
                "byte {at} ^ {mask:#x}: {message}"
            );
        }
    }
}

#[tokio::test]
async fn appends_after_torn_tail_are_readable() {
    let steps = log_after_each_step().await;
    let (complete, _) = steps.last().expect("steps");
    let memory = MemoryDirectory::with_log(&complete[..complete.len() - 3]);
    let mut store = memory.open().expect("opens");
    append(&mut store, vec![note_entry(3, 4)]).await.expect("append");
    assert_eq!(
        memory.after_a_crash().open().expect("opens").content(),
        store.content()
    );
}

async fn append_next(store: &mut LogStore) -> io::Result<()> {
    let next = store.content().last().map_or(0, |last| last.index + 1);
    append(store, vec![note_entry(1, next)]).await
}

/// Writes votes, entries, snapshots and purges until a call fails. Returns the acknowledged content, and whether a call
/// failed.
async fn run_until_failure(memory: &MemoryDirectory, retries: bool) -> (LogContent, bool) {
    let mut store = memory.open().expect("opens");
    if !retries {
        store.health().stop_retrying();
    }
    let mut acknowledged = store.content();
    for step in 0..40_u64 {
        // Each cycle of four steps saves a vote and appends entries. From the third cycle on, its last step takes a
        // snapshot and purges instead, up to an index that grows by one per cycle.
        let succeeded = match step % 4 {
            0 => save_vote(&mut store, vote(step + 1)).await.is_ok(),
            3 if step > 8 => {
                let last = log_id(1, step / 4 - 2);
                store.jobs().store_snapshot(snapshot_upto(last)).await.is_ok()
                    && purge(&mut store, last).await.is_ok()
            }
            _ => append_next(&mut store).await.is_ok(),
        };
        if !succeeded {
            assert!(store.health().failure().is_some());
            assert!(
                save_vote(&mut store, vote(99)).await.is_err(),
                "the store must reject all writes after a failure"
            );
            assert!(append_next(&mut store).await.is_err());
            return (acknowledged, true);
        }
        acknowledged = store.content();
    }
    (acknowledged, false)
}

#[tokio::test]
async fn any_failed_call_is_repeated_or_stops_store_without_data_loss() {
    // Count the calls of a run without failures. Then fail each call in turn, and reopen the store after both a machine
    // crash and a process kill.
    let counting = MemoryDirectory::default();
    run_until_failure(&counting, false).await;
    let calls = counting.calls();
    assert!(calls > 60, "{calls}");
    // The first two calls create and fsync the file, so the store cannot open if they fail.
    for fail_at in 3..=calls {
        for retries in [true, false] {
            let memory = MemoryDirectory::default();
            memory.0.lock().expect("no panic").fail_at = Some((fail_at, io::ErrorKind::Other));
            let (acknowledged, failed) = run_until_failure(&memory, retries).await;
            assert_eq!(failed, !retries, "call {fail_at}");
            for after in [
                memory.after_a_crash(),
                MemoryDirectory::after_process_kill(&memory),
            ] {
                let (store, ..) = LogStore::open(Box::new(after), true)
                    .unwrap_or_else(|error| panic!("call {fail_at}: {error}"));
                // The vote and the log must not go back, and every acknowledged entry must be present or purged.
                let found = store.content();
                assert!(
                    found.vote >= acknowledged.vote,
                    "call {fail_at}: {found:?}\n{acknowledged:?}"
                );
                assert!(
                    found.last() >= acknowledged.last(),
                    "call {fail_at}: {found:?}\n{acknowledged:?}"
                );
                for (index, entry) in &acknowledged.entries {
                    let purged = found.purged.is_some_and(|purged| purged.index >= *index);
                    assert!(
                        purged || found.entries.get(index) == Some(entry),
                        "call {fail_at}: entry {index}"
                    );
                }
            }
        }
    }
}

impl MemoryDirectory {
    /// Returns the files after a process crash without a reboot, in which unsynced writes survive.
    fn after_process_kill(memory: &MemoryDirectory) -> MemoryDirectory {
        let files = memory.0.lock().expect("no panic").files.clone();
        MemoryDirectory(Arc::new(Mutex::new(MemoryFiles {
            files,
            ..MemoryFiles::default()
        })))
    }
}

#[tokio::test]
async fn closed_store_unlocks_directory_and_rejects_writes() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (mut store, _) = open_at(dir.path()).expect("opens");
    assert!(matches!(open_at(dir.path()), Err(OpenError::InUse { .. })));
    store.jobs().close().await;
    assert!(save_vote(&mut store, vote(1)).await.is_err());
    open_at(dir.path()).expect("the directory lock was released");
}

#[tokio::test]
async fn missing_log_is_rejected_if_required() {
    let dir = tempfile::tempdir().expect("temp dir");
    let state_dir = StateDir::open(dir.path()).expect("opens");
    let error = LogStore::open(Box::new(state_dir), false).err().expect("refused");
    assert!(matches!(error, OpenError::Incomplete { .. }), "{error}");
}

#[tokio::test]
async fn reversed_range_returns_no_entries() {
    let memory = MemoryDirectory::default();
    let mut store = memory.open().expect("opens");
    append(&mut store, vec![note_entry(1, 0), note_entry(1, 1)])
        .await
        .expect("append");
    #[allow(clippy::reversed_empty_ranges)]
    let backwards = RaftLogReader::<RaftTypes>::try_get_log_entries(&mut store, 5..2)
        .await
        .expect("reads");
    assert!(backwards.is_empty());
    assert_eq!(
        RaftLogReader::<RaftTypes>::try_get_log_entries(&mut store, 1..)
            .await
            .expect("reads")
            .len(),
        1
    );
}

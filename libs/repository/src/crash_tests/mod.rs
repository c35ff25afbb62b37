//! Crash tests. Each operation is aborted at every one of its store calls, both before and after the call takes effect,
//! and is then run again. Acknowledged writes must survive, every listed backup must be intact, and no leftover may
//! block later operations.
//!
//! `expiry::faults_tests` does the same for retention. `tests/kills` kills real processes, including in the middle of a
//! call.

mod backups;
mod copies;
mod dumps;
mod metadata;
mod restores;
mod wal;

use crate::backup::backup_metadata::{BackupMetadata, backups as list_backups};
use crate::backup::{BackupIdentity, BlockReuse};
use crate::config::RepositoryConfig;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::restore_into;
use crate::test_support::backup::{control_file, copy_directory, write_file};
use crate::test_support::faulty_store::{FaultyStore, keys};
use crate::verify::verify;
use crate::wal::page_header::tests::{MIB, segment_file};
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::{WalFileContent, WalSource};
use object_store::memory::InMemory;
use pg_formats::{SystemId, TimelineId};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tempfile::TempDir;

const SYSTEM: SystemId = SystemId(77);
/// The file that makes a restored server start in recovery.
const RECOVERY_SIGNAL: &str = "recovery.signal";

/// Returns the key prefix of the test cluster's backups and WAL.
fn incarnation() -> IncarnationKey {
    IncarnationKey::new("demo", SYSTEM)
}

/// Two in-memory repositories, `near` and `far`. `far` is encrypted.
struct Fixture {
    stores: Vec<Arc<InMemory>>,
    configs: Vec<RepositoryConfig>,
    /// The directory that holds the key file of `far`.
    key: Arc<TempDir>,
}

impl Fixture {
    /// Creates both repositories, with segments 3 to 6 archived.
    async fn new() -> Fixture {
        let key = tempfile::tempdir().expect("create a temporary directory");
        let file = key.path().join("key");
        fs::write(&file, "0f".repeat(32)).expect("write the key file");
        let near = RepositoryConfig::directory("near", "/");
        let far = RepositoryConfig {
            key_file: Some(file),
            ..RepositoryConfig::directory("far", "/")
        };
        let fixture = Fixture {
            stores: vec![Arc::default(), Arc::default()],
            configs: vec![near, far],
            key: Arc::new(key),
        };
        for repository in fixture.open().await {
            for number in 3..=6 {
                put(&repository, &segment(number, 1), "n1")
                    .await
                    .expect("archive the segment");
            }
        }
        fixture
    }

    /// Returns an independent copy of both repositories.
    fn fork(&self) -> Fixture {
        Fixture {
            stores: self.stores.iter().map(|store| Arc::new(store.fork())).collect(),
            configs: self.configs.clone(),
            key: Arc::clone(&self.key),
        }
    }

    async fn open(&self) -> Vec<Repository> {
        let mut opened = Vec::new();
        for (config, store) in self.configs.iter().zip(&self.stores) {
            let store = Arc::clone(store) as Arc<dyn object_store::ObjectStore>;
            opened.push(
                Repository::from_store_with_config(config, store)
                    .await
                    .expect("open the repository"),
            );
        }
        opened
    }

    /// Runs `operation` on a fresh copy of the repositories again and again, with the crash `stride` store calls later
    /// each time, until a run completes. This is done twice: the call that crashes first has no effect, and then takes
    /// effect. After each run, `check` gets a label for the case and the resulting state. Returns the number of
    /// crashes.
    async fn crash_at_each_call(
        &self,
        stride: usize,
        operation: impl AsyncFn(&[Repository]) -> Result<(), Error>,
        check: impl AsyncFn(&str, &Fixture),
    ) -> u64 {
        let mut crashes = 0;
        for takes_effect in [false, true] {
            for crash_at_call in (1..).step_by(stride) {
                let fixture = self.fork();
                let calls_left = Arc::new(AtomicU64::new(crash_at_call));
                let run = async {
                    let mut faulty = Vec::new();
                    for (config, store) in fixture.configs.iter().zip(&fixture.stores) {
                        let store = FaultyStore::crashing_with_counter(store, &calls_left, takes_effect);
                        faulty.push(Repository::from_store_with_config(config, store).await?);
                    }
                    operation(&faulty).await
                };
                let result = run.await;
                let case = format!("killed at call {crash_at_call}, effect {takes_effect}");
                let crashed = calls_left.load(Ordering::Relaxed) == 0;
                assert_eq!(crashed, result.is_err(), "{case}: {result:?}");
                check(&case, &fixture).await;
                if !crashed {
                    break;
                }
                crashes += 1;
            }
        }
        crashes
    }

    /// Returns the keys of each repository, without their random components.
    async fn normalized_keys(&self) -> Vec<Vec<String>> {
        let mut all_keys = Vec::new();
        for store in &self.stores {
            let mut found = keys(store).await;
            for key in &mut found {
                let random = ["/expired/", "/pins/"].iter().any(|dir| key.contains(dir));
                if random {
                    key.truncate(key.rfind('/').expect("the key should contain a directory"));
                }
            }
            // A data key is created first, and an unused one is harmless.
            found.retain(|key| !key.contains("/keys/"));
            found.dedup();
            all_keys.push(found);
        }
        all_keys
    }
}

/// Returns segment `number` of timeline 1, filled with the byte `fill`.
fn segment(number: u64, fill: u8) -> WalFileContent {
    let name = Segment::numbered(TimelineId(1), number, MIB);
    file(WalName::Segment(name), segment_file(name, SYSTEM.0, fill))
}

/// Returns a validated WAL file of the test cluster.
fn file(name: WalName, content: Vec<u8>) -> WalFileContent {
    WalFileContent::check(name, SYSTEM, content).expect("the content matches the name")
}

/// Returns the description of `node` as the archiver of a WAL file.
fn source(node: &str) -> WalSource {
    WalSource {
        incarnation: incarnation(),
        node: node.to_owned(),
        epoch: 1,
        now: String::new(),
        diverged: false,
    }
}

/// Archives `file` in `repository` as `node`.
async fn put(repository: &Repository, file: &WalFileContent, node: &str) -> Result<(), Error> {
    let archiver = repository.with_wal_data_key(&incarnation()).await?;
    archiver.put_wal(file, &source(node)).await.map(drop)
}

/// Stores a full backup whose recovery needs segments 4 and 5. Its only data file is `base/1`.
async fn back_up(
    repositories: &[Repository],
    id: &str,
    ended_ms: i64,
    base_file_content: &[u8],
) -> Result<BackupMetadata, Error> {
    let identity = BackupIdentity {
        id: id.to_owned(),
        incarnation: incarnation(),
        system_id: SYSTEM,
        node: "n1".to_owned(),
        from_standby: true,
        server_version: 150_000,
        segment_bytes: MIB,
        begun_ms: ended_ms - 1,
        parent: None,
    };
    let dir = fast_temp_dir();
    write_file(dir.path(), "global/pg_control", &control_file(SYSTEM, ""));
    write_file(dir.path(), "base/1", base_file_content);
    let copied = copy_directory(repositories, identity, BlockReuse::default(), dir.path()).await?;
    copied.finish(4 * MIB + 40..5 * MIB + 40, ended_ms).await
}

/// Creates a temporary directory, on tmpfs if available so that fsync is fast.
fn fast_temp_dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let created = match memory.is_dir() {
        true => tempfile::tempdir_in(memory),
        false => tempfile::tempdir(),
    };
    created.expect("create a temporary directory")
}

fn write_recovery_signal(data_dir: &Path) -> std::io::Result<()> {
    fs::write(data_dir.join(RECOVERY_SIGNAL), "")
}

/// Returns whether a server could start on the directory. If so, asserts that the restore is complete.
fn is_startable(case: &str, data_dir: &Path, base_file_content: &[u8]) -> bool {
    if !data_dir.join("global/pg_control").exists() {
        return false;
    }
    assert!(
        data_dir.join(RECOVERY_SIGNAL).exists(),
        "{case}: the server could start without recovery.signal"
    );
    let found = fs::read(data_dir.join("base/1")).unwrap_or_default();
    assert!(
        found == base_file_content,
        "{case}: the server could start with the wrong content"
    );
    true
}

/// Asserts that all objects verify and that every listed backup restores and has its WAL. Returns the backup IDs.
async fn assert_intact(case: &str, repository: &Repository, base_file_content: &[u8]) -> Vec<String> {
    let verified = verify(repository, &incarnation(), None, None, |_, _| {}).await;
    let verified = verified.expect("verify the repository");
    assert_eq!(verified.findings, [], "{case}: {}", repository.name());
    let archived = crate::inventory(repository, &incarnation())
        .await
        .expect("list the repository");
    let mut ids = Vec::new();
    for entry in list_backups(repository, &incarnation())
        .await
        .expect("list the backups")
    {
        assert_eq!(entry.missing_wal(&archived), [], "{case}: {} lacks WAL", entry.id);
        let dir = fast_temp_dir();
        let data_dir = dir.path().join("data");
        fs::create_dir(&data_dir).expect("create the destination");
        let restored = restore_into(repository, &entry, &data_dir, &[], |_| {}, write_recovery_signal).await;
        assert!(restored.is_ok(), "{case}: {}: {restored:?}", entry.id);
        assert!(
            is_startable(case, &data_dir, base_file_content),
            "{case}: {}",
            entry.id
        );
        ids.push(entry.id);
    }
    ids
}

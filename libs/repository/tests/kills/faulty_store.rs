//! Runs backups, dumps and retention on a full disk, and on a store that throttles, loses writes, sends wrong replies,
//! truncates and corrupts. Every acknowledged backup must restore, and failed ones must not block later ones.
//!
//! The test data derives from IDs: `base` is the content of a backup's data file.
//! `incarnation` is the test cluster's area in the repository. The last two arguments of `expire` say that no backup is
//! running and that the run is not a dry run.

use crate::fast_temp_dir;
use crate::test_data::{MIB, backup_wal, base, copy_backup, incarnation, is_startable, segment, source};
use crate::workload::now_ms;
use repository::{
    BackupMetadata, Dump, DumpWriter, Error, Repository, RepositoryConfig, RetentionPeriod, RetentionPolicy,
    backups, dumps, expire, inventory, read_dump, restore_into, verify,
};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

const DAY: i64 = 86_400_000;

/// Takes a backup that needs WAL segment `first_segment` and the next one.
async fn back_up(repositories: &[Repository], id: &str, first_segment: u64) -> Result<BackupMetadata, Error> {
    let data_dir = fast_temp_dir();
    let copied = copy_backup(repositories, id, data_dir.path()).await?;
    copied.finish(backup_wal(first_segment), now_ms()).await
}

async fn dump(repositories: &[Repository], id: &str) -> Result<Dump, Error> {
    let metadata = Dump {
        node: "n1".to_owned(),
        database: "shop".to_owned(),
        server_version: 150_000,
        begun_ms: now_ms(),
        ..Dump::new(id, &incarnation())
    };
    let mut writer = DumpWriter::begin(repositories, &incarnation(), metadata).await?;
    writer.write(id.as_bytes()).await?;
    writer.finish(now_ms()).await
}

/// Returns a policy that keeps only the newest backup, and deletes the others without a grace period.
fn newest_only() -> RetentionPolicy {
    RetentionPolicy {
        last: Some(1),
        grace: RetentionPeriod { ms: 0 },
        ..RetentionPolicy::default()
    }
}

async fn assert_restores(repository: &Repository, entry: &BackupMetadata, case: &str) {
    let dir = fast_temp_dir();
    let into = dir.path().join("data");
    fs::create_dir(&into).expect("create the destination");
    let write_recovery_signal = |into: &Path| fs::write(into.join("recovery.signal"), "");
    let restored = restore_into(repository, entry, &into, &[], |_| {}, write_recovery_signal).await;
    assert!(
        restored.is_ok() && is_startable(&into, &entry.id),
        "{case}: {}: {restored:?}",
        entry.id
    );
}

/// A small tmpfs mount, which is unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount_four_mib(mount_point: &Path) -> Option<SmallDisk> {
        fs::create_dir(mount_point).expect("create the mount point");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=4m", "tmpfs"])
            .arg(mount_point)
            .output();
        let mounted = mounted.is_ok_and(|done| done.status.success());
        mounted.then(|| SmallDisk(mount_point.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A failure to unmount cannot be handled here.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

#[tokio::test]
async fn disk_full_during_backup_does_not_block_the_next() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let Some(disk) = SmallDisk::mount_four_mib(&dir.path().join("disk")) else {
        test_support::skip("mount", "could not mount a tmpfs");
        return;
    };
    let mut config = RepositoryConfig::directory("main", &disk.0);
    config.compression = repository::Codec::None;
    let main_repository = Repository::open_to_write(&config, None)
        .await
        .expect("open the repository");
    let repositories = [main_repository.clone()];
    for number in [3, 4] {
        main_repository
            .put_wal(&segment(number), &source())
            .await
            .expect("archive the segment");
    }
    // A backup's size derives from its ID. Find one ID whose backup exceeds the disk, and one whose backup fits.
    let large_id = (0..)
        .map(|n| format!("bk-{n}"))
        .find(|id| base(id).len() as u64 > 4 * MIB)
        .expect("some ID should give a large backup");
    let small_id = (0..)
        .map(|n| format!("bs-{n}"))
        .find(|id| (base(id).len() as u64) < MIB)
        .expect("some ID should give a small backup");
    // Fail the large backup repeatedly. A dump may succeed, or fail for lack of space.
    for iteration in 1..4 {
        let failed = back_up(&repositories, &large_id, 3).await;
        assert!(matches!(failed, Err(Error::Store { .. })), "{failed:?}");
        let failed = dump(&repositories, &format!("dump-{iteration}-1-shop"))
            .await
            .err();
        assert!(failed.is_none_or(|error| matches!(error, Error::Store { .. })));
    }
    assert_eq!(
        backups(&main_repository, &incarnation())
            .await
            .expect("list the backups"),
        []
    );
    // A small backup must still succeed, and survive the retention run that removes the leftovers.
    let backup = back_up(&repositories, &small_id, 3)
        .await
        .expect("the small backup should fit on the disk");
    assert_restores(
        &main_repository,
        &backup,
        "with the leftovers of the failed backups",
    )
    .await;
    expire(
        &main_repository,
        &incarnation(),
        &newest_only(),
        now_ms() + 3 * DAY,
        &[],
        false,
    )
    .await
    .expect("expire the failed backups");
    let archived = inventory(&main_repository, &incarnation())
        .await
        .expect("list the archived WAL");
    assert_eq!(backup.missing_wal(&archived), []);
    assert_restores(&main_repository, &backup, "after retention").await;
    let verified = verify(&main_repository, &incarnation(), None, None, |_, _| {}).await;
    assert_eq!(verified.expect("verify the repository").findings, []);
}

#[tokio::test]
async fn retention_frees_space_on_completely_full_disk() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let Some(disk) = SmallDisk::mount_four_mib(&dir.path().join("disk")) else {
        test_support::skip("mount", "could not mount a tmpfs");
        return;
    };
    let mut config = RepositoryConfig::directory("main", &disk.0);
    config.compression = repository::Codec::None;
    let main_repository = Repository::open_to_write(&config, None)
        .await
        .expect("open the repository");
    for number in [3, 4] {
        main_repository
            .put_wal(&segment(number), &source())
            .await
            .expect("archive the segment");
    }
    let small = (0..)
        .map(|n| format!("bs-{n}"))
        .filter(|id| (base(id).len() as u64) < MIB / 4);
    for id in small.take(2) {
        let made = back_up(std::slice::from_ref(&main_repository), &id, 3).await;
        made.expect("the backup should fit on the disk");
    }
    let mut filler = fs::File::create(disk.0.join("somebodys")).expect("create the filler file");
    let policy = RetentionPolicy {
        grace: RetentionPeriod { ms: DAY },
        ..newest_only()
    };
    let mut backup_counts = Vec::new();
    // Fill the disk before each run. Retention must then free its reserved space (the ballast files) to write markers.
    for days in [0, 3] {
        while filler.write_all(&[7; 512]).is_ok() {}
        let expired = expire(
            &main_repository,
            &incarnation(),
            &policy,
            now_ms() + days * DAY,
            &[],
            false,
        )
        .await;
        expired.expect("the ballast files should provide space for retention");
        backup_counts.push(
            backups(&main_repository, &incarnation())
                .await
                .expect("list the backups")
                .len(),
        );
    }
    assert_eq!(
        backup_counts,
        [2, 1],
        "the first run must only mark the backup, and the second must delete it"
    );
    let verified = verify(&main_repository, &incarnation(), None, None, |_, _| {}).await;
    assert_eq!(verified.expect("verify the repository").findings, []);
}

#[cfg(feature = "s3")]
mod bucket {
    use super::*;
    use repository::S3;
    use scripted_store::{Behavior, Operation, ScriptedStore};
    use std::net::Ipv4Addr;
    use std::time::Duration;
    use test_support::Rng;

    fn config(store: &ScriptedStore) -> RepositoryConfig {
        let mut config = RepositoryConfig::directory("far", "/");
        config.path = None;
        config.s3 = Some(S3 {
            bucket: "b".to_owned(),
            prefix: String::new(),
            region: Some("us-east-1".to_owned()),
            endpoint: Some(store.endpoint()),
            access_key_id: Some("test".to_owned()),
            secret_access_key: Some("test".into()),
        });
        config
    }

    /// Retries `work`, as a server or scheduler would.
    async fn retry_until_done<T>(case: &str, mut work: impl AsyncFnMut(u32) -> Result<T, Error>) -> T {
        for attempt in 0..60 {
            match work(attempt).await {
                Ok(done) => return done,
                Err(error) => assert!(!matches!(error, Error::Conflict { .. }), "{case}: {error}"),
            }
        }
        panic!("{case}: all attempts failed")
    }

    /// Archives, backs up and dumps to a directory and to a mock S3 store with random faults. Then turns the faults off
    /// and checks both repositories.
    async fn run_seed(seed: u64) {
        let store = ScriptedStore::start(Ipv4Addr::LOCALHOST)
            .await
            .expect("start the mock store");
        let dir = fast_temp_dir();
        let near = RepositoryConfig::directory("near", dir.path());
        let near = Repository::open_to_write(&near, None)
            .await
            .expect("open the repository");
        let far = Repository::open_to_write(&config(&store), None)
            .await
            .expect("open the repository");
        let repositories = [near, far];
        store.script(move |call| {
            // Each call gets its own reproducible generator. The multiplication spreads neighboring seeds apart.
            let mut rng = Rng::new(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ call.number);
            // Truncate only parts. Truncated metadata would be damage at rest, which is tested elsewhere.
            let is_part = call.key.contains("/parts/");
            // The width of each range is the fault's probability in 64ths.
            match (rng.below(64), call.operation) {
                (0..=2, _) => Behavior::Refuse(503),
                (3, _) => Behavior::Refuse(500),
                (4..=5, _) => Behavior::LoseResponse,
                (6..=8, Operation::Put) => Behavior::DropWrite,
                (9..=11, Operation::Put) => Behavior::ClaimExists,
                (12..=17, Operation::Put) if is_part => Behavior::KeepHalf,
                (18..=20, Operation::Get) => Behavior::Corrupt,
                (21..=22, _) => Behavior::Delay(Duration::from_millis(3)),
                _ => Behavior::Serve,
            }
        });
        let case = format!("seed {seed}");
        let (mut finished_backups, mut dumped) = (Vec::new(), Vec::new());
        // Each iteration archives the next two segments, starting at 3, and takes a backup that needs them. It then
        // takes a dump, and runs retention on the faulty store.
        for iteration in 0..4_u64 {
            for number in [2 * iteration + 3, 2 * iteration + 4] {
                for repository in &repositories {
                    retry_until_done(&case, async |_| {
                        repository.put_wal(&segment(number), &source()).await.map(drop)
                    })
                    .await;
                }
            }
            let entry = retry_until_done(&case, async |attempt| {
                // Backups that end in the same millisecond would have no order.
                tokio::time::sleep(Duration::from_millis(2)).await;
                back_up(
                    &repositories,
                    &format!("bk-{seed}-{iteration}-{attempt}"),
                    2 * iteration + 3,
                )
                .await
            });
            finished_backups.push(entry.await);
            let entry = retry_until_done(&case, async |attempt| {
                dump(&repositories, &format!("dump-{iteration}-{attempt}-shop")).await
            });
            dumped.push(entry.await.id);
            // The run may fail; the next one resumes it.
            let now_ms = now_ms() + 3 * DAY;
            let _ = expire(
                &repositories[1],
                &incarnation(),
                &newest_only(),
                now_ms,
                &[],
                false,
            )
            .await;
        }
        // Turn the faults off. Every listed backup must restore, and every acknowledged dump must be intact.
        store.reset_script();
        let newest = finished_backups.last().expect("backups should have been taken");
        for repository in &repositories {
            let stored_backups = backups(repository, &incarnation())
                .await
                .expect("all backup metadata should be intact");
            let archived = inventory(repository, &incarnation())
                .await
                .expect("list the archived WAL");
            assert_eq!(archived.wal_gaps(), [], "{case}, {}", repository.name());
            assert!(
                stored_backups.contains(newest),
                "{case}, {}: the newest backup is missing",
                repository.name()
            );
            for entry in &stored_backups {
                assert_eq!(
                    entry.missing_wal(&archived),
                    [],
                    "{case}, {}: {}",
                    repository.name(),
                    entry.id
                );
                assert_restores(repository, entry, &case).await;
            }
            let listed = dumps(repository, &incarnation())
                .await
                .expect("all dump metadata should be intact");
            for id in &dumped {
                assert!(listed.iter().any(|dump| dump.id == *id), "{case}: {id} is gone");
            }
            for dump in &listed {
                let mut content = Vec::new();
                let read = read_dump(repository, dump, |piece| {
                    content.extend_from_slice(piece);
                    Ok(())
                });
                let read = read.await;
                assert!(
                    read.is_ok() && content == dump.id.as_bytes(),
                    "{case}: {}: {read:?}",
                    dump.id
                );
            }
        }
    }

    #[tokio::test]
    async fn acknowledged_backups_restore_despite_store_faults() {
        let rounds = crate::env_number("PGCTL_TEST_ROUNDS", 4);
        let first = crate::env_number("PGCTL_TEST_SEED", 1);
        for seed in first..first + rounds {
            run_seed(seed).await;
        }
    }
}

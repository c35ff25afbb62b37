//! Runs backups, dumps and retention on a full disk, and on a store that throttles, loses writes, sends wrong replies,
//! truncates and corrupts. Every acknowledged backup must restore, and failed ones must not block later ones.

use crate::life::now_ms;
use crate::material::{MIB, SYSTEM, archive, base, line, segment, source, starts};
use crate::quick_folder;
use repository::{
    Age, BackupFacts, BackupWriter, Catalogue, Dump, DumpWriter, Error, Policy, Repository, RepositoryConfig,
    backups, dumps, expire, inventory, read_dump, restore_into, verify,
};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

const DAY: i64 = 86_400_000;

async fn back_up(repositories: &[Repository], id: &str, first: u64) -> Result<Catalogue, Error> {
    let facts = BackupFacts {
        id: id.to_owned(),
        line: line(),
        system_id: SYSTEM,
        node: "n1".to_owned(),
        from_standby: true,
        server_version: 150_000,
        segment_bytes: MIB,
        begun_ms: now_ms(),
        parent: None,
    };
    let mut writer = BackupWriter::begin(repositories, facts).await?;
    writer.write(&archive(id, first)).await?;
    writer.finish(now_ms()).await
}

async fn dump(repositories: &[Repository], id: &str) -> Result<Dump, Error> {
    let of = Dump {
        node: "n1".to_owned(),
        database: "shop".to_owned(),
        server_version: 150_000,
        begun_ms: now_ms(),
        ..Dump::begun(id, &line())
    };
    let mut writer = DumpWriter::begin(repositories, &line(), of).await?;
    writer.write(id.as_bytes()).await?;
    writer.finish(now_ms()).await
}

fn newest_only() -> Policy {
    Policy {
        last: Some(1),
        grace: Age { ms: 0 },
        ..Policy::default()
    }
}

async fn restores(repository: &Repository, entry: &Catalogue, what: &str) {
    let folder = quick_folder();
    let into = folder.path().join("data");
    fs::create_dir(&into).expect("a folder");
    let ready = |into: &Path| fs::write(into.join("recovery.signal"), "").map_err(|error| error.to_string());
    let restored = restore_into(repository, entry, &into, &[], |_| {}, ready).await;
    assert!(
        restored.is_ok() && starts(&into, &entry.id),
        "{what}: {}: {restored:?}",
        entry.id
    );
}

/// A small tmpfs mount, which is unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn of_four_mib(place: &Path) -> Option<SmallDisk> {
        fs::create_dir(place).expect("a folder");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=4m", "tmpfs"])
            .arg(place)
            .output();
        let mounted = mounted.is_ok_and(|done| done.status.success());
        mounted.then(|| SmallDisk(place.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A failure to unmount cannot be handled here.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

#[tokio::test]
async fn a_disk_that_is_full_in_the_middle_of_a_backup_leaves_no_half_and_the_next_one_is_made() {
    let folder = tempfile::tempdir().expect("a folder");
    let Some(disk) = SmallDisk::of_four_mib(&folder.path().join("disk")) else {
        test_support::skip("mount", "could not mount a tmpfs");
        return;
    };
    let mut config = RepositoryConfig::directory("main", &disk.0);
    config.compression = repository::Codec::None;
    let opened = Repository::open_to_write(&config, None).await.expect("opens");
    let repositories = [opened.clone()];
    for number in [3, 4] {
        opened.put_wal(&segment(number), &source()).await.expect("is put");
    }
    let long = (0..)
        .map(|n| format!("bk-{n}"))
        .find(|id| base(id).len() as u64 > 4 * MIB)
        .expect("one is long");
    let short = (0..)
        .map(|n| format!("bs-{n}"))
        .find(|id| (base(id).len() as u64) < MIB)
        .expect("most are");
    for turn in 1..4 {
        let failed = back_up(&repositories, &long, 3).await;
        assert!(matches!(failed, Err(Error::Store { .. })), "{failed:?}");
        let failed = dump(&repositories, &format!("dump-{turn}-1-shop")).await.err();
        assert!(failed.is_none_or(|error| matches!(error, Error::Store { .. })));
    }
    assert_eq!(backups(&opened, &line()).await.expect("lists"), []);
    let made = back_up(&repositories, &short, 3)
        .await
        .expect("there is room for it");
    restores(&opened, &made, "beside the half one").await;
    expire(&opened, &line(), &newest_only(), now_ms() + 3 * DAY, &[], false)
        .await
        .expect("expires the failed backups");
    let there = inventory(&opened, &line()).await.expect("lists");
    assert_eq!(made.lacks(&there), []);
    restores(&opened, &made, "after it").await;
    let verified = verify(&opened, &line(), None, None, |_, _| {}).await;
    assert_eq!(verified.expect("reads").findings, []);
}

#[tokio::test]
async fn on_a_disk_that_is_full_to_the_last_byte_retention_makes_room() {
    let folder = tempfile::tempdir().expect("a folder");
    let Some(disk) = SmallDisk::of_four_mib(&folder.path().join("disk")) else {
        test_support::skip("mount", "could not mount a tmpfs");
        return;
    };
    let mut config = RepositoryConfig::directory("main", &disk.0);
    config.compression = repository::Codec::None;
    let opened = Repository::open_to_write(&config, None).await.expect("opens");
    for number in [3, 4] {
        opened.put_wal(&segment(number), &source()).await.expect("is put");
    }
    let small = (0..)
        .map(|n| format!("bs-{n}"))
        .filter(|id| (base(id).len() as u64) < MIB / 4);
    for id in small.take(2) {
        let made = back_up(std::slice::from_ref(&opened), &id, 3).await;
        made.expect("there is room");
    }
    let mut filler = fs::File::create(disk.0.join("somebodys")).expect("created");
    let policy = Policy {
        grace: Age { ms: DAY },
        ..newest_only()
    };
    let mut left = Vec::new();
    for days in [0, 3] {
        while filler.write_all(&[7; 512]).is_ok() {}
        let expired = expire(&opened, &line(), &policy, now_ms() + days * DAY, &[], false).await;
        expired.expect("the ballast provides space");
        left.push(backups(&opened, &line()).await.expect("lists").len());
    }
    assert_eq!(left, [2, 1], "marked, and deleted");
    let verified = verify(&opened, &line(), None, None, |_, _| {}).await;
    assert_eq!(verified.expect("reads").findings, []);
}

#[cfg(feature = "s3")]
mod bucket {
    use super::*;
    use crate::material::Dice;
    use repository::S3;
    use scripted_store::{Act, Asked, ScriptedStore};
    use std::net::Ipv4Addr;
    use std::time::Duration;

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
    async fn until_done<T>(what: &str, mut work: impl AsyncFnMut(u32) -> Result<T, Error>) -> T {
        for attempt in 0..60 {
            match work(attempt).await {
                Ok(done) => return done,
                Err(error) => assert!(!matches!(error, Error::Different { .. }), "{what}: {error}"),
            }
        }
        panic!("{what}: never done")
    }

    async fn round(seed: u64) {
        let store = ScriptedStore::start(Ipv4Addr::LOCALHOST).await.expect("a server");
        let folder = quick_folder();
        let near = RepositoryConfig::directory("near", folder.path());
        let near = Repository::open_to_write(&near, None).await.expect("opens");
        let far = Repository::open_to_write(&config(&store), None)
            .await
            .expect("opens");
        let both = [near, far];
        store.script(move |call| {
            let mut dice = Dice(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ call.number);
            // Truncate only parts. Truncated metadata would be damage at rest, which is tested elsewhere.
            let content = call.key.contains("/parts/");
            match (dice.throw(64), call.asked) {
                (0..=2, _) => Act::Refuse(503),
                (3, _) => Act::Refuse(500),
                (4..=5, _) => Act::LoseAnswer,
                (6..=8, Asked::Put) => Act::Forget,
                (9..=11, Asked::Put) => Act::SayExists,
                (12..=17, Asked::Put) if content => Act::KeepHalf,
                (18..=20, Asked::Get) => Act::Corrupt,
                (21..=22, _) => Act::Dawdle(Duration::from_millis(3)),
                _ => Act::Serve,
            }
        });
        let what = format!("seed {seed}");
        let (mut made, mut dumped) = (Vec::new(), Vec::new());
        for turn in 0..4_u64 {
            for number in [2 * turn + 3, 2 * turn + 4] {
                for repository in &both {
                    until_done(&what, async |_| {
                        repository.put_wal(&segment(number), &source()).await.map(drop)
                    })
                    .await;
                }
            }
            let entry = until_done(&what, async |attempt| {
                // Backups that end in the same millisecond would have no order.
                tokio::time::sleep(Duration::from_millis(2)).await;
                back_up(&both, &format!("bk-{seed}-{turn}-{attempt}"), 2 * turn + 3).await
            });
            made.push(entry.await);
            let entry = until_done(&what, async |attempt| {
                dump(&both, &format!("dump-{turn}-{attempt}-shop")).await
            });
            dumped.push(entry.await.id);
            // The run may fail; the next one resumes it.
            let now_ms = now_ms() + 3 * DAY;
            let _ = expire(&both[1], &line(), &newest_only(), now_ms, &[], false).await;
        }
        store.behave();
        let newest = made.last().expect("four were made");
        for repository in &both {
            let all = backups(repository, &line()).await.expect("each entry is whole");
            let there = inventory(repository, &line()).await.expect("lists");
            assert_eq!(there.holes(), [], "{what}, {}", repository.name());
            assert!(
                all.contains(newest),
                "{what}, {}: the newest is gone",
                repository.name()
            );
            for entry in &all {
                assert_eq!(
                    entry.lacks(&there),
                    [],
                    "{what}, {}: {}",
                    repository.name(),
                    entry.id
                );
                restores(repository, entry, &what).await;
            }
            let listed = dumps(repository, &line()).await.expect("each entry is whole");
            for id in &dumped {
                assert!(listed.iter().any(|dump| dump.id == *id), "{what}: {id} is gone");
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
                    "{what}: {}: {read:?}",
                    dump.id
                );
            }
        }
    }

    #[tokio::test]
    async fn whatever_a_store_does_what_was_finished_comes_out() {
        let rounds = crate::number("PGCTL_TEST_ROUNDS", 4);
        let first = crate::number("PGCTL_TEST_SEED", 1);
        for seed in first..first + rounds {
            round(seed).await;
        }
    }
}

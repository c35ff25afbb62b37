//! Tests block-level backup and restore: backs up a model of a data directory, and compares each restore with the
//! model.
//!
//! The model's main file is `TABLE`, which consists of generated pages. A backup is stored in parts of 16 MiB (2048
//! pages), each with an index of its blocks. An incremental backup stores only the blocks that differ from its parent.

use super::{Seed, find_interrupted};
use crate::backup::backup_metadata::{BackupMetadata, backups};
use crate::backup::{BackupIdentity, BlockReuse};
use crate::config::RepositoryConfig;
use crate::format::codec::Codec;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::{Destination, RestoreStats, restore};
use crate::test_support::backup::{CopiedBackup, LABEL, control_file, copy_directory, write_file};
use crate::verify::verify;
use pg_formats::SystemId;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const PAGE: usize = 8192;
const SYSTEM: SystemId = SystemId(77);
const TABLE: &str = "base/1/100";
/// The start LSN of every backup.
const START: u64 = 0x40_0028;
const WAL: std::ops::Range<u64> = START..0x40_0100;

/// A model of a data directory: file contents by path.
type Data = BTreeMap<String, Vec<u8>>;

/// Returns an incompressible page with the LSN `lsn`, whose content is derived from `seed`.
fn page(seed: u64, lsn: u64) -> Vec<u8> {
    let mut page = vec![0; PAGE];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut page);
    // A page header begins with the LSN, high half first. Byte 10 holds flags, such as all-visible.
    page[..4].copy_from_slice(&((lsn >> 32) as u32).to_le_bytes());
    page[4..8].copy_from_slice(&(lsn as u32).to_le_bytes());
    page[10] = 0;
    page
}

/// Returns one page for each seed. Their LSNs are nonzero and precede `START`.
fn pages(seeds: std::ops::Range<u64>) -> Vec<u8> {
    seeds
        .map(|seed| page(seed, 8 + 8 * (seed % 1000)))
        .collect::<Vec<_>>()
        .concat()
}

/// Returns a data directory whose file `TABLE` has `count` pages.
fn data(count: u64) -> Data {
    Data::from([
        ("backup_label".to_owned(), LABEL.into()),
        (TABLE.to_owned(), pages(0..count)),
        ("base/1/empty".to_owned(), Vec::new()),
        ("global/pg_control".to_owned(), control_file(SYSTEM, "")),
    ])
}

fn set_page(data: &mut Data, number: usize, page: &[u8]) {
    data.get_mut(TABLE).expect("the table file should exist")[number * PAGE..][..PAGE].copy_from_slice(page);
}

fn read_tree(root: &Path, directory: &Path, into: &mut Data) {
    for path in fs::read_dir(directory)
        .expect("read the directory")
        .map(|it| it.expect("read a directory entry").path())
    {
        if path.is_dir() {
            read_tree(root, &path, into);
        } else if !path.ends_with("backup_manifest") {
            let name = path
                .strip_prefix(root)
                .expect("the path should be under the root")
                .display()
                .to_string();
            into.insert(name, fs::read(path).expect("read the file"));
        }
    }
}

struct Fixture {
    directory: tempfile::TempDir,
    repository: Repository,
    /// The incarnation (cluster name and system identifier) under which the backups are stored.
    incarnation: IncarnationKey,
}

impl Fixture {
    async fn new(compression: Codec, encrypted: bool) -> Fixture {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let (path, key) = (directory.path().join("repository"), directory.path().join("key"));
        fs::create_dir(&path).expect("create the repository directory");
        fs::write(&key, "5a".repeat(32)).expect("write the key file");
        let config = RepositoryConfig {
            compression,
            compression_level: 1,
            key_file: encrypted.then_some(key),
            ..RepositoryConfig::directory("test", path)
        };
        Fixture {
            repository: Repository::open_to_write(&config, None)
                .await
                .expect("open the repository"),
            incarnation: IncarnationKey::new("demo", SYSTEM),
            directory,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes `data` to a new directory, and copies that as backup `id` on `node`. Data checksums are off by default.
    async fn copy(
        &self,
        id: &str,
        node: &str,
        parent: Option<&str>,
        mut reuse: BlockReuse,
        data: &Data,
    ) -> CopiedBackup {
        let source = tempfile::tempdir().expect("create the data directory");
        for (path, content) in data {
            write_file(source.path(), path, content);
        }
        let identity = BackupIdentity {
            id: id.to_owned(),
            incarnation: self.incarnation.clone(),
            system_id: SYSTEM,
            node: node.to_owned(),
            from_standby: true,
            server_version: 150_000,
            segment_bytes: 1 << 20,
            begun_ms: 1,
            parent: parent.map(str::to_owned),
        };
        reuse.checksums.get_or_insert(false);
        let copied = copy_directory(
            std::slice::from_ref(&self.repository),
            identity,
            reuse,
            source.path(),
        );
        copied.await.expect("copy the files")
    }

    async fn back_up(
        &self,
        id: &str,
        node: &str,
        parent: Option<&str>,
        reuse: BlockReuse,
        data: &Data,
    ) -> BackupMetadata {
        let copied = self.copy(id, node, parent, reuse, data).await;
        copied.finish(WAL, 2).await.expect("finish the backup")
    }

    /// Backs up `data` from node n1. The backup is incremental if it has a `parent`.
    async fn back_up_with_defaults(&self, id: &str, parent: Option<&str>, data: &Data) -> BackupMetadata {
        self.back_up(id, "n1", parent, BlockReuse::default(), data).await
    }

    /// Restores `backup` into the directory `name`, and returns the files found there. With `delta`, matching blocks in
    /// that directory are kept. A `seed` is another directory from which matching blocks are copied.
    async fn restore(
        &self,
        backup: &BackupMetadata,
        name: &str,
        delta: bool,
        seed: Option<Seed>,
    ) -> Result<(Data, RestoreStats), crate::Error> {
        let into = &self.path(name);
        fs::create_dir_all(into).expect("create the destination");
        let destination = Destination {
            data_dir: into,
            mappings: &[],
            delta,
            seed,
        };
        let stats = restore(&self.repository, backup, destination, |_| (), |_| Ok(())).await?;
        let mut found = Data::new();
        read_tree(into, into, &mut found);
        Ok((found, stats))
    }

    async fn assert_restores_to(&self, backup: &BackupMetadata, expected: &Data) {
        let (found, _) = self
            .restore(backup, "restored", false, None)
            .await
            .expect("restore the backup");
        assert!(found == *expected, "backup {} differs", backup.id);
        fs::remove_dir_all(self.path("restored")).expect("remove the restored directory");
    }

    fn object(&self, key: &str) -> PathBuf {
        self.path("repository").join(key)
    }

    async fn damaged_backup_keys(&self) -> Vec<String> {
        let verified = verify(&self.repository, &self.incarnation, None, None, |_, _| ())
            .await
            .expect("verify the repository");
        let findings = verified
            .findings
            .into_iter()
            .filter(|finding| finding.key.contains("/backups/"));
        findings.map(|finding| finding.key).collect()
    }
}

#[tokio::test]
async fn one_percent_of_changed_pages_stores_less_than_three_percent() {
    let fixture = Fixture::new(Codec::Zstd, false).await;
    let mut data = data(2500);
    let full = fixture.back_up_with_defaults("full", None, &data).await;
    // The last part has the control file, the label and the manifest.
    assert_eq!((full.parts.count(), full.bytes), (3, full.source_bytes()));
    for number in (7..2500).step_by(100) {
        set_page(&mut data, number, &page(9000 + number as u64, START + 8));
    }
    let next = fixture.back_up_with_defaults("next", Some("full"), &data).await;
    assert_eq!(next.bytes, 25 * PAGE as u64);
    assert!(100 * next.stored_bytes < 3 * full.stored_bytes);
    fixture.assert_restores_to(&next, &data).await;
    assert_eq!(fixture.damaged_backup_keys().await, [""; 0]);
}

#[tokio::test]
async fn every_backup_of_a_random_history_restores_exactly() {
    // A linear congruential generator with a fixed seed keeps the test reproducible.
    let mut state = 1_u64;
    let mut random = |below: u64| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };
    for (codec, encrypted) in [(Codec::Zstd, true), (Codec::Lz4, false), (Codec::None, true)] {
        let fixture = Fixture::new(codec, encrypted).await;
        let mut data = data(100);
        let mut history = vec![(
            fixture.back_up_with_defaults("0", None, &data).await,
            data.clone(),
        )];
        for step in 1..15 {
            for _ in 0..4 {
                let path = format!("base/1/{}", 100 + random(4));
                let file = data.entry(path.clone()).or_default();
                let at = random(file.len() as u64 + 1) as usize;
                match random(5) {
                    0 => drop(data.remove(&path)),
                    1 => file.truncate(at),
                    // Earlier content returns, at the same or another position.
                    2 => *file = pages(random(2)..60),
                    3 => file.extend(page(random(9), 8).iter().take(1 + random(9000) as usize)),
                    _ => file.iter_mut().skip(at).take(3).for_each(|byte| *byte ^= 1),
                }
            }
            let parent = (step - 1).to_string();
            // The nodes take turns, and have no data checksums.
            let node = format!("n{}", 1 + step % 2);
            let reuse = BlockReuse {
                follows_chain: true,
                ..BlockReuse::default()
            };
            history.push((
                fixture
                    .back_up(&step.to_string(), &node, Some(&parent), reuse, &data)
                    .await,
                data.clone(),
            ));
        }
        for (backup, expected) in &history {
            fixture.assert_restores_to(backup, expected).await;
            let (other, expected) = &history[random(15) as usize];
            let (found, _) = fixture
                .restore(other, "delta", true, None)
                .await
                .expect("run the delta restore");
            assert!(found == *expected, "delta restore of {} differs", other.id);
        }
    }
}

#[tokio::test]
async fn ignores_hint_bit_differences_only_when_safe() {
    let fixture = Fixture::new(Codec::Zstd, false).await;
    let mut stored = data(6);
    set_page(&mut stored, 1, &page(1, START));
    set_page(&mut stored, 2, &page(2, 0));
    stored.insert(format!("{TABLE}_vm"), page(50, 16));
    // Another node has the same pages with the same LSNs, but one bit differs in each of the first four.
    let mut other = stored.clone();
    for number in 0..4 {
        other.get_mut(TABLE).expect("the table file should exist")[number * PAGE + 100] ^= 1;
    }
    other.get_mut(TABLE).expect("the table file should exist")[3 * PAGE + 10] = 4;
    other
        .get_mut(&format!("{TABLE}_vm"))
        .expect("the visibility map should exist")[100] ^= 1;
    let reuse_options = |follows_chain, checksums| BlockReuse {
        follows_chain,
        checksums: Some(checksums),
        ..BlockReuse::default()
    };

    for (id, checksums) in [("full", true), ("unchecked", false)] {
        fixture
            .back_up(id, "n1", None, reuse_options(true, checksums), &stored)
            .await;
    }

    // Only page 0 is reused: 1 may be torn, 2 has no LSN, 3 became all-visible, and the `_vm` changes without an LSN.
    let next = fixture
        .back_up("a", "n2", Some("full"), reuse_options(true, true), &other)
        .await;
    let mut expected = other.clone();
    set_page(&mut expected, 0, &stored[TABLE][..PAGE]);
    fixture.assert_restores_to(&next, &expected).await;

    // LSNs are not trusted for the same node, for a diverged history, or unless both servers have checksums.
    let exact_copy_cases = [
        ("b", "n1", "full", reuse_options(true, true)),
        ("c", "n2", "full", reuse_options(false, true)),
        ("d", "n2", "full", reuse_options(true, false)),
        ("e", "n2", "unchecked", reuse_options(true, true)),
        ("f", "n2", "unchecked", reuse_options(true, false)),
    ];
    for (id, node, parent, reuse) in exact_copy_cases {
        let next = fixture.back_up(id, node, Some(parent), reuse, &other).await;
        fixture.assert_restores_to(&next, &other).await;
    }
}

/// An older pgctl wrote these backups: `TABLE` has six pages in `full` and two in `short`; `next` adds only the fifth.
#[tokio::test]
async fn a_released_server_increment_restores_with_a_warning_and_revives_no_truncated_pages() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("repository");
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/wal-summaries/repository");
    let mut objects = Data::new();
    read_tree(&fixture, &fixture, &mut objects);
    for (key, content) in objects {
        fs::create_dir_all(
            path.join(&key)
                .parent()
                .expect("the object should have a parent directory"),
        )
        .expect("create the object's directory");
        fs::write(path.join(key), content).expect("copy the fixture object");
    }
    let config = RepositoryConfig::directory("test", path);
    let fixture = Fixture {
        repository: Repository::open_to_write(&config, None)
            .await
            .expect("open the repository"),
        incarnation: IncarnationKey::new("demo", SYSTEM),
        directory,
    };
    let all = backups(&fixture.repository, &fixture.incarnation)
        .await
        .expect("list the backups");
    let next = all
        .iter()
        .find(|entry| entry.id == "next")
        .expect("the fixture should contain the backup")
        .clone();
    let verified = verify(&fixture.repository, &fixture.incarnation, None, None, |_, _| ()).await;
    let warning = crate::unreliable(&all, "next").expect("the backup should be reported as unreliable");
    assert!(warning.to_string().contains("--backup short"), "{warning}");
    assert_eq!(
        verified.expect("verify the repository").warnings,
        [warning.to_string()]
    );

    let mut expected = data(2);
    expected
        .get_mut(TABLE)
        .expect("the table file should exist")
        .extend([vec![0; 2 * PAGE], page(99, 800)].concat());
    // The fixture's control file has only the system identifier.
    let mut released = expected.clone();
    released
        .get_mut("global/pg_control")
        .expect("the control file should exist")[8..]
        .fill(0);
    fixture.assert_restores_to(&next, &released).await;
    let last = fixture
        .back_up_with_defaults("last", Some("next"), &expected)
        .await;
    assert_eq!(last.bytes, 6 + 512, "only the label and the control file differ");
    fixture.assert_restores_to(&last, &expected).await;
}

#[tokio::test]
async fn delta_and_seeded_restores_read_only_changed_frames() {
    for encrypted in [false, true] {
        let fixture = Fixture::new(Codec::Zstd, encrypted).await;
        let expected = data(400);
        let full = fixture.back_up_with_defaults("full", None, &expected).await;
        fixture
            .restore(&full, "old", false, None)
            .await
            .expect("restore the backup");
        // Any read of the middle of the part now fails.
        let part = fixture.object(&fixture.incarnation.part("full", 0));
        let mut object = fs::read(&part).expect("access the part file");
        object[100 * PAGE..300 * PAGE].fill(0);
        fs::write(&part, object).expect("damage the part");
        assert!(fixture.restore(&full, "new", false, None).await.is_err());
        // In the old directory, change one page, cut off the end of the table, and add a stray file.
        let mut table = expected[TABLE].clone();
        table[5 * PAGE + 9] ^= 1;
        table.truncate(398 * PAGE + 17);
        fs::write(fixture.path("old").join(TABLE), table).expect("write the table file");
        fs::write(fixture.path("old").join("base/1/extra"), "x").expect("write the extra file");

        let seed = Seed {
            data_dir: fixture.path("old"),
            suffix: String::new(),
        };
        for (name, delta, seed) in [("seeded", false, Some(seed)), ("old", true, None)] {
            let (found, stats) = fixture
                .restore(&full, name, delta, seed)
                .await
                .expect("restore the backup");
            assert!(found == expected, "{name} differs");
            assert!(
                (397 * PAGE as u64..398 * PAGE as u64).contains(&stats.kept_bytes),
                "{stats:?}"
            );
        }
    }
}

#[tokio::test]
async fn an_interrupted_restore_continues() {
    let fixture = Fixture::new(Codec::None, false).await;
    let expected = data(2500);
    let full = fixture.back_up_with_defaults("full", None, &expected).await;
    let (part, moved) = (
        fixture.object(&fixture.incarnation.part("full", 1)),
        fixture.path("away"),
    );
    let into = &fixture.path("data");
    fs::create_dir(into).expect("create the destination");
    let destination = Destination {
        data_dir: into,
        mappings: &[],
        delta: false,
        seed: None,
    };
    let failed = restore(
        &fixture.repository,
        &full,
        destination,
        |_| (),
        |_| Err(std::io::Error::other("killed")),
    )
    .await;
    assert!(failed.is_err() && crate::is_interrupted(into));
    fs::rename(&part, &moved).expect("move the part away");
    let (found, _) = fixture
        .restore(&full, "data", false, None)
        .await
        .expect("the resumed restore should not need the moved part");
    assert!(found == expected && !crate::is_interrupted(into));
    assert!(
        fixture.restore(&full, "data", false, None).await.is_err(),
        "a finished restore is not overwritten"
    );
}

#[tokio::test]
async fn an_interrupted_backup_continues_with_current_content() {
    let fixture = Fixture::new(Codec::None, true).await;
    let mut data = data(6500);
    let CopiedBackup { mut writer, .. } = fixture
        .copy("first", "n1", None, BlockReuse::default(), &data)
        .await;
    writer
        .uploads
        .wait_for_all(&writer.stores)
        .await
        .expect("upload the parts");
    // Abandon the backup after four parts, lose the index of part 1, and change the data before resuming.
    drop(writer);
    fs::remove_file(fixture.object(&fixture.incarnation.index("first", 1))).expect("remove the index");
    set_page(&mut data, 3, &page(7777, 8));
    data.get_mut(TABLE)
        .expect("the table file should exist")
        .truncate(6000 * PAGE);

    // A leftover that cannot be resumed, with an ID that sorts last.
    let leftover = fixture.object(&fixture.incarnation.part("later", 0));
    fs::create_dir_all(
        leftover
            .parent()
            .expect("the part should have a parent directory"),
    )
    .expect("create the leftover's directory");
    fs::write(&leftover, "").expect("write the leftover");
    let repositories = std::slice::from_ref(&fixture.repository);
    let found = find_interrupted(repositories, &fixture.incarnation, 0)
        .await
        .expect("search for an interrupted backup");
    assert_eq!(
        find_interrupted(repositories, &fixture.incarnation, i64::MAX)
            .await
            .expect("search for an interrupted backup"),
        None,
        "an old backup must not be resumed"
    );
    fs::remove_file(leftover).expect("remove the leftover");
    let reuse = BlockReuse {
        interrupted: found,
        ..BlockReuse::default()
    };
    let resumed = fixture.back_up("first", "n2", None, reuse, &data).await;
    let added: u64 = resumed.parts.loaded().unwrap()[4..]
        .iter()
        .map(|part| part.bytes)
        .sum();
    assert!(
        !resumed.parts.loaded().unwrap()[1].exists() && added < 2052 * PAGE as u64,
        "{added}"
    );
    fixture.assert_restores_to(&resumed, &data).await;
    assert_eq!(fixture.damaged_backup_keys().await, [""; 0]);
    assert_eq!(
        find_interrupted(repositories, &fixture.incarnation, 0)
            .await
            .expect("search for an interrupted backup"),
        None
    );

    // A copy of the resumed backup can serve as a parent too.
    let copy = Fixture::new(Codec::Zstd, false).await;
    crate::copy(
        &fixture.repository,
        &copy.repository,
        &fixture.incarnation,
        |_, _| (),
    )
    .await
    .expect("copy the repository");
    let next = copy.back_up_with_defaults("next", Some("first"), &data).await;
    assert_eq!(next.bytes, 0);
    copy.assert_restores_to(&next, &data).await;
}

#[tokio::test]
async fn lost_index_is_reported_but_full_backup_restores() {
    let fixture = Fixture::new(Codec::Zstd, false).await;
    let mut data = data(20);
    let full = fixture.back_up_with_defaults("full", None, &data).await;
    let before = data.clone();
    set_page(&mut data, 3, &page(7777, 8));
    let next = fixture.back_up_with_defaults("next", Some("full"), &data).await;
    let key = fixture.incarnation.index("full", 0);
    fs::write(fixture.object(&key), "damaged").expect("overwrite the index");
    assert_eq!(fixture.damaged_backup_keys().await, [key]);
    fixture.assert_restores_to(&full, &before).await;
    assert!(fixture.restore(&next, "next", false, None).await.is_err());
    assert!(!fixture.path("next/global/pg_control").exists());
}

#[tokio::test]
async fn verification_reports_a_torn_control_file() {
    let fixture = Fixture::new(Codec::Zstd, true).await;
    let valid = data(20);
    for (id, parent) in [("full", None), ("next", Some("full"))] {
        let backup = fixture.back_up_with_defaults(id, parent, &valid).await;
        fixture.assert_restores_to(&backup, &valid).await;
    }
    assert_eq!(fixture.damaged_backup_keys().await, [""; 0]);

    // Earlier releases stored the control file without checking it.
    for (id, parent) in [("old-full", None), ("old-next", Some("full"))] {
        let mut copied = fixture
            .copy(id, "n1", parent, BlockReuse::default(), &valid)
            .await;
        copied.files.tear_control_file();
        copied.finish(WAL, 2).await.expect("finish the backup");
    }
    assert_eq!(
        fixture.damaged_backup_keys().await,
        ["old-full", "old-next"].map(|id| fixture.incarnation.backup(id))
    );
}

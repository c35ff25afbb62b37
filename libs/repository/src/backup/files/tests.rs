//! Backs up directories on disk, and compares each restore with the directory. `tests/lab` does so with real servers.

use super::source_file::tests::page;
use super::*;
use crate::backup::backup_metadata::{BackupMetadata, backups};
use crate::backup::blocks::MANIFEST;
use crate::backup::control_file::tests::control_file;
use crate::backup::manifest::{Manifest, WalRange};
use crate::backup::tar::EntryKind;
use crate::backup::{BackupIdentity, BlockReuse};
use crate::chain;
use crate::error::Refusal;
use crate::{IncarnationKey, Progress, Repository, RepositoryConfig, find_interrupted, restore_into, verify};
use pg_formats::{SystemId, TimelineId};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::process::Command;
use test_support::wait_until_async;

const PAGE: usize = 8192;
const TABLE: &str = "base/1/100";
const START: Lsn = Lsn(0x40_0028);

type Tree = BTreeMap<String, Vec<u8>>;

/// Returns `count` valid pages whose LSN precedes `START`.
fn pages(count: u32, lsn: u32) -> Vec<u8> {
    (0..count)
        .map(|number| page(number, lsn))
        .collect::<Vec<_>>()
        .concat()
}

/// Returns `bytes` that differ between blocks, and are faster to generate than pages.
fn filler(bytes: usize) -> Vec<u8> {
    let mut content = vec![0; bytes];
    blake3::Hasher::new().finalize_xof().fill(&mut content);
    content
}

/// Returns the files below `root`, except those that a backup adds.
fn read_tree(root: &Path) -> Tree {
    let (mut tree, mut directories) = (Tree::new(), vec![root.to_owned()]);
    while let Some(directory) = directories.pop() {
        for path in fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            let name = path.strip_prefix(root).unwrap().display().to_string();
            if path.is_dir() {
                directories.push(path);
            } else if !name.starts_with("backup_") {
                tree.insert(name, fs::read(path).unwrap());
            }
        }
    }
    tree
}

/// Faults with which earlier releases could store a backup.
impl CopiedFiles {
    pub(crate) fn tear_control_file(&mut self) {
        self.control_file[40] ^= 1;
    }

    pub(crate) fn falsify_manifest_checksum(&mut self) {
        self.manifest_files[0].checksum = Some("00000000".to_owned());
    }
}

struct Fixture {
    directory: tempfile::TempDir,
    repository: Repository,
    incarnation: IncarnationKey,
    options: CopyOptions,
}

impl Fixture {
    async fn new() -> Fixture {
        // Stamps need a known file system, which the default temporary directory may not be on.
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = directory.path().join("repository");
        fs::create_dir(&path).unwrap();
        let config = RepositoryConfig::directory("test", path);
        let fixture = Fixture {
            repository: Repository::open_to_write(&config, None).await.unwrap(),
            incarnation: IncarnationKey::new("demo", SystemId(77)),
            options: CopyOptions {
                data_dir: directory.path().join("data"),
                tablespace_dir: "PG_18_1".to_owned(),
                page_check: pg_formats::page::PageCheck::None,
                workers: NonZeroUsize::new(3).unwrap(),
                bytes_per_second: None,
            },
            directory,
        };
        fixture.write(CONTROL_FILE, &control_file(1800, 292));
        fixture.write("base/1/empty", b"");
        fixture
    }

    fn path(&self, path: &str) -> PathBuf {
        self.options.data_dir.join(path)
    }

    fn write(&self, path: &str, content: &[u8]) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), content).unwrap();
    }

    fn open(&self, path: &str) -> fs::File {
        fs::File::options().write(true).open(self.path(path)).unwrap()
    }

    /// Begins backup `id`, and resumes it if it was interrupted.
    async fn writer(&self, id: &str, parent: Option<&str>) -> BackupWriter {
        let repositories = std::slice::from_ref(&self.repository);
        let all = backups(&self.repository, &self.incarnation).await.unwrap();
        let identity = BackupIdentity {
            id: id.to_owned(),
            incarnation: self.incarnation.clone(),
            system_id: SystemId(77),
            node: "n1".to_owned(),
            from_standby: false,
            server_version: 180_000,
            segment_bytes: 1 << 20,
            begun_ms: 1,
            parent: parent.map(str::to_owned),
        };
        let chain = parent
            .map(|parent| chain(&all, parent).unwrap())
            .unwrap_or_default();
        let interrupted = find_interrupted(repositories, &self.incarnation, 0)
            .await
            .unwrap();
        let reuse = BlockReuse {
            chain: chain.into_iter().cloned().collect(),
            interrupted: interrupted.filter(|found| found.id == id),
            temp_dir: self.directory.path().to_owned(),
            ..BlockReuse::default()
        };
        BackupWriter::begin_with_reuse(repositories, identity, reuse)
            .await
            .unwrap()
    }

    async fn finish(writer: BackupWriter, copied: CopiedFiles) -> BackupMetadata {
        let wal = [WalRange {
            timeline: TimelineId(1),
            start: START,
            stop: Lsn(0x40_0100),
        }];
        writer.finish_copy(copied, "START\n", &wal, 2).await.unwrap()
    }

    async fn back_up(&self, id: &str, parent: Option<&str>) -> (BackupMetadata, Progress) {
        let mut writer = self.writer(id, parent).await;
        let meter = writer.meter();
        let copied = writer.copy_files(self.options.clone()).await.unwrap();
        (Fixture::finish(writer, copied).await, meter.read())
    }

    /// Verifies the repository, restores `backup`, compares the files with the manifest, and returns them.
    async fn restore(&self, backup: &BackupMetadata) -> Tree {
        let report = verify(&self.repository, &self.incarnation, None, None, |_, _| ())
            .await
            .unwrap();
        assert!(
            !report.findings.iter().any(|it| it.key.contains("/backups/")),
            "{:?}",
            report.findings
        );
        let into = tempfile::tempdir_in(self.directory.path()).unwrap();
        restore_into(&self.repository, backup, into.path(), &[], |_| (), |_| Ok(()))
            .await
            .unwrap();
        let manifest: Manifest =
            serde_json::from_slice(&fs::read(into.path().join(MANIFEST)).unwrap()).unwrap();
        let tree = read_tree(into.path());
        assert_eq!(
            manifest.files.len(),
            tree.len() + 1,
            "the label is the only other file"
        );
        for file in manifest.files {
            let content = fs::read(into.path().join(file.path.as_ref().unwrap())).unwrap();
            let actual = ManifestFile::new("", content.len() as u64, 0, crc32c::crc32c(&content));
            assert_eq!(
                (file.bytes, file.checksum),
                (actual.bytes, actual.checksum),
                "{:?}",
                file.path
            );
        }
        tree
    }

    /// Waits until `path` is old enough to get a stamp.
    async fn settle(&self, path: &str) {
        let boot_id = stamp::boot_id();
        let open = || {
            SourceFile::open(&self.options.data_dir, path, boot_id.as_deref())
                .unwrap()
                .unwrap()
        };
        wait_until_async("the file has a stamp", || open().state.stamp.is_some()).await;
    }

    async fn refusal(&self) -> SourceError {
        let result = self
            .writer("refused", None)
            .await
            .copy_files(self.options.clone())
            .await;
        match result.err() {
            Some(Error::Refused {
                why: Refusal::Source(why),
                ..
            }) => why,
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn the_parts_of_any_number_of_workers_form_one_tar_archive() {
    let mut fixture = Fixture::new().await;
    for (number, bytes) in [1, 512, 8193, 900_000, 34_000_001, 700_000, 15 << 20]
        .into_iter()
        .enumerate()
    {
        fixture.write(&format!("base/1/{number}"), &filler(bytes));
    }
    let expected = read_tree(&fixture.options.data_dir);
    for workers in [1, 5] {
        fixture.options.workers = NonZeroUsize::new(workers).unwrap();
        let (backup, progress) = fixture.back_up(&workers.to_string(), None).await;
        assert!(fixture.restore(&backup).await == expected);
        assert!(!backup.is_packed() && backup.bytes == backup.source_bytes());
        assert!(
            backup
                .parts
                .loaded()
                .unwrap()
                .iter()
                .all(|part| part.exists() && part.bytes <= 16 << 20)
        );
        assert_eq!(Some(progress.read_bytes), progress.total_bytes);

        let mut archive = Vec::new();
        for number in 0..backup.parts.count() {
            let key = fixture.incarnation.part(&backup.id, number);
            archive.extend(fixture.repository.read(&key).await.unwrap().1);
        }
        let into = tempfile::tempdir_in(fixture.directory.path()).unwrap();
        let file = fixture.directory.path().join("archive.tar");
        fs::write(&file, archive).unwrap();
        let output = Command::new("tar")
            .arg("-xf")
            .arg(file)
            .arg("-C")
            .arg(into.path())
            .output()
            .unwrap();
        assert!(
            output.status.success() && read_tree(into.path()) == expected,
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn files_may_vanish_shrink_grow_and_be_replaced_after_they_are_listed() {
    let fixture = Fixture::new().await;
    for (path, bytes) in [
        ("base/1/1", PAGE),
        ("base/1/2", 20 << 20),
        ("base/1/3", 4 * PAGE),
        ("base/1/4", PAGE),
    ] {
        fixture.write(path, &filler(bytes));
    }
    fixture.write("base/2/1", &filler(PAGE));
    fixture.write("pg_twophase/0000002A", b"prepared");
    fixture.write("postgresql.auto.conf", b"short");
    let mut writer = fixture.writer("full", None).await;
    let listing = writer.list_files(&fixture.options).await.unwrap();
    for path in ["base/1/1", "base/1/2", "pg_twophase/0000002A"] {
        fs::remove_file(fixture.path(path)).unwrap();
    }
    fs::remove_dir_all(fixture.path("base/2")).unwrap();
    fixture.open("base/1/3").set_len(PAGE as u64).unwrap();
    fixture.write("postgresql.auto.conf", &filler(300_000));
    // The extension of a relation is left to WAL replay.
    let expected = read_tree(&fixture.options.data_dir);
    fixture.open("base/1/4").set_len(3 * PAGE as u64).unwrap();
    let copied = writer
        .copy_listed(fixture.options.clone(), listing)
        .await
        .unwrap();
    assert!(fixture.restore(&Fixture::finish(writer, copied).await).await == expected);
}

#[tokio::test]
async fn a_file_that_is_truncated_and_removed_while_it_is_read_is_padded_with_zeros() {
    let mut fixture = Fixture::new().await;
    let mut content = filler(18 << 20);
    fixture.write(TABLE, &content);
    (fixture.options.workers, fixture.options.bytes_per_second) =
        (NonZeroUsize::MIN, NonZeroU64::new(8 << 20));
    let mut writer = fixture.writer("full", None).await;
    let meter = writer.meter();
    let (copied, ()) = tokio::join!(writer.copy_files(fixture.options.clone()), async {
        wait_until_async("the table is being read", || meter.read().read_bytes > 0).await;
        fixture.open(TABLE).set_len(17 << 20).unwrap();
        fs::remove_file(fixture.path(TABLE)).unwrap();
    });
    content[17 << 20..].fill(0);
    assert!(
        fixture
            .restore(&Fixture::finish(writer, copied.unwrap()).await)
            .await[TABLE]
            == content
    );
}

#[tokio::test]
async fn an_incremental_backup_reads_only_files_that_may_have_changed() {
    let fixture = Fixture::new().await;
    let (large, small) = (17 << 20, 2 * PAGE);
    fixture.write(TABLE, &filler(large));
    for path in ["base/1/edited", "base/1/201", "base/1/202", "base/1/203"] {
        fixture.write(path, &filler(small));
    }
    fixture.settle("base/1/203").await;
    fixture.back_up("full", None).await;

    // Keep the size and the modification time of one file, and move another into the place of a third.
    let modified = fs::metadata(fixture.path("base/1/201"))
        .unwrap()
        .modified()
        .unwrap();
    fixture.open("base/1/201").write_all_at(b"new", 9000).unwrap();
    fixture.open("base/1/201").set_modified(modified).unwrap();
    fixture.write("base/1/new", &vec![7; small]);
    fixture.open("base/1/new").set_modified(modified).unwrap();
    fs::rename(fixture.path("base/1/new"), fixture.path("base/1/202")).unwrap();
    fixture.settle("base/1/202").await;
    let (second, progress) = fixture.back_up("second", Some("full")).await;
    assert_eq!(progress.unchanged_bytes, (large + small) as u64);
    assert_eq!(
        progress.read_bytes,
        3 * small as u64,
        "a file that is no relation's is always read"
    );
    assert!(fixture.restore(&second).await == read_tree(&fixture.options.data_dir));

    // A stamp lasts through the chain.
    let (third, progress) = fixture.back_up("third", Some("second")).await;
    assert_eq!((third.bytes, progress.read_bytes), (0, small as u64));
    assert!(fixture.restore(&third).await == read_tree(&fixture.options.data_dir));
}

#[tokio::test]
async fn a_resumed_backup_reads_an_unchanged_file_that_its_first_attempt_has_stored() {
    let mut fixture = Fixture::new().await;
    fixture.write(TABLE, &filler(4 * PAGE));
    fixture.settle(TABLE).await;
    fixture.back_up("full", None).await;
    // Another node stores other content, and is interrupted.
    let own = std::mem::replace(
        &mut fixture.options.data_dir,
        fixture.directory.path().join("other"),
    );
    fixture.write(CONTROL_FILE, &control_file(1800, 292));
    fixture.write(TABLE, &[7; 4 * PAGE]);
    let mut writer = fixture.writer("next", Some("full")).await;
    writer.copy_files(fixture.options.clone()).await.unwrap();
    writer.uploads.wait_for_all(&writer.stores).await.unwrap();
    drop(writer);

    fixture.options.data_dir = own;
    let (resumed, progress) = fixture.back_up("next", Some("full")).await;
    assert_eq!(
        (
            resumed.blocks.as_ref().unwrap().resumed_parts,
            progress.unchanged_bytes
        ),
        (1, 0)
    );
    assert!(fixture.restore(&resumed).await == read_tree(&fixture.options.data_dir));
}

#[tokio::test]
async fn damaged_pages_are_named_and_an_invalid_control_file_fails_the_backup() {
    let mut fixture = Fixture::new().await;
    fixture.options.page_check = pg_formats::page::PageCheck::Checksum;
    fixture.write(TABLE, &pages(40, 8));
    // The checksums of the second file of a relation depend on block numbers from 131,072 on.
    fixture.write("base/1/100.1", &[page(131_072, 8), page(1, 8)].concat());
    fixture
        .open(TABLE)
        .write_all_at(b"damage", 33 * PAGE as u64 + 5000)
        .unwrap();
    let copied = fixture
        .writer("full", None)
        .await
        .copy_files(fixture.options.clone())
        .await
        .unwrap();
    let found = copied
        .damaged_pages
        .iter()
        .map(|page| (page.path.as_str(), page.block));
    assert_eq!(Vec::from_iter(found), [(TABLE, 33), ("base/1/100.1", 1)]);

    fixture.open(CONTROL_FILE).write_all_at(&[1], 40).unwrap();
    assert_eq!(fixture.refusal().await, SourceError::InvalidControlFile);
}

#[tokio::test]
async fn follows_only_tablespace_links_and_refuses_what_it_cannot_store() {
    let fixture = Fixture::new().await;
    // This tablespace is inside the data directory, and also has the files of another server.
    for path in [
        "fast/PG_18_1/5/1",
        "fast/PG_17_1/5/1",
        "pg_tblspc/README",
        "wal/segment",
    ] {
        fixture.write(path, b"x");
    }
    symlink(fixture.path("fast"), fixture.path("pg_tblspc/9")).unwrap();
    symlink(fixture.path("wal"), fixture.path("pg_wal")).unwrap();
    symlink(fixture.path("wal/segment"), fixture.path("server.crt")).unwrap();
    let listing = fixture
        .writer("full", None)
        .await
        .list_files(&fixture.options)
        .await
        .unwrap();
    let files = listing
        .entries
        .iter()
        .filter(|entry| entry.kind != EntryKind::Directory);
    assert_eq!(
        Vec::from_iter(files.map(|entry| entry.path.as_str())),
        [
            "pg_tblspc/9",
            "pg_tblspc/9/PG_18_1/5/1",
            "base/1/empty",
            "pg_tblspc/README",
            "wal/segment"
        ]
    );
    assert!(
        listing
            .entries
            .iter()
            .any(|entry| entry.path == "pg_wal/archive_status")
    );
    assert_eq!(listing.skipped, ["server.crt"]);

    let long = "x".repeat(100);
    fixture.write(&long, b"");
    assert_eq!(fixture.refusal().await, SourceError::PathTooLong(long));
    symlink(fixture.path("wal"), fixture.path("base/7")).unwrap();
    assert_eq!(
        fixture.refusal().await,
        SourceError::RequiredLink("base/7".to_owned())
    );
    fixture.write("pg_tblspc/10/PG_18_1/5/1", b"x");
    assert_eq!(
        fixture.refusal().await,
        SourceError::InPlaceTablespace("pg_tblspc/10".to_owned())
    );
}

#[tokio::test]
async fn an_incremental_backup_requires_the_block_indexes_of_its_parent() {
    let fixture = Fixture::new().await;
    let (mut full, _) = fixture.back_up("full", None).await;
    let identity = fixture.writer("next", Some("full")).await.identity;
    full.blocks = None;
    for chain in [vec![], vec![full]] {
        let reuse = BlockReuse {
            chain,
            ..BlockReuse::default()
        };
        let repositories = std::slice::from_ref(&fixture.repository);
        let error = BackupWriter::begin_with_reuse(repositories, identity.clone(), reuse)
            .await
            .err();
        assert!(
            matches!(
                error,
                Some(Error::Refused {
                    why: Refusal::UnindexedParent,
                    ..
                })
            ),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn dropping_a_throttled_copy_stops_its_workers() {
    let mut fixture = Fixture::new().await;
    fixture.write(TABLE, &filler(PAGE));
    // At this rate, the first read would wait for more than two hours.
    fixture.options.bytes_per_second = Some(NonZeroU64::MIN);
    let mut writer = fixture.writer("full", None).await;
    let (meter, context) = (writer.meter(), Arc::clone(&writer.context));
    tokio::select! {
        _ = writer.copy_files(fixture.options.clone()) => panic!("the copy ignored the rate limit"),
        () = wait_until_async("the files are listed", || meter.read().total_bytes.is_some()) => {}
    }
    drop(writer);
    wait_until_async("the workers have ended", || Arc::strong_count(&context) == 1).await;
    assert_eq!(meter.read().read_bytes, 0);
}

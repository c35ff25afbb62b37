//! Tests WAL archiving into a directory: repeated and concurrent writes, damage, conflicts, a lost mount and a full
//! disk.
//!
//! A repository stores the files of each incarnation (a cluster name and system identifier) under a separate prefix,
//! here `demo/77`. Most tests archive `segment(5, 1)`, which is segment 5 filled with the byte 1. `segment(5, 2)` has
//! the same name but different content.

use pg_formats::{SystemId, TimelineId};
use repository::{
    Error, IncarnationKey, PutOutcome, Repository, RepositoryConfig, Segment, WalFileContent, WalName,
    WalSource,
};
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const SYSTEM: SystemId = SystemId(77);

struct Fixture {
    temp_dir: TempDir,
    config: RepositoryConfig,
    repository: Repository,
    incarnation: IncarnationKey,
}

impl Fixture {
    /// Creates a repository in a temporary directory. `change` receives that directory and may adjust the
    /// configuration.
    async fn new(change: impl FnOnce(&Path, &mut RepositoryConfig)) -> Fixture {
        let dir = tempfile::tempdir().expect("create a directory");
        let location = dir.path().join("repository");
        fs::create_dir(&location).expect("create the repository directory");
        let mut config = RepositoryConfig::directory("main", location);
        change(dir.path(), &mut config);
        let incarnation = IncarnationKey::new("demo", SYSTEM);
        let opened = Repository::open_to_write(&config, None)
            .await
            .expect("open the repository");
        let repository = opened
            .with_wal_data_key(&incarnation)
            .await
            .expect("create the WAL data key");
        Fixture {
            temp_dir: dir,
            config,
            repository,
            incarnation,
        }
    }

    async fn plain() -> Fixture {
        Fixture::new(|_, _| {}).await
    }

    /// Returns the metadata with which `node` archives a file.
    fn source(&self, node: &str) -> WalSource {
        WalSource {
            incarnation: self.incarnation.clone(),
            node: node.to_owned(),
            epoch: 3,
            now: "2026-11-21T07:00:00Z".to_owned(),
            diverged: false,
        }
    }

    /// Returns the path of an object of the incarnation.
    fn path(&self, relative: &str) -> PathBuf {
        self.temp_dir.path().join("repository/demo/77").join(relative)
    }

    /// Returns where `file` is archived. The directories are the first two groups of eight digits in its name.
    fn archived_path(&self, file: &WalFileContent) -> PathBuf {
        let name = file.name.to_string();
        self.path(&format!("wal/{}/{}/{name}", &name[..8], &name[8..16]))
    }

    /// Lists the file names in a directory of the incarnation.
    fn file_names_in(&self, relative: &str) -> Vec<String> {
        let Ok(entries) = fs::read_dir(self.path(relative)) else {
            return Vec::new();
        };
        let mut found: Vec<String> = entries
            .map(|entry| {
                entry
                    .expect("read a directory entry")
                    .file_name()
                    .to_string_lossy()
                    .into_owned()
            })
            .collect();
        found.sort();
        found
    }
}

/// Returns the 1 MiB segment `number` of timeline 1, filled with the byte `fill`.
fn segment(number: u64, fill: u8) -> WalFileContent {
    const MIB: u64 = 1 << 20;
    let segment = Segment::numbered(TimelineId(1), number, MIB);
    let mut content = vec![fill; 1 << 20];
    // The long page header: magic number, flags, timeline, page address, system identifier and segment size.
    content[0..2].copy_from_slice(&0xD110_u16.to_le_bytes());
    content[2..4].copy_from_slice(&2_u16.to_le_bytes());
    content[4..8].copy_from_slice(&1_u32.to_le_bytes());
    content[8..16].copy_from_slice(&(number * MIB).to_le_bytes());
    content[24..32].copy_from_slice(&SYSTEM.0.to_le_bytes());
    content[32..36].copy_from_slice(&(1_u32 << 20).to_le_bytes());
    test_support::end_wal_segment(&mut content);
    WalFileContent::check(WalName::Segment(segment), SYSTEM, content).expect("the segment should be valid")
}

fn history(timeline: u32, text: &str) -> WalFileContent {
    WalFileContent::check(WalName::History(TimelineId(timeline)), SYSTEM, text.into())
        .expect("the history file should be valid")
}

#[tokio::test]
async fn put_round_trips_and_is_idempotent() {
    let fixture = Fixture::plain().await;
    let file = segment(5, 1);
    let first = fixture
        .repository
        .put_wal(&file, &fixture.source("n1"))
        .await
        .expect("archive the segment");
    assert!(matches!(first, PutOutcome::Written(_)));
    for node in ["n1", "n2"] {
        let again = fixture
            .repository
            .put_wal(&file, &fixture.source(node))
            .await
            .expect("archive the segment again");
        assert_eq!(again, PutOutcome::AlreadyStored);
        assert!(
            fixture
                .repository
                .has_wal(&file, &fixture.source(node))
                .await
                .expect("check for the segment")
        );
    }
    let reader = Repository::open(&fixture.config)
        .await
        .expect("open the repository");
    let fetched = reader
        .get_wal(&fixture.incarnation, file.name)
        .await
        .expect("fetch the segment");
    assert_eq!(fetched.header.hash, file.hash());
    assert_eq!(fetched.header.about["node"], "n1");
    let missing = reader.get_wal(&fixture.incarnation, segment(6, 1).name).await;
    assert!(missing.is_err_and(|error| error.is_missing()));
}

#[tokio::test]
async fn same_content_with_another_codec_is_not_a_conflict() {
    let fixture = Fixture::plain().await;
    let file = segment(5, 1);
    fixture
        .repository
        .put_wal(&file, &fixture.source("n1"))
        .await
        .expect("archive the segment");
    let mut other = fixture.config.clone();
    other.compression = repository::Codec::Lz4;
    let other = Repository::open_to_write(&other, Some(fixture.repository.id()))
        .await
        .expect("open the repository");
    let again = other
        .put_wal(&file, &fixture.source("n2"))
        .await
        .expect("archive the segment again");
    assert_eq!(again, PutOutcome::AlreadyStored);
}

#[tokio::test]
async fn conflicting_content_is_rejected_and_quarantined() {
    let fixture = Fixture::plain().await;
    let (theirs, ours) = (segment(5, 1), segment(5, 2));
    fixture
        .repository
        .put_wal(&theirs, &fixture.source("n1"))
        .await
        .expect("archive the segment");
    for _ in 0..2 {
        let refused = fixture.repository.put_wal(&ours, &fixture.source("n2")).await;
        assert!(matches!(refused, Err(Error::Conflict { .. })), "{refused:?}");
    }
    let kept = fixture
        .repository
        .get_wal(&fixture.incarnation, theirs.name)
        .await
        .expect("fetch the segment");
    assert_eq!(kept.header.hash, theirs.hash());
    assert_eq!(
        fixture.file_names_in("quarantine/n2").len(),
        1,
        "retries must not create more quarantined copies"
    );

    // History files conflict in the same way.
    let (first, second) = (history(2, "1\t0/500000\tx\n"), history(2, "1\t0/600000\tx\n"));
    fixture
        .repository
        .put_wal(&first, &fixture.source("n1"))
        .await
        .expect("archive the history file");
    fixture
        .repository
        .put_wal(&first, &fixture.source("n2"))
        .await
        .expect("archiving the same history file again should succeed");
    let refused = fixture.repository.put_wal(&second, &fixture.source("n2")).await;
    assert!(
        matches!(refused, Err(Error::Conflict { .. })),
        "a different history file for the same timeline must be a conflict"
    );
}

#[tokio::test]
async fn partial_segments_of_two_nodes_do_not_conflict() {
    let fixture = Fixture::plain().await;
    let partial = |fill| {
        let complete = segment(5, fill);
        let WalName::Segment(name) = complete.name else {
            unreachable!("the file was created as a segment")
        };
        let mut content = vec![fill; 1 << 20];
        content[..40].copy_from_slice(&page_header_of_segment_5(&complete));
        WalFileContent::check(WalName::Partial(name), SYSTEM, content)
            .expect("the partial segment should be valid")
    };
    for node in ["n1", "n2"] {
        for fill in [1, 2] {
            let put = fixture
                .repository
                .put_wal(&partial(fill), &fixture.source(node))
                .await;
            put.expect("a partial segment never blocks the archiver");
        }
    }
    assert_eq!(
        fixture
            .file_names_in("partial/000000010000000000000005.partial")
            .len(),
        4
    );
    assert!(
        !fixture.archived_path(&segment(5, 1)).exists(),
        "a partial segment must not be stored as a complete one"
    );
}

/// Rebuilds a segment's page header, because `WalFileContent` does not expose its content.
fn page_header_of_segment_5(file: &WalFileContent) -> [u8; 40] {
    let mut bytes = [0; 40];
    bytes[0..2].copy_from_slice(&0xD110_u16.to_le_bytes());
    bytes[2..4].copy_from_slice(&2_u16.to_le_bytes());
    bytes[4..8].copy_from_slice(&1_u32.to_le_bytes());
    bytes[8..16].copy_from_slice(&(5 * file.segment_bytes).to_le_bytes());
    bytes[24..32].copy_from_slice(&SYSTEM.0.to_le_bytes());
    bytes[32..36].copy_from_slice(&(1_u32 << 20).to_le_bytes());
    bytes
}

#[tokio::test]
async fn diverged_wal_is_stored_separately() {
    let fixture = Fixture::plain().await;
    let file = segment(5, 1);
    let source = WalSource {
        diverged: true,
        ..fixture.source("n1")
    };
    fixture
        .repository
        .put_wal(&file, &source)
        .await
        .expect("archive the segment");
    assert_eq!(fixture.file_names_in("diverged/n1").len(), 1);
    let get = fixture.repository.get_wal(&fixture.incarnation, file.name).await;
    assert!(
        get.is_err_and(|error| error.is_missing()),
        "diverged WAL is not part of the archive"
    );
    let theirs = segment(5, 2);
    fixture
        .repository
        .put_wal(&theirs, &fixture.source("n2"))
        .await
        .expect("archiving continues");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn one_of_two_concurrent_writers_wins() {
    for round in 0..20 {
        let fixture = Fixture::plain().await;
        // Of two writers with different content, exactly one succeeds.
        let (a, b) = (segment(round, 1), segment(round, 2));
        let (one, two) = (fixture.source("n1"), fixture.source("n2"));
        let (first, second) = tokio::join!(
            fixture.repository.put_wal(&a, &one),
            fixture.repository.put_wal(&b, &two)
        );
        let winners = [&first, &second].iter().filter(|it| it.is_ok()).count();
        assert_eq!(winners, 1, "{first:?} {second:?}");
        let kept = fixture
            .repository
            .get_wal(&fixture.incarnation, a.name)
            .await
            .expect("fetch the segment");
        let winner = if first.is_ok() { a.hash() } else { b.hash() };
        assert_eq!(kept.header.hash, winner);

        let fixture = Fixture::plain().await;
        let (first, second) = tokio::join!(
            fixture.repository.put_wal(&a, &one),
            fixture.repository.put_wal(&a, &two)
        );
        assert!(
            first.is_ok() && second.is_ok(),
            "concurrent writes of the same content must both succeed: {first:?} {second:?}"
        );
    }
}

#[tokio::test]
async fn damaged_object_is_not_served_or_counted_as_archived() {
    let file = segment(5, 1);
    type Corruption = fn(&mut Vec<u8>);
    let corruptions: [(&str, Corruption); 5] = [
        ("a bad byte", |object| {
            let middle = object.len() - 20;
            object[middle] ^= 1;
        }),
        ("cut off", |object| object.truncate(object.len() - 1)),
        ("cut off in the header", |object| object.truncate(50)),
        ("empty", Vec::clear),
        ("something else", |object| *object = b"x".repeat(500)),
    ];
    for (case, corrupt) in corruptions {
        let fixture = Fixture::plain().await;
        fixture
            .repository
            .put_wal(&file, &fixture.source("n1"))
            .await
            .expect("archive the segment");
        let path = fixture.archived_path(&file);
        let mut object = fs::read(&path).expect("read the object");
        corrupt(&mut object);
        fs::write(&path, object).expect("corrupt the object");
        let get = fixture.repository.get_wal(&fixture.incarnation, file.name).await;
        assert!(
            matches!(get, Err(Error::Damaged { .. } | Error::Store { .. })),
            "{case}: {get:?}"
        );
        // Archiving checks only the header and the length, so it does not notice a bad byte in the payload.
        if case != "a bad byte" {
            let put = fixture.repository.put_wal(&file, &fixture.source("n1")).await;
            assert!(matches!(put, Ok(PutOutcome::Repaired(_))), "{case}: {put:?}");
            let get = fixture.repository.get_wal(&fixture.incarnation, file.name).await;
            assert!(get.is_ok_and(|got| got.header.hash == file.hash()), "{case}");
        }
    }
}

#[tokio::test]
async fn misnamed_object_is_not_served() {
    let fixture = Fixture::plain().await;
    let (five, six) = (segment(5, 1), segment(6, 1));
    fixture
        .repository
        .put_wal(&five, &fixture.source("n1"))
        .await
        .expect("archive the segment");
    fs::copy(fixture.archived_path(&five), fixture.archived_path(&six))
        .expect("copy the segment to another name");
    let get = fixture.repository.get_wal(&fixture.incarnation, six.name).await;
    assert!(matches!(get, Err(Error::Damaged { .. })), "{get:?}");
    let put = fixture.repository.put_wal(&six, &fixture.source("n1")).await;
    assert!(matches!(put, Ok(PutOutcome::Repaired(_))), "{put:?}");
    let repaired = fixture.repository.get_wal(&fixture.incarnation, six.name).await;
    assert_eq!(
        repaired
            .expect("the repaired segment should be intact")
            .header
            .hash,
        six.hash()
    );
}

#[tokio::test]
async fn lost_mount_is_not_reported_as_missing_object() {
    let fixture = Fixture::plain().await;
    let file = segment(5, 1);
    fixture
        .repository
        .put_wal(&file, &fixture.source("n1"))
        .await
        .expect("archive the segment");
    let location = fixture.temp_dir.path().join("repository");
    fs::rename(&location, fixture.temp_dir.path().join("elsewhere")).expect("move the repository away");
    for has_mount_point in [false, true] {
        if has_mount_point {
            fs::create_dir(&location).expect("create an empty mount point");
        }
        for number in [5, 6] {
            let get = fixture
                .repository
                .get_wal(&fixture.incarnation, segment(number, 1).name)
                .await;
            assert!(get.as_ref().is_err_and(|error| !error.is_missing()), "{get:?}");
        }
        assert!(Repository::open(&fixture.config).await.is_err());
        let writer = Repository::open_to_write(&fixture.config, Some(fixture.repository.id())).await;
        assert!(
            writer.is_err(),
            "a writer must not initialize a new repository on the wrong disk"
        );
    }
    let other = Repository::open_to_write(&fixture.config, None)
        .await
        .expect("initialize a new repository");
    assert_ne!(other.id(), fixture.repository.id());
    let expecting_old_id = Repository::open_to_write(&fixture.config, Some(fixture.repository.id())).await;
    assert!(
        expecting_old_id.is_err(),
        "a different repository must not be mistaken for the old one"
    );
}

#[tokio::test]
async fn concurrent_initialization_yields_one_id() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let config = RepositoryConfig::directory("main", dir.path());
    let (a, b) = tokio::join!(
        Repository::open_to_write(&config, None),
        Repository::open_to_write(&config, None)
    );
    assert_eq!(
        a.expect("open the repository").id(),
        b.expect("open the repository").id()
    );
    let leftovers = fs::read_dir(dir.path().join("probe")).map_or(0, Iterator::count);
    assert_eq!(leftovers, 0, "the conditional write probe must leave no files");
}

#[tokio::test]
async fn encrypted_wal_needs_the_key_it_was_written_with() {
    let fixture = Fixture::new(|dir, config| {
        let file = dir.join("key");
        fs::write(&file, "0f".repeat(32)).expect("write the key file");
        config.key_file = Some(file);
    })
    .await;
    let file = segment(5, b'x');
    fixture
        .repository
        .put_wal(&file, &fixture.source("n1"))
        .await
        .expect("archive the segment");
    let reader = Repository::open(&fixture.config)
        .await
        .expect("open the repository");
    let fetched = reader
        .get_wal(&fixture.incarnation, file.name)
        .await
        .expect("fetch the segment");
    assert_eq!(fetched.header.hash, file.hash());
    // A restarted agent has a new data key, but still recognizes the same content.
    let other = Repository::open_to_write(&fixture.config, None)
        .await
        .expect("open the repository");
    let other = other
        .with_wal_data_key(&fixture.incarnation)
        .await
        .expect("create the WAL data key");
    assert_eq!(
        other
            .put_wal(&file, &fixture.source("n2"))
            .await
            .expect("archive the segment"),
        PutOutcome::AlreadyStored
    );

    // Reading fails with a different key, and without a key.
    fs::write(fixture.temp_dir.path().join("key"), "1f".repeat(32)).expect("replace the key file");
    let wrong_key_reader = Repository::open(&fixture.config)
        .await
        .expect("open the repository");
    let get = wrong_key_reader.get_wal(&fixture.incarnation, file.name).await;
    assert!(matches!(get, Err(Error::Key { .. })), "{get:?}");
    let mut keyless = fixture.config.clone();
    keyless.key_file = None;
    let get = Repository::open(&keyless)
        .await
        .expect("open the repository")
        .get_wal(&fixture.incarnation, file.name)
        .await;
    assert!(matches!(get, Err(Error::Key { .. })), "{get:?}");
    // The stored object does not contain the plaintext.
    let object = fs::read(fixture.archived_path(&file)).expect("read the object");
    assert!(!object.windows(8).any(|window| window == b"xxxxxxxx"));
}

/// A small tmpfs mount, which is unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn of_four_mib(location: &Path) -> Option<SmallDisk> {
        fs::create_dir(location).expect("create the mount point");
        let mounted = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=4m", "tmpfs"])
            .arg(location)
            .output();
        mounted
            .is_ok_and(|done| done.status.success())
            .then(|| SmallDisk(location.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A failure to unmount cannot be handled here.
        let _ = std::process::Command::new("umount")
            .arg("--lazy")
            .arg(&self.0)
            .output();
    }
}

#[tokio::test]
async fn full_disk_leaves_no_partial_object_and_recovers() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let Some(disk) = SmallDisk::of_four_mib(&dir.path().join("disk")) else {
        test_support::skip("mount", "could not mount a tmpfs");
        return;
    };
    let mut config = RepositoryConfig::directory("main", &disk.0);
    config.compression = repository::Codec::None;
    let incarnation = IncarnationKey::new("demo", SYSTEM);
    let repository = Repository::open_to_write(&config, None)
        .await
        .expect("open the repository");
    let source = WalSource {
        incarnation: incarnation.clone(),
        node: "n1".to_owned(),
        epoch: 3,
        now: String::new(),
        diverged: false,
    };
    let files: Vec<WalFileContent> = (1..6).map(|number| segment(number, 1)).collect();
    let mut stored = 0;
    for file in &files {
        // Retry as the server does. Failed attempts must not leave files that use up the space.
        for _ in 0..4 {
            match repository.put_wal(file, &source).await {
                Ok(_) => {
                    stored += 1;
                    break;
                }
                Err(error) => assert!(matches!(error, Error::Store { .. }), "{error}"),
            }
        }
    }
    assert_eq!(
        stored, 2,
        "4 MiB must hold the ballast files (space reserved for retention) and exactly two 1 MiB segments"
    );
    let archived = repository::inventory(&repository, &incarnation)
        .await
        .expect("list the archived WAL");
    assert_eq!(archived.segments[&TimelineId(1)].len(), 2, "{archived:?}");
    let verified = repository::verify(&repository, &incarnation, None, None, |_, _| {}).await;
    assert_eq!(verified.expect("verify the repository").findings, []);
    let name = files[0].name.to_string();
    let segment_path = disk
        .0
        .join(format!("demo/77/wal/{}/{}/{name}", &name[..8], &name[8..16]));
    fs::remove_file(segment_path).expect("delete a segment to free space");
    repository
        .put_wal(&files[2], &source)
        .await
        .expect("archiving should succeed once there is free space");
}

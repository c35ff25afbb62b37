//! Tests verification and repair against every kind of damage.
//!
//! The fixture has two repositories with the same content, so that each can be repaired from the other. The helpers
//! identify them by index: `NEAR` (0) is unencrypted, and `FAR` (1) is encrypted. An incarnation is the part of a
//! repository that belongs to one cluster name and system identifier, and it builds the keys of the objects.
//!
//! A finding's `wrong` field is its kind of defect. `Unsound` means that an object is stored as written, but is not
//! valid. The two `None` arguments of `verify` mean no sampling and no restriction to one backup.

use super::*;
use crate::adoption::adopt;
use crate::backup::{BackupIdentity, BlockReuse};
use crate::config::RepositoryConfig;
use crate::dump::{Dump, DumpWriter};
use crate::format::keys::is_key_of;
use crate::format::rekey::rekey;
use crate::inspect::inspect;
use crate::retention::expiry::expire;
use crate::retention::{RetentionPeriod, RetentionPolicy};
use crate::test_support::backup::{CopiedBackup, control_file, copy_directory, write_file};
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::{WalFileContent, WalSource};
use crate::{Secret, wal::page_header};
use pg_formats::{SystemId, TimelineId};
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;

const MIB: u64 = 1 << 20;
const WAL: std::ops::Range<u64> = 4 * MIB + 40..5 * MIB + 40;
const NEAR: usize = 0;
const FAR: usize = 1;
/// A current time, in milliseconds, that is long after every backup.
const DISTANT_FUTURE_MS: i64 = i64::MAX / 2;

fn incarnation() -> IncarnationKey {
    IncarnationKey::new("demo", SystemId(77))
}

fn segment_name(number: u64) -> String {
    Segment::numbered(TimelineId(1), number, MIB).to_string()
}

fn segment_key(number: u64) -> String {
    incarnation().segment_key(&segment_name(number))
}

struct Fixture {
    dir: TempDir,
    configs: Vec<RepositoryConfig>,
    repositories: Vec<Repository>,
}

impl Fixture {
    /// Creates two repositories with one backup and segments 3 to 8. The second is encrypted.
    async fn new() -> Fixture {
        let dir = tempfile::tempdir().expect("create a directory");
        let mut configs = Vec::new();
        for name in ["near", "far"] {
            let location = dir.path().join(name);
            fs::create_dir(&location).expect("create the repository directory");
            configs.push(RepositoryConfig::directory(name, location));
        }
        let key = dir.path().join("key");
        fs::write(&key, "0f".repeat(32)).expect("write the key file");
        configs[FAR].key_file = Some(key);
        let mut repositories = Vec::new();
        for config in &configs {
            repositories.push(
                Repository::open_to_write(config, None)
                    .await
                    .expect("open the repository"),
            );
        }
        let fixture = Fixture {
            dir,
            configs,
            repositories,
        };
        for repository in &fixture.repositories {
            let repository = repository
                .with_wal_data_key(&incarnation())
                .await
                .expect("create the WAL data key");
            for number in 3..=8 {
                let segment = Segment::numbered(TimelineId(1), number, MIB);
                let content = page_header::tests::segment_file(segment, 77, 9);
                let file = WalFileContent::check(WalName::Segment(segment), SystemId(77), content)
                    .expect("the segment should be valid");
                let source = WalSource {
                    incarnation: incarnation(),
                    node: "n1".to_owned(),
                    epoch: 1,
                    now: String::new(),
                    diverged: false,
                };
                repository
                    .put_wal(&file, &source)
                    .await
                    .expect("archive the segment");
            }
        }
        fixture.back_up("b1").await;
        fixture
    }

    async fn back_up(&self, id: &str) {
        self.copy(id)
            .await
            .finish(WAL, 2)
            .await
            .expect("finish the backup");
    }

    async fn copy(&self, id: &str) -> CopiedBackup {
        let dir = tempfile::tempdir().expect("create the data directory");
        write_file(dir.path(), "global/pg_control", &control_file(SystemId(77), ""));
        // This file fills two parts. A third has the control file, the label and the manifest.
        let large: Vec<u8> = (0..18_u32 << 20).map(|at| (at >> 9) as u8).collect();
        write_file(dir.path(), "large", &large);
        let identity = BackupIdentity {
            id: id.to_owned(),
            incarnation: incarnation(),
            system_id: SystemId(77),
            node: "n1".to_owned(),
            from_standby: true,
            server_version: 150_000,
            segment_bytes: MIB,
            begun_ms: 1,
            parent: None,
        };
        let copied = copy_directory(&self.repositories, identity, BlockReuse::default(), dir.path());
        copied.await.expect("copy the files")
    }

    fn path(&self, repository: usize, key: &str) -> PathBuf {
        self.dir.path().join(&self.configs[repository].name).join(key)
    }

    async fn open(&self, repository: usize) -> Repository {
        Repository::open(&self.configs[repository])
            .await
            .expect("open the repository")
    }

    async fn verify(&self, repository: usize) -> VerifyReport {
        let opened = self.open(repository).await;
        verify(&opened, &incarnation(), None, None, |_, _| {})
            .await
            .expect("verify the repository")
    }

    /// Repairs `findings` from the other repository, and returns the number of repaired objects.
    async fn repair_findings(&self, repository: usize, findings: &mut [Finding]) -> u64 {
        let sources = [self.open(NEAR).await, self.open(FAR).await];
        repair(&sources[repository], &incarnation(), &sources, findings)
            .await
            .expect("repair the repository")
    }
}

/// Returns the object key and the kind of defect of each finding.
fn defects(report: &VerifyReport) -> Vec<(String, DefectKind)> {
    let found = report.findings.iter();
    found
        .map(|finding| (finding.key.clone(), finding.wrong))
        .collect()
}

#[tokio::test]
async fn intact_repository_has_no_findings() {
    let fixture = Fixture::new().await;
    for repository in [0, 1] {
        let opened = fixture.open(repository).await;
        let mut progress = (0, 0);
        let report = verify(&opened, &incarnation(), None, None, |done, all| {
            progress = (done, all)
        })
        .await
        .expect("verify the repository");
        assert_eq!(defects(&report), []);
        assert_eq!((report.backups, report.objects), (1, report.all_objects));
        assert_eq!(progress, (report.stored_bytes, report.stored_bytes));
        let one = verify(&opened, &incarnation(), None, Some("b1"), |_, _| {})
            .await
            .expect("verify the backup");
        // Three parts with their indexes, the metadata, the manifest, the file list, and segments 4 and 5.
        assert_eq!((one.objects, defects(&one)), (11, vec![]));
        assert!(
            verify(&opened, &incarnation(), None, Some("b2"), |_, _| {})
                .await
                .is_err()
        );
    }
}

#[tokio::test]
async fn detects_and_repairs_every_kind_of_damage() {
    let part = incarnation().part("b1", 1);
    let keys = [
        segment_key(5),
        part,
        incarnation().backup("b1"),
        incarnation().manifest("b1"),
    ];
    type Corruption = fn(&mut Vec<u8>);
    let corruptions: [(&str, Corruption); 3] = [
        ("a bad byte", |object| {
            let at = object.len() - 20;
            object[at] ^= 1;
        }),
        ("cut off", |object| object.truncate(object.len() / 2)),
        ("empty", Vec::clear),
    ];
    let fixture = Fixture::new().await;
    for repository in [0, 1] {
        for key in &keys {
            for (case, corrupt) in &corruptions {
                let path = fixture.path(repository, key);
                let intact = fs::read(&path).expect("read the object");
                let mut object = intact.clone();
                corrupt(&mut object);
                fs::write(&path, object).expect("corrupt the object");
                let mut report = fixture.verify(repository).await;
                assert!(
                    defects(&report).contains(&(key.clone(), DefectKind::Damaged)),
                    "{case} of {key}: {:?}",
                    report.findings
                );
                assert_eq!(
                    fixture.repair_findings(repository, &mut report.findings).await,
                    1,
                    "{case} of {key}"
                );
                assert_eq!(defects(&fixture.verify(repository).await), [], "{case} of {key}");
            }
            // Now delete the object. Lost metadata is undetectable: the backup simply no longer exists.
            if key.ends_with("/backup") || key.ends_with("/manifest") {
                continue;
            }
            fs::remove_file(fixture.path(repository, key)).expect("delete the object");
            let mut report = fixture.verify(repository).await;
            assert_eq!(defects(&report), [(key.clone(), DefectKind::Missing)]);
            assert_eq!(
                fixture.repair_findings(repository, &mut report.findings).await,
                1,
                "{key}"
            );
            assert_eq!(defects(&fixture.verify(repository).await), [], "{key}");
        }
    }
}

#[tokio::test]
async fn does_not_repair_from_different_content() {
    let fixture = Fixture::new().await;
    // The other repository has different content under that name, and the damaged object's header still has the
    // original hash.
    let other = Segment::numbered(TimelineId(1), 5, MIB);
    let content = page_header::tests::segment_file(other, 77, 1);
    fs::remove_file(fixture.path(FAR, &segment_key(5))).expect("delete the segment");
    let file = WalFileContent::check(WalName::Segment(other), SystemId(77), content)
        .expect("the segment should be valid");
    let source = WalSource {
        incarnation: incarnation(),
        node: "n2".to_owned(),
        epoch: 2,
        now: String::new(),
        diverged: false,
    };
    let archiver = fixture.repositories[FAR]
        .with_wal_data_key(&incarnation())
        .await
        .expect("create the WAL data key");
    archiver
        .put_wal(&file, &source)
        .await
        .expect("archive the segment");
    let path = fixture.path(NEAR, &segment_key(5));
    let mut object = fs::read(&path).expect("read the segment");
    let at = object.len() - 20;
    object[at] ^= 1;
    fs::write(&path, &object).expect("corrupt the segment");
    let mut report = fixture.verify(NEAR).await;
    assert_eq!(fixture.repair_findings(NEAR, &mut report.findings).await, 0);
    assert_eq!(
        fs::read(&path).expect("read the segment"),
        object,
        "the damaged segment must not be replaced"
    );
}

#[tokio::test]
async fn detects_misnamed_segment_gap_and_invalid_archive() {
    let fixture = Fixture::new().await;
    fs::copy(fixture.path(0, &segment_key(3)), fixture.path(0, &segment_key(6)))
        .expect("copy the segment to another name");
    fs::remove_file(fixture.path(0, &segment_key(7))).expect("delete the segment");
    // This backup's files did not match its manifest even when it was written.
    let mut copied = fixture.copy("b2").await;
    copied.files.falsify_manifest_checksum();
    copied.finish(WAL, 2).await.expect("finish the backup");
    let mut report = fixture.verify(0).await;
    let mut expected = [
        (incarnation().backup("b2"), DefectKind::Unsound),
        (segment_key(6), DefectKind::Misnamed),
        (segment_key(7), DefectKind::Missing),
    ];
    expected.sort();
    assert_eq!(defects(&report), expected);
    assert_eq!(fixture.repair_findings(NEAR, &mut report.findings).await, 2);
    assert_eq!(
        defects(&fixture.verify(0).await),
        [(incarnation().backup("b2"), DefectKind::Unsound)]
    );
}

#[tokio::test]
async fn repairs_objects_whose_data_key_is_lost() {
    let fixture = Fixture::new().await;
    let keys = fs::read_dir(fixture.path(1, &incarnation().keys())).expect("list the data keys");
    for key in keys.flatten() {
        fs::remove_file(key.path()).expect("delete the data key");
    }
    let mut report = fixture.verify(1).await;
    assert!(
        report
            .findings
            .iter()
            .all(|finding| finding.wrong == DefectKind::Unreadable)
    );
    // The first pass repairs six segments and the metadata, which is needed to check the parts.
    let first = fixture.repair_findings(FAR, &mut report.findings).await;
    assert!(first >= 7, "{first}");
    let mut again = fixture.verify(FAR).await;
    fixture.repair_findings(FAR, &mut again.findings).await;
    assert_eq!(defects(&fixture.verify(FAR).await), []);
}

#[tokio::test]
async fn interrupted_deletion_is_not_reported_as_damage() {
    let fixture = Fixture::new().await;
    let metadata = Dump::new("dump-1", &incarnation());
    let mut writer = DumpWriter::begin(&fixture.repositories, &incarnation(), metadata)
        .await
        .expect("begin the dump");
    writer.write(b"rows").await.expect("write the dump");
    writer.finish(3).await.expect("finish the dump");
    let keys = || {
        fs::read_dir(fixture.path(1, &incarnation().keys()))
            .expect("list the data keys")
            .flatten()
    };
    // For a backup and a dump, delete the data key and then the metadata. The parts that remain are not damage.
    for (metadata_key, id) in [
        (incarnation().backup("b1"), "b1"),
        (incarnation().dump("dump-1"), "dump-1"),
    ] {
        let matching: Vec<PathBuf> = keys()
            .map(|key| key.path())
            .filter(|path| is_key_of(&path.to_string_lossy(), id))
            .collect();
        assert_eq!(matching.len(), 1, "{id}");
        let (key_path, aside) = (&matching[0], fixture.dir.path().join(id));
        fs::rename(key_path, &aside).expect("move the data key away");
        let found = defects(&fixture.verify(1).await);
        assert!(
            found.contains(&(metadata_key.clone(), DefectKind::Unreadable)),
            "{found:?}: a missing key must be reported while the metadata exists"
        );
        fs::remove_file(fixture.path(1, &metadata_key)).expect("delete the metadata");
        assert_eq!(defects(&fixture.verify(1).await), [], "{id}");
    }
}

#[tokio::test]
async fn inspects_adopts_and_rekeys_repository() {
    let fixture = Fixture::new().await;
    fs::write(fixture.path(0, "demo/77/wal/00000001/00000000/x#12"), "half").expect("write the stray file");
    fs::write(fixture.path(0, "lost+found"), "").expect("write the unrelated file");
    let summary = inspect(&fixture.configs[0])
        .await
        .expect("inspect the repository");
    assert_eq!(summary.id.as_deref(), Some(fixture.repositories[0].id()));
    // In the summary, `strange` lists unrecognized objects, `lines` the incarnations (one per cluster name and system
    // identifier), and `heaps` the totals by directory.
    assert_eq!(summary.strange, ["lost+found"]);
    assert_eq!(summary.temporary.len(), 1);
    assert_eq!(
        (summary.lines.len(), summary.lines[0].heaps["wal"].objects),
        (1, 6)
    );
    let far = inspect(&fixture.configs[1])
        .await
        .expect("inspect the repository");
    let old_key = Secret::parse(&"0f".repeat(32)).expect("the key should parse");
    // `keys` counts the data keys under each repository key. There is one for the WAL and one for the backup.
    assert_eq!(far.lines[0].keys, BTreeMap::from([(old_key.id(), 2)]));

    // Adopt the repository after its marker is lost. `adopt` returns the ID, and whether it wrote a new marker.
    let id = fixture.repositories[0].id().to_owned();
    assert_eq!(
        adopt(&fixture.configs[0], None)
            .await
            .expect("adopting an intact repository should succeed"),
        (id.clone(), false)
    );
    assert!(
        adopt(&fixture.configs[0], Some("abcd")).await.is_err(),
        "adopting with a different ID must fail"
    );
    fs::remove_file(fixture.path(0, "repository.json")).expect("delete the marker");
    assert!(Repository::open(&fixture.configs[0]).await.is_err());
    assert!(adopt(&fixture.configs[0], Some("../x")).await.is_err());
    assert_eq!(
        adopt(&fixture.configs[0], Some(&id))
            .await
            .expect("adopt the repository"),
        (id.clone(), true)
    );
    assert_eq!(fixture.open(0).await.id(), id);
    let empty = fixture.dir.path().join("empty");
    fs::create_dir(&empty).expect("create an empty directory");
    let nothing = adopt(&RepositoryConfig::directory("empty", empty), None).await;
    assert!(nothing.is_err(), "an empty mount point must not be adopted");

    // Change the repository key.
    let mut new_config = fixture.configs[1].clone();
    let file = fixture.dir.path().join("new key");
    fs::write(&file, "1f".repeat(32)).expect("prepare the key");
    new_config.key_file = Some(file);
    let wrong = Secret::parse(&"2f".repeat(32)).expect("the key should parse");
    assert!(rekey(&new_config, &wrong, |_| {}).await.is_err());
    let outcome = rekey(&new_config, &old_key, |_| {})
        .await
        .expect("rotate the key");
    // `changed` counts the data keys that were rewrapped, and `already` those that had the new key before.
    assert_eq!((outcome.changed, outcome.already), (2, 0));
    let again = rekey(&new_config, &old_key, |_| {})
        .await
        .expect("repeat the rotation");
    assert_eq!((again.changed, again.already), (0, 2));
    let opened = Repository::open(&new_config).await.expect("open the repository");
    let report = verify(&opened, &incarnation(), None, None, |_, _| {})
        .await
        .expect("verify the repository");
    assert_eq!(defects(&report), []);
    assert!(
        !defects(&fixture.verify(1).await).is_empty(),
        "the old key must no longer decrypt the objects"
    );
}

#[tokio::test]
async fn expiry_deletes_only_keys_of_expired_backups() {
    let fixture = Fixture::new().await;
    // This ID looks like the name of a data key of `b1`.
    fixture.back_up("b1-0123456789abcdef").await;
    fixture.back_up("b2").await;
    let opened = fixture.open(1).await;
    let policy = RetentionPolicy {
        last: Some(1),
        grace: RetentionPeriod { ms: 0 },
        ..RetentionPolicy::default()
    };
    // All three ended at the same time, so `last` keeps them all, and a calendar rule keeps the last by ID.
    let outcome = expire(&opened, &incarnation(), &policy, DISTANT_FUTURE_MS, &[], false)
        .await
        .expect("run retention");
    assert_eq!(
        outcome.deleted.backups,
        Vec::<String>::new(),
        "backups that ended at the same time must all be kept"
    );
    let yearly_policy = RetentionPolicy {
        last: None,
        yearly: 1,
        ..policy
    };
    let outcome = expire(
        &opened,
        &incarnation(),
        &yearly_policy,
        DISTANT_FUTURE_MS,
        &[],
        false,
    )
    .await
    .expect("run retention");
    assert_eq!(outcome.deleted.backups.len(), 2, "{outcome:?}");
    assert_eq!(defects(&fixture.verify(1).await), []);
    let keys = fs::read_dir(fixture.path(1, &incarnation().keys()))
        .expect("list the data keys")
        .count();
    assert_eq!(
        keys, 2,
        "only the data keys of the WAL and the kept backup may remain"
    );
}

#[tokio::test]
async fn finishes_backup_with_metadata_in_one_repository() {
    let fixture = Fixture::new().await;
    let (id, ids) = ("b1", ["b0".to_owned(), "b1".to_owned()]);
    // `finish_backup` completes a backup among `ids` whose metadata is missing from some of the repositories.
    let finish = async || {
        let finish = crate::finish_backup(&fixture.repositories, &incarnation(), &ids).await;
        finish.expect("try to finish the backup").map(|entry| entry.id)
    };
    let delete_from_far = |key: String| fs::remove_file(fixture.path(1, &key)).expect("delete the object");
    assert_eq!(
        finish().await.as_deref(),
        Some(id),
        "a backup that is finished in all repositories must be returned"
    );
    delete_from_far(incarnation().backup(id));
    assert_eq!(finish().await.as_deref(), Some(id));
    let entry = crate::backups(&fixture.repositories[1], &incarnation())
        .await
        .expect("list the backups")
        .remove(0);
    assert_eq!(
        crate::backups(&fixture.repositories[0], &incarnation())
            .await
            .expect("list the backups"),
        [entry]
    );
    // Retention has begun to delete the backup.
    delete_from_far(incarnation().backup(id));
    fixture.repositories[1]
        .create_json(incarnation().deletion_marker(id), crate::Kind::Mark, id, &())
        .await
        .expect("create the deletion marker");
    assert_eq!(finish().await, None);
    fixture.repositories[1]
        .delete(&incarnation().deletion_marker(id))
        .await
        .expect("delete the deletion marker");
    // Instead of a deletion marker, the second repository now lacks a part.
    delete_from_far(incarnation().part(id, 1));
    assert_eq!(
        finish().await,
        None,
        "a backup with a missing part must not be finished"
    );
    assert_eq!(
        crate::backups(&fixture.repositories[1], &incarnation())
            .await
            .expect("list the backups"),
        []
    );
}

#[tokio::test]
async fn damaged_metadata_hides_no_backup_and_blocks_expiry() {
    let fixture = Fixture::new().await;
    fixture.back_up("b2").await;
    for repository in [0, 1] {
        let path = fixture.path(repository, &incarnation().backup("b1"));
        let mut object = fs::read(&path).expect("read the metadata");
        let at = object.len() - 20;
        object[at] ^= 1;
        fs::write(&path, object).expect("corrupt the metadata");
        let opened = fixture.open(repository).await;
        let (found, damaged) = crate::readable_backups(&opened, &incarnation())
            .await
            .expect("list the backups");
        assert_eq!(
            found.iter().map(|entry| entry.id.as_str()).collect::<Vec<_>>(),
            ["b2"]
        );
        assert!(
            damaged.len() == 1 && damaged[0].to_string().contains("b1"),
            "{damaged:?}"
        );
        // Expiry must fail, because the backup's parts would look like the leftovers of an abandoned one.
        let policy = RetentionPolicy {
            last: Some(1),
            grace: RetentionPeriod { ms: 0 },
            ..RetentionPolicy::default()
        };
        let expired = expire(&opened, &incarnation(), &policy, DISTANT_FUTURE_MS, &[], false).await;
        assert!(matches!(expired, Err(Error::Damaged { .. })), "{expired:?}");
        assert!(fixture.path(repository, &incarnation().part("b1", 0)).exists());
        let deleted = crate::delete_backup(&opened, &incarnation(), "b1", &Default::default(), 0).await;
        assert_eq!(deleted.expect("delete the backup"), Ok(()));
        assert!(!fixture.path(repository, &incarnation().part("b1", 0)).exists());
        let expired = expire(&opened, &incarnation(), &policy, DISTANT_FUTURE_MS, &[], false).await;
        expired.expect("run retention");
    }
}

//! Tests which findings of a verification count as damage, and what follows from them.

use super::*;
use crate::backup::backup_metadata::tests::entry;
use crate::test_support::backup::{control_file, copy_directory, write_file};
use crate::wal::wal_check::tests::wal;
use crate::{RecoveryTarget, RestoreRequest, Segment, WalFileContent, WalName, WalSource};
use pg_formats::{Lsn, SystemId, TimelineId};

const MIB: u64 = 1 << 20;

#[tokio::test]
async fn an_invalid_record_across_segments_stays_known_and_earlier_targets_stay_possible() {
    let store = std::sync::Arc::new(object_store::memory::InMemory::new());
    let repository = &Repository::from_store(store).await.expect("open the repository");
    let incarnation = &IncarnationKey::new("demo", SystemId(77));
    let (mut content, records) = wal(MIB, 77, &[50_000]);
    content[MIB as usize - 1] ^= 1;
    let source = WalSource {
        incarnation: incarnation.clone(),
        node: "n1".to_owned(),
        epoch: 1,
        now: String::new(),
        diverged: false,
    };
    for (number, content) in (1..).zip(content.chunks(MIB as usize)) {
        let name = WalName::Segment(Segment::numbered(TimelineId(1), number, MIB));
        let file =
            WalFileContent::check(name, SystemId(77), content.to_vec()).expect("the segment is valid alone");
        repository
            .put_wal(&file, &source)
            .await
            .expect("archive the segment");
    }
    let almost_empty = Some(Sample {
        fraction: 1e-9,
        round: 0,
    });
    for sample in [None, almost_empty, almost_empty] {
        let report = verify(repository, incarnation, sample, None, |_, _| {})
            .await
            .expect("verify");
        assert_eq!(report.findings.len(), 1, "{sample:?}");
        crate::record_damage(repository, incarnation, &report)
            .await
            .expect("record the result");
    }
    let archived = inventory(repository, incarnation).await.expect("list the WAL");
    assert_eq!(archived.damaged.len(), 2);

    let at = |record: usize| MIB + records[record] as u64;
    let backups = [entry("b", 1, at(0), at(1), 0)];
    let invalid = records
        .iter()
        .rposition(|it| *it < MIB as usize)
        .expect("a record");
    for (record, is_possible) in [
        (2, true),
        (invalid - 2, true),
        (invalid, false),
        (invalid + 2, false),
    ] {
        let request = RestoreRequest {
            target: &RecoveryTarget::Lsn(Lsn(at(record))),
            exclusive: false,
            backup: None,
            timeline: None,
        };
        let plan = crate::plan_restore(repository, incarnation, &backups, &archived, &request, |_| ()).await;
        assert_eq!(plan.is_ok(), is_possible, "record {record}: {plan:?}");
    }
}

#[tokio::test]
async fn wal_that_is_not_archived_yet_is_no_damage_and_an_orphan_is_not_intact() {
    let store = std::sync::Arc::new(object_store::memory::InMemory::new());
    let repositories = [Repository::from_store(store).await.expect("open the repository")];
    let (repository, incarnation) = (&repositories[0], &IncarnationKey::new("demo", SystemId(77)));
    let data = tempfile::tempdir().expect("create a directory");
    write_file(data.path(), "global/pg_control", &control_file(SystemId(77), ""));
    for (id, parent) in [("full", None), ("incremental", Some("full"))] {
        let identity = crate::BackupIdentity {
            id: id.to_owned(),
            incarnation: incarnation.clone(),
            system_id: SystemId(77),
            node: "n1".to_owned(),
            from_standby: false,
            server_version: 150_000,
            segment_bytes: 16 * MIB,
            begun_ms: 0,
            parent: parent.map(str::to_owned),
        };
        let copied = copy_directory(&repositories, identity, Default::default(), data.path()).await;
        let finished = copied
            .expect("copy the files")
            .finish(16 * MIB..17 * MIB, 1)
            .await;
        finished.expect("finish the backup");
    }
    let verify = async || {
        verify(repository, incarnation, None, None, |_, _| {})
            .await
            .expect("verify")
    };
    let report = verify().await;
    assert_eq!((report.backups, report.awaited.len()), (2, 1), "{report:?}");
    let recorded = crate::record_damage(repository, incarnation, &report).await;
    recorded.expect("record the result");
    let damaged = crate::damaged_objects(repository, incarnation).await;
    assert!(damaged.expect("list the marks").is_empty());

    let deleted = repository.delete(&incarnation.backup("full")).await;
    deleted.expect("delete the parent");
    assert_eq!(verify().await.backups, 0);
}

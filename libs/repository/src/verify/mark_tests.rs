//! Tests what follows from a segment that was archived with an invalid record.

use super::*;
use crate::backup::backup_metadata::tests::entry;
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

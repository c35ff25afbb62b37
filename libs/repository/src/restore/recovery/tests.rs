//! Tests which WAL a recovery plan serves. Other modules' tests use the fixtures.

use super::*;
use crate::config::RepositoryConfig;
use crate::restore::recovery_reader::Content;
use crate::wal::page_header::tests::{MIB, segment_file};
use crate::wal::{WalFileContent, WalSource};
use pg_formats::SystemId;
use std::sync::Arc;

/// Returns a recovery plan that replays segments 4 to 9 of timeline 1, then timeline 3, which is archived up to
/// segment 12.
pub(crate) fn sample_plan() -> RecoveryPlan {
    let span = |timeline, first, last| SegmentRange {
        timeline: TimelineId(timeline),
        first,
        last,
    };
    RecoveryPlan {
        repository_id: "r".to_owned(),
        cluster: "demo".to_owned(),
        incarnation: "1".to_owned(),
        segment_bytes: 1 << 20,
        timelines: vec![TimelineId(1), TimelineId(3)],
        spans: vec![span(1, 4, 9), span(3, 10, u64::MAX)],
        reach: (TimelineId(3), 12),
        has_wal_after_gap: false,
        fork_copy: None,
        throw_away: false,
        to_the_end: false,
        start: None,
        ends: Vec::new(),
    }
}

#[tokio::test]
async fn fork_segment_comes_from_next_timeline_with_tail_zeroed() {
    let config = RepositoryConfig::directory("near", "/");
    let opened =
        Repository::from_store_with_config(&config, Arc::<object_store::memory::InMemory>::default()).await;
    let repository = opened.expect("open the repository");
    let incarnation = IncarnationKey::new("demo", SystemId(77));
    let segment = |timeline, number| Segment::numbered(TimelineId(timeline), number, MIB);
    let first = segment(3, 10);
    let content = segment_file(first, 77, 9);
    let file = WalFileContent::check(WalName::Segment(first), SystemId(77), content.clone());
    let source = WalSource {
        incarnation: incarnation.clone(),
        node: "n1".to_owned(),
        epoch: 1,
        now: String::new(),
        diverged: false,
    };
    let put = repository
        .put_wal(&file.expect("the segment should be valid"), &source)
        .await;
    put.expect("archive the segment");
    // Recovery follows timeline 1, archived up to segment 9. Timeline 3 forked from it 500 bytes into segment 10.
    let (valid_bytes, end) = (500, Lsn(10 * MIB + 500));
    let recovery = RecoveryPlan {
        repository_id: repository.id().to_owned(),
        incarnation: incarnation.incarnation().to_owned(),
        timelines: vec![TimelineId(1)],
        spans: vec![SegmentRange {
            timeline: TimelineId(1),
            first: 4,
            last: u64::MAX,
        }],
        reach: (TimelineId(1), 9),
        fork_copy: Some(ForkSegment {
            number: 10,
            timeline: TimelineId(3),
            end,
        }),
        ..sample_plan()
    };
    // The target timeline can also begin in that segment.
    let mut brief = recovery.clone();
    brief.spans = sample_plan().spans;
    brief.spans[1].timeline = TimelineId(2);
    let fetched = brief.fetch(&repository, WalName::Segment(segment(2, 10))).await;
    assert!(fetched.expect("fetch the segment").is_some());
    let fetch = async |number| {
        let fetched = recovery
            .fetch(&repository, WalName::Segment(segment(1, number)))
            .await;
        fetched
            .expect("the fetch should succeed")
            .map(|fetched| fetched.content)
    };
    let got = fetch(10)
        .await
        .expect("the segment should come from the next timeline");
    assert_eq!(got.len(), content.len());
    assert_eq!(got[..valid_bytes], content[..valid_bytes]);
    assert!(
        got[valid_bytes..].iter().all(|byte| *byte == 0),
        "WAL after the fork must be zeroed"
    );
    assert_eq!(fetch(11).await, None, "the timeline ends at the fork");
}

#[test]
fn damage_after_a_fork_is_tolerated_only_in_the_last_segment() {
    // Build segment 5 and damage it. Timeline 1 was left at the start of segment 4, so the damage is after the
    // fork.
    let mut content = crate::wal::wal_check::tests::wal(5 * MIB, 77, &[104]).0[..1 << 20].to_vec();
    content[5_000] ^= 1;
    let (segment, data_dir) = (
        Segment::numbered(TimelineId(1), 5, MIB),
        tempfile::tempdir().expect("create a temporary directory"),
    );
    for (last, is_tolerated) in [(5, true), (9, false)] {
        let recovery = RecoveryPlan {
            to_the_end: true,
            reach: (TimelineId(1), last),
            ends: vec![(TimelineId(1), Lsn(4 * MIB))],
            ..sample_plan()
        };
        let result = recovery.reject_damage(
            segment,
            &Content::Memory(content.clone()),
            recovery.scan(segment, &content).records,
            data_dir.path(),
        );
        assert_eq!(result.is_ok(), is_tolerated, "{result:?}");
    }
}

#[test]
fn next_segments_stay_within_the_plan() {
    let segment = |timeline, number| Segment::numbered(TimelineId(timeline), number, 1 << 20);
    let next = |plan: &RecoveryPlan, timeline, number| plan.next_segments(segment(timeline, number), 4);
    let recovery = sample_plan();
    assert_eq!(
        next(&recovery, 1, 4),
        [segment(1, 5), segment(1, 6), segment(1, 7), segment(1, 8)]
    );
    assert_eq!(
        next(&recovery, 1, 8),
        [segment(1, 9), segment(3, 10), segment(3, 11), segment(3, 12)],
        "the next segments must cross the fork and stop at the last archived one"
    );
    for (timeline, number, case) in [(3, 12, "the last"), (3, 13, "beyond"), (1, 10, "after the fork")] {
        assert_eq!(next(&recovery, timeline, number), [], "{case}");
    }
    let short = RecoveryPlan {
        reach: (TimelineId(1), 6),
        ..recovery
    };
    assert_eq!(
        next(&short, 1, 4),
        [segment(1, 5), segment(1, 6)],
        "the next segments must stop at the gap"
    );
}

#[test]
fn classifies_missing_files() {
    let recovery = sample_plan();
    let segment =
        |timeline, number| WalName::Segment(Segment::numbered(TimelineId(timeline), number, 1 << 20));
    let history = |timeline| WalName::History(TimelineId(timeline));
    use Absence::{EndOfArchive, OutsideHistory, Unexpected};
    for (name, expected, case) in [
        (segment(1, 4), Unexpected, "the first one"),
        (segment(1, 9), Unexpected, "the last one before the fork"),
        (
            segment(3, 9),
            OutsideHistory,
            "the server tries the newest timeline first",
        ),
        (
            segment(1, 10),
            OutsideHistory,
            "the old timeline after the fork, even if archived",
        ),
        (segment(2, 8), OutsideHistory, "a timeline outside the history"),
        (segment(3, 12), Unexpected, "the last archived segment"),
        (segment(3, 13), EndOfArchive, "the end of the archive"),
        (history(1), EndOfArchive, "the first timeline has none"),
        (
            history(3),
            Unexpected,
            "the history file of the followed timeline",
        ),
        (history(4), EndOfArchive, "an unused timeline number"),
    ] {
        assert_eq!(recovery.absence(name), expected, "{case}");
    }
    let with_gap = RecoveryPlan {
        has_wal_after_gap: true,
        ..recovery
    };
    assert_eq!(
        with_gap.absence(segment(3, 13)),
        Unexpected,
        "more WAL follows the gap"
    );
}

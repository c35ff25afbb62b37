//! Tests WAL files whose content does not match their name: which of them block the archiver, and that no WAL is lost.
//!
//! An invalid segment of timeline 1 blocks the archiver if recovery needs it. It does not if it lies past the fork, the
//! point where timeline 2 begins.
//!
//! The node has two repositories, `near` and `far`. A damaged file is saved in their quarantine area. Segments are 1
//! MiB long. `content(n, 0)` is the valid content of segment `n`, so writing it under another number imitates a
//! recycled segment.

use crate::requests::{block_on, is_archived, node, primary_view, put};
use crate::server::{MIB, SYSTEM, TestNode, content, name};
use agent_archive::ArchiveView;
use pg_formats::{Lsn, TimelineId};
use repository::{IncarnationKey, Repository};
use std::fs;
use std::sync::Arc;
use test_support::wait_until;

/// Writes a history file according to which timeline 2 begins in segment 5.
fn write_fork_history(test_node: &TestNode) {
    let text = format!("1\t{}\tbefore\n", Lsn(5 * MIB + 100));
    fs::write(test_node.wal().join("00000002.history"), text).expect("written");
}

/// The number of quarantined files in each repository.
fn quarantined(test_node: &TestNode) -> [usize; 2] {
    let directory = format!("{}/quarantine/n1", IncarnationKey::new("alone", SYSTEM));
    ["near", "far"]
        .map(|name| fs::read_dir(test_node.dir.join(name).join(&directory)).map_or(0, Iterator::count))
}

/// Returns a segment whose first page header is zeroed, but whose second page has the correct WAL address.
fn segment_without_first_header(number: u64) -> Vec<u8> {
    let mut content = content(number, 0);
    // The first page header has 40 bytes. A page has 8192 bytes, and its WAL address is at offset 8.
    content[..40].fill(0);
    content[8192 + 8..][..8].copy_from_slice(&(number * MIB + 8192).to_le_bytes());
    content
}

#[test]
fn a_recycled_segment_past_the_fork_is_skipped() {
    // The archive learns where timeline 2 begins either from the replicated state (`grants`) or from the history file.
    // A standby cluster has only the file, because its state has no record of the source's timelines.
    for state_has_timeline in [true, false] {
        let (_dir, test_node) = node();
        let view = move || ArchiveView {
            grants: Vec::from_iter(state_has_timeline.then_some((TimelineId(2), Lsn(5 * MIB)))),
            ..primary_view()
        };
        let archive = test_node.start(test_node.repositories(), Arc::default(), view);
        test_node.wait_for_socket();
        write_fork_history(&test_node);
        wait_until("the history is archived", || {
            test_node.request("push pg_wal/00000002.history") == b"ok\n"
        });
        if state_has_timeline {
            fs::remove_file(test_node.wal().join("00000002.history")).expect("removed");
        }
        // A recycled, a zeroed and an empty segment are acknowledged, but not stored.
        for (number, content) in [(5, content(1, 0)), (6, vec![0; 1 << 20]), (7, Vec::new())] {
            test_node.write(number, &content);
            assert_eq!(test_node.push(number), "ok\n", "{number}");
            assert!(!is_archived(&test_node, number));
        }
        assert_eq!(quarantined(&test_node), [0, 0]);

        // WAL that only this node has is saved and reported.
        test_node.write(8, &segment_without_first_header(8));
        assert_eq!(test_node.push(8), "ok\n");
        assert_eq!(quarantined(&test_node), [1, 1]);
        assert!(!is_archived(&test_node, 8));
        wait_until("the damage is reported", || archive.damage_found() == 1);
    }
}

#[test]
fn a_needed_segment_blocks_with_an_alert_until_another_node_archives_it() {
    let (_dir, test_node) = node();
    let archive = test_node.start(test_node.repositories(), Arc::default(), primary_view);
    test_node.wait_for_socket();
    write_fork_history(&test_node);
    test_node.write(1, &content(1, 0));
    wait_until("the repositories are initialized", || test_node.push(1) == "ok\n");
    // Segments 2 to 4 precede the fork, so they are needed. They are recycled, without a header, and truncated.
    let truncated = content(4, 0)[..9000].to_vec();
    for (earlier_cases, (number, invalid)) in (0..).zip([
        (2, content(1, 0)),
        (3, segment_without_first_header(3)),
        (4, truncated),
    ]) {
        test_node.write(number, &invalid);
        for _ in 0..3 {
            let answer = test_node.push(number);
            assert!(answer.contains("Rejected WAL files"), "{answer}");
        }
        // Each earlier case was reported twice: once when it blocked the archiver, and once when its file was
        // quarantined.
        wait_until("the file is reported once", || {
            archive.damage_found() == 2 * earlier_cases + 1
        });
        // Another node archives the valid segment, after which the push succeeds.
        put(&test_node, number);
        assert_eq!(test_node.push(number), "ok\n");
        let archived = block_on(async {
            let repository = Repository::open(&test_node.repositories()[1])
                .await
                .expect("opens");
            repository
                .get_wal(&IncarnationKey::new("alone", SYSTEM), name(number))
                .await
                .expect("exists")
        });
        assert!(archived.content == content(number, 0));
    }
    assert_eq!(quarantined(&test_node), [3, 3]);
}

#[test]
fn an_invalid_partial_segment_blocks_nothing_and_an_invalid_history_file_does() {
    let (_dir, test_node) = node();
    let _archive = test_node.start(test_node.repositories(), Arc::default(), primary_view);
    test_node.wait_for_socket();
    let partial = format!("{}.partial", name(3));
    fs::write(test_node.wal().join(&partial), segment_without_first_header(3)).expect("written");
    wait_until("the file is acknowledged", || {
        test_node.request(&format!("push pg_wal/{partial}")) == b"ok\n"
    });
    assert_eq!(quarantined(&test_node), [1, 1]);
    fs::write(test_node.wal().join("00000002.history"), "garbage\n").expect("written");
    let answer = test_node.request("push pg_wal/00000002.history");
    assert!(String::from_utf8_lossy(&answer).contains("Rejected WAL files"));
}

//! Tests WAL files whose content does not match their name: which of them block the archiver, and that no WAL is lost.

use crate::requests::{block_on, is_archived, node, primary_view, put};
use crate::server::{MIB, SYSTEM, TestNode, content, name};
use agent_archive::ArchiveView;
use agent_core::pg::{Lsn, TimelineId};
use repository::{IncarnationKey, Repository};
use std::fs;
use std::sync::Arc;
use test_support::wait_until;

/// Writes a history file according to which timeline 2 begins in segment 5.
fn fork(place: &TestNode) {
    let text = format!("1\t{}\tbefore\n", Lsn(5 * MIB + 100));
    fs::write(place.wal().join("00000002.history"), text).expect("written");
}

/// The number of quarantined files in each repository.
fn quarantined(place: &TestNode) -> [usize; 2] {
    let directory = format!("{}/quarantine/n1", IncarnationKey::new("alone", SYSTEM));
    ["near", "far"].map(|name| fs::read_dir(place.dir.join(name).join(&directory)).map_or(0, Iterator::count))
}

/// Returns a segment whose first page header is zeroed, but whose second page has the correct WAL address.
fn headless(number: u64) -> Vec<u8> {
    let mut content = content(number, 0);
    content[..40].fill(0);
    content[8192 + 8..][..8].copy_from_slice(&(number * MIB + 8192).to_le_bytes());
    content
}

#[test]
fn a_recycled_segment_past_the_fork_is_skipped() {
    // In a standby cluster, the replicated state has no record of the source's timelines.
    for is_granted in [true, false] {
        let (_dir, place) = node();
        let view = move || ArchiveView {
            grants: Vec::from_iter(is_granted.then_some((TimelineId(2), Lsn(5 * MIB)))),
            ..primary_view()
        };
        let archive = place.start(place.repositories(), Arc::default(), view);
        place.wait_for_socket();
        fork(&place);
        wait_until("the history is archived", || {
            place.request("push pg_wal/00000002.history") == b"ok\n"
        });
        if is_granted {
            fs::remove_file(place.wal().join("00000002.history")).expect("removed");
        }
        for (number, content) in [(5, content(1, 0)), (6, vec![0; 1 << 20]), (7, Vec::new())] {
            place.write(number, &content);
            assert_eq!(place.push(number), "ok\n", "{number}");
            assert!(!is_archived(&place, number));
        }
        assert_eq!(quarantined(&place), [0, 0]);

        // WAL that only this node has is saved and reported.
        place.write(8, &headless(8));
        assert_eq!(place.push(8), "ok\n");
        assert_eq!(quarantined(&place), [1, 1]);
        assert!(!is_archived(&place, 8));
        wait_until("the damage is reported", || archive.damage_found() == 1);
    }
}

#[test]
fn a_needed_segment_blocks_with_an_alert_until_another_node_archives_it() {
    let (_dir, place) = node();
    let archive = place.start(place.repositories(), Arc::default(), primary_view);
    place.wait_for_socket();
    fork(&place);
    place.write(1, &content(1, 0));
    wait_until("the repositories are initialized", || place.push(1) == "ok\n");
    let truncated = content(4, 0)[..9000].to_vec();
    for (done, (number, invalid)) in (0..).zip([(2, content(1, 0)), (3, headless(3)), (4, truncated)]) {
        place.write(number, &invalid);
        for _ in 0..3 {
            let answer = place.push(number);
            assert!(answer.contains("Rejected WAL files"), "{answer}");
        }
        wait_until("the file is reported once", || {
            archive.damage_found() == 2 * done + 1
        });
        put(&place, number);
        assert_eq!(place.push(number), "ok\n");
        let archived = block_on(async {
            let repository = Repository::open(&place.repositories()[1]).await.expect("opens");
            repository
                .get_wal(&IncarnationKey::new("alone", SYSTEM), name(number))
                .await
                .expect("exists")
        });
        assert!(archived.content == content(number, 0));
    }
    assert_eq!(quarantined(&place), [3, 3]);
}

#[test]
fn an_invalid_partial_segment_blocks_nothing_and_an_invalid_history_file_does() {
    let (_dir, place) = node();
    let _archive = place.start(place.repositories(), Arc::default(), primary_view);
    place.wait_for_socket();
    let partial = format!("{}.partial", name(3));
    fs::write(place.wal().join(&partial), headless(3)).expect("written");
    wait_until("the file is acknowledged", || {
        place.request(&format!("push pg_wal/{partial}")) == b"ok\n"
    });
    assert_eq!(quarantined(&place), [1, 1]);
    fs::write(place.wal().join("00000002.history"), "garbage\n").expect("written");
    let answer = place.request("push pg_wal/00000002.history");
    assert!(String::from_utf8_lossy(&answer).contains("Rejected WAL files"));
}

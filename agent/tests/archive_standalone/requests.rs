//! Tests which results the WAL archive may cache between requests, and which files it serves.
//!
//! Each test starts the archive of one node without PostgreSQL, and sends it the requests of `pgctl-wal`. `push`
//! archives a file, while `get` and `follow` fetch one, the latter for a standby that follows the primary. Segments
//! have 1 MiB. `name(n)` is the file name of segment `n`, and `content(n, fill)` is valid content for it that differs
//! with `fill`. `node.write` puts a segment into `pg_wal`, ready to be archived.
//!
//! An `ArchiveView` is the cluster state as the archive sees it:
//!
//! * `is_holder` means that this node is the primary.
//! * `follows` means that the node may follow a primary, and thus fetch WAL.
//! * `grants` lists the timelines that were reserved for new primaries, each with the earliest LSN at which it begins.

use crate::server::{MIB, SYSTEM, TestNode, WalOnlySource, content, fast_tempdir, name};
use agent_archive::ArchiveView;
use pg_formats::{Lsn, TimelineHistory, TimelineId};
use repository::{IncarnationKey, Repository, RepositoryConfig, S3, WalFileContent, WalSource};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tempfile::TempDir;
use test_support::wait_until;

/// Creates a node in a temporary directory, which the caller must keep alive.
pub fn node() -> (TempDir, TestNode) {
    let dir = fast_tempdir();
    let node = TestNode {
        dir: dir.path().to_owned(),
    };
    node.create_dirs();
    (dir, node)
}

pub fn primary_view() -> ArchiveView {
    ArchiveView {
        is_holder: true,
        cluster_id: "c".to_owned(),
        ..ArchiveView::default()
    }
}

pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(work)
}

/// Stores a segment in every repository, as another node would.
pub fn put(node: &TestNode, number: u64) {
    block_on(async {
        for config in node.repositories() {
            let repository = Repository::open(&config).await.expect("opens");
            let file = WalFileContent::check(name(number), SYSTEM, content(number, 0)).expect("a segment");
            let source = WalSource {
                incarnation: IncarnationKey::new("alone", SYSTEM),
                node: "n2".to_owned(),
                epoch: 1,
                now: String::new(),
                diverged: false,
            };
            let archiver = repository
                .with_wal_data_key(&source.incarnation)
                .await
                .expect("has the key");
            archiver.put_wal(&file, &source).await.expect("is put");
        }
    });
}

/// Returns whether the second of the node's two repositories has the segment.
pub fn is_archived(node: &TestNode, number: u64) -> bool {
    block_on(async {
        let repository = Repository::open(&node.repositories()[1]).await.expect("opens");
        let fetched = repository
            .get_wal(&IncarnationKey::new("alone", SYSTEM), name(number))
            .await;
        fetched.is_ok()
    })
}

/// The archive stores ready segments before the server pushes them. It may reuse that result only for an unchanged
/// file.
#[test]
fn archive_ahead_result_is_invalid_after_file_changes() {
    let (_dir, node) = node();
    node.write(1, &content(1, 0));
    node.write(2, &content(2, 0));
    // Segment 3 is not valid WAL yet.
    node.write(3, &vec![0; 1 << 20]);
    let _archive = node.start(node.repositories(), Arc::default(), primary_view);
    node.wait_for_socket();
    assert_eq!(node.push(1), "ok\n");
    wait_until("segment 2 is archived before it is pushed", || {
        is_archived(&node, 2)
    });
    // The file has different content by the time the server pushes it.
    node.write(2, &content(2, 9));
    let reply = node.push(2);
    assert!(
        reply.contains("different content"),
        "a cached result was used for a changed file: {reply}"
    );
    node.write(2, &content(2, 0));
    assert_eq!(node.push(2), "ok\n");
    assert_ne!(node.push(3), "ok\n", "a zero-filled segment must be rejected");
    // The earlier failure must not be cached.
    node.write(3, &content(3, 0));
    assert_eq!(node.push(3), "ok\n");
}

#[test]
fn misses_are_not_cached() {
    let (_dir, node) = node();
    node.write(1, &content(1, 0));
    let view = || ArchiveView {
        is_holder: true,
        follows: true,
        cluster_id: "c".to_owned(),
        timeline: TimelineId(2),
        epoch: 4,
        ..ArchiveView::default()
    };
    let _archive = node.start(node.repositories(), Arc::default(), view);
    node.wait_for_socket();
    // The first push initializes the repositories.
    wait_until("segment 1 is archived", || node.push(1) == "ok\n");
    let get = |number| node.request(&format!("get {}", name(number)));
    for number in 5..8 {
        assert_eq!(get(number), b"absent\n", "neither repository has the segment");
        put(&node, number);
        let expected = [format!("content {MIB}\n").as_bytes(), &content(number, 0)].concat();
        assert!(get(number) == expected, "a miss was remembered");
    }
}

#[test]
fn timeline_existence_follows_cluster_state() {
    let (_dir, node) = node();
    let view = || ArchiveView {
        is_holder: true,
        follows: true,
        cluster_id: "c".to_owned(),
        timeline: TimelineId(3),
        ..ArchiveView::default()
    };
    let _archive = node.start(node.repositories(), Arc::default(), view);
    node.wait_for_socket();
    let follow = |timeline: u32| {
        let answer = node.request(&format!("follow {timeline:08X}.history"));
        String::from_utf8_lossy(&answer).into_owned()
    };
    // A server treats the first absent timeline number as unused.
    assert_ne!(
        follow(3),
        "absent\n",
        "timeline 3 is reserved, even without a history file"
    );
    assert_eq!(follow(4), "absent\n", "timeline 4 is unused");
    let text = "1\t0/500000\tbefore\n2\t0/600000\tbefore\n";
    std::fs::write(node.wal().join("00000003.history"), text).expect("written");
    assert_eq!(follow(3), format!("content {}\n{text}", text.len()));
}

#[test]
fn serves_placeholders_for_unused_timelines() {
    let (_dir, node) = node();
    // Timeline 9 was reserved for a new primary that was never promoted. The numbers between 5, 9 and 13 were never
    // reserved.
    let view = || ArchiveView {
        is_holder: true,
        follows: true,
        cluster_id: "c".to_owned(),
        timeline: TimelineId(13),
        grants: [5, 9, 13].map(|granted| (TimelineId(granted), Lsn(0))).into(),
        ..ArchiveView::default()
    };
    let _archive = node.start(node.repositories(), Arc::default(), view);
    node.wait_for_socket();
    let follow = |timeline: u32| {
        let answer = node.request(&format!("follow {timeline:08X}.history"));
        String::from_utf8_lossy(&answer).into_owned()
    };
    assert!(
        !follow(6).starts_with("content"),
        "the server would mistake timeline 6 for the latest"
    );

    // Archive the history file of timeline 13 (0xD), and remove the local copy.
    let newest = node.wal().join("0000000D.history");
    let text = "1\t0/500000\tbefore\n5\t0/600000\tbefore\n";
    std::fs::write(&newest, text).expect("written");
    std::fs::write(node.wal().join("archive_status/0000000D.history.ready"), "").expect("written");
    wait_until("the history file is archived", || {
        node.request("push pg_wal/0000000D.history") == b"ok\n"
    });
    std::fs::remove_file(&newest).expect("removed");
    // A server searches for the latest timeline by counting upward, so every number below 13 must appear to exist.
    for number in 6..13 {
        let placeholder = format!(
            "content {}\n{}",
            TimelineHistory::PLACEHOLDER.len(),
            TimelineHistory::PLACEHOLDER
        );
        wait_until("a placeholder is served for the unused timeline", || {
            follow(number) == placeholder
        });
    }
    assert_eq!(follow(13), format!("content {}\n{text}", text.len()));
    assert_eq!(follow(14), "absent\n");
}

#[test]
fn wal_beyond_fork_is_neither_archived_nor_served() {
    let (_dir, node) = node();
    let view = || ArchiveView {
        is_holder: true,
        follows: true,
        cluster_id: "c".to_owned(),
        timeline: TimelineId(2),
        grants: vec![(TimelineId(1), Lsn(0)), (TimelineId(2), Lsn(5 * MIB))],
        ..ArchiveView::default()
    };
    // The second timeline began in segment 5.
    let text = format!("1\t{}\tbefore\n", Lsn(5 * MIB + 100));
    let _archive = node.start(node.repositories(), Arc::default(), view);
    node.wait_for_socket();
    for number in [4, 6] {
        node.write(number, &content(number, 0));
    }
    wait_until("the segment before the fork is archived", || {
        node.push(4) == "ok\n"
    });
    // Without the history file, the archive cannot tell yet whether segment 6 is beyond the fork.
    let early = node.push(6);
    assert!(early.contains("later timeline is reserved"), "{early}");
    std::fs::write(node.wal().join("00000002.history"), text).expect("written");
    std::fs::write(node.wal().join("archive_status/00000002.history.ready"), "").expect("written");
    let history = node.request("push pg_wal/00000002.history");
    assert_eq!(history, b"ok\n");
    wait_until("the segment after the fork is acknowledged", || {
        node.push(6) == "ok\n"
    });
    assert!(!is_archived(&node, 6), "a segment after the fork was archived");
    // The segment is not served even if an older version has archived it.
    put(&node, 6);
    assert!(node.request(&format!("get {}", name(4))).starts_with(b"content "));
    assert_eq!(node.request(&format!("get {}", name(6))), b"absent\n");
}

/// A repository whose store accepts connections and never responds.
fn unresponsive_store() -> (TcpListener, RepositoryConfig) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let mut store_config = RepositoryConfig::directory("far", "/");
    store_config.path = None;
    store_config.s3 = Some(S3 {
        bucket: "b".to_owned(),
        prefix: String::new(),
        region: Some("us-east-1".to_owned()),
        endpoint: Some(format!("http://{}", listener.local_addr().expect("a port"))),
        access_key_id: Some("test".to_owned()),
        secret_access_key: Some("test".into()),
    });
    (listener, store_config)
}

/// A standby cannot be promoted while its `restore_command` runs.
#[test]
fn a_standby_does_not_wait_for_an_unresponsive_store() {
    let (_dir, node) = node();
    let (_listener, store_config) = unresponsive_store();
    let view = || ArchiveView {
        follows: true,
        timeline: TimelineId(2),
        ..primary_view()
    };
    let _archive = node.start(vec![store_config], Arc::default(), view);
    node.wait_for_socket();
    for file in [name(5).to_string(), "00000002.history".to_owned()] {
        wait_until("a fetch is in progress", || {
            let answer = node.request(&format!("follow {file}"));
            let answer = String::from_utf8_lossy(&answer);
            // A request that waited for the store would report a timeout instead.
            let fetching = answer.contains("in progress");
            assert!(fetching || answer.contains("streaming"), "{file}: {answer}");
            fetching
        });
    }
}

#[test]
fn shutdown_does_not_wait_for_unresponsive_store() {
    let (_dir, node) = node();
    let (_listener, store_config) = unresponsive_store();
    let source = Arc::new(WalOnlySource::default());
    source.shutting_down.store(true, Ordering::Relaxed);
    let _archive = node.start(vec![store_config], source, primary_view);
    node.wait_for_socket();
    node.write(1, &content(1, 0));
    let reply = node.push(1);
    assert!(
        reply.contains("server shutdown"),
        "the push waited for the store: {reply}"
    );
}

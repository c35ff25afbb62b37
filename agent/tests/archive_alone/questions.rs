//! Tests which results the archive may cache between requests, and which files it serves.

use crate::server::{MIB, OnlyWal, PATIENCE, Place, SYSTEM, content, name, quick_folder};
use agent_archive::Sight;
use agent_core::pg::{Lsn, TimelineHistory, TimelineId};
use repository::{Line, Repository, RepositoryConfig, S3, Source, WalFileContent};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub fn place() -> (TempDir, Place) {
    let folder = quick_folder();
    let place = Place {
        folder: folder.path().to_owned(),
    };
    place.begin();
    (folder, place)
}

pub fn holder() -> Sight {
    Sight {
        holds: true,
        cluster_id: "c".to_owned(),
        ..Sight::default()
    }
}

pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(work)
}

/// Stores a segment in every repository, as another node would.
pub fn put(place: &Place, number: u64) {
    block_on(async {
        for config in place.repositories() {
            let repository = Repository::open(&config).await.expect("opens");
            let file = WalFileContent::check(name(number), SYSTEM, content(number, 0)).expect("a segment");
            let source = Source {
                line: Line::new("alone", SYSTEM),
                node: "n2".to_owned(),
                epoch: 1,
                now: String::new(),
                diverged: false,
            };
            let archiver = repository.for_wal(&source.line).await.expect("has the key");
            archiver.put_wal(&file, &source).await.expect("is put");
        }
    });
}

pub fn has(place: &Place, number: u64) -> bool {
    block_on(async {
        let repository = Repository::open(&place.repositories()[1]).await.expect("opens");
        let fetched = repository
            .get_wal(&Line::new("alone", SYSTEM), name(number))
            .await;
        fetched.is_ok()
    })
}

pub fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < PATIENCE, "{what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn what_was_archived_ahead_counts_only_while_the_file_is_the_same() {
    let (_folder, place) = place();
    place.write(1, &content(1, 0));
    place.write(2, &content(2, 0));
    // Segment 3 is not valid WAL yet.
    place.write(3, &vec![0; 1 << 20]);
    let _archive = place.start(place.repositories(), Arc::default(), holder);
    place.wait_for_socket();
    assert_eq!(place.push(1), "ok\n");
    wait_for("the next one is archived ahead", || has(&place, 2));
    // The file has different content by the time the server pushes it.
    place.write(2, &content(2, 9));
    let said = place.push(2);
    assert!(
        said.contains("different content"),
        "an old answer for a new file: {said}"
    );
    place.write(2, &content(2, 0));
    assert_eq!(place.push(2), "ok\n");
    assert_ne!(place.push(3), "ok\n", "an empty file");
    // The earlier failure must not be cached.
    place.write(3, &content(3, 0));
    assert_eq!(place.push(3), "ok\n");
}

#[test]
fn what_was_not_there_is_looked_for_again() {
    let (_folder, place) = place();
    place.write(1, &content(1, 0));
    let sight = || Sight {
        holds: true,
        follows: true,
        cluster_id: "c".to_owned(),
        timeline: TimelineId(2),
        epoch: 4,
        ..Sight::default()
    };
    let _archive = place.start(place.repositories(), Arc::default(), sight);
    place.wait_for_socket();
    // The first push initializes the repositories.
    wait_for("it archives", || place.push(1) == "ok\n");
    let get = |number| place.ask(&format!("get {}", name(number)));
    for number in 5..8 {
        assert_eq!(
            get(number),
            b"absent\n",
            "both repositories answer, and have none"
        );
        put(&place, number);
        let expected = [format!("content {MIB}\n").as_bytes(), &content(number, 0)].concat();
        assert!(get(number) == expected, "a miss was remembered");
    }
}

#[test]
fn which_timelines_there_are_is_what_the_cluster_says() {
    let (_folder, place) = place();
    let sight = || Sight {
        holds: true,
        follows: true,
        cluster_id: "c".to_owned(),
        timeline: TimelineId(3),
        ..Sight::default()
    };
    let _archive = place.start(place.repositories(), Arc::default(), sight);
    place.wait_for_socket();
    let follow = |timeline: u32| {
        let answer = place.ask(&format!("follow {timeline:08X}.history"));
        String::from_utf8_lossy(&answer).into_owned()
    };
    // A server treats the first absent timeline number as unused.
    assert_ne!(follow(3), "absent\n", "it was reserved, wherever its history is");
    assert_eq!(follow(4), "absent\n", "nobody has it");
    let text = "1\t0/500000\tbefore\n2\t0/600000\tbefore\n";
    std::fs::write(place.wal().join("00000003.history"), text).expect("written");
    assert_eq!(follow(3), format!("content {}\n{text}", text.len()));
}

#[test]
fn a_standby_finds_its_way_past_numbers_that_nobody_has_used() {
    let (_folder, place) = place();
    // Timeline 9 was reserved for a grant without a promotion. The numbers in between were never reserved.
    let sight = || Sight {
        holds: true,
        follows: true,
        cluster_id: "c".to_owned(),
        timeline: TimelineId(13),
        grants: [5, 9, 13].map(|granted| (TimelineId(granted), Lsn(0))).into(),
        ..Sight::default()
    };
    let _archive = place.start(place.repositories(), Arc::default(), sight);
    place.wait_for_socket();
    let follow = |timeline: u32| {
        let answer = place.ask(&format!("follow {timeline:08X}.history"));
        String::from_utf8_lossy(&answer).into_owned()
    };
    assert!(
        !follow(6).starts_with("content"),
        "it would take 6 for the last one"
    );

    let newest = place.wal().join("0000000D.history");
    let text = "1\t0/500000\tbefore\n5\t0/600000\tbefore\n";
    std::fs::write(&newest, text).expect("written");
    std::fs::write(place.wal().join("archive_status/0000000D.history.ready"), "").expect("written");
    wait_for("it archives", || {
        place.ask("push pg_wal/0000000D.history") == b"ok\n"
    });
    std::fs::remove_file(&newest).expect("removed");
    for number in 6..13 {
        let nobodys = format!(
            "content {}\n{}",
            TimelineHistory::OF_NOBODY.len(),
            TimelineHistory::OF_NOBODY
        );
        wait_for("there is more after that number", || follow(number) == nobodys);
    }
    assert_eq!(follow(13), format!("content {}\n{text}", text.len()));
    assert_eq!(follow(14), "absent\n");
}

#[test]
fn nothing_beyond_the_point_where_a_timeline_was_left_is_archived_as_its_wal_or_given_out() {
    let (_folder, place) = place();
    let sight = || Sight {
        holds: true,
        follows: true,
        cluster_id: "c".to_owned(),
        timeline: TimelineId(2),
        grants: vec![(TimelineId(1), Lsn(0)), (TimelineId(2), Lsn(5 * MIB))],
        ..Sight::default()
    };
    // The second timeline began in segment 5.
    let text = format!("1\t{}\tbefore\n", Lsn(5 * MIB + 100));
    let _archive = place.start(place.repositories(), Arc::default(), sight);
    place.wait_for_socket();
    for number in [4, 6] {
        place.write(number, &content(number, 0));
    }
    wait_for("the old part of the line is archived", || place.push(4) == "ok\n");
    let early = place.push(6);
    assert!(early.contains("later timeline is reserved"), "{early}");
    std::fs::write(place.wal().join("00000002.history"), text).expect("written");
    std::fs::write(place.wal().join("archive_status/00000002.history.ready"), "").expect("written");
    let history = place.ask("push pg_wal/00000002.history");
    assert_eq!(history, b"ok\n");
    wait_for("it is put apart", || place.push(6) == "ok\n");
    assert!(!has(&place, 6), "it pollutes the line");
    // The segment is not served even if an older version has archived it.
    put(&place, 6);
    assert!(place.ask(&format!("get {}", name(4))).starts_with(b"content "));
    assert_eq!(place.ask(&format!("get {}", name(6))), b"absent\n");
}

/// A repository whose store accepts connections and never responds.
fn unresponsive_store() -> (TcpListener, RepositoryConfig) {
    let hung = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let mut far = RepositoryConfig::directory("far", "/");
    far.path = None;
    far.s3 = Some(S3 {
        bucket: "b".to_owned(),
        prefix: String::new(),
        region: Some("us-east-1".to_owned()),
        endpoint: Some(format!("http://{}", hung.local_addr().expect("a port"))),
        access_key_id: Some("test".to_owned()),
        secret_access_key: Some("test".into()),
    });
    (hung, far)
}

/// A standby cannot be promoted while its `restore_command` runs.
#[test]
fn a_standby_does_not_wait_for_an_unresponsive_store() {
    let (_folder, place) = place();
    let (_hung, far) = unresponsive_store();
    let sight = || Sight {
        follows: true,
        timeline: TimelineId(2),
        ..holder()
    };
    let _archive = place.start(vec![far], Arc::default(), sight);
    place.wait_for_socket();
    for file in [name(5).to_string(), "00000002.history".to_owned()] {
        wait_for("no fetch was started", || {
            let answer = place.ask(&format!("follow {file}"));
            let answer = String::from_utf8_lossy(&answer);
            // A request that waited for the store would report a timeout instead.
            let fetching = answer.contains("in progress");
            assert!(fetching || answer.contains("streaming"), "{file}: {answer}");
            fetching
        });
    }
}

#[test]
fn a_server_that_shuts_down_is_not_kept_waiting_by_a_store_that_says_nothing() {
    let (_folder, place) = place();
    let (_hung, far) = unresponsive_store();
    let source = Arc::new(OnlyWal::default());
    source.shuts_down.store(true, Ordering::Relaxed);
    let _archive = place.start(vec![far], source, holder);
    place.wait_for_socket();
    place.write(1, &content(1, 0));
    let said = place.push(1);
    assert!(said.contains("server shutdown"), "it was waited for: {said}");
}

//! Tests the mapping and checking of tablespace locations.
//!
//! A mapping is written `OLD=NEW`, where `OLD` is a tablespace's path or OID. A *set-aside* directory is an old
//! `PG_...` directory that pgctl renamed with a suffix such as `.diverged-x`. It does not make a location occupied.

use super::*;
use crate::backup::backup_metadata::BackupMetadata;

fn tablespace_at(oid: u32, location: &str) -> Tablespace {
    Tablespace {
        oid,
        location: PathBuf::from(location),
        bytes: 10,
    }
}

fn remaps(texts: &[&str]) -> Vec<TablespaceRemap> {
    texts
        .iter()
        .map(|text| text.parse().expect("the mapping should parse"))
        .collect()
}

#[test]
fn maps_tablespaces_by_path_or_oid() {
    let tablespaces = [
        tablespace_at(16_384, "/srv/fast"),
        tablespace_at(16_385, "/srv/a=b"),
    ];
    let locations = |texts: &[&str]| {
        let all = map_tablespaces(&tablespaces, &remaps(texts)).expect("map the tablespaces");
        all.into_iter()
            .map(|mapping| mapping.to.display().to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(locations(&[]), ["/srv/fast", "/srv/a=b"]);
    assert_eq!(
        locations(&["/srv/fast/=/new/"]),
        ["/new", "/srv/a=b"],
        "a tablespace can be selected by its path"
    );
    assert_eq!(
        locations(&["16385=/new"]),
        ["/srv/fast", "/new"],
        "a tablespace can be selected by its OID"
    );
    // A backslash escapes an equals sign in a path.
    assert_eq!(locations(&[r"/srv/a\=b=/c\=d"]), ["/srv/fast", "/c=d"]);
    for text in ["", "=", "/a", "/a=", "=/a", "/a=/b=/c"] {
        assert!(text.parse::<TablespaceRemap>().is_err(), "{text:?}");
    }
    let rejected = |texts: &[&str]| {
        map_tablespaces(&tablespaces, &remaps(texts)).expect_err("the mapping must be rejected")
    };
    assert!(
        matches!(rejected(&["/srv/slow=/new"]), TablespaceError::Unknown { known, .. } if known[0] == (16_384, "/srv/fast".into()))
    );
    assert!(matches!(
        rejected(&["16384=new"]),
        TablespaceError::RelativePath(_)
    ));
    assert!(matches!(
        rejected(&["16384=/a/../b"]),
        TablespaceError::ParentComponent(_)
    ));
    assert!(matches!(rejected(&["16384=/"]), TablespaceError::InvalidPath(_)));
    assert!(matches!(
        rejected(&["16384=/a", "/srv/fast=/b"]),
        TablespaceError::MappedTwice { oid: 16_384, .. }
    ));
    let long = format!("16384=/{}", "x".repeat(MAX_LOCATION_BYTES));
    assert!(matches!(rejected(&[&long]), TablespaceError::PathTooLong { .. }));
    assert!(
        matches!(map_tablespaces(&[], &remaps(&["1=/a"])), Err(TablespaceError::Unknown { known, .. }) if known.is_empty())
    );
}

#[test]
fn rejects_occupied_or_overlapping_locations() {
    let temp_dir = tempfile::tempdir().expect("create a directory");
    let at = |name: &str| temp_dir.path().join(name);
    for name in [
        "data",
        "free",
        "used/PG_15_202209061",
        "aside/PG_15_1.diverged-x",
        "aside/lost+found",
    ] {
        fs::create_dir_all(at(name)).expect("create a subdirectory");
    }
    std::os::unix::fs::symlink(at("data"), at("link")).expect("create the symbolic link");
    // Checks these directories as the locations of tablespaces with consecutive OIDs, starting at 16384.
    let check_places = |mappings: &[&str]| {
        let mappings: Vec<TablespaceMapping> = mappings
            .iter()
            .zip(16_384..)
            .map(|(name, oid)| TablespaceMapping {
                oid,
                from: PathBuf::from("/x"),
                to: at(name),
                bytes: 1,
            })
            .collect();
        check(&at("data"), &mappings)
    };
    check_places(&["free", "new/deep", "aside"]).expect("unused locations should be accepted");
    assert!(matches!(
        check_places(&["used"]),
        Err(TablespaceError::NotEmpty { oid: 16_384, .. })
    ));
    // `expected` is the OID of the tablespace that is overlapped, or `None` for the data directory.
    for (mappings, expected) in [
        (vec!["data/x"], None),
        (vec!["link/x"], None),
        (vec![""], None),
        (vec!["free", "free"], Some(16_384)),
        (vec!["free/x", "free"], Some(16_384)),
        (vec!["free", "free/x"], Some(16_384)),
    ] {
        let error = check_places(&mappings).expect_err("overlapping locations must be rejected");
        assert!(
            matches!(error, TablespaceError::Overlap { other, .. } if other == expected),
            "{mappings:?}: {error}"
        );
    }
    fs::write(at("file"), "x").expect("write the file");
    assert!(
        check_places(&["file"]).is_err(),
        "a regular file must be rejected as a location"
    );
}

#[test]
fn restored_size_is_maximum_over_chain() {
    // A backup's `bytes` include its tablespaces. The fixture's ID, timeline, LSNs and time do not matter here.
    let backup = |bytes, tablespaces: &[Tablespace]| BackupMetadata {
        bytes,
        tablespaces: tablespaces.to_vec(),
        ..crate::backup::backup_metadata::tests::entry("b", 1, 1, 2, 0)
    };
    let sized = |oid, bytes| Tablespace {
        bytes,
        ..tablespace_at(oid, "/a")
    };
    let full = backup(1000, &[sized(1, 300), sized(2, 200)]);
    let incremental = backup(90, &[sized(1, 20), sized(3, 30)]);
    // The data directory has 1000 - 300 - 200 bytes in the full backup. Tablespace 2 is gone in the last backup.
    let (data, tablespaces) = restored_sizes(&[&full, &incremental]);
    assert_eq!((data, tablespaces), (500, vec![sized(1, 300), sized(3, 30)]));
    assert_eq!(restored_sizes(&[]), (0, Vec::new()));
}

#[test]
fn replay_cannot_create_tablespace_over_another_server() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let at = |name: &str| temp_dir.path().join(name);
    let (data, location) = (at("data"), at("fast"));
    fs::create_dir_all(data.join(PG_TBLSPC)).expect("create pg_tblspc");
    // Checks whether recovery may replay `CREATE TABLESPACE` at `location`, for a permanent or a temporary server.
    let check_creation = |is_temporary| check_replayed_creation(&data, 16_384, &location, is_temporary);
    let (permanent, temporary) = (false, true);
    check_creation(permanent).expect("a missing directory is left for the server to report");
    fs::create_dir_all(location.join("PG_15_1.before-restore-x")).expect("create the set-aside directory");
    check_creation(permanent).expect("a set-aside directory should be ignored");
    assert!(matches!(
        check_creation(temporary),
        Err(TablespaceError::ReplayOutsideTemporary { .. })
    ));
    fs::create_dir(location.join("PG_15_1")).expect("create the other server's directory");
    assert!(matches!(
        check_creation(permanent),
        Err(TablespaceError::ReplayOverwrites { .. })
    ));
    let link = data.join(PG_TBLSPC).join("16384");
    std::os::unix::fs::symlink(&location, &link).expect("create the symbolic link");
    assert!(
        check_creation(permanent).is_ok() && check_creation(temporary).is_ok(),
        "the server's own tablespace must be accepted"
    );
    fs::remove_file(&link).expect("remove the symbolic link");
    std::os::unix::fs::symlink(at("elsewhere"), &link).expect("create the symbolic link");
    assert!(matches!(
        check_creation(permanent),
        Err(TablespaceError::ReplayRemapped { .. })
    ));
}

#[test]
fn counts_space_once_per_file_system() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let mapped_to = |to: PathBuf| TablespaceMapping {
        oid: 1,
        from: PathBuf::from("/x"),
        to,
        bytes: 5,
    };
    // The data directory needs 7 bytes and the tablespace 5, on the same file system.
    let file_systems = required_space(
        &temp_dir.path().join("data"),
        7,
        &[mapped_to(temp_dir.path().join("a/b"))],
    )
    .expect("query the free space");
    assert_eq!(file_systems.len(), 1, "one file system");
    assert_eq!(
        (file_systems[0].needed_bytes, file_systems[0].places.len()),
        (12, 2)
    );
    assert!(file_systems[0].free_bytes > 0);
    // `/proc` is always a separate file system.
    let other = [mapped_to(PathBuf::from("/proc/x"))];
    assert_eq!(
        required_space(temp_dir.path(), 7, &other)
            .expect("query the free space")
            .len(),
        2
    );
}

#[test]
fn only_links_to_tablespaces_are_followed() {
    let mut collector = TablespaceCollector::default();
    collector
        .record_link("pg_tblspc/16384", "/srv/fast")
        .expect("a tablespace link should be accepted");
    collector.record_file("pg_tblspc/16384/PG_15_1/5/1", 7);
    collector.record_file("base/5/1", 7);
    assert_eq!(
        collector.all(),
        [Tablespace {
            bytes: 7,
            ..tablespace_at(16_384, "/srv/fast")
        }]
    );
    // A second link for the same tablespace is rejected, as is any link that is not `pg_tblspc/OID`.
    for path in [
        "pg_tblspc/16384",
        "pg_wal",
        "base/5",
        "pg_tblspc/x",
        "pg_tblspc/1/PG_15_1",
    ] {
        assert!(collector.record_link(path, "/etc").is_err(), "{path}");
    }
}

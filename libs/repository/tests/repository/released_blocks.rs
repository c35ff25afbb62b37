//! Restores the block-level backups that releases wrote. `released/README.md` describes them.

use pg_formats::SystemId;
use repository::{
    Destination, IncarnationKey, Repository, RepositoryConfig, backups, latest_record, owner, restore,
    restore_into, verify,
};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// BLAKE3 hashes by relative path.
type Hashes = BTreeMap<String, String>;

fn hash_files(root: &Path, directory: &Path, hashes: &mut Hashes) {
    for entry in fs::read_dir(directory).expect("read the directory") {
        let path = entry.expect("read a directory entry").path();
        if path.is_dir() {
            hash_files(root, &path, hashes);
        } else if !path.ends_with("backup_manifest") {
            let name = path
                .strip_prefix(root)
                .expect("the path should be under the root")
                .display()
                .to_string();
            hashes.insert(
                name,
                blake3::hash(&fs::read(&path).expect("read the file")).to_string(),
            );
        }
    }
}

#[tokio::test]
async fn block_level_backups_of_48344fd7_restore_exactly() {
    check_backups("tests/released/48344fd7-blocks").await;
}

#[tokio::test]
async fn file_copies_of_c126b319_restore_exactly() {
    check_backups("tests/released/c126b319-files").await;
}

#[tokio::test]
async fn file_copies_of_a3a83a81_restore_exactly() {
    check_backups("tests/released/a3a83a81-files").await;
}

#[tokio::test]
async fn released_cluster_records_keep_their_content() {
    check_records("tests/released/c126b319-files").await;
    check_records("tests/released/a3a83a81-files").await;
}

async fn check_records(fixture: &str) {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture);
    let expected = fs::read(fixture.join("record.json")).expect("read record.json");
    for (name, key_file) in [("plain", None), ("encrypted", Some(fixture.join("key")))] {
        let mut expected: serde_json::Value = serde_json::from_slice(&expected).expect("parse record.json");
        if key_file.is_none() {
            expected["secret"].take();
        }
        let config = RepositoryConfig {
            key_file,
            ..RepositoryConfig::directory(name, fixture.join(name))
        };
        let repository = Repository::open(&config).await.expect("open the repository");
        let latest = latest_record(&repository, &IncarnationKey::new("demo", SystemId(77))).await;
        let record = serde_json::to_value(latest.expect("read the record").record);
        assert_eq!(record.expect("serialize the record"), expected, "{name}");
    }
}

/// Verifies both repositories of `fixture`, and compares each restore with `expected.json`.
async fn check_backups(fixture: &str) {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture);
    let expected = fs::read(fixture.join("expected.json")).expect("read expected.json");
    let expected: BTreeMap<String, Hashes> = serde_json::from_slice(&expected).expect("parse expected.json");
    let incarnation = IncarnationKey::new("demo", SystemId(77));
    for (name, key_file) in [("plain", None), ("encrypted", Some(fixture.join("key")))] {
        let scratch = tempfile::tempdir().expect("create a temporary directory");
        let copied = std::process::Command::new("cp")
            .arg("-r")
            .args([&fixture.join(name), scratch.path()])
            .status();
        assert!(copied.expect("run cp").success());
        let config = RepositoryConfig {
            key_file,
            ..RepositoryConfig::directory(name, scratch.path().join(name))
        };
        let repository = Repository::open(&config).await.expect("open the repository");
        let claim = owner(&repository, &incarnation).await.expect("read the owner");
        assert_eq!(
            claim.expect("the fixture should have an owner").1.cluster_id,
            "released"
        );
        let verified = verify(&repository, &incarnation, None, None, |_, _| ()).await;
        assert_eq!(verified.expect("verify the repository").findings, [], "{name}");

        let all = backups(&repository, &incarnation)
            .await
            .expect("list the backups");
        assert!(all.iter().map(|backup| &backup.id).eq(expected.keys()), "{name}");
        let delta = scratch.path().join("delta");
        fs::create_dir(&delta).expect("create the destination");
        // Restore each backup both into an empty directory and over the previous one's data (a delta restore).
        for backup in &all {
            let fresh = scratch.path().join(&backup.id);
            fs::create_dir(&fresh).expect("create the destination");
            let restored = restore_into(&repository, backup, &fresh, &[], |_| (), |_| Ok(())).await;
            restored.expect(&backup.id);
            let destination = Destination {
                data_dir: &delta,
                mappings: &[],
                delta: true,
                seed: None,
            };
            let restored = restore(&repository, backup, destination, |_| (), |_| Ok(())).await;
            restored.expect(&backup.id);
            for directory in [&fresh, &delta] {
                let mut found = Hashes::new();
                hash_files(directory, directory, &mut found);
                assert_eq!(found, expected[&backup.id], "{name}: {}", directory.display());
            }
        }
    }
}

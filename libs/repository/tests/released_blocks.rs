//! Restores the block-level backups that release 0.3.0 wrote. `released/README.md` describes them.

use agent_core::pg::SystemId;
use repository::{
    IncarnationKey, Repository, RepositoryConfig, backups, owner, restore_delta, restore_into, verify,
};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// BLAKE3 hashes by relative path.
type Hashes = BTreeMap<String, String>;

fn hash_files(root: &Path, directory: &Path, hashes: &mut Hashes) {
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            hash_files(root, &path, hashes);
        } else if !path.ends_with("backup_manifest") {
            let name = path.strip_prefix(root).expect("inside").display().to_string();
            hashes.insert(name, blake3::hash(&fs::read(&path).expect("a file")).to_string());
        }
    }
}

#[tokio::test]
async fn block_level_backups_of_48344fd7_restore_exactly() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/48344fd7-blocks");
    let expected = fs::read(fixture.join("expected.json")).expect("readable");
    let expected: BTreeMap<String, Hashes> = serde_json::from_slice(&expected).expect("JSON");
    let incarnation = IncarnationKey::new("demo", SystemId(77));
    for (name, key_file) in [("plain", None), ("encrypted", Some(fixture.join("key")))] {
        let scratch = tempfile::tempdir().expect("a directory");
        let copied = std::process::Command::new("cp")
            .arg("-r")
            .args([&fixture.join(name), scratch.path()])
            .status();
        assert!(copied.expect("cp runs").success());
        let config = RepositoryConfig {
            key_file,
            ..RepositoryConfig::directory(name, scratch.path().join(name))
        };
        let repository = Repository::open(&config).await.expect("opens");
        let claim = owner(&repository, &incarnation).await.expect("readable");
        assert_eq!(claim.expect("an owner").1.cluster_id, "released");
        let verified = verify(&repository, &incarnation, None, None, |_, _| ()).await;
        assert_eq!(verified.expect("verifies").findings, [], "{name}");

        let all = backups(&repository, &incarnation).await.expect("lists");
        assert!(all.iter().map(|backup| &backup.id).eq(expected.keys()), "{name}");
        let delta = scratch.path().join("delta");
        fs::create_dir(&delta).expect("created");
        for backup in &all {
            let fresh = scratch.path().join(&backup.id);
            fs::create_dir(&fresh).expect("created");
            let restored = restore_into(&repository, backup, &fresh, &[], |_| (), |_| Ok(())).await;
            restored.expect(&backup.id);
            let restored = restore_delta(&repository, backup, &delta, &[], |_| (), |_| Ok(())).await;
            restored.expect(&backup.id);
            for directory in [&fresh, &delta] {
                let mut found = Hashes::new();
                hash_files(directory, directory, &mut found);
                assert_eq!(found, expected[&backup.id], "{name}: {}", directory.display());
            }
        }
    }
}

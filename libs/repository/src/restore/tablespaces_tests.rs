//! Tests backing up, restoring and verifying servers with tablespaces.
//!
//! The full backup has the tablespaces with the OIDs 16384 and 16385. The incremental one drops 16385 and adds 16386. A
//! restore writes the data directory to `data` and each tablespace to `spaces/OID`, both in a temporary directory.

use crate::backup::backup_metadata::{BackupMetadata, Part, Tablespace, combined_hash};
use crate::backup::tar::tests::{entry, link};
use crate::backup::{BackupIdentity, BlockReuse};
use crate::config::RepositoryConfig;
use crate::error::{DestinationError, Error, Refusal, TablespaceError};
use crate::format::envelope::{Kind, hash};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::restore_into;
use crate::restore::tablespaces::{TablespaceMapping, TablespaceRemap, map_tablespaces, restored_sizes};
use crate::test_support::backup::{
    TABLESPACE_DIR as VERSION, control_file, copy_directory, restore_delta, write_file,
};
use crate::verify::verify;
use pg_formats::{Lsn, SystemId};
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const MIB: u64 = 1 << 20;
const PAGE: usize = 8192;

struct Fixture {
    temp_dir: TempDir,
    repository: Repository,
}

impl Fixture {
    async fn new() -> Fixture {
        let dir = tempfile::tempdir().expect("create a directory");
        fs::create_dir(dir.path().join("repository")).expect("create the repository directory");
        let config = RepositoryConfig::directory("near", dir.path().join("repository"));
        let repository = Repository::open_to_write(&config, None)
            .await
            .expect("open the repository");
        Fixture {
            temp_dir: dir,
            repository,
        }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    fn incarnation() -> IncarnationKey {
        IncarnationKey::new("demo", SystemId(77))
    }

    /// Backs up a server that has `files`, each given by its tablespace's OID, its path there and its content.
    async fn back_up(
        &self,
        id: &str,
        start: u64,
        parent: Option<&str>,
        files: &[(u32, &str, &[u8])],
    ) -> BackupMetadata {
        let data_dir = self.at(id);
        write_file(&data_dir, "global/pg_control", &control_file(SystemId(77), ""));
        fs::create_dir(data_dir.join("pg_tblspc")).expect("create the directory of the links");
        for (oid, path, content) in files {
            let (location, link) = (
                self.at(&format!("{id}-{oid}")),
                data_dir.join(format!("pg_tblspc/{oid}")),
            );
            write_file(&location.join(VERSION), path, content);
            if !link.is_symlink() {
                std::os::unix::fs::symlink(location, link).expect("link the tablespace");
            }
        }
        let identity = BackupIdentity {
            id: id.to_owned(),
            incarnation: Fixture::incarnation(),
            system_id: SystemId(77),
            node: "n1".to_owned(),
            from_standby: true,
            server_version: 170_000,
            segment_bytes: MIB,
            begun_ms: 1,
            parent: parent.map(str::to_owned),
        };
        let repositories = std::slice::from_ref(&self.repository);
        let copied = copy_directory(repositories, identity, BlockReuse::default(), &data_dir).await;
        let finished = copied.expect("copy the files").finish(start..start + 1, 2);
        finished.await.expect("finish the backup")
    }

    /// Takes a full backup with two tablespaces.
    async fn full(&self) -> BackupMetadata {
        let files: [(u32, &str, &[u8]); 3] = [
            (16_384, "5/1", &[1; 2 * PAGE]),
            (16_384, "5/2", b"dropped later"),
            (16_385, "5/3", b"slow"),
        ];
        self.back_up("full", 4 * MIB, None, &files).await
    }

    /// Takes an incremental backup based on the one from `full`. One page has changed, one file and one tablespace are
    /// dropped, and one tablespace is new.
    async fn incremental(&self) -> BackupMetadata {
        let changed = [vec![1; PAGE], vec![9; PAGE]].concat();
        let files: [(u32, &str, &[u8]); 2] = [(16_384, "5/1", &changed), (16_386, "5/4", b"new")];
        self.back_up("increment", 5 * MIB, Some("full"), &files).await
    }

    /// Stores the changes of `incremental` as earlier releases did: as a tar archive from
    /// `pg_basebackup --incremental`, without block indexes. No released fixture has tablespaces.
    async fn released_incremental(&self, full: &BackupMetadata) -> BackupMetadata {
        // The header of an `INCREMENTAL.` file: the magic number, one changed page, a length of two pages, and the page
        // number 1.
        let mut changed: Vec<u8> = [0xd3ae_1f0d_u32, 1, 2, 1]
            .iter()
            .flat_map(|word| word.to_le_bytes())
            .collect();
        changed.resize(PAGE, 0);
        changed.extend(vec![9; PAGE]);
        let label = format!("START WAL LOCATION: x\nINCREMENTAL FROM LSN: {}\n", Lsn(4 * MIB));
        let files = [
            link("pg_tblspc/16384", "/srv/fast"),
            link("pg_tblspc/16386", "/srv/new"),
            entry(&format!("pg_tblspc/16384/{VERSION}"), b'5', b""),
            entry(
                &format!("pg_tblspc/16384/{VERSION}/5/INCREMENTAL.1"),
                b'0',
                &changed,
            ),
            entry(&format!("pg_tblspc/16386/{VERSION}"), b'5', b""),
            entry(&format!("pg_tblspc/16386/{VERSION}/5/4"), b'0', b"new"),
            entry("backup_label", b'0', label.as_bytes()),
            entry("pg_tblspc", b'5', b""),
            entry("global/pg_control", b'0', &control_file(SystemId(77), "")),
            entry("backup_manifest", b'0', br#"{"Files": [], "WAL-Ranges": []}"#),
            // Two blocks of zeros end a tar archive.
            vec![0; 1024],
        ];
        let archive = files.concat();
        let parts = vec![Part {
            bytes: archive.len() as u64,
            hash: hash(&archive),
            index: None,
        }];
        let key = Fixture::incarnation().part("increment", 0);
        let created =
            self.repository
                .create(key, Kind::Part, "increment/000000", Default::default(), archive);
        created.await.expect("store the archive");
        let tablespace = |oid, location: &str, bytes| Tablespace {
            oid,
            location: location.into(),
            bytes,
        };
        BackupMetadata {
            id: "increment".to_owned(),
            parent: Some(full.id.clone()),
            hash: combined_hash(&parts),
            parts: parts.into(),
            tablespaces: vec![
                tablespace(16_384, "/srv/fast", 2 * PAGE as u64),
                tablespace(16_386, "/srv/new", 3),
            ],
            blocks: None,
            ..full.clone()
        }
    }

    /// Maps each tablespace to `spaces/OID`.
    fn temp_mappings(&self, backup: &BackupMetadata) -> Vec<TablespaceMapping> {
        let remaps: Vec<TablespaceRemap> = backup
            .tablespaces
            .iter()
            .map(|tablespace| {
                TablespaceRemap::new(
                    &tablespace.location,
                    &self.at("spaces").join(tablespace.oid.to_string()),
                )
            })
            .collect();
        map_tablespaces(&backup.tablespaces, &remaps).expect("map the tablespaces")
    }

    async fn restore(&self, backup: &BackupMetadata, mappings: &[TablespaceMapping]) -> Result<(), Error> {
        fs::create_dir_all(self.at("data")).expect("create the data directory");
        restore_into(
            &self.repository,
            backup,
            &self.at("data"),
            mappings,
            |_| (),
            |_| Ok(()),
        )
        .await
        .map(drop)
    }

    fn read(&self, path: &str) -> Option<Vec<u8>> {
        fs::read(self.at(path)).ok()
    }
}

/// Returns the reason why a restore has rejected a tablespace location.
fn tablespace_error<T: std::fmt::Debug>(result: Result<T, Error>) -> TablespaceError {
    match result {
        Err(Error::Refused {
            why: Refusal::Destination(DestinationError::Tablespace(error)),
            ..
        }) => error,
        other => panic!("expected a rejected tablespace location: {other:?}"),
    }
}

fn remove(path: &Path) {
    fs::remove_dir_all(path).expect("remove the directory");
}

#[tokio::test]
async fn restores_tablespaces_to_mapped_locations() {
    let fixture = Fixture::new().await;
    let backup = fixture.full().await;
    let recorded: Vec<(u32, u64)> = backup
        .tablespaces
        .iter()
        .map(|tablespace| (tablespace.oid, tablespace.bytes))
        .collect();
    // The sizes are those of the files: two pages and "dropped later" in one tablespace, and "slow" in the other.
    assert_eq!(recorded, [(16_384, 2 * PAGE as u64 + 13), (16_385, 4)]);
    let json = serde_json::to_string(&backup).expect("serialize the metadata");
    assert_eq!(
        serde_json::from_str::<BackupMetadata>(&json).expect("parse the metadata"),
        backup
    );
    fixture
        .restore(&backup, &fixture.temp_mappings(&backup))
        .await
        .expect("restore the backup");
    let slow = fixture.at("spaces/16385");
    assert_eq!(
        fs::read_link(fixture.at("data/pg_tblspc/16385")).expect("read the tablespace link"),
        slow
    );
    assert_eq!(
        fixture.read(&format!("spaces/16385/{VERSION}/5/3")),
        Some(b"slow".to_vec())
    );
    assert_eq!(
        fixture.read(&format!("data/pg_tblspc/16384/{VERSION}/5/2")),
        Some(b"dropped later".to_vec())
    );
    assert!(fixture.at("data/global/pg_control").exists());
}

#[tokio::test]
async fn incremental_backup_determines_restored_tablespaces() {
    let fixture = Fixture::new().await;
    fixture.full().await;
    assert_restores_changes(&fixture, fixture.incremental().await).await;
}

#[tokio::test]
async fn released_incremental_backup_determines_restored_tablespaces() {
    let fixture = Fixture::new().await;
    let full = fixture.full().await;
    let backup = fixture.released_incremental(&full).await;
    // The first tablespace's estimated size is that in the full backup, although the increment is smaller.
    assert_eq!(
        restored_sizes(&[&full, &backup]).1[0].bytes,
        full.tablespaces[0].bytes
    );
    assert_restores_changes(&fixture, backup).await;
}

async fn assert_restores_changes(fixture: &Fixture, backup: BackupMetadata) {
    let oids: Vec<u32> = backup
        .tablespaces
        .iter()
        .map(|tablespace| tablespace.oid)
        .collect();
    assert_eq!(oids, [16_384, 16_386]);
    // The restore must not remove a directory that an agent has set aside.
    let aside = fixture.at("spaces/16384/PG_17_202406281.before-restore-x");
    fs::create_dir_all(&aside).expect("create the set-aside directory");
    fixture
        .restore(&backup, &fixture.temp_mappings(&backup))
        .await
        .expect("restore the backup");
    let changed = fixture
        .read(&format!("spaces/16384/{VERSION}/5/1"))
        .expect("the relation file should exist");
    assert!(
        changed == [vec![1; PAGE], vec![9; PAGE]].concat(),
        "the changed page must replace the old one"
    );
    assert_eq!(
        fixture.read(&format!("spaces/16384/{VERSION}/5/2")),
        None,
        "a dropped file must not be restored"
    );
    assert_eq!(
        fixture.read(&format!("spaces/16386/{VERSION}/5/4")),
        Some(b"new".to_vec())
    );
    assert!(!fixture.at("spaces/16385").exists() && !fixture.at("data/pg_tblspc/16385").exists());
    assert!(aside.exists());
}

#[tokio::test]
async fn rejects_bad_mapping_before_writing() {
    let fixture = Fixture::new().await;
    let backup = fixture.full().await;
    let mappings = fixture.temp_mappings(&backup);
    // Every tablespace needs a mapping.
    let error = tablespace_error(fixture.restore(&backup, &mappings[..1]).await);
    assert!(
        matches!(error, TablespaceError::Unmapped { oid: 16_385 }),
        "{error}"
    );
    // Its destination must be empty.
    fs::create_dir_all(fixture.at("spaces/16385/PG_17_1")).expect("create another server's directory");
    let error = tablespace_error(fixture.restore(&backup, &mappings).await);
    assert!(
        matches!(error, TablespaceError::NotEmpty { oid: 16_385, .. }),
        "{error}"
    );
    assert!(!fixture.at("spaces/16384").exists() && !fixture.at("data/pg_tblspc").exists());
    remove(&fixture.at("spaces"));
    // Its destination must not be inside the data directory, in a normal restore or a delta restore.
    let inside: Vec<TablespaceMapping> = mappings
        .iter()
        .map(|mapping| TablespaceMapping {
            to: fixture.at("data/x").join(mapping.oid.to_string()),
            ..mapping.clone()
        })
        .collect();
    let error = tablespace_error(fixture.restore(&backup, &inside).await);
    assert!(
        matches!(error, TablespaceError::Overlap { other: None, .. }),
        "{error}"
    );
    fs::create_dir_all(fixture.at("data/global")).expect("create the data directory");
    fs::write(fixture.at("data/global/pg_control"), 77_u64.to_le_bytes()).expect("write the control file");
    let delta_result = restore_delta(
        &fixture.repository,
        &backup,
        &fixture.at("data"),
        &inside,
        |_| (),
        |_| Ok(()),
    )
    .await;
    let error = tablespace_error(delta_result);
    assert!(
        matches!(error, TablespaceError::Overlap { other: None, .. }),
        "{error}"
    );
    assert!(
        fixture.at("data/global/pg_control").exists(),
        "a rejected restore must not remove the control file"
    );
}

#[tokio::test]
async fn detects_damage_in_a_tablespace() {
    let fixture = Fixture::new().await;
    let backup = fixture.full().await;
    let incarnation = Fixture::incarnation();
    let verified = verify(&fixture.repository, &incarnation, None, Some("full"), |_, _| {});
    let verified = verified.await.expect("verify the backup");
    assert_eq!((verified.backups, verified.tablespaces), (1, 2));
    let part = fixture
        .at("repository")
        .join(Fixture::incarnation().part("full", 0));
    let mut bytes = fs::read(&part).expect("read the part");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&part, bytes).expect("damage the part");
    let verified = verify(&fixture.repository, &incarnation, None, Some("full"), |_, _| {});
    let findings = verified.await.expect("verify the backup").findings;
    assert!(
        findings
            .iter()
            .any(|finding| finding.key == Fixture::incarnation().part("full", 0))
    );
    fixture
        .restore(&backup, &fixture.temp_mappings(&backup))
        .await
        .expect_err("restoring a damaged backup must fail");
    assert!(
        !fixture.at("data/global/pg_control").exists(),
        "a failed restore must not leave a control file"
    );
}

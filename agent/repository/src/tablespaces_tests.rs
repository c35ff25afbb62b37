//! Tests backing up, restoring and verifying servers with tablespaces.

use crate::backup::{BackupFacts, BackupWriter};
use crate::catalogue::Catalogue;
use crate::config::RepositoryConfig;
use crate::layout::Line;
use crate::repository::Repository;
use crate::tablespaces::{Placed, Remap, place, sizes};
use crate::tar::tests::{entry, link};
use crate::unpack::{restore_into, restore_over};
use crate::verify::verify;
use agent_core::pg::{Lsn, SystemId};
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const MIB: u64 = 1 << 20;
const VERSION: &str = "PG_17_202406281";
const PAGE: usize = 8192;

struct Rig {
    folder: TempDir,
    repository: Repository,
}

impl Rig {
    async fn new() -> Rig {
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir(folder.path().join("repository")).expect("a folder");
        let config = RepositoryConfig::directory("near", folder.path().join("repository"));
        let repository = Repository::open_to_write(&config, None).await.expect("opens");
        Rig { folder, repository }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn line() -> Line {
        Line::new("demo", SystemId(77))
    }

    async fn take(&self, id: &str, start: u64, parent: Option<&str>, files: &[Vec<u8>]) -> Catalogue {
        let manifest = format!(
            r#"{{"PostgreSQL-Backup-Manifest-Version": 2, "System-Identifier": 77, "Files": [],
                "WAL-Ranges": [{{"Timeline": 1, "Start-LSN": "{}", "End-LSN": "{}"}}], "Manifest-Checksum": "x"}}"#,
            Lsn(start),
            Lsn(start + 1)
        );
        let end = [
            entry("global/pg_control", b'0', &77_u64.to_le_bytes()),
            entry("backup_manifest", b'0', manifest.as_bytes()),
            vec![0; 1024],
        ];
        let facts = BackupFacts {
            id: id.to_owned(),
            line: Rig::line(),
            system_id: SystemId(77),
            node: "n1".to_owned(),
            from_standby: true,
            server_version: 170_000,
            segment_bytes: MIB,
            begun_ms: 1,
            parent: parent.map(str::to_owned),
        };
        let repositories = std::slice::from_ref(&self.repository);
        let mut writer = BackupWriter::begin(repositories, facts).await.expect("begins");
        for file in files.iter().chain(&end) {
            writer.write(file).await.expect("is taken");
        }
        writer.finish(2).await.expect("is finished")
    }

    /// Takes a full backup with two tablespaces.
    async fn full(&self) -> Catalogue {
        let files = [
            link("pg_tblspc/16384", "/srv/fast"),
            link("pg_tblspc/16385", "/srv/slow"),
            entry(&format!("pg_tblspc/16384/{VERSION}"), b'5', b""),
            entry(
                &format!("pg_tblspc/16384/{VERSION}/5/1"),
                b'0',
                &vec![1; 2 * PAGE],
            ),
            entry(&format!("pg_tblspc/16384/{VERSION}/5/2"), b'0', b"dropped later"),
            entry(&format!("pg_tblspc/16385/{VERSION}"), b'5', b""),
            entry(&format!("pg_tblspc/16385/{VERSION}/5/3"), b'0', b"slow"),
            entry("backup_label", b'0', b"START WAL LOCATION: x\n"),
            entry("pg_tblspc", b'5', b""),
        ];
        self.take("full", 4 * MIB, None, &files).await
    }

    /// Takes an incremental backup of it, in which one page has changed, one file and one tablespace are dropped, and
    /// one tablespace is new.
    async fn increment(&self) -> Catalogue {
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
        ];
        self.take("increment", 5 * MIB, Some("full"), &files).await
    }

    /// Maps each tablespace to `spaces/OID`.
    fn places(&self, backup: &Catalogue) -> Vec<Placed> {
        let remaps: Vec<Remap> = backup
            .tablespaces
            .iter()
            .map(|space| Remap::of(&space.location, &self.at("spaces").join(space.oid.to_string())))
            .collect();
        place(&backup.tablespaces, &remaps).expect("placed")
    }

    async fn restore(&self, backup: &Catalogue, places: &[Placed]) -> Result<(), String> {
        fs::create_dir_all(self.at("data")).expect("a folder");
        restore_into(
            &self.repository,
            backup,
            &self.at("data"),
            places,
            |_| (),
            |_| Ok(()),
        )
        .await
        .map(|_| ())
        .map_err(|error| error.to_string())
    }

    fn read(&self, path: &str) -> Option<Vec<u8>> {
        fs::read(self.at(path)).ok()
    }
}

fn remove(path: &Path) {
    fs::remove_dir_all(path).expect("removed");
}

#[tokio::test]
async fn tablespaces_come_back_where_they_are_wanted() {
    let rig = Rig::new().await;
    let backup = rig.full().await;
    let known: Vec<(u32, u64)> = backup
        .tablespaces
        .iter()
        .map(|space| (space.oid, space.bytes))
        .collect();
    assert_eq!(known, [(16_384, 2 * PAGE as u64 + 13), (16_385, 4)]);
    let json = serde_json::to_string(&backup).expect("json");
    assert_eq!(serde_json::from_str::<Catalogue>(&json).expect("read"), backup);
    rig.restore(&backup, &rig.places(&backup))
        .await
        .expect("restored");
    let slow = rig.at("spaces/16385");
    assert_eq!(
        fs::read_link(rig.at("data/pg_tblspc/16385")).expect("a link"),
        slow
    );
    assert_eq!(
        rig.read(&format!("spaces/16385/{VERSION}/5/3")),
        Some(b"slow".to_vec())
    );
    assert_eq!(
        rig.read(&format!("data/pg_tblspc/16384/{VERSION}/5/2")),
        Some(b"dropped later".to_vec())
    );
    assert!(rig.at("data/global/pg_control").exists());
}

#[tokio::test]
async fn an_increment_brings_its_own_tablespaces() {
    let rig = Rig::new().await;
    let full = rig.full().await;
    let backup = rig.increment().await;
    let oids: Vec<u32> = backup.tablespaces.iter().map(|space| space.oid).collect();
    assert_eq!(oids, [16_384, 16_386]);
    assert_eq!(sizes(&[&full, &backup]).1[0].bytes, full.tablespaces[0].bytes);
    // The restore must not remove a directory that an agent has set aside.
    let aside = rig.at("spaces/16384/PG_17_202406281.before-restore-x");
    fs::create_dir_all(&aside).expect("a folder");
    rig.restore(&backup, &rig.places(&backup))
        .await
        .expect("restored");
    let changed = rig
        .read(&format!("spaces/16384/{VERSION}/5/1"))
        .expect("is there");
    assert!(
        changed == [vec![1; PAGE], vec![9; PAGE]].concat(),
        "the changed page over the old one"
    );
    assert_eq!(
        rig.read(&format!("spaces/16384/{VERSION}/5/2")),
        None,
        "a file that was dropped"
    );
    assert_eq!(
        rig.read(&format!("spaces/16386/{VERSION}/5/4")),
        Some(b"new".to_vec())
    );
    assert!(!rig.at("spaces/16385").exists() && !rig.at("data/pg_tblspc/16385").exists());
    assert!(aside.exists());
}

#[tokio::test]
async fn what_cannot_be_placed_is_refused_before_anything_is_written() {
    let rig = Rig::new().await;
    let backup = rig.full().await;
    let places = rig.places(&backup);
    let said = rig
        .restore(&backup, &places[..1])
        .await
        .expect_err("one has no place");
    assert!(
        said.contains("no location specified for tablespace 16385"),
        "{said}"
    );
    fs::create_dir_all(rig.at("spaces/16385/PG_17_1")).expect("a folder");
    let said = rig.restore(&backup, &places).await.expect_err("it is in use");
    assert!(said.contains("not empty"), "{said}");
    assert!(!rig.at("spaces/16384").exists() && !rig.at("data/pg_tblspc").exists());
    remove(&rig.at("spaces"));
    let inside: Vec<Placed> = places
        .iter()
        .map(|place| Placed {
            to: rig.at("data/x").join(place.oid.to_string()),
            ..place.clone()
        })
        .collect();
    rig.restore(&backup, &inside)
        .await
        .expect_err("in the data directory");
    fs::create_dir_all(rig.at("data/global")).expect("a folder");
    fs::write(rig.at("data/global/pg_control"), 77_u64.to_le_bytes()).expect("written");
    let over = restore_over(
        &rig.repository,
        &backup,
        &rig.at("data"),
        &inside,
        |_| (),
        |_| Ok(()),
    )
    .await;
    let said = over.expect_err("in the data directory").to_string();
    assert!(said.contains("overlaps"), "{said}");
    assert!(rig.at("data/global/pg_control").exists(), "nothing was touched");
}

#[tokio::test]
async fn damage_in_a_tablespace_is_found_and_not_restored() {
    let rig = Rig::new().await;
    let backup = rig.full().await;
    let line = Rig::line();
    let verified = verify(&rig.repository, &line, None, Some("full"), |_, _| {});
    let verified = verified.await.expect("is read");
    assert_eq!((verified.backups, verified.tablespaces), (1, 2));
    let part = rig.at("repository").join(Rig::line().part("full", 0));
    let mut bytes = fs::read(&part).expect("a part");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&part, bytes).expect("damaged");
    let verified = verify(&rig.repository, &line, None, Some("full"), |_, _| {});
    let findings = verified.await.expect("is read").findings;
    assert!(
        findings
            .iter()
            .any(|finding| finding.key == Rig::line().part("full", 0))
    );
    rig.restore(&backup, &rig.places(&backup))
        .await
        .expect_err("damaged");
    assert!(!rig.at("data/global/pg_control").exists(), "it cannot be started");
}

#[tokio::test]
async fn only_tablespaces_are_linked_to() {
    let rig = Rig::new().await;
    for path in ["pg_wal", "base/5", "pg_tblspc/../x"] {
        let facts = BackupFacts {
            id: "bad".to_owned(),
            line: Rig::line(),
            system_id: SystemId(77),
            node: "n1".to_owned(),
            from_standby: true,
            server_version: 170_000,
            segment_bytes: MIB,
            begun_ms: 1,
            parent: None,
        };
        let mut writer = BackupWriter::begin(std::slice::from_ref(&rig.repository), facts)
            .await
            .expect("begins");
        assert!(writer.write(&link(path, "/etc")).await.is_err(), "{path}");
    }
}

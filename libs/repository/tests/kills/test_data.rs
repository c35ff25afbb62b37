//! The data that the kill test's workers write, and their journal. All content derives from its name, so a checker can
//! compute what it must be.

use crate::test_backup::{CopiedBackup, control_file, copy_directory, write_file};
use crate::workload::now_ms;
use pg_formats::{SystemId, TimelineId};
use repository::{
    BackupIdentity, BlockReuse, Error, IncarnationKey, Repository, RepositoryConfig, Segment, WalFileContent,
    WalName, WalSource,
};
use std::fs::{self, File};
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::str::FromStr;

pub const SYSTEM: SystemId = SystemId(77);
pub const MIB: u64 = 1 << 20;

/// The directory shared by a series of workers.
#[derive(Clone)]
pub struct Workspace(pub PathBuf);

impl Workspace {
    /// Returns the configuration of the unencrypted repository.
    pub fn near(&self) -> RepositoryConfig {
        RepositoryConfig::directory("near", self.0.join("near"))
    }

    /// Returns the configuration of the encrypted repository, with key number `key`.
    pub fn far(&self, key: u64) -> RepositoryConfig {
        RepositoryConfig {
            key_file: Some(self.0.join(format!("key-{key}"))),
            ..RepositoryConfig::directory("far", self.0.join("far"))
        }
    }

    /// Returns the data directory that the workers back up.
    pub fn data_dir(&self) -> PathBuf {
        self.0.join("data")
    }

    /// Returns one of the directories into which the workers restore.
    pub fn restored(&self, number: u64) -> PathBuf {
        self.0.join(format!("restored-{number}"))
    }

    /// Returns the file that names the backup of a restored directory.
    pub fn restored_from(&self, number: u64) -> PathBuf {
        self.0.join(format!("restored-{number}.from"))
    }

    fn journal_path(&self) -> PathBuf {
        self.0.join("notes")
    }

    /// Appends a journal entry for a started or acknowledged operation. It is a single write, so a kill cannot tear it.
    pub fn record(&self, entry: &str) {
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.journal_path());
        let written = file.and_then(|mut file| file.write_all(format!("{entry}\n").as_bytes()));
        written.expect("append to the journal");
    }

    pub fn read_journal(&self) -> Vec<String> {
        let text = fs::read_to_string(self.journal_path()).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }
}

/// Parses the values of the journal entries that begin with `keyword`.
pub fn entries_for<T: FromStr>(journal: &[String], keyword: &str) -> Vec<T> {
    journal
        .iter()
        .filter_map(|entry| entry.strip_prefix(keyword)?.strip_prefix(' ')?.parse().ok())
        .collect()
}

pub fn incarnation() -> IncarnationKey {
    IncarnationKey::new("demo", SYSTEM)
}

pub fn source() -> WalSource {
    WalSource {
        incarnation: incarnation(),
        node: "n1".to_owned(),
        epoch: 1,
        now: String::new(),
        diverged: false,
    }
}

/// Whether a segment has valid WAL records. The segments in the fixtures before 0.3.0 are `Noise`: they have a page
/// header, but no valid record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Records {
    Valid,
    Noise,
}

pub fn segment(number: u64) -> WalFileContent {
    segment_with(number, Records::Valid)
}

pub fn segment_with(number: u64, records: Records) -> WalFileContent {
    let segment = Segment::numbered(TimelineId(1), number, MIB);
    let mut content = vec![0; 1 << 20];
    for (at, chunk) in content.chunks_mut(64).enumerate() {
        chunk.fill((at as u8) ^ (number as u8));
    }
    // The long page header: magic number, flags, timeline, page address, system identifier and segment size.
    content[0..2].copy_from_slice(&0xD110_u16.to_le_bytes());
    content[2..4].copy_from_slice(&2_u16.to_le_bytes());
    content[4..8].copy_from_slice(&1_u32.to_le_bytes());
    content[8..16].copy_from_slice(&(number * MIB).to_le_bytes());
    content[24..32].copy_from_slice(&SYSTEM.0.to_le_bytes());
    content[32..36].copy_from_slice(&(1_u32 << 20).to_le_bytes());
    if records == Records::Valid {
        test_support::end_wal_segment(&mut content);
    }
    WalFileContent::check(WalName::Segment(segment), SYSTEM, content).expect("the segment should be valid")
}

/// Returns the content of a backup's file `base/1`. For one ID in eight, it is larger than a part.
pub fn base(id: &str) -> Vec<u8> {
    let hash = id
        .bytes()
        .fold(7_u8, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte));
    let length = if hash % 8 == 0 { 17 << 20 } else { 100_000 };
    let mut content = vec![hash; length];
    content[..id.len()].copy_from_slice(id.as_bytes());
    content
}

/// Returns the control file of a backup in the released fixtures: the system identifier, followed by the backup's ID.
fn released_control_file(id: &str) -> Vec<u8> {
    let mut control = SYSTEM.0.to_le_bytes().to_vec();
    control.extend_from_slice(id.as_bytes());
    control.resize(512, 0);
    control
}

/// Writes the files of backup `id` to `data_dir`, and copies them to the repositories.
pub async fn copy_backup(
    repositories: &[Repository],
    id: &str,
    data_dir: &Path,
) -> Result<CopiedBackup, Error> {
    write_file(data_dir, "global/pg_control", &control_file(SYSTEM, id));
    write_file(data_dir, "base/1", &base(id));
    let identity = BackupIdentity {
        id: id.to_owned(),
        incarnation: incarnation(),
        system_id: SYSTEM,
        node: "n1".to_owned(),
        from_standby: true,
        server_version: 150_000,
        segment_bytes: MIB,
        begun_ms: now_ms(),
        parent: None,
    };
    copy_directory(repositories, identity, BlockReuse::default(), data_dir).await
}

/// Returns the WAL positions of a backup that needs segment `first` and the next one.
pub fn backup_wal(first: u64) -> Range<u64> {
    first * MIB + 40..(first + 1) * MIB + 40
}

/// Returns whether a server could start on a restored directory. If so, asserts that the restore is complete.
pub fn is_startable(into: &Path, id: &str) -> bool {
    let Ok(found) = fs::read(into.join("global/pg_control")) else {
        return false;
    };
    assert!(
        found == control_file(SYSTEM, id) || found == released_control_file(id),
        "{}: the control file belongs to another backup",
        into.display()
    );
    assert!(
        into.join("recovery.signal").exists(),
        "{}: the server could start without recovery.signal",
        into.display()
    );
    let found = fs::read(into.join("base/1")).unwrap_or_default();
    assert!(
        found == base(id),
        "{}: the server could start with the wrong content",
        into.display()
    );
    true
}

//! The data that the kill test's workers write, and their journal. All content derives from its name, so a checker can
//! compute what it must be.

use pg_formats::{Lsn, SystemId, TimelineId};
use repository::{IncarnationKey, RepositoryConfig, Segment, WalFileContent, WalName, WalSource};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::str::FromStr;

pub const SYSTEM: SystemId = SystemId(77);
pub const MIB: u64 = 1 << 20;
const TAR_BLOCK: usize = 512;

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

/// Returns the control file of a backup: the system identifier, followed by the backup's ID.
pub fn control(id: &str) -> Vec<u8> {
    let mut control = SYSTEM.0.to_le_bytes().to_vec();
    control.extend_from_slice(id.as_bytes());
    control.resize(TAR_BLOCK, 0);
    control
}

/// Returns a tar archive of a data directory that needs segment `first` and the next one.
pub fn archive(id: &str, first: u64) -> Vec<u8> {
    let base = base(id);
    let sum: String = crc32c::crc32c(&base)
        .to_le_bytes()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let manifest = format!(
        r#"{{"Files": [{{"Path": "base/1", "Size": {}, "Checksum-Algorithm": "CRC32C", "Checksum": "{sum}"}}],
            "WAL-Ranges": [{{"Timeline": 1, "Start-LSN": "{}", "End-LSN": "{}"}}]}}"#,
        base.len(),
        Lsn(first * MIB + 40),
        Lsn((first + 1) * MIB + 40)
    );
    let entries = [
        // A real server sends the control file last, but the order must not matter.
        entry("global", b'5', b""),
        entry("global/pg_control", b'0', &control(id)),
        entry("base", b'5', b""),
        entry("base/1", b'0', &base),
        entry("backup_manifest", b'0', manifest.as_bytes()),
        vec![0; 2 * TAR_BLOCK],
    ];
    entries.concat()
}

/// Encodes a tar entry. `kind` is `b'0'` for a file or `b'5'` for a directory. The header has the mode at byte 100, the
/// size at 124, and the checksum at 148.
fn entry(path: &str, kind: u8, content: &[u8]) -> Vec<u8> {
    let mut header = vec![0; TAR_BLOCK];
    header[..path.len()].copy_from_slice(path.as_bytes());
    header[100..108].copy_from_slice(b"0000600\0");
    header[124..136].copy_from_slice(format!("{:011o}\0", content.len()).as_bytes());
    header[156] = kind;
    header[148..156].fill(b' ');
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    let mut encoded = [&header, content].concat();
    encoded.resize(encoded.len().next_multiple_of(TAR_BLOCK), 0);
    encoded
}

/// Returns whether a server could start on a restored directory. If so, asserts that the restore is complete.
pub fn is_startable(into: &Path, id: &str) -> bool {
    let Ok(found) = fs::read(into.join("global/pg_control")) else {
        return false;
    };
    assert!(
        found == control(id),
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

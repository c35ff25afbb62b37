//! Parses `global/pg_control` without the server's help, which also works when the server is stopped or unresponsive.
//!
//! Every read verifies the checksum.

use crate::PgError;
use pg_formats::layout::ControlLayout;
use pg_formats::{ControlFile, ControlState, Lsn, Position, SystemId, TimelineId};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A read can overlap a write by the server, so it is retried this many times.
const MAX_ATTEMPTS: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// The contents of the control file. `file` is passed on to the agent's decision logic; the other fields are used only
/// in this crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControlData {
    pub file: ControlFile,
    /// The size of a WAL segment, in bytes.
    pub segment_size: u64,
    /// The size of a WAL page, in bytes.
    pub page_size: u64,
    /// The settings of the primary that wrote the WAL, which a hot standby must not fall below.
    pub limits: StandbyLimits,
    /// The recorded `wal_level` is `minimal`, as `pg_resetwal` leaves it. Such a server cannot start as a standby.
    pub is_reset: bool,
}

/// A standby refuses to start, or pauses, with a lower value than the primary had in any of these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
pub struct StandbyLimits {
    pub max_connections: u32,
    pub max_worker_processes: u32,
    pub max_wal_senders: u32,
    pub max_prepared_transactions: u32,
    pub max_locks_per_transaction: u32,
}

pub fn path_in(data_dir: &Path) -> PathBuf {
    data_dir.join("global").join("pg_control")
}

/// Reads the control file of `data_dir`. Returns `None` if there is none.
///
/// # Errors
///
/// Fails if the file is unreadable, has an incorrect checksum in every attempt, or has an unknown layout.
pub fn read(data_dir: &Path) -> Result<Option<ControlData>, PgError> {
    let path = path_in(data_dir);
    let mut why = String::new();
    for attempt in 0..MAX_ATTEMPTS {
        if attempt > 0 {
            std::thread::sleep(RETRY_DELAY);
        }
        let bytes = match os_account::managed::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if is_absence(&error) => return Ok(None),
            Err(error) => return Err(PgError::file("read", &path)(error)),
        };
        match parse(&bytes) {
            Ok(control) => return Ok(Some(control)),
            Err(ParseFailure::Layout(text)) => return Err(PgError::ControlFile { path, why: text }),
            Err(ParseFailure::Torn(text)) => why = text,
        }
    }
    Err(PgError::ControlFile { path, why })
}

/// Checks the control file of a copy before it becomes the data directory. The source may have sent the file while a
/// checkpoint overwrote it.
pub(crate) fn check_copy(copy_dir: &Path) -> Result<(), PgError> {
    let why = match read(copy_dir) {
        Ok(Some(_)) => return Ok(()),
        Ok(None) => "the file is missing".to_owned(),
        Err(PgError::ControlFile { why, .. }) => why,
        Err(error) => return Err(error),
    };
    Err(PgError::Unusable {
        path: copy_dir.to_owned(),
        why: format!("the copy has an invalid control file: {why}"),
    })
}

fn is_absence(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory
    )
}

#[derive(Debug)]
enum ParseFailure {
    /// The read may have overlapped a write, so a retry may succeed.
    Torn(String),
    /// The file's version or one of its values is not supported, so a retry cannot help.
    Layout(String),
}

/// Patches the control file `bytes` for a copy that becomes consistent once recovery has reached `end`. Returns `None`
/// if the bytes are invalid.
pub(crate) fn consistent_at(mut bytes: Vec<u8>, end: Position) -> Option<Vec<u8>> {
    const IN_ARCHIVE_RECOVERY: u32 = 5;
    let layout = parse(&bytes).and_then(|_| layout_of(&bytes)).ok()?;
    bytes[ControlLayout::STATE..][..4].copy_from_slice(&IN_ARCHIVE_RECOVERY.to_ne_bytes());
    bytes[layout.min_recovery..][..8].copy_from_slice(&end.lsn.0.to_ne_bytes());
    bytes[layout.min_recovery_timeline..][..4].copy_from_slice(&end.timeline.0.to_ne_bytes());
    let crc = crc32c::crc32c(&bytes[..layout.crc]);
    bytes[layout.crc..][..4].copy_from_slice(&crc.to_ne_bytes());
    Some(bytes)
}

fn too_short(bytes: &[u8]) -> ParseFailure {
    ParseFailure::Torn(format!("the file is only {} bytes long", bytes.len()))
}

/// Returns the layout that the file's `PG_CONTROL_VERSION` implies.
fn layout_of(bytes: &[u8]) -> Result<ControlLayout, ParseFailure> {
    let version = read_u32(bytes, ControlLayout::VERSION).ok_or_else(|| too_short(bytes))?;
    match ControlLayout::of(version) {
        Some(layout) => Ok(layout),
        None if version == 0 => Err(ParseFailure::Torn("the file is empty".to_owned())),
        None => Err(ParseFailure::Layout(format!(
            "control file version {version} is not that of PostgreSQL 13 to 19"
        ))),
    }
}

fn parse(bytes: &[u8]) -> Result<ControlData, ParseFailure> {
    let short = || too_short(bytes);
    let layout = layout_of(bytes)?;
    let crc = read_u32(bytes, layout.crc).ok_or_else(short)?;
    if crc32c::crc32c(&bytes[..layout.crc]) != crc {
        return Err(ParseFailure::Torn("incorrect checksum".to_owned()));
    }
    let word = |at: usize| read_u32(bytes, at).ok_or_else(short);
    let lsn = |at: usize| read_u64(bytes, at).map(Lsn).ok_or_else(short);
    let state = word(ControlLayout::STATE)?;
    Ok(ControlData {
        file: ControlFile {
            system_id: SystemId(read_u64(bytes, ControlLayout::SYSTEM_ID).ok_or_else(short)?),
            state: parse_state(state).ok_or_else(|| {
                ParseFailure::Layout(format!("unrecognized database cluster state {state}"))
            })?,
            checkpoint: lsn(ControlLayout::CHECKPOINT)?,
            redo: lsn(ControlLayout::REDO)?,
            timeline: TimelineId(word(ControlLayout::TIMELINE)?),
            min_recovery: lsn(layout.min_recovery)?,
            min_recovery_timeline: TimelineId(word(layout.min_recovery_timeline)?),
            checksums: word(layout.checksum_version)? != 0,
        },
        segment_size: validate_size(word(layout.segment_size)?, SEGMENT_SIZES, "WAL segment")?,
        page_size: validate_size(word(layout.wal_page_size)?, PAGE_SIZES, "WAL page")?,
        // `wal_level` and the padded `wal_log_hints` precede `max_connections`.
        is_reset: word(layout.max_connections - 8)? == 0,
        limits: StandbyLimits {
            max_connections: word(layout.max_connections)?,
            max_worker_processes: word(layout.max_worker_processes)?,
            max_wal_senders: word(layout.max_wal_senders)?,
            max_prepared_transactions: word(layout.max_prepared_transactions)?,
            max_locks_per_transaction: word(layout.max_locks_per_transaction)?,
        },
    })
}

/// The sizes that PostgreSQL supports, in bytes.
const SEGMENT_SIZES: RangeInclusive<u32> = 1 << 20..=1 << 30;
const PAGE_SIZES: RangeInclusive<u32> = 1 << 10..=1 << 16;

fn validate_size(size: u32, possible: RangeInclusive<u32>, kind: &str) -> Result<u64, ParseFailure> {
    if size.is_power_of_two() && possible.contains(&size) {
        Ok(u64::from(size))
    } else {
        Err(ParseFailure::Layout(format!(
            "invalid {kind} size of {size} bytes"
        )))
    }
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn read_u64(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// Converts a value of PostgreSQL's `DBState` enum.
fn parse_state(number: u32) -> Option<ControlState> {
    Some(match number {
        0 => ControlState::StartingUp,
        1 => ControlState::ShutDown,
        2 => ControlState::ShutDownInRecovery,
        3 => ControlState::ShuttingDown,
        4 => ControlState::InCrashRecovery,
        5 => ControlState::InArchiveRecovery,
        6 => ControlState::InProduction,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn layout(version: u32) -> ControlLayout {
        ControlLayout::of(version).expect("a known version")
    }

    /// The bytes of a control file of `version` with a correct checksum.
    fn sample(version: u32, layout: ControlLayout) -> Vec<u8> {
        let mut bytes = vec![0u8; 8192];
        let mut put = |at: usize, value: u32| bytes[at..at + 4].copy_from_slice(&value.to_ne_bytes());
        put(ControlLayout::VERSION, version);
        put(ControlLayout::STATE, 1);
        put(ControlLayout::TIMELINE, 7);
        put(layout.wal_page_size, 8192);
        put(layout.segment_size, 16 << 20);
        put(layout.checksum_version, 1);
        put(ControlLayout::CHECKPOINT, 0x0100_0028);
        let crc = crc32c::crc32c(&bytes[..layout.crc]);
        bytes[layout.crc..layout.crc + 4].copy_from_slice(&crc.to_ne_bytes());
        bytes
    }

    #[test]
    fn reads_every_layout() {
        for (version, layout) in ControlLayout::ALL {
            let control = parse(&sample(version, layout)).expect("the control file is valid");
            assert_eq!(control.file.state, ControlState::ShutDown);
            assert_eq!(control.file.timeline, TimelineId(7));
            assert!(control.file.checksums);
        }
    }

    #[test]
    fn a_flipped_bit_anywhere_is_noticed() {
        let valid = sample(1300, layout(1300));
        // Bytes 8 to 11 hold the version. Changing them is reported as an unknown layout instead.
        for at in (0..layout(1300).crc + 4).filter(|at| !(8..12).contains(at)) {
            let mut damaged = valid.clone();
            damaged[at] ^= 0x10;
            assert!(
                matches!(parse(&damaged), Err(ParseFailure::Torn(_))),
                "a flip at byte {at} went unnoticed"
            );
        }
    }

    #[test]
    fn a_copy_needs_a_valid_control_file() {
        let place = tempfile::tempdir().expect("a directory");
        assert!(check_copy(place.path()).is_err());
        std::fs::create_dir(place.path().join("global")).expect("a directory");
        let mut bytes = sample(1800, layout(1800));
        std::fs::write(path_in(place.path()), &bytes).expect("a file");
        check_copy(place.path()).expect("valid");
        bytes[ControlLayout::REDO] ^= 1;
        std::fs::write(path_in(place.path()), &bytes).expect("a file");
        assert!(matches!(check_copy(place.path()), Err(PgError::Unusable { .. })));
    }

    #[test]
    fn truncated_empty_and_foreign_files_are_refused() {
        let valid = sample(1800, layout(1800));
        assert!(matches!(parse(&valid[..100]), Err(ParseFailure::Torn(_))));
        assert!(matches!(parse(&[]), Err(ParseFailure::Torn(_))));
        assert!(matches!(parse(&[0; 8192]), Err(ParseFailure::Torn(_))));
        assert!(matches!(
            parse(&sample(1900, layout(1800))),
            Err(ParseFailure::Layout(_))
        ));
    }

    proptest! {
        #[test]
        fn mangled_file_is_rejected_or_unchanged(
            (version, bytes) in (0..ControlLayout::ALL.len()).prop_flat_map(|which| {
                let (version, layout) = ControlLayout::ALL[which];
                let checksummed = sample(version, layout)[..layout.crc + 4].to_vec();
                (Just((version, layout)), mangled::bytes(&checksummed))
            }),
        ) {
            let valid = sample(version.0, version.1);
            if let Ok(control) = parse(&bytes) {
                prop_assert_eq!(&bytes[..version.1.crc + 4], &valid[..version.1.crc + 4]);
                prop_assert_eq!(control, parse(&valid).expect("the sample is valid"));
            }
        }

        #[test]
        fn parsed_sizes_are_always_in_range(
            mut bytes in proptest::collection::vec(any::<u8>(), 320..400),
            layout in 0..ControlLayout::ALL.len(),
            sizes in (0..32_u32, 0..32_u32),
        ) {
            let (version, layout) = ControlLayout::ALL[layout];
            bytes[ControlLayout::VERSION..ControlLayout::VERSION + 4].copy_from_slice(&version.to_ne_bytes());
            bytes[ControlLayout::STATE..ControlLayout::STATE + 4].copy_from_slice(&1_u32.to_ne_bytes());
            let mut put = |at: usize, value: u32| bytes[at..at + 4].copy_from_slice(&value.to_ne_bytes());
            put(layout.wal_page_size, 1 << sizes.0);
            put(layout.segment_size, 1 << sizes.1);
            let crc = crc32c::crc32c(&bytes[..layout.crc]);
            bytes[layout.crc..layout.crc + 4].copy_from_slice(&crc.to_ne_bytes());
            if let Ok(control) = parse(&bytes) {
                prop_assert!((1 << 20..=1 << 30).contains(&control.segment_size));
                prop_assert!((1 << 10..=1 << 16).contains(&control.page_size));
            }
        }
    }
}

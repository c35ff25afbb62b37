//! Finds the end of WAL in a data directory without starting a server or changing a file.
//!
//! It reads records from the last checkpoint on, as crash recovery would, until one fails its checksum or does not link
//! to its predecessor. The constants and byte offsets are those of PostgreSQL's `XLogPageHeaderData` and `XLogRecord`.

use super::wal_files;
use crate::data_directory::control_file::ControlData;
use crate::{PgError, WalFiles};
use pg_formats::layout::overwrite_contrecord_flag;
use pg_formats::{Lsn, TimelineHistory, TimelineId, WalEnd};
use std::fs::File;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Header sizes, in bytes. The first page of a segment has the longer `SEGMENT_HEADER`.
const PAGE_HEADER: u64 = 24;
const SEGMENT_HEADER: u64 = 40;
const RECORD_HEADER: usize = 24;
/// The offsets of `xlp_magic`, `xlp_info` and `xlp_pageaddr` in a page header.
const MAGIC_OFFSET: usize = 0;
const FLAGS_OFFSET: usize = 2;
const PAGE_ADDRESS_OFFSET: usize = 8;
/// The offsets of `xl_prev`, `xl_info` and `xl_rmid` in a record header.
const PREVIOUS_OFFSET: usize = 8;
const INFO_OFFSET: usize = 16;
const RESOURCE_MANAGER_OFFSET: usize = 17;
/// The resource manager of a segment switch record.
const RM_XLOG_ID: u8 = 0;
/// The offset of `xl_crc`, which covers the record's data and then the header before it.
const CRC_OFFSET: usize = 20;
/// A flag in a page's `xlp_info`: the page continues a record.
const FIRST_IS_CONTRECORD: u16 = 1;
/// The `xl_info` of a segment switch record, after which the rest of the segment is unused.
const XLOG_SWITCH: u8 = 0x40;

impl WalFiles<'_> {
    /// Reads the WAL from the last checkpoint to the last valid record. A server may be running.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or if the WAL ends before the data directory is consistent.
    pub async fn scan_wal(self) -> Result<WalEnd, PgError> {
        self.instance
            .run_blocking(|instance| {
                loop {
                    let control = instance.data_directory().existing_control()?;
                    let end = scan(&instance.config().data_dir, &control);
                    // A checkpoint recycles segments, which would look like the end of WAL.
                    if instance.data_directory().existing_control()?.file.checkpoint
                        == control.file.checkpoint
                    {
                        return end;
                    }
                }
            })
            .await
    }
}

/// Reads along each possible timeline history, and returns the furthest end.
fn scan(data_dir: &Path, control: &ControlData) -> Result<WalEnd, PgError> {
    let mut best: Option<WalEnd> = None;
    for history in histories(data_dir, control)? {
        let mut reader = Reader {
            data_dir,
            control,
            history: &history,
            segment: None,
            page: Vec::new(),
            loaded: None,
        };
        let end = reader.read_to_end()?;
        if end.as_ref().map(WalEnd::position) > best.as_ref().map(WalEnd::position) {
            best = end;
        }
    }
    let needed = control.file.checkpoint.max(control.file.min_recovery);
    best.filter(|end| end.lsn >= needed)
        .ok_or_else(|| PgError::Unusable {
            path: wal_files::pg_wal_dir(data_dir),
            why: format!("WAL is missing or damaged before {needed}, which the control file requires"),
        })
}

/// The checkpoint's timeline, and every later one that contains the checkpoint.
fn histories(data_dir: &Path, control: &ControlData) -> Result<Vec<TimelineHistory>, PgError> {
    let checkpoint_timeline = control.file.timeline;
    let mut histories = vec![
        match wal_files::history_path(data_dir, checkpoint_timeline).exists() {
            true => wal_files::history(data_dir, checkpoint_timeline)?,
            false => TimelineHistory::new(checkpoint_timeline, Vec::new()),
        },
    ];
    let directory = wal_files::pg_wal_dir(data_dir);
    for entry in std::fs::read_dir(&directory).map_err(PgError::file("read", &directory))? {
        let name = entry.map_err(PgError::file("read", &directory))?.file_name();
        let id = name.to_str().and_then(|name| name.strip_suffix(".history"));
        let timeline = id.and_then(|id| u32::from_str_radix(id, 16).ok()).map(TimelineId);
        if let Some(timeline) = timeline.filter(|timeline| *timeline > checkpoint_timeline) {
            let history = wal_files::history(data_dir, timeline)?;
            // Keep the history if it leaves the checkpoint's timeline only after the checkpoint.
            if history.end_of(checkpoint_timeline) > Some(control.file.checkpoint) {
                histories.push(history);
            }
        }
    }
    Ok(histories)
}

/// A record with a correct checksum. Positions are LSNs.
#[derive(Clone, Copy)]
struct ValidRecord {
    start: u64,
    /// Where the next record starts.
    end: u64,
    /// The start of the record that it links to.
    previous: u64,
    crc: u32,
}

/// The outcome of reading one record.
enum Record {
    Valid(ValidRecord),
    /// A crash cut the record short, and the server continued on this page.
    Overwritten {
        page: u64,
    },
    Invalid,
}

/// A record that is being read page by page.
struct PartialRecord {
    start: u64,
    bytes_left: usize,
    /// The record's header, which may itself span pages.
    header: Vec<u8>,
    /// The checksum of the data after the header.
    data_crc: u32,
}

impl PartialRecord {
    /// Begins the record at position `start`, whose first bytes are `bytes`. Returns `None` if its length is impossible.
    fn begin(start: u64, bytes: &[u8]) -> Option<PartialRecord> {
        // A record starts with its total length.
        let length = u32::from_ne_bytes(field(bytes, 0)) as usize;
        (length >= RECORD_HEADER).then(|| PartialRecord {
            start,
            bytes_left: length,
            header: Vec::with_capacity(RECORD_HEADER),
            data_crc: 0,
        })
    }

    /// Takes the record's next part from the beginning of `bytes`, and returns the length of that part.
    fn consume(&mut self, bytes: &[u8]) -> u64 {
        let part = &bytes[..self.bytes_left.min(bytes.len())];
        let header_left = RECORD_HEADER - self.header.len();
        let (header, data) = part.split_at(header_left.min(part.len()));
        self.header.extend_from_slice(header);
        self.data_crc = crc32c::crc32c_append(self.data_crc, data);
        self.bytes_left -= part.len();
        part.len() as u64
    }
}

/// Reads records along one timeline history.
struct Reader<'a> {
    data_dir: &'a Path,
    control: &'a ControlData,
    history: &'a TimelineHistory,
    /// The segment file that was read last, which is kept open.
    segment: Option<(PathBuf, File)>,
    page: Vec<u8>,
    /// The address and timeline for which `page` was loaded.
    loaded: Option<(u64, TimelineId)>,
}

impl Reader<'_> {
    /// Follows the records from the checkpoint on. Returns `None` if not even the first one is valid.
    fn read_to_end(&mut self) -> Result<Option<WalEnd>, PgError> {
        let mut at = self.control.file.checkpoint.0;
        let mut last: Option<ValidRecord> = None;
        loop {
            match self.record(at)? {
                // Each record after the first must link back to its predecessor.
                Record::Valid(record) if last.is_none_or(|last| last.start == record.previous) => {
                    last = Some(record);
                    at = record.end;
                }
                Record::Overwritten { page } if last.is_some() => at = page,
                Record::Valid(_) | Record::Overwritten { .. } | Record::Invalid => break,
            }
        }
        Ok(last.map(|ValidRecord { end, crc, .. }| {
            let timeline = wal_files::timeline_of_end(self.history, Lsn(end));
            let ancestors = self.history.switches.iter().filter(|it| it.timeline < timeline);
            WalEnd {
                history: TimelineHistory::new(timeline, ancestors.copied().collect()),
                lsn: Lsn(end),
                last_crc: Some(crc),
            }
        }))
    }

    /// Reads and verifies the record at position `at`, which may span pages.
    fn record(&mut self, mut at: u64) -> Result<Record, PgError> {
        // The timeline that contains the byte at `at`.
        let timeline = wal_files::timeline_of_end(self.history, Lsn(at + 1));
        let mut page_start = self.page_start(at);
        if !self.load_page(page_start, timeline)? {
            return Ok(Record::Invalid);
        }
        if at == page_start {
            if self.page_flags() & FIRST_IS_CONTRECORD != 0 {
                return Ok(Record::Invalid);
            }
            at += self.page_header_size(page_start);
        }
        let first_bytes = &self.page[(at - page_start) as usize..];
        let Some(mut record) = PartialRecord::begin(at, first_bytes) else {
            return Ok(Record::Invalid);
        };
        at += record.consume(first_bytes);

        // Each further part follows the header of the next page, which must mark it as a continuation.
        while record.bytes_left > 0 {
            page_start = at;
            if !self.load_page(page_start, timeline)? {
                return Ok(Record::Invalid);
            }
            let magic = u16::from_ne_bytes(field(&self.page, MAGIC_OFFSET));
            if self.page_flags() & overwrite_contrecord_flag(magic) != 0 {
                return Ok(Record::Overwritten { page: page_start });
            }
            if self.page_flags() & FIRST_IS_CONTRECORD == 0 {
                return Ok(Record::Invalid);
            }
            let header_size = self.page_header_size(page_start);
            at += header_size + record.consume(&self.page[header_size as usize..]);
        }
        Ok(self.verify_record(record.start..at, &record.header, record.data_crc))
    }

    fn page_start(&self, at: u64) -> u64 {
        at - at % self.control.page_size
    }

    /// Returns `xlp_info` of the loaded page.
    fn page_flags(&self) -> u16 {
        u16::from_ne_bytes(field(&self.page, FLAGS_OFFSET))
    }

    fn page_header_size(&self, page_start: u64) -> u64 {
        match page_start.is_multiple_of(self.control.segment_size) {
            true => SEGMENT_HEADER,
            false => PAGE_HEADER,
        }
    }

    /// Checks the record at `position` against the checksum in its `header`. `data_crc` covers the data after the header.
    fn verify_record(&self, position: Range<u64>, header: &[u8], data_crc: u32) -> Record {
        let crc = crc32c::crc32c_append(data_crc, &header[..CRC_OFFSET]);
        if crc != u32::from_ne_bytes(field(header, CRC_OFFSET)) {
            return Record::Invalid;
        }
        let is_switch =
            header[RESOURCE_MANAGER_OFFSET] == RM_XLOG_ID && header[INFO_OFFSET] & 0xF0 == XLOG_SWITCH;
        // The next record starts at a multiple of 8 bytes, or in the next segment after a switch.
        let alignment = if is_switch { self.control.segment_size } else { 8 };
        Record::Valid(ValidRecord {
            start: position.start,
            end: position.end.next_multiple_of(alignment),
            previous: u64::from_ne_bytes(field(header, PREVIOUS_OFFSET)),
            crc,
        })
    }

    /// Loads the page at `address` for a record of `timeline`; false if no file has it. The first segment of a later
    /// timeline begins with a copy of the WAL before the fork, and may be the only complete copy.
    fn load_page(&mut self, address: u64, timeline: TimelineId) -> Result<bool, PgError> {
        if self.loaded == Some((address, timeline)) {
            return Ok(true);
        }
        self.loaded = None;
        self.page.resize(self.control.page_size as usize, 0);
        let (history, segment_size) = (self.history, self.control.segment_size);
        let ancestors = history.switches.iter().rev().map(|switch| switch.timeline);
        let newest_first = std::iter::once(history.timeline).chain(ancestors);
        for candidate in newest_first.take_while(|it| *it >= timeline) {
            let name = wal_files::segment_name(candidate, Lsn(address), segment_size);
            let path = wal_files::pg_wal_dir(self.data_dir).join(name);
            let file = match self.segment.take_if(|(open, _)| *open == path) {
                Some((_, file)) => file,
                None => match os_account::open(&path) {
                    Ok(file) => file,
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    Err(error) => return Err(PgError::file("open", &path)(error)),
                },
            };
            match file.read_exact_at(&mut self.page, address % segment_size) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => continue,
                Err(error) => return Err(PgError::file("read", &path)(error)),
            }
            self.segment = Some((path, file));
            // A recycled segment has the page addresses of its earlier use.
            if u64::from_ne_bytes(field(&self.page, PAGE_ADDRESS_OFFSET)) == address {
                self.loaded = Some((address, timeline));
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Reads `N` bytes at offset `at`. Returns zeros if `bytes` is too short, because zero is never a valid length or
/// address.
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let field = bytes.get(at..).and_then(<[u8]>::first_chunk);
    field.copied().unwrap_or([0; N])
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::{ControlFile, ControlState, Position, SystemId};

    const PAGE: usize = 8192;
    const SEGMENT: usize = 1 << 20;

    /// Builds WAL in memory, starting at position 0. `previous` is the start of the last record, and `flags` is added
    /// to the next page header.
    #[derive(Clone, Default)]
    struct Wal {
        bytes: Vec<u8>,
        previous: u64,
        flags: u16,
    }

    impl Wal {
        /// Writes a page header with `flags`, if the WAL ends at a page boundary.
        fn begin_page(&mut self, flags: u16) {
            let at = self.bytes.len();
            if at.is_multiple_of(PAGE) {
                let mut header = vec![0; if at.is_multiple_of(SEGMENT) { 40 } else { 24 }];
                header[2..4].copy_from_slice(&(flags | std::mem::take(&mut self.flags)).to_ne_bytes());
                header[8..16].copy_from_slice(&(at as u64).to_ne_bytes());
                self.bytes.extend(header);
            }
        }

        /// Appends a record of `length` bytes whose `xl_info` is `info`, and returns the position of its end.
        fn append(&mut self, info: u8, length: usize) -> u64 {
            self.begin_page(0);
            // The header has the total length, the previous record, `xl_info`, the resource manager and the checksum.
            let mut record = vec![7; length];
            record[..4].copy_from_slice(&(length as u32).to_ne_bytes());
            record[8..16].copy_from_slice(&self.previous.to_ne_bytes());
            (record[16], record[17]) = (info, 0);
            let crc = crc32c::crc32c_append(crc32c::crc32c(&record[24..]), &record[..20]);
            record[20..24].copy_from_slice(&crc.to_ne_bytes());
            self.previous = self.bytes.len() as u64;
            for byte in record {
                self.begin_page(FIRST_IS_CONTRECORD);
                self.bytes.push(byte);
            }
            let unit = if info == XLOG_SWITCH { SEGMENT } else { 8 };
            self.bytes.resize(self.bytes.len().next_multiple_of(unit), 0);
            self.bytes.len() as u64
        }

        fn write(&self, dir: &Path, timeline: u32) {
            std::fs::create_dir_all(wal_files::pg_wal_dir(dir)).unwrap();
            for (number, bytes) in self.bytes.chunks(SEGMENT).enumerate() {
                let lsn = Lsn((number * SEGMENT) as u64);
                let name = wal_files::segment_name(TimelineId(timeline), lsn, SEGMENT as u64);
                let mut bytes = bytes.to_vec();
                bytes.resize(SEGMENT, 0);
                std::fs::write(wal_files::pg_wal_dir(dir).join(name), bytes).unwrap();
            }
        }
    }

    /// Scans the WAL in `dir`, and returns the timeline and LSN of its end. `min_recovery` is the control file's
    /// minimum recovery point.
    fn scan_directory(dir: &Path, min_recovery: u64) -> Option<(u32, u64)> {
        let control = ControlData {
            is_reset: false,
            file: ControlFile {
                system_id: SystemId(1),
                state: ControlState::InProduction,
                checkpoint: Lsn(SEGMENT_HEADER),
                redo: Lsn(SEGMENT_HEADER),
                timeline: TimelineId(1),
                min_recovery: Lsn(min_recovery),
                min_recovery_timeline: TimelineId(1),
                checksums: true,
            },
            segment_size: SEGMENT as u64,
            page_size: PAGE as u64,
            limits: Default::default(),
        };
        let Position { timeline, lsn } = scan(dir, &control).ok()?.position();
        Some((timeline.0, lsn.0))
    }

    /// Writes `wal` on timeline 1 and scans it.
    fn end_of(wal: &Wal, min_recovery: u64) -> Option<(u32, u64)> {
        let dir = tempfile::tempdir().unwrap();
        wal.write(dir.path(), 1);
        scan_directory(dir.path(), min_recovery)
    }

    #[test]
    fn records_are_followed_across_pages_segments_and_switches() {
        let mut wal = Wal::default();
        // The second header is split between two pages, and the third record ends with its page.
        for (info, length) in [
            (0, PAGE - 48),
            (0, 100),
            (0, PAGE - 120),
            (0, SEGMENT),
            (XLOG_SWITCH, 24),
            (0, 31),
        ] {
            let end = wal.append(info, length);
            assert_eq!(end_of(&wal, 0), Some((1, end)));
        }
    }

    #[test]
    fn a_torn_record_ends_the_wal_unless_the_server_has_overwritten_it() {
        let mut wal = Wal::default();
        let (intact, previous) = (wal.append(0, 100), wal.previous);
        let torn = wal.append(0, 2 * PAGE);
        // Damage the second record, and then cut it off after its first page.
        wal.bytes[PAGE + 100] ^= 1;
        assert_eq!(end_of(&wal, 0), Some((1, intact)));
        assert_eq!(end_of(&wal, torn), None, "the data files are ahead of the WAL");
        wal.bytes.truncate(PAGE);
        assert_eq!(end_of(&wal, 0), Some((1, intact)));
        // After a crash, the server continues on the next page and links to the last intact record.
        (wal.flags, wal.previous) = (overwrite_contrecord_flag(0), previous);
        let end = wal.append(0, 50);
        assert_eq!(end_of(&wal, 0), Some((1, end)));
        assert_eq!(end_of(&Wal::default(), 0), None, "no checkpoint");
    }

    #[test]
    fn a_later_timeline_counts_only_if_its_wal_is_present() {
        let dir = tempfile::tempdir().unwrap();
        let mut old = Wal::default();
        let fork = old.append(0, 100);
        let mut new = old.clone();
        let old_end = old.append(0, 5_000);
        old.write(dir.path(), 1);
        // Timeline 5 forks after the first record, but has no WAL yet. Timeline 4 was skipped.
        let history = |id| wal_files::history_path(dir.path(), TimelineId(id));
        std::fs::write(history(4), TimelineHistory::PLACEHOLDER).unwrap();
        std::fs::write(history(5), format!("1\t{}\tpromoted\n", Lsn(fork))).unwrap();
        assert_eq!(scan_directory(dir.path(), 0), Some((1, old_end)));
        let end = new.append(0, 60);
        new.write(dir.path(), 5);
        assert_eq!(scan_directory(dir.path(), 0), Some((5, end)));
    }
}

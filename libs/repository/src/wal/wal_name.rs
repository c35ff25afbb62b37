//! Parses and formats the names of the files in `pg_wal` that a server archives.

use pg_formats::{Lsn, TimelineId};
use std::fmt;

/// The name of a WAL segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    pub timeline: TimelineId,
    /// The middle eight digits of the name. `part` is the last eight.
    pub log: u32,
    pub part: u32,
}

/// The name of an archived file, by kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalName {
    /// `000000010000000000000003`
    Segment(Segment),
    /// `000000010000000000000003.partial`, the last segment of a timeline.
    Partial(Segment),
    /// `00000002.history`
    History(TimelineId),
    /// A backup history file, such as `000000010000000000000003.00000028.backup`. The number is the backup's start
    /// offset in the segment.
    Label(Segment, u32),
}

impl WalName {
    /// Parses a file name. Returns `None` for any name that PostgreSQL does not archive.
    #[must_use]
    pub fn parse(name: &str) -> Option<WalName> {
        if let Some(stem) = name.strip_suffix(".history") {
            return Some(WalName::History(TimelineId(parse_hex(stem)?)));
        }
        if let Some(stem) = name.strip_suffix(".partial") {
            return Segment::parse(stem).map(WalName::Partial);
        }
        if let Some(stem) = name.strip_suffix(".backup") {
            let (segment, offset) = stem.split_once('.')?;
            return Some(WalName::Label(Segment::parse(segment)?, parse_hex(offset)?));
        }
        Segment::parse(name).map(WalName::Segment)
    }
}

impl fmt::Display for WalName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WalName::Segment(segment) => write!(f, "{segment}"),
            WalName::Partial(segment) => write!(f, "{segment}.partial"),
            WalName::History(timeline) => write!(f, "{:08X}.history", timeline.0),
            WalName::Label(segment, offset) => write!(f, "{segment}.{offset:08X}.backup"),
        }
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08X}{:08X}{:08X}", self.timeline.0, self.log, self.part)
    }
}

impl Segment {
    /// Parses 24 hexadecimal digits.
    #[must_use]
    pub fn parse(name: &str) -> Option<Segment> {
        if name.len() != 24 || !name.is_ascii() {
            return None;
        }
        Some(Segment {
            timeline: TimelineId(parse_hex(&name[..8])?),
            log: parse_hex(&name[8..16])?,
            part: parse_hex(&name[16..])?,
        })
    }

    /// Returns segment `number` of `timeline`, counted from LSN 0.
    #[must_use]
    pub fn numbered(timeline: TimelineId, number: u64, segment_bytes: u64) -> Segment {
        let per_log = (1 << 32) / segment_bytes;
        // A number that does not fit would be beyond the 64-bit LSN range.
        Segment {
            timeline,
            log: u32::try_from(number / per_log).unwrap_or(u32::MAX),
            part: u32::try_from(number % per_log).unwrap_or(u32::MAX),
        }
    }

    /// Returns the segment's number, counted from LSN 0.
    #[must_use]
    pub fn number(self, segment_bytes: u64) -> u64 {
        u64::from(self.log) * ((1 << 32) / segment_bytes) + u64::from(self.part)
    }

    /// Returns the LSN of the segment's first byte.
    #[must_use]
    pub fn start(self, segment_bytes: u64) -> Lsn {
        Lsn(self.number(segment_bytes).saturating_mul(segment_bytes))
    }
}

fn parse_hex(digits: &str) -> Option<u32> {
    let is_valid = digits.len() == 8
        && digits
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'A'..=b'F'));
    is_valid.then(|| u32::from_str_radix(digits, 16).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for name in [
            "0000000100000016000000B3",
            "0000000100000016000000B3.partial",
            "0000000A.history",
            "0000000100000016000000B3.00000028.backup",
        ] {
            assert_eq!(
                WalName::parse(name).map(|name| name.to_string()),
                Some(name.to_owned())
            );
        }
        for name in [
            "",
            "x",
            "0000000100000016000000b3",
            "0000000100000016000000B",
            "../0000000100000016000000B3",
            "1.history",
            "0000000100000016000000B3.backup",
            "RECOVERYXLOG",
            "0000000100000016000000B3.0000002/.backup",
        ] {
            assert_eq!(WalName::parse(name), None, "{name}");
        }
    }

    #[test]
    fn segments_are_counted_from_the_first_byte() {
        for bytes in [1 << 20, 16 << 20, 1 << 30] {
            for number in [0, 1, 255, 256, 4095, 4096, 70_000] {
                let segment = Segment::numbered(TimelineId(3), number, bytes);
                assert_eq!(segment.number(bytes), number);
                assert_eq!(segment.start(bytes), Lsn(number * bytes));
            }
        }
        let segment = Segment::parse("0000000100000002000000FF").expect("the segment name should parse");
        assert_eq!(segment.number(16 << 20), 2 * 256 + 255);
    }
}

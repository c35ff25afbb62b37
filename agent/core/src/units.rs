//! Sizes and durations as people read and type them.

use std::fmt;
use std::time::Duration;

/// A number of bytes, displayed in the unit that fits: `512 B`, `16.0 MB`. As in PostgreSQL, 1 kB is 1024 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Size(bytes) = *self;
        let units = [("PB", 50), ("TB", 40), ("GB", 30), ("MB", 20), ("kB", 10)];
        f.pad(&match units.into_iter().find(|(_, shift)| bytes >> shift > 0) {
            Some((name, shift)) => {
                let unit = 1_u64 << shift;
                format!("{}.{} {name}", bytes / unit, bytes % unit * 10 / unit)
            }
            None => format!("{bytes} B"),
        })
    }
}

/// A duration, displayed in the unit that fits and rounded down: `35 ms`, `2.1 s`, `7 min`, `3 h`, `12 d`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(pub Duration);

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_millis();
        f.pad(&match ms {
            0..1_000 => format!("{ms} ms"),
            1_000..120_000 => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
            120_000..7_200_000 => format!("{} min", ms / 60_000),
            7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
            _ => format!("{} d", ms / 86_400_000),
        })
    }
}

//! Numbered objects that are generated on request, so that a store can have millions.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The length of the content's start that is kept, for the requests that need no more.
pub(crate) const HEAD_BYTES: usize = 16 << 10;

/// Objects with the same content, whose keys end in consecutive numbers.
pub struct Series {
    numbers: Range<u64>,
    deleted: BTreeSet<u64>,
    digits: usize,
    radix: u32,
    content: Box<dyn Fn() -> Bytes + Send>,
    pub(crate) head: Bytes,
    pub(crate) size: usize,
}

impl Series {
    /// The `radix` is 10 or 16. With no `digits`, the series is one object, and `numbers` must be `0..1`.
    pub fn new(
        numbers: Range<u64>,
        digits: usize,
        radix: u32,
        content: impl Fn() -> Bytes + Send + 'static,
    ) -> Series {
        let whole = content();
        Series {
            numbers,
            deleted: BTreeSet::new(),
            digits,
            radix,
            content: Box::new(content),
            head: Bytes::copy_from_slice(&whole[..whole.len().min(HEAD_BYTES)]),
            size: whole.len(),
        }
    }

    pub(crate) fn content(&self) -> Bytes {
        (self.content)()
    }

    /// Returns the series that `key` belongs to, with its prefix, and the key's number.
    pub(crate) fn find<'a>(
        all: &'a mut BTreeMap<String, Series>,
        key: &str,
    ) -> Option<(&'a String, &'a mut Series, u64)> {
        let (prefix, series) = all.range_mut(..=key.to_owned()).next_back()?;
        let suffix = key.strip_prefix(prefix).filter(|it| it.len() == series.digits)?;
        let number = u64::from_str_radix(&format!("0{suffix}"), series.radix).ok()?;
        Some((prefix, series, number))
    }

    pub(crate) fn has(&self, number: u64) -> bool {
        self.numbers.contains(&number) && !self.deleted.contains(&number)
    }

    /// Returns whether no object remains.
    pub(crate) fn delete(&mut self, number: u64) -> bool {
        self.deleted
            .extend(self.numbers.contains(&number).then_some(number));
        self.deleted.len() as u64 == self.numbers.end - self.numbers.start
    }

    /// Returns the keys from number `first` on.
    pub(crate) fn keys<'a>(&'a self, prefix: &'a str, first: u64) -> impl Iterator<Item = String> + 'a {
        let numbers = (first.max(self.numbers.start)..self.numbers.end).filter(|it| self.has(*it));
        numbers.map(move |number| match (self.digits, self.radix) {
            (0, _) => prefix.to_owned(),
            (digits, 16) => format!("{prefix}{number:0digits$X}"),
            (digits, _) => format!("{prefix}{number:0digits$}"),
        })
    }
}

//! A set of segment numbers that is stored as ranges, so that its size depends on the gaps and not on the archive's age.

use rangemap::RangeInclusiveSet;
use std::ops::RangeInclusive;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SegmentSet(RangeInclusiveSet<u64>);

impl SegmentSet {
    pub fn insert(&mut self, number: u64) {
        self.insert_range(number..=number);
    }

    pub(crate) fn insert_range(&mut self, numbers: RangeInclusive<u64>) {
        self.0.insert(numbers);
    }

    pub(crate) fn remove(&mut self, number: u64) {
        self.0.remove(number..=number);
    }

    #[must_use]
    pub fn contains(&self, number: u64) -> bool {
        self.0.contains(&number)
    }

    #[must_use]
    pub fn first(&self) -> Option<u64> {
        self.0.first().map(|run| *run.start())
    }

    #[must_use]
    pub fn last(&self) -> Option<u64> {
        self.0.last().map(|run| *run.end())
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.iter().map(|run| run.clone().count()).sum()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.0.iter().cloned().flatten()
    }

    /// Returns the numbers that `other` lacks.
    pub(crate) fn difference<'a>(&'a self, other: &'a SegmentSet) -> impl Iterator<Item = u64> + 'a {
        self.0.iter().flat_map(|run| other.0.gaps(run)).flatten()
    }

    /// Returns the numbers within `bounds`, in ascending order.
    pub fn range(&self, bounds: RangeInclusive<u64>) -> impl DoubleEndedIterator<Item = u64> {
        Vec::from_iter(self.runs(bounds)).into_iter().flatten()
    }

    /// Returns the runs of consecutive numbers within `bounds`, in ascending order.
    pub(crate) fn runs(&self, bounds: RangeInclusive<u64>) -> impl Iterator<Item = RangeInclusive<u64>> {
        let (first, last) = (*bounds.start(), *bounds.end());
        let runs = (first <= last).then(|| self.0.overlapping(bounds));
        let runs = runs.into_iter().flatten();
        runs.map(move |run| first.max(*run.start())..=last.min(*run.end()))
    }
}

impl FromIterator<u64> for SegmentSet {
    fn from_iter<T: IntoIterator<Item = u64>>(numbers: T) -> SegmentSet {
        SegmentSet(numbers.into_iter().map(|number| number..=number).collect())
    }
}

impl Extend<u64> for SegmentSet {
    fn extend<T: IntoIterator<Item = u64>>(&mut self, numbers: T) {
        numbers.into_iter().for_each(|number| self.insert(number));
    }
}

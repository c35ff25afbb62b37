//! Finds the first commit after a time, in Unix microseconds.
//!
//! A time is compared only with the times in commit records. Those ascend within a timeline, apart from concurrent
//! commits, so a bisection finds the segment at which reading begins. No other clock affects the result.
//!
//! A segment's *index* is its position in `History::segments`, the archived segments in replay order.

use super::{History, Search, Side, failed};
use crate::restore::plan_error::PlanError;
use crate::wal::transaction_records::commit_time;
use crate::wal::wal_scan::CLOCK_SKEW_MS;
use pg_formats::Lsn;
use std::ops::Range;

impl History<'_, '_> {
    /// Finds the first commit after `until`, in Unix microseconds. `guess` is a position that probably precedes it.
    pub(crate) async fn find_time(&self, until: i64, guess: Lsn) -> Result<Search, PlanError> {
        let first = self.last_segment_before(until, self.index_of(guess)).await?;
        let is_later = |_, record: &[u8]| commit_time(record).is_some_and(|time| time > until);
        self.find(first, Side::Before, is_later).await
    }

    /// Returns the index of the last segment that has commits, but none after `until`; or else 0.
    async fn last_segment_before(&self, until: i64, guess: usize) -> Result<usize, PlanError> {
        let first_probes = self.first_probes(until, guess);
        let mut found = 0;
        let mut candidates = 0..self.segments.len();
        while !candidates.is_empty() {
            let probe = first_probes
                .iter()
                .copied()
                .find(|index| candidates.contains(index));
            let probe = probe.unwrap_or(candidates.start.midpoint(candidates.end));
            match self.latest_commit_of_first(probe..candidates.end).await? {
                Some((index, time)) if time <= until => {
                    found = index;
                    candidates.start = index + 1;
                }
                _ => candidates.end = probe,
            }
        }
        Ok(found)
    }

    /// Returns the indexes that the bisection tries first, in ascending order: `guess`, and both sides of each timeline
    /// switch that may follow `until`. A new primary's clock may be behind its predecessor's, so the timelines must be
    /// tried in order.
    fn first_probes(&self, until: i64, guess: usize) -> Vec<usize> {
        let mut probes = vec![guess];
        for index in 1..self.segments.len() {
            let (previous_timeline, _) = self.segments[index - 1];
            let (timeline, number) = self.segments[index];
            if timeline == previous_timeline {
                continue;
            }
            let written_ms = self.inventory.written_ms.get(&(timeline, number));
            // The archive time is from the store's clock, which may differ from the server's.
            let may_be_later = written_ms.is_none_or(|ms| *ms > until / 1_000 - CLOCK_SKEW_MS);
            if index > guess || may_be_later {
                probes.extend([index - 1, index]);
            }
        }
        probes.sort_unstable();
        probes
    }

    /// Returns the index of the first of these segments that has commits, and the latest time among its commits.
    async fn latest_commit_of_first(&self, indexes: Range<usize>) -> Result<Option<(usize, i64)>, PlanError> {
        for index in indexes {
            let mut latest = None;
            let visit = |_, record: &[u8]| {
                latest = latest.max(commit_time(record));
                None::<()>
            };
            self.scan(index..index + 1, visit).await.map_err(failed)?;
            if let Some(time) = latest {
                return Ok(Some((index, time)));
            }
        }
        Ok(None)
    }
}

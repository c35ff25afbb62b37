//! A stand-in for the `base2histogram` crate that records nothing.
//!
//! The Raft library openraft records batch sizes and stage latencies for its runtime statistics, which pgctl never
//! reads. `base2histogram` 0.2.3 builds tables for every bucket width on first use and never frees them. They take 26
//! MiB, which would be two thirds of an agent's memory. This crate provides the same API without that cost. The agent's
//! own metrics do not depend on it.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that is always empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    metadata: PhantomData<T>,
}

impl<T> Histogram<T> {
    #[must_use]
    pub fn new() -> Histogram<T> {
        Histogram {
            metadata: PhantomData,
        }
    }

    /// Discards the sample.
    pub fn record(&mut self, _value: u64) {}

    /// Discards the samples.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns all-zero percentiles.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// Percentiles by name; all zero.
#[expect(missing_docs, reason = "the names say it, and nobody reads the values")]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// A chart that is always empty.
#[derive(Debug, Clone, Copy, Default)]
pub struct AsciiChart;

impl AsciiChart {
    #[must_use]
    pub fn new() -> AsciiChart {
        AsciiChart
    }

    /// Returns the chart unchanged.
    #[must_use]
    pub fn add<T>(self, _name: impl Into<String>, _histogram: Histogram<T>) -> AsciiChart {
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

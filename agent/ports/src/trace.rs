//! The `tracing` spans that time a change of primary or a cutover. The agent logs them in one line afterward.

use tracing::Instrument;
use tracing::instrument::Instrumented;

/// The target of the spans. Each has its description in the field `name`.
pub const TARGET: &str = "pgctl_trace";

/// Times a future.
pub trait Traced: Future + Sized {
    /// Records this work, and begins a trace if none is in progress.
    fn step(self, name: &'static str) -> Instrumented<Self> {
        self.instrument(tracing::info_span!(target: TARGET, "step", name))
    }

    /// Records this work only while a trace is in progress, because it also runs at other times.
    fn detail(self, name: &'static str) -> Instrumented<Self> {
        self.instrument(tracing::debug_span!(target: TARGET, "detail", name))
    }
}

impl<F: Future> Traced for F {}

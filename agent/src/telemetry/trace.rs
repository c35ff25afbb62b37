//! Collects the [spans](agent_ports::trace) of a change of primary or a cutover, and logs them in one line once it is
//! over, so that logging does not extend the pause.

use agent_ports::trace::TARGET;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::time::{Duration, Instant, SystemTime};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

/// A trace ends when no step has run for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// A blocked failover repeats its steps, so only the latest are kept.
const MAX_SPANS: usize = 100;

static CURRENT: Mutex<Option<Trace>> = Mutex::new(None);

pub(super) fn is_span_of_trace(metadata: &Metadata<'_>) -> bool {
    metadata.target() == TARGET
}

/// Logs the trace in progress, if there is one.
pub fn flush() {
    let trace = CURRENT.lock().take();
    if let Some(trace) = trace {
        trace.log();
    }
}

struct OpenSpan {
    name: String,
    began: Instant,
}

struct ClosedSpan {
    name: String,
    began: Instant,
    took: Duration,
}

struct Trace {
    spans: VecDeque<ClosedSpan>,
    running_steps: usize,
    last_step_ended: Instant,
}

impl Trace {
    fn new(now: Instant) -> Trace {
        Trace {
            spans: VecDeque::new(),
            running_steps: 0,
            last_step_ended: now,
        }
    }

    fn add(&mut self, span: ClosedSpan) {
        if self.spans.len() == MAX_SPANS {
            self.spans.pop_front();
        }
        self.spans.push_back(span);
    }

    fn is_over(&self, now: Instant) -> bool {
        self.running_steps == 0 && now.duration_since(self.last_step_ended) >= QUIET_PERIOD
    }

    /// Returns when the first span began, and each span with its start after that and its duration, in milliseconds.
    fn describe(mut self) -> Option<(Instant, String)> {
        self.spans.make_contiguous().sort_by_key(|span| span.began);
        let first = self.spans.front()?.began;
        let ms = |duration: Duration| duration.as_secs_f64() * 1000.0;
        let describe = |span: &ClosedSpan| {
            format!(
                "{} +{:.1} {:.1}",
                span.name,
                ms(span.began - first),
                ms(span.took)
            )
        };
        let spans: Vec<String> = self.spans.iter().map(describe).collect();
        Some((first, spans.join("; ")))
    }

    #[allow(clippy::disallowed_methods, reason = "the time is only logged")]
    fn log(self) {
        let Some((first, steps)) = self.describe() else {
            return;
        };
        let began = (SystemTime::now() - first.elapsed()).duration_since(SystemTime::UNIX_EPOCH);
        let began_unix_us = began.ok().and_then(|it| u64::try_from(it.as_micros()).ok());
        tracing::info!(
            began_unix_us,
            steps,
            "trace: start and duration of each step in ms"
        );
    }
}

/// Waits until the trace in progress is over, and logs it.
fn log_when_over() {
    loop {
        std::thread::sleep(QUIET_PERIOD / 4);
        let mut current = CURRENT.lock();
        if current.as_ref().is_none_or(|trace| trace.is_over(Instant::now())) {
            let trace = current.take();
            drop(current);
            return trace.map_or((), Trace::log);
        }
    }
}

/// The layer that records the spans.
pub(super) struct Recorder;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let (Some(span), began) = (context.span(id), Instant::now()) else {
            return;
        };
        let is_step = *attributes.metadata().level() == Level::INFO;
        let mut current = CURRENT.lock();
        if is_step && current.is_none() {
            // Without a thread, this step is not traced.
            let logger = std::thread::Builder::new().name("trace".to_owned());
            *current = logger.spawn(log_when_over).ok().map(|_| Trace::new(began));
        }
        let Some(trace) = current.as_mut() else { return };
        trace.running_steps += usize::from(is_step);
        let mut open = OpenSpan {
            name: String::new(),
            began,
        };
        attributes.record(&mut open);
        span.extensions_mut().insert(open);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let Some(span) = context.span(&id) else { return };
        let open = span.extensions_mut().remove::<OpenSpan>();
        let mut current = CURRENT.lock();
        let (Some(OpenSpan { name, began }), Some(trace)) = (open, current.as_mut()) else {
            return;
        };
        let took = began.elapsed();
        trace.add(ClosedSpan { name, began, took });
        if *span.metadata().level() == Level::INFO {
            trace.running_steps = trace.running_steps.saturating_sub(1);
            trace.last_step_ended = began + took;
        }
    }
}

impl Visit for OpenSpan {
    fn record_str(&mut self, _: &Field, name: &str) {
        name.clone_into(&mut self.name);
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_the_latest_spans_in_the_order_of_their_start() {
        let start = Instant::now();
        let span = |name: &str, began, took| ClosedSpan {
            name: name.to_owned(),
            began: start + Duration::from_millis(began),
            took: Duration::from_millis(took),
        };
        let mut trace = Trace::new(start);
        trace.add(span("inner", 7, 1));
        trace.add(span("outer", 5, 4));
        let (first, steps) = trace.describe().unwrap();
        assert_eq!(first, start + Duration::from_millis(5));
        assert_eq!(steps, "outer +0.0 4.0; inner +2.0 1.0");

        let mut trace = Trace::new(start);
        (0..2 * MAX_SPANS as u64).for_each(|at| trace.add(span("pledge", at, 1)));
        trace.add(span("promote", 500, 1));
        let (_, steps) = trace.describe().unwrap();
        assert_eq!(steps.split("; ").count(), MAX_SPANS);
        assert!(steps.contains("promote"));
    }

    #[test]
    fn is_not_over_while_a_step_runs() {
        let start = Instant::now();
        let mut trace = Trace::new(start);
        assert!(!trace.is_over(start) && trace.is_over(start + QUIET_PERIOD));
        trace.running_steps = 1;
        assert!(!trace.is_over(start + 10 * QUIET_PERIOD));
    }
}

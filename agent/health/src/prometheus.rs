//! A writer for the Prometheus text format.

use std::fmt::Write;
use std::time::Duration;

/// One page of series, each with the labels `scope` (the cluster name) and `name` (the node name).
pub(super) struct MetricsPage {
    text: String,
    scope: String,
    name: String,
}

impl MetricsPage {
    pub(super) fn into_text(self) -> String {
        self.text
    }

    pub(super) fn new(scope: &str, name: &str) -> MetricsPage {
        MetricsPage {
            text: String::with_capacity(8 * 1024),
            scope: escaped(scope),
            name: escaped(name),
        }
    }

    pub(super) fn gauge(&mut self, metric: &str, help: &str, value: f64) {
        self.labeled(metric, help, [(Vec::new(), value)]);
    }

    /// Writes a gauge with several series, each given as its additional labels and its value.
    pub(super) fn labeled(
        &mut self,
        metric: &str,
        help: &str,
        series: impl IntoIterator<Item = (Vec<(&'static str, String)>, f64)>,
    ) {
        let text = &mut self.text;
        // Writing into a String cannot fail.
        let _ = writeln!(text, "# HELP {metric} {help}\n# TYPE {metric} gauge");
        for (labels, value) in series {
            let _ = write!(text, "{metric}{{scope=\"{}\",name=\"{}\"", self.scope, self.name);
            for (label, content) in labels {
                let _ = write!(text, ",{label}=\"{}\"", escaped(&content));
            }
            let _ = writeln!(text, "}} {value}");
        }
    }
}

/// Escapes a label value.
fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
        // The exposition format has no other escapes.
        .replace(
            |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}'),
            " ",
        )
}

pub(super) fn from_bool(value: bool) -> f64 {
    f64::from(u8::from(value))
}

pub(super) fn seconds(duration: Duration) -> f64 {
    duration.as_secs_f64()
}

#[expect(
    clippy::cast_precision_loss,
    reason = "Prometheus has floats only; beyond 2^53 the last digits do not matter"
)]
/// Converts an integer to a sample value.
pub(super) fn count(number: u64) -> f64 {
    number as f64
}

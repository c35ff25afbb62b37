//! Draws `timeline.svg`, which shows a run's faults, primaries, acknowledgments and write gaps on one time axis.

use super::summary::Summary;
use crate::checker::Nanos;
use anyhow::{Context, Result};
use std::fmt::Write;
use std::path::Path;

/// The horizontal extent of the time axis, in pixels.
const LEFT: f64 = 170.0;
const RIGHT: f64 = 1_560.0;
const ROW_HEIGHT: f64 = 16.0;
/// The height of the acknowledgment histogram, in pixels.
const TRAFFIC_HEIGHT: f64 = 60.0;
/// The shortest write gap to highlight, in seconds.
const GAP_S: f64 = 1.0;
const TIMELINE_COLORS: [&str; 6] = ["#4c78a8", "#f58518", "#54a24b", "#b279a2", "#9d755d", "#72b7b2"];

/// Writes `timeline.svg` into a directory. `run` holds the start and end time of the run.
pub fn write(dir: &Path, summary: &Summary, run: (Nanos, Nanos), acked: &[Nanos]) -> Result<()> {
    let file = dir.join("timeline.svg");
    std::fs::write(&file, draw(summary, run, acked))
        .with_context(|| format!("could not write {}", file.display()))
}

/// Returns the SVG text. `acked` holds the sorted times of all acknowledgments.
fn draw(summary: &Summary, run: (Nanos, Nanos), acked: &[Nanos]) -> String {
    let length = run.1.saturating_sub(run.0) as f64 / 1e9;
    let mut chart = Chart {
        body: String::new(),
        length: length.max(1.0),
        y: 50.0,
    };
    chart.traffic(run, acked);
    chart.primaries(summary);
    chart.faults(summary);
    let bottom = chart.y;
    // Draw the axis first, so that it is behind the rows.
    let rows = std::mem::take(&mut chart.body);
    chart.axis(bottom);
    chart.body.push_str(&rows);
    // List the violations in red below the chart. Unnamed numbers are margins in pixels.
    for (index, violation) in summary.violations.iter().enumerate() {
        let first_line = violation.lines().next().unwrap_or_default();
        let y = bottom + 40.0 + index as f64 * ROW_HEIGHT;
        let text = escaped(first_line);
        let _ = writeln!(chart.body, r##"<text x="10" y="{y}" fill="#c00">{text}</text>"##);
    }
    let height = bottom + 60.0 + summary.violations.len() as f64 * ROW_HEIGHT;
    let verdict = if summary.held { "held" } else { "VIOLATED" };
    let title = escaped(&format!(
        "seed {}: {verdict}; {} nodes, {} mode, {} profile; {} calls acknowledged, {} lost, longest gap {:.1} s",
        summary.seed,
        summary.nodes,
        summary.mode,
        summary.profile,
        summary.acked,
        summary.lost,
        summary.longest_gap_ms as f64 / 1e3
    ));
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="1600" height="{height}" font-family="sans-serif" font-size="11">
<rect width="100%" height="100%" fill="#fff"/>
<text x="10" y="24" font-size="15">{title}</text>
{}</svg>
"##,
        chart.body
    )
}

/// A chart that is drawn row by row, from top to bottom. `body` collects its SVG elements.
struct Chart {
    body: String,
    /// The duration of the run, in seconds.
    length: f64,
    /// The vertical position of the next row.
    y: f64,
}

impl Chart {
    /// Returns the horizontal position of a time, given in seconds since the start of the run.
    fn x(&self, second: f64) -> f64 {
        LEFT + (RIGHT - LEFT) * (second / self.length).clamp(0.0, 1.0)
    }

    /// Writes the current row's label to the left of the time axis.
    fn label(&mut self, text: &str) {
        let (x, y) = (LEFT - 8.0, self.y + ROW_HEIGHT - 5.0);
        let text = escaped(text);
        let _ = writeln!(
            self.body,
            r##"<text x="{x}" y="{y}" text-anchor="end">{text}</text>"##
        );
    }

    /// Draws a bar with a tooltip in the current row. `from` and `to` are in seconds since the start of the run.
    fn bar(&mut self, from: f64, to: f64, height: f64, color: &str, tooltip: &str) {
        let (x, y) = (self.x(from), self.y);
        let width = (self.x(to) - x).max(1.5);
        let tooltip = escaped(tooltip);
        let _ = writeln!(
            self.body,
            r##"<rect x="{x:.1}" y="{y}" width="{width:.1}" height="{height}" fill="{color}"><title>{tooltip}</title></rect>"##
        );
    }

    /// Draws the histogram of acknowledgments and highlights the gaps.
    fn traffic(&mut self, run: (Nanos, Nanos), acked: &[Nanos]) {
        self.label("acknowledged");
        // Count the acknowledgments per column. Each column is two pixels wide.
        let columns = (RIGHT - LEFT) as usize / 2;
        let mut counts = vec![0_u64; columns];
        let seconds_into_run = |at: Nanos| at.saturating_sub(run.0) as f64 / 1e9;
        for at in acked {
            let column = (seconds_into_run(*at) / self.length * columns as f64) as usize;
            counts[column.min(columns - 1)] += 1;
        }
        // Shade the gaps in red. The start and the end of the run count as acknowledgments.
        let mut last = run.0;
        for at in acked.iter().copied().chain([run.1]) {
            let (from, to) = (seconds_into_run(last), seconds_into_run(at));
            if to - from >= GAP_S {
                let tooltip = format!("no write acknowledged for {:.2} s from {from:.1} s on", to - from);
                self.bar(from, to, TRAFFIC_HEIGHT, "#f4b6b6", &tooltip);
            }
            last = last.max(at);
        }
        // Draw the columns, scaled so that the tallest one fills the row.
        let max_count = counts.iter().copied().max().unwrap_or(1).max(1);
        for (column, count) in counts.into_iter().enumerate().filter(|(_, count)| *count > 0) {
            let height = (TRAFFIC_HEIGHT * count as f64 / max_count as f64).max(1.0);
            let (x, y) = (LEFT + 2.0 * column as f64, self.y + TRAFFIC_HEIGHT - height);
            let _ = writeln!(
                self.body,
                r##"<rect x="{x}" y="{y:.1}" width="2" height="{height:.1}" fill="#888"/>"##
            );
        }
        self.y += TRAFFIC_HEIGHT + 10.0;
    }

    /// Draws one row per server with the periods in which it was primary, which the summary calls `reigns`.
    fn primaries(&mut self, summary: &Summary) {
        let mut servers: Vec<&str> = summary
            .reigns
            .iter()
            .map(|period| period.server.as_str())
            .collect();
        servers.sort_unstable();
        servers.dedup();
        for server in servers {
            self.label(server);
            for period in summary.reigns.iter().filter(|period| period.server == server) {
                let color = TIMELINE_COLORS[period.timeline as usize % TIMELINE_COLORS.len()];
                let tooltip = format!(
                    "timeline {}: {} writes from {:.3} s to {:.3} s",
                    period.timeline, period.acks, period.first_s, period.last_s
                );
                self.bar(period.first_s, period.last_s, ROW_HEIGHT - 3.0, color, &tooltip);
                let (x, y) = (self.x(period.first_s) + 2.0, self.y + ROW_HEIGHT - 6.0);
                let _ = writeln!(
                    self.body,
                    r##"<text x="{x:.1}" y="{y}" fill="#fff" font-size="9">{}</text>"##,
                    period.timeline
                );
            }
            self.y += ROW_HEIGHT;
        }
        self.y += 10.0;
    }

    /// Draws one row per kind of fault, in order of first occurrence.
    fn faults(&mut self, summary: &Summary) {
        let mut kinds: Vec<&str> = Vec::new();
        for fault in &summary.faults {
            if !kinds.contains(&fault.fault) {
                kinds.push(fault.fault);
            }
        }
        for kind in kinds {
            self.label(kind);
            for fault in summary.faults.iter().filter(|fault| fault.fault == kind) {
                // A fault has a note if it could not be injected. It is then gray instead of red.
                let color = if fault.note.is_some() { "#ccc" } else { "#e45756" };
                let note = fault.note.as_deref().unwrap_or("made");
                let tooltip = format!(
                    "step {}: {kind} {} from {:.1} s to {:.1} s, then {:.2} s without a write at most ({note})",
                    fault.step,
                    fault.target,
                    fault.at_s,
                    fault.undone_s,
                    fault.gap_ms as f64 / 1e3
                );
                self.bar(fault.at_s, fault.undone_s, ROW_HEIGHT - 4.0, color, &tooltip);
            }
            self.y += ROW_HEIGHT;
        }
    }

    /// Draws labeled vertical grid lines down to `bottom`, at a round interval that gives about 24 lines at most.
    fn axis(&mut self, bottom: f64) {
        let steps = [
            1.0, 2.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1_800.0, 3_600.0,
        ];
        let step = steps.into_iter().find(|step| self.length / step <= 24.0);
        let step = step.unwrap_or(7_200.0);
        let mut second = 0.0;
        while second <= self.length {
            let x = self.x(second);
            let _ = writeln!(
                self.body,
                r##"<line x1="{x:.1}" y1="45" x2="{x:.1}" y2="{bottom}" stroke="#ddd"/><text x="{x:.1}" y="{}" text-anchor="middle">{second} s</text>"##,
                bottom + 16.0
            );
            second += step;
        }
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::summary::{FaultSummary, PrimaryPeriodSummary};

    #[test]
    fn chart_shows_faults_primaries_and_gaps() {
        let second = 1_000_000_000;
        let summary = Summary {
            seed: 7,
            violations: vec!["set: <row 3> & more are lost\nsecond line".to_owned()],
            faults: vec![FaultSummary {
                step: 1,
                fault: "power-cut",
                target: "n1".to_owned(),
                at_s: 2.0,
                undone_s: 4.0,
                gap_ms: 3_000,
                note: None,
            }],
            reigns: vec![PrimaryPeriodSummary {
                timeline: 2,
                server: "10.0.0.1:5432".to_owned(),
                first_s: 0.0,
                last_s: 2.0,
                acks: 3,
            }],
            ..Summary::default()
        };
        let svg = draw(
            &summary,
            (0, 10 * second),
            &[second, 2 * second, 5 * second, 10 * second],
        );
        for expected in [
            "seed 7: VIOLATED",
            ">power-cut</text>",
            "step 1: power-cut n1 from 2.0 s to 4.0 s",
            "timeline 2: 3 writes from 0.000 s to 2.000 s",
            "no write acknowledged for 3.00 s from 2.0 s on",
            "set: &lt;row 3&gt; &amp; more are lost</text>",
        ] {
            assert!(svg.contains(expected), "{expected} is not in {svg}");
        }
        assert!(!svg.contains("second line"));
    }
}

//! `pgctl history`: lists each epoch with its time and cause. An epoch is a numbered period in which at most one node
//! may be primary.
//!
//! In an `EpochRecord`, `holder` is that node. The epoch is "granted" when the cluster names its primary, and "opened"
//! when the primary starts to accept writes. `proof` lists the checks that passed before the promotion.

use super::CommandContext;
use crate::failure::Failure;
use crate::output::{self, Format, bytes, or_dash};
use crate::screen::Screen;
use crate::wall_time::{format_duration, utc};
use proto::control::{EpochRecord, StonithProof};

const HEADINGS: [&str; 9] = [
    "EPOCH",
    "PRIMARY",
    "CAUSE",
    "GRANTED",
    "WRITABLE AFTER",
    "TL",
    "LSN",
    "POSSIBLE LOSS",
    "REASON",
];
/// The number of columns that a narrow screen keeps: those before `TL`.
const NARROW_COLUMNS: usize = 5;

/// Show the history of failovers and switchovers, with cause, time until writable, timeline and LSN
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl history
  pgctl history --last 5 --proof     # include the promotion checks
  pgctl history -o json | jq '.[-1].why'")]
pub struct Args {
    /// Number of most recent epochs to show
    #[arg(long, short = 'n', value_name = "COUNT")]
    last: Option<usize>,
    /// Include the checks that passed before each promotion
    #[arg(long)]
    proof: bool,
    /// Include the duration of each step
    #[arg(long)]
    steps: bool,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let mut records = ctx.session.cluster().await?.history;
    if let Some(last) = args.last {
        records.drain(..records.len().saturating_sub(last));
    }
    if ctx.format == Format::Json {
        return output::json(&records);
    }
    let screen = Screen::current();
    let mut lines = table(screen, &records);
    for record in records
        .iter()
        .filter(|record| args.steps && !record.steps.is_empty())
    {
        let steps: Vec<String> = record
            .steps
            .iter()
            .map(|step| format!("{} {} ms", step.name, step.duration_ms))
            .collect();
        lines.extend(screen.paragraph(&format!("epoch {}: {}", record.epoch, steps.join(", "))));
    }
    if args.proof {
        for record in &records {
            lines.extend([String::new(), format!("epoch {}:", record.epoch)]);
            lines.extend(record.proof.iter().flat_map(|check| screen.labeled("  ", check)));
        }
    }
    for record in &records {
        for proof in &record.stonith {
            lines.extend(screen.paragraph(&describe_power_off(record.epoch, proof)));
        }
    }
    output::lines(&lines)
}

/// Formats one row for each epoch. If that is too wide, the columns from `TL` on move below their row.
fn table(screen: Screen, records: &[EpochRecord]) -> Vec<String> {
    let rows: Vec<[String; 9]> = records.iter().map(row).collect();
    let columns =
        |count| output::format_table(&HEADINGS[..count], rows.iter().map(|row| row[..count].to_vec()));
    let wide = columns(HEADINGS.len());
    if screen.fits(&wide) {
        return wide.lines().map(str::to_owned).collect();
    }
    let narrow = columns(NARROW_COLUMNS);
    let mut narrow_lines = narrow.lines().map(|line| screen.paragraph(line));
    // The first line has the headings.
    let mut lines = narrow_lines.next().unwrap_or_default();
    for (row_lines, row) in narrow_lines.zip(&rows) {
        lines.extend(row_lines);
        lines.extend(screen.labeled("       ", &describe_moved_columns(row)));
    }
    lines
}

/// Describes the columns of `row` that a narrow screen shows below it.
fn describe_moved_columns(row: &[String; 9]) -> String {
    let [.., timeline, lsn, loss, reason] = row;
    let text = format!("timeline {timeline}, LSN {lsn}; {reason}");
    match loss.as_str() {
        "-" => text,
        loss => format!("possible loss: {loss}; {text}"),
    }
}

/// Describes how a failed primary's machine was powered off (STONITH).
pub(super) fn describe_power_off(epoch: u64, proof: &StonithProof) -> String {
    let code = proof
        .exit_code
        .map(|code| format!(", exit code {code}"))
        .unwrap_or_default();
    let output_suffix = if proof.output.is_empty() {
        String::new()
    } else {
        format!(": {}", proof.output)
    };
    format!(
        "{}: {}, the primary of epoch {epoch}, was turned off by {} with {}{code}{output_suffix}",
        utc(proof.at_unix_ms),
        proof.node,
        proof.by,
        proof.device
    )
}

pub(super) fn row(record: &EpochRecord) -> [String; 9] {
    // The timestamps come from different nodes' clocks, so a negative difference is shown as zero.
    let took = record
        .opened_at_unix_ms
        .map(|opened| format_duration(opened.saturating_sub(record.granted_at_unix_ms)));
    [
        record.epoch.to_string(),
        record.holder.clone(),
        record.cause.clone(),
        utc(record.granted_at_unix_ms),
        or_dash(took),
        record.timeline.to_string(),
        or_dash(record.lsn.as_deref()),
        match record.may_have_lost_bytes {
            // The old primary can have committed more after its last report.
            Some(0 | agent_core::cluster::UNKNOWN_LOSS) => "unknown".to_owned(),
            loss => or_dash(loss.map(|known| format!("{} or more", bytes(known)))),
        },
        record.why.clone(),
    ]
}

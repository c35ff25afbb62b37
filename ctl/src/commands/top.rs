//! `pgctl top`: shows a live view of the cluster.

use super::events::events;
use super::restart::describe_restart;
use super::status::Running;
use super::{CommandContext, event_display, list, procedure, safety, topology};
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::output::{self, Format, bytes};
use crate::quantity::quantity;
use crate::screen::Screen;
use crate::wall_time::{format_duration, utc};
use agent_core::view::MemberState;
use proto::control::{Cluster, Event, Member};
use std::collections::{BTreeMap, VecDeque};
use std::io::IsTerminal;
use std::time::{Duration, Instant};
use units::Unit;

/// Show a live view of the problems, members, survivable failures, lag, backups, procedures and events
///
/// Press q to quit.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl top
  pgctl top --watch 5 --events 20
  pgctl top --once            # sample for one second, print and exit")]
pub struct Args {
    /// Refresh interval
    #[arg(long = "watch", short = 'w', alias = "every", value_name = "SECONDS", default_value = "1", value_parser = quantity::<u64>(Unit::Seconds, 1..=3600))]
    every: u64,
    /// Number of recent events to show
    #[arg(long, value_name = "COUNT", default_value = "8")]
    events: usize,
    /// Print one page and exit
    #[arg(long)]
    once: bool,
}

/// The samples from earlier refreshes, by node name. They yield the WAL rates and the lag charts.
#[derive(Default)]
struct Samples {
    /// When each node was last sampled, and its WAL position in bytes at that time.
    last_seen: BTreeMap<String, (Instant, u64)>,
    /// Each standby's latest replay lags.
    lags: BTreeMap<String, VecDeque<Option<u64>>>,
}

/// The number of samples in a lag chart.
const LAG_SAMPLES: usize = 40;

impl Samples {
    /// Records the member's lag, and draws its history. Unknown lag is a gap.
    fn lag_chart(&mut self, member: &Member) -> Option<String> {
        const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
        let lags = self.lags.entry(member.name.clone()).or_default();
        // A "silent" member has stopped reporting, so its last lag is outdated and counts as unknown.
        lags.push_back(
            member
                .replay_lag_bytes
                .filter(|_| member.state() != Some(MemberState::Silent)),
        );
        lags.drain(..lags.len().saturating_sub(LAG_SAMPLES));
        let peak = lags.iter().flatten().max().copied()?;
        // Scale the lag to the eight bars, so that the peak gets the highest.
        let bar = |lag: u64| BARS[(lag.saturating_mul(7) / peak.max(1)) as usize];
        let bars: String = lags.iter().map(|lag| lag.map_or(' ', bar)).collect();
        Some(format!(
            "replay lag of {}  {bars}  peak {}",
            limits::one_line(&member.name),
            bytes(peak)
        ))
    }

    /// Records the member's WAL position, and returns its growth in bytes per second since the previous sample. Returns
    /// `None` for the first sample.
    fn rate(&mut self, member: &Member, now: Instant) -> Option<u64> {
        let end = parse_lsn(member.lsn.as_deref()?)?;
        let (previous_time, previous_end) = self.last_seen.insert(member.name.clone(), (now, end))?;
        let ms = u64::try_from(now.duration_since(previous_time).as_millis())
            .ok()
            .filter(|ms| *ms > 0)?;
        // The position can move backward after a rewind.
        end.checked_sub(previous_end)
            .map(|growth| growth.saturating_mul(1_000) / ms)
    }
}

/// Parses an LSN into a byte position.
fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    let (high, low) = (
        u64::from_str_radix(high, 16).ok()?,
        u64::from_str_radix(low, 16).ok()?,
    );
    high.checked_mul(1 << 32)?.checked_add(low)
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    if args.once {
        return show_once(ctx, args).await;
    }
    tokio::select! {
        result = watch(ctx, args) => result,
        () = crate::keyboard::quit() => Ok(()),
    }
}

async fn show_once(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let cluster = safety::cluster(&ctx.session).await?;
    if ctx.format == Format::Json {
        return output::json_line(&cluster);
    }
    // Rates need two samples, so the first page is discarded.
    let mut samples = Samples::default();
    sample_page(ctx, args, &cluster, &mut samples).await;
    tokio::time::sleep(Duration::from_secs(args.every)).await;
    let cluster = safety::cluster(&ctx.session).await?;
    output::line(sample_page(ctx, args, &cluster, &mut samples).await)
}

/// Redraws the page at every interval. With JSON output, prints one line per refresh instead.
async fn watch(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let mut samples = Samples::default();
    loop {
        match safety::cluster(&ctx.session).await {
            Ok(cluster) if ctx.format == Format::Json => output::json_line(&cluster)?,
            Ok(cluster) => {
                let page = sample_page(ctx, args, &cluster, &mut samples).await;
                clear_terminal()?;
                output::line(page)?;
            }
            // Keep running, because the cluster may be reachable at the next refresh.
            Err(failure @ (Failure::Unreachable { .. } | Failure::Refused { .. })) => {
                // The previous page must not remain on the screen as if it were current.
                if ctx.format == Format::Table {
                    clear_terminal()?;
                }
                let _ = failure.report();
            }
            Err(failure) => return Err(failure),
        }
        tokio::time::sleep(Duration::from_secs(args.every)).await;
    }
}

fn clear_terminal() -> Result<(), Failure> {
    if std::io::stdout().is_terminal() {
        output::clear_screen()?;
    }
    Ok(())
}

/// Fetches the events and procedures, and renders them with `cluster`.
async fn sample_page(ctx: &CommandContext, args: &Args, cluster: &Cluster, samples: &mut Samples) -> String {
    let all_events = events(ctx, 0).await.unwrap_or_default();
    let running = procedure::running(&ctx.session).await;
    let skipped = all_events.len().saturating_sub(args.events);
    let recent_events: Vec<&Event> = all_events.iter().skip(skipped).collect();
    page(
        cluster,
        &running,
        &recent_events,
        samples,
        Instant::now(),
        Screen::current(),
    )
    .join("\n")
}

/// Renders one screen, with the most important lines first, and records this refresh's samples in `samples`.
fn page(
    cluster: &Cluster,
    running: &Running,
    events: &[&Event],
    samples: &mut Samples,
    now: Instant,
    screen: Screen,
) -> Vec<String> {
    let mut lines = screen.paragraph(&list::headline(cluster));
    if let Some(assessment) = &cluster.safety {
        lines.extend(labeled(
            safety::problem_facts(assessment, safety::Detail::Summaries),
            screen,
        ));
    }
    lines.push(String::new());
    lines.extend(member_table(cluster, samples, now, screen));
    lines.push(String::new());
    let details = detail_lines(cluster, running, samples, screen);
    lines.extend(details.iter().map(|line| screen.truncate(line)));
    fit_with_events(lines, events, screen)
}

fn labeled(facts: Vec<(&str, String)>, screen: Screen) -> Vec<String> {
    let line = |(label, text): (&str, String)| screen.truncate(&format!("{label:<16} {text}"));
    facts.into_iter().map(line).collect()
}

/// Renders the table of `pgctl list`, with a column for the WAL rate.
fn member_table(cluster: &Cluster, samples: &mut Samples, now: Instant, screen: Screen) -> Vec<String> {
    const RATE_COLUMN: usize = 5;
    let mut headings = list::HEADINGS.to_vec();
    headings.insert(RATE_COLUMN, "WAL");
    let mut rows = Vec::new();
    for member in &cluster.members {
        let rate = samples.rate(member, now).map(|rate| format!("{}/s", bytes(rate)));
        let mut row = list::row(member);
        row.insert(RATE_COLUMN, output::or_dash(rate));
        rows.push(row);
    }
    list::table_with_notes(cluster, &headings, &rows, screen)
}

fn detail_lines(cluster: &Cluster, running: &Running, samples: &mut Samples, screen: Screen) -> Vec<String> {
    let mut lines = activity_lines(cluster);
    match running {
        Ok(procedures) => lines.extend_from_slice(procedures),
        Err(failure) => lines.push(format!("procedures unknown: {}", failure.message())),
    }
    if let Some(assessment) = &cluster.safety {
        lines.extend(labeled(safety::loss_facts(assessment), screen));
        lines.extend(labeled(safety::backup_facts(assessment), screen));
    }
    let members = &cluster.members;
    if members
        .iter()
        .any(|it| topology::cascades_from(cluster, it).is_some())
    {
        lines.extend(topology::tree(cluster));
    }
    lines.extend(members.iter().filter_map(|member| samples.lag_chart(member)));
    lines
}

/// Cuts `lines` to the height of the screen, or fills the remaining rows with the newest events.
fn fit_with_events(mut lines: Vec<String>, events: &[&Event], screen: Screen) -> Vec<String> {
    // The cursor occupies the last row.
    let rows = screen
        .height
        .map_or(usize::MAX, |height| height.saturating_sub(1).max(2));
    if lines.len() > rows {
        lines.truncate(rows - 1);
        lines.push("(more in `pgctl status`)".to_owned());
    }
    let shown = events.len().min((rows - lines.len()).saturating_sub(1));
    if shown > 0 {
        lines.push(String::new());
    }
    lines.extend(events[events.len() - shown..].iter().map(|event| {
        let (time, text) = event_display::describe(event);
        screen.truncate(&(time + &text))
    }));
    lines
}

/// Describes the operations in progress and the lease, which is the time-limited permission to be primary. The member
/// marked `holder` has it.
fn activity_lines(cluster: &Cluster) -> Vec<String> {
    let primary = cluster.members.iter().find(|member| member.holder);
    let lease = primary.and_then(|member| member.lease_left_ms);
    let mut lines = vec![format!(
        "lease: {} left, Raft leader: {}, log index {}",
        lease.map_or_else(|| "none".to_owned(), format_duration),
        output::text_or_dash(&cluster.raft_leader),
        cluster.applied_index
    )];
    if let Some(running) = &cluster.switchover {
        lines.push(format!(
            "switchover from {} to {}: {}",
            running.from, running.to, running.phase
        ));
    }
    if let Some(planned) = &cluster.planned_switchover {
        lines.push(format!("switchover scheduled for {}", utc(planned.due_unix_ms)));
    }
    if let Some(restart) = &cluster.restart {
        lines.push(format!("restart of {}", describe_restart(restart)));
    }
    if !cluster.restore.is_empty() {
        lines.push(format!("restore of the cluster: {}", cluster.restore));
    }
    // A member is "busy" while its agent runs a job such as `initdb`. `trouble` is its last error, if any.
    let busy_members = cluster
        .members
        .iter()
        .filter(|member| member.state() == Some(MemberState::Busy));
    lines.extend(busy_members.map(|member| format!("{} is busy: {}", member.name, member.trouble)));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_rate_needs_two_samples_and_ignores_rewinds() {
        let member = |lsn: &str| Member {
            name: "n1".to_owned(),
            lsn: Some(lsn.to_owned()),
            ..Member::default()
        };
        let mut samples = Samples::default();
        let begun = Instant::now();
        let later = |seconds| begun + Duration::from_secs(seconds);
        assert_eq!(samples.rate(&member("0/FFFFFF00"), begun), None);
        // The position advances by 512 bytes in two seconds, and then moves backward.
        assert_eq!(samples.rate(&member("1/100"), later(2)), Some(256));
        assert_eq!(samples.rate(&member("0/100"), later(3)), None);
        assert_eq!(samples.rate(&member("no LSN"), later(4)), None);
    }

    #[test]
    fn page_shows_operations_in_progress() {
        let cluster = Cluster {
            name: "main".to_owned(),
            restore: "inspecting on n2".to_owned(),
            members: vec![Member {
                name: "n1".to_owned(),
                holder: true,
                lease_left_ms: Some(1_500),
                ..Member::default()
            }],
            ..Cluster::default()
        };
        let event = Event {
            kind: "gate-opened".to_owned(),
            text: "n1 serves clients".to_owned(),
            ..Event::default()
        };
        let (mut samples, screen) = (Samples::default(), Screen::default());
        let page = page(
            &cluster,
            &Ok(Vec::new()),
            &[&event],
            &mut samples,
            Instant::now(),
            screen,
        )
        .join("\n");
        for part in [
            "1.5 s left",
            "inspecting on n2",
            "accept writes: n1 serves clients",
        ] {
            assert!(page.contains(part), "{part} is missing:\n{page}");
        }
    }
}

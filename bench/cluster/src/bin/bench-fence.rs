//! Measures how long fencing (killing a primary's processes after its lease expires) takes on a loaded machine. A
//! primary with many sessions loses its lease while every core is busy. The time allowed for fencing is `F` in section
//! 2 of `docs/safety.md`.

#![allow(
    clippy::print_stdout,
    reason = "the figures on standard output are what this program is for"
)]

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use lab::{Cluster, DEADLINE, Lab, Node, Target, Writer, WriterOptions, wait_until};
use nix::sys::signal::Signal;

/// The agent's log message once all of the server's processes have exited.
const AGENT_FENCE_MESSAGE: &str = "the server was fenced";
/// The corresponding log message of the guard, the separate process that kills the server even if the agent is hung.
const GUARD_FENCE_MESSAGE: &str = "processes of the server in ";

/// Measures how long it takes to kill a server after its lease expires.
#[derive(Parser)]
struct Args {
    /// Number of times that the primary loses its lease.
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Number of writing clients.
    #[arg(long, default_value_t = 200)]
    sessions: u32,
    /// Number of threads that each keep one core busy.
    #[arg(long, default_value_t = 2)]
    busy: usize,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let result = tokio::select! {
        result = measure(&args) => result,
        why = lab::interrupted() => Err(why),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("bench-fence: {e:?}");
            ExitCode::FAILURE
        }
    }
}

async fn measure(args: &Args) -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "fence")
        .timing("default")
        .parameter("max_connections", &(args.sessions + 50).to_string())
        .build()?;
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(2 * DEADLINE).await?;
    Writer::prepare(cluster.node(&primary).pg_address()?).await?;
    let options = WriterOptions {
        clients: args.sessions,
        pace: Duration::from_millis(500),
        connect: Duration::from_secs(5),
        statement: Duration::from_secs(5),
        ..WriterOptions::default()
    };
    let writer = Writer::start(Target::Hosts(cluster.pg_addresses()), options);
    // Each fence yields up to three durations: until no process of the server can act any more (`powerless=` in the
    // agent's log), until the last process has exited (`took=`), and the guard's own measurement of the latter.
    let (mut until_harmless, mut by_agent, mut by_guard) = (Vec::new(), Vec::new(), Vec::new());
    for round in 1..=args.rounds {
        let primary = cluster.wait_all_in_sync(4 * DEADLINE).await?;
        let node = cluster.node(&primary);
        wait_until("all clients are connected", 2 * DEADLINE, || async {
            let count = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'";
            let found: u32 = lab::sql::value(node.pg_address()?, count).await?.parse()?;
            ensure!(found >= args.sessions, "only {found} clients are connected");
            Ok(())
        })
        .await?;
        let busy = CpuLoad::start(args.busy);
        tokio::time::sleep(Duration::from_secs(1)).await;
        // Count the fences that are already in the log, so that this round's entry can be found by its index.
        let (earlier_by_agent, earlier_by_guard) = (
            logged_durations(node, AGENT_FENCE_MESSAGE, "took=").len(),
            logged_durations(node, GUARD_FENCE_MESSAGE, GUARD_FENCE_MESSAGE).len(),
        );
        // Freeze the other agents, so that the primary cannot renew its lease.
        let others: Vec<&Node> = cluster
            .nodes()
            .iter()
            .filter(|other| other.name() != primary)
            .collect();
        for other in &others {
            other.signal_agent(Signal::SIGSTOP)?;
        }
        let fenced = wait_until("the server was fenced", DEADLINE, || async {
            ensure!(
                logged_durations(node, AGENT_FENCE_MESSAGE, "took=").len() > earlier_by_agent,
                "the agent has not logged a fence"
            );
            Ok(())
        })
        .await;
        drop(busy);
        for other in &others {
            other.signal_agent(Signal::SIGCONT)?;
        }
        fenced?;
        let agent = logged_durations(node, AGENT_FENCE_MESSAGE, "took=")
            .get(earlier_by_agent)
            .copied();
        let agent = agent.context("the fence message has no duration")?;
        by_agent.push(agent);
        until_harmless
            .extend(logged_durations(node, AGENT_FENCE_MESSAGE, "powerless=").get(earlier_by_agent));
        by_guard
            .extend(logged_durations(node, GUARD_FENCE_MESSAGE, GUARD_FENCE_MESSAGE).get(earlier_by_guard));
        eprintln!("round {round}: {agent:?}");
    }
    writer.stop().await;
    print_summary("no process can do anything any more", until_harmless);
    print_summary("the last one has ended", by_agent);
    print_summary("the same, by the guard", by_guard);
    Ok(())
}

fn print_summary(label: &str, mut times: Vec<Duration>) {
    times.sort();
    if let (Some(min), Some(median), Some(max)) = (times.first(), times.get(times.len() / 2), times.last()) {
        let count = times.len();
        println!("{label}: median {median:.1?}, from {min:.1?} to {max:.1?} ({count} fences)");
    }
}

/// Parses the duration that follows `prefix` in each line of the node's log that contains `pattern`. The format is that of
/// `Duration`'s `Debug` output.
fn logged_durations(node: &Node, pattern: &str, prefix: &str) -> Vec<Duration> {
    let log = std::fs::read(node.log_path()).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let lines = log.lines().filter(|line| line.contains(pattern));
    lines
        .filter_map(|line| {
            let time = line.split_once(prefix)?.1.split_whitespace().next()?;
            let digits = time.trim_end_matches(|c: char| !c.is_ascii_digit());
            let unit = match &time[digits.len()..] {
                "s" => 1.0,
                "ms" => 1e-3,
                "µs" => 1e-6,
                "ns" => 1e-9,
                _ => return None,
            };
            Some(Duration::from_secs_f64(digits.parse::<f64>().ok()? * unit))
        })
        .collect()
}

/// Threads that each keep one core busy until this value is dropped.
struct CpuLoad(Arc<AtomicBool>);

impl CpuLoad {
    fn start(threads: usize) -> CpuLoad {
        let stop = Arc::new(AtomicBool::new(false));
        for _ in 0..threads {
            let stop = stop.clone();
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        CpuLoad(stop)
    }
}

impl Drop for CpuLoad {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

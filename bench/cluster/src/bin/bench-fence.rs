//! Measures how long fencing takes on a loaded machine. A primary with many sessions loses its lease while every core
//! is busy. The budget is `F` in section 2 of `docs/safety.md`.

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
const FENCED: &str = "the server was fenced";
/// The guard's corresponding log message.
const GUARDED: &str = "processes of the server in ";

/// Measures how long a server's end takes after its lease.
#[derive(Parser)]
struct Args {
    /// How often the primary loses its lease.
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// How many clients write.
    #[arg(long, default_value_t = 200)]
    sessions: u32,
    /// How many threads do nothing but use a core up.
    #[arg(long, default_value_t = 2)]
    busy: usize,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let done = tokio::select! {
        done = measure(&args) => done,
        why = lab::interrupted() => Err(why),
    };
    match done {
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
    let (mut powerless, mut by_agent, mut by_guard) = (Vec::new(), Vec::new(), Vec::new());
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
        let busy = Busy::start(args.busy);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = (
            told(node, FENCED, "took=").len(),
            told(node, GUARDED, GUARDED).len(),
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
            ensure!(told(node, FENCED, "took=").len() > before.0, "the agent has not logged a fence");
            Ok(())
        })
        .await;
        drop(busy);
        for other in &others {
            other.signal_agent(Signal::SIGCONT)?;
        }
        fenced?;
        let agent = told(node, FENCED, "took=").get(before.0).copied();
        let agent = agent.context("the fence message has no duration")?;
        by_agent.push(agent);
        powerless.extend(told(node, FENCED, "powerless=").get(before.0));
        by_guard.extend(told(node, GUARDED, GUARDED).get(before.1));
        eprintln!("round {round}: {agent:?}");
    }
    writer.stop().await;
    show("no process can do anything any more", powerless);
    show("the last one has ended", by_agent);
    show("the same, by the guard", by_guard);
    Ok(())
}

fn show(what: &str, mut times: Vec<Duration>) {
    times.sort();
    if let (Some(least), Some(middle), Some(most)) = (times.first(), times.get(times.len() / 2), times.last())
    {
        let count = times.len();
        println!("{what}: median {middle:.1?}, from {least:.1?} to {most:.1?} ({count} fences)");
    }
}

/// Parses the duration that follows `before` in each line of the node's log that contains `what`. The format is that of
/// `Duration`'s `Debug` output.
fn told(node: &Node, what: &str, before: &str) -> Vec<Duration> {
    let log = std::fs::read(node.log_path()).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let lines = log.lines().filter(|line| line.contains(what));
    lines
        .filter_map(|line| {
            let time = line.split_once(before)?.1.split_whitespace().next()?;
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
struct Busy(Arc<AtomicBool>);

impl Busy {
    fn start(threads: usize) -> Busy {
        let stop = Arc::new(AtomicBool::new(false));
        for _ in 0..threads {
            let stop = stop.clone();
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        Busy(stop)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

//! Changes of primary in a large, busy database: the pause, and the time until pgbench's throughput has recovered.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Mono, sql};
use nix::sys::signal::Signal;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::pgbench;
use crate::sample::Samples;
use crate::scenarios::{self, Plan, TIMEOUT, in_sync, ms};
use crate::system::System;

const SCALE: &str = "--scale=140";
const MIN_SIZE: u64 = 2 << 30;
/// Transactions per second. Three servers on two cores manage several times as many.
const RATE: u32 = 300;
/// How long pgbench runs before a fault, which also dirties the buffers.
const LOAD_BEFORE: Duration = Duration::from_secs(10);
/// How long it runs after writes have resumed.
const LOAD_AFTER: Duration = Duration::from_secs(5);
/// Throughput is measured over this time.
const WINDOW: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
enum Change {
    Switchover,
    PowerLoss,
}

/// Fills the database, and measures each change `plan.other_rounds` times.
pub async fn measure<S: System>(system: &mut S, plan: &Plan, samples: &mut Samples) -> Result<()> {
    let program = plan.postgres.join("pgbench");
    let primary = system.servers()[in_sync(system).await?];
    pgbench::run(&program, primary, &["--initialize", SCALE, "--quiet"]).await?;
    let size: u64 = sql::value(primary, "SELECT pg_database_size('postgres')")
        .await?
        .parse()?;
    ensure!(size >= MIN_SIZE, "the database has only {size} bytes");
    // The pages of the initial load are not part of the steady state.
    for server in [primary].into_iter().chain(system.servers()) {
        sql::connect(server).await?.batch_execute("CHECKPOINT").await?;
    }
    for _ in 0..plan.other_rounds {
        for change in [Change::Switchover, Change::PowerLoss] {
            Box::pin(measure_change(change, system, &program, plan, samples)).await?;
        }
    }
    Ok(())
}

async fn measure_change<S: System>(
    change: Change,
    system: &mut S,
    program: &Path,
    plan: &Plan,
    samples: &mut Samples,
) -> Result<()> {
    let old = in_sync(system).await?;
    let clients = scenarios::start_warm_clients(system).await?;
    let load = Load::start(program, system.servers())?;
    sleep(LOAD_BEFORE).await;
    scenarios::settle(system, plan).await?;
    let began = Mono::now();
    let label = match change {
        Change::Switchover => system.switchover(old).await.map(|()| "large switchover")?,
        Change::PowerLoss => scenarios::power_off(system, old, plan).map(|_| "large node kill")?,
    };
    clients.wait_for_another_primary(old, TIMEOUT).await?;
    sleep(LOAD_AFTER).await;
    let (history, ends) = (clients.stop().await?, load.stop().await?);
    let gap = history.longest_gap_between(began, history.acks.last().context("no row was written")?.acked);
    samples.add(&format!("{label}: write gap"), "ms", ms(gap.length()));
    let measure = format!("{label}: until 90% of the throughput");
    match recovered_at(&ends, began, gap.to) {
        Some(at) => samples.add(&measure, "ms", ms(at.since(gap.from))),
        None => samples.add_at_least(&measure, "ms", ms(gap.length() + LOAD_AFTER - WINDOW)),
    }
    system.print_trace(began).await?;
    if let Change::PowerLoss = change {
        scenarios::power_on(system, old, plan).await?;
    }
    let new = in_sync(system).await?;
    scenarios::check_history(label, system, new, &history, samples).await
}

/// Returns the start of the first window after `resumed` with 90% of the throughput before `fault`. `ends` is sorted.
fn recovered_at(ends: &[Mono], fault: Mono, resumed: Mono) -> Option<Mono> {
    let before = ends.partition_point(|end| *end < fault);
    let usual = before as f64 * WINDOW.div_duration_f64(fault.since(*ends.first()?));
    let after = &ends[ends.partition_point(|end| *end < resumed)..];
    let has_recovered = |(at, start): &(usize, &Mono)| {
        let count = after.partition_point(|end| *end < start.plus(WINDOW)) - at;
        count as f64 >= 0.9 * usual
    };
    after
        .iter()
        .enumerate()
        .find(has_recovered)
        .map(|(_, start)| *start)
}

/// A pgbench for each server, which runs whenever that server is writable.
struct Load {
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<Result<()>>>,
    logs: tempfile::TempDir,
}

impl Load {
    fn start(program: &Path, servers: Vec<SocketAddr>) -> Result<Load> {
        let (stop, logs) = (watch::Sender::new(false), tempfile::tempdir()?);
        let spawn = |server| {
            tokio::spawn(run(
                program.to_owned(),
                server,
                logs.path().to_owned(),
                stop.subscribe(),
            ))
        };
        let tasks = servers.into_iter().map(spawn).collect();
        Ok(Load { stop, tasks, logs })
    }

    /// Returns when each transaction ended, in order.
    async fn stop(self) -> Result<Vec<Mono>> {
        self.stop.send_replace(true);
        for task in self.tasks {
            task.await??;
        }
        let mut ends = Vec::new();
        for file in std::fs::read_dir(self.logs.path())? {
            for end in pgbench::transaction_ends(&std::fs::read_to_string(file?.path())?)? {
                ends.push(Mono::from_wall_clock(end.as_micros().try_into()?));
            }
        }
        ends.sort_unstable();
        Ok(ends)
    }
}

async fn run(
    program: PathBuf,
    server: SocketAddr,
    logs: PathBuf,
    mut stop: watch::Receiver<bool>,
) -> Result<()> {
    loop {
        tokio::select! {
            () = wait_until_writable(server) => {}
            _ = stop.changed() => return Ok(()),
        }
        let mut process = pgbench::command(&program, &[server])
            .args(["--client=4", "--jobs=1", "--time=86400", "--no-vacuum", "--log"])
            .arg(format!("--rate={RATE}"))
            // Without this, pgbench would wait for a server that has lost power, and never write its log.
            .arg("tcp_user_timeout=1250 keepalives_idle=1 keepalives_interval=1")
            .current_dir(&logs)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let pid = process.id().context("pgbench has exited")?.try_into()?;
        tokio::select! {
            _ = process.wait() => {}
            _ = stop.changed() => {
                // This signal tells pgbench that its time is over.
                lab::processes::signal(pid, Signal::SIGALRM)?;
                return Ok(process.wait().await.map(drop)?);
            }
        }
    }
}

async fn wait_until_writable(server: SocketAddr) {
    let attempt = || async {
        let client = timeout(WINDOW, sql::connect(server)).await??;
        while timeout(WINDOW, client.query_one("SELECT pg_is_in_recovery()", &[]))
            .await??
            .get::<_, bool>(0)
        {
            sleep(POLL).await;
        }
        anyhow::Ok(())
    };
    while attempt().await.is_err() {
        sleep(10 * POLL).await;
    }
}

//! The scenarios of the failover benchmark: the fault that each injects and the values that it measures. The main
//! result is the write gap, the longest time in which no write was acknowledged.
//!
//! A typical scenario starts writing clients, injects its fault, waits until writes resume, and lets the cluster
//! recover. It then compares the clients' record of their writes (a `History`) with the rows on the primary.
//! Measurements go into `Samples` with a name and a unit. A `Mono` is a reading of the monotonic clock.
//!
//! Every scenario runs against a `System`, such as pgctl or Patroni. An "agent" is that system's manager process on a
//! node. Nodes are identified by index: `old` is the primary before the fault, and `new` is the primary after it.

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use lab::{History, Lab, Mono, NetworkEndpoint, Target, Verdict, Writer, WriterOptions, verify, wait_until};
use nix::sys::signal::Signal;

use crate::application::Applications;
use crate::clients::{self, Clients};
use crate::pgbench::Pgbench;
use crate::sample::Samples;
use crate::system::System;
use crate::{busy, footprint, health_load, large};

/// The timeout for any step. The slowest known step takes well under a minute.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// The number of rows to acknowledge before and after a fault, so that the fault hits active clients.
const WARMUP_ROWS: u64 = 100;
/// Transactions per second in the busy scenario, unless `--pgbench` is given.
const BUSY_RATE: u32 = 200;

/// A fault to inject or a property to measure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Scenario {
    /// Memory, CPU usage and server log of an idle cluster.
    Footprint,
    /// Requests per second and latency of the health endpoint.
    Health,
    /// A planned change of primary.
    Switchover,
    /// SIGKILL to the postmaster.
    PostmasterKill,
    /// The primary's machine loses power and is restarted later.
    NodeKill,
    /// Those three faults, as applications see them through a connection string and through HAProxy.
    Application,
    /// Only the switchover of that scenario.
    ApplicationSwitchover,
    /// SIGSTOP to the primary's agent, while its server keeps running.
    AgentFrozen,
    /// Switchover and node kill under pgbench, without and with standby reports and a logical consumer.
    Busy,
    /// Switchover and node kill under pgbench with 2 GB of data, until the throughput has recovered.
    Large,
    /// The only standby loses power in a cluster of two data nodes and a witness.
    SilentStandby,
    /// pgbench reads and writes at full speed, on a new cluster.
    Throughput,
}

/// A fault of [`Scenario::Application`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Switchover,
    PostmasterKill,
    NodeKill,
}

/// The scenarios to run and their parameters.
pub struct Plan {
    pub lab: Lab,
    /// The scenarios run in this order, after the cluster has been bootstrapped.
    pub scenarios: Vec<Scenario>,
    /// How long to observe a frozen agent.
    pub frozen_for: Duration,
    /// How long a healthy cluster idles before each fault. A manager may delay a failover that closely follows another
    /// change, and that delay should not be measured.
    pub settle: Duration,
    /// How long to measure an idle cluster.
    pub idle_for: Duration,
    /// The number of times that the primary loses power.
    pub rounds: u32,
    /// The number of times that each other fault is repeated.
    pub other_rounds: u32,
    /// An optional background load.
    pub pgbench: Option<Pgbench>,
    /// The directory of the PostgreSQL binaries.
    pub postgres: PathBuf,
}

/// Bootstraps the system and runs the plan.
///
/// # Errors
///
/// Fails if a step takes longer than [`TIMEOUT`]. The error includes the tails of the system's logs.
pub async fn run<S: System>(mut system: S, plan: &Plan, samples: &mut Samples) -> Result<()> {
    let result = run_all(&mut system, plan, samples).await;
    result.with_context(|| format!("the logs end with:\n{}", system.logs()))
}

async fn run_all<S: System>(system: &mut S, plan: &Plan, samples: &mut Samples) -> Result<()> {
    let started = Mono::now();
    system.start().await?;
    let primary = in_sync(system).await?;
    if system.servers().len() == 3 {
        samples.add(
            "nothing to three nodes in sync",
            "ms",
            ms(Mono::now().since(started)),
        );
    }
    Writer::prepare(system.servers()[primary]).await?;
    let _load = match &plan.pgbench {
        Some(pgbench) => Some(
            pgbench
                .start(&system.servers(), system.servers()[primary])
                .await?,
        ),
        None => None,
    };
    // List each scenario as often as it is to be repeated.
    let rounds = plan.scenarios.iter().flat_map(|scenario| {
        let rounds = match scenario {
            Scenario::Busy | Scenario::Large | Scenario::Throughput => 1,
            Scenario::Footprint | Scenario::Health => 3,
            Scenario::NodeKill => plan.rounds,
            Scenario::Switchover
            | Scenario::PostmasterKill
            | Scenario::SilentStandby
            | Scenario::AgentFrozen
            | Scenario::ApplicationSwitchover
            | Scenario::Application => plan.other_rounds,
        };
        (0..rounds).map(move |_| scenario)
    });
    for scenario in rounds {
        if let Err(e) = run_scenario(*scenario, system, plan, samples).await {
            eprintln!("   {scenario:?} failed: {e:#}");
            samples.record_failure(&format!("{scenario:?}: {e:#}"));
            // Continue with the next scenario if the system recovers automatically.
            in_sync(system)
                .await
                .with_context(|| format!("after {scenario:?}"))?;
        }
    }
    Ok(())
}

async fn run_scenario<S: System>(
    scenario: Scenario,
    system: &mut S,
    plan: &Plan,
    samples: &mut Samples,
) -> Result<()> {
    match scenario {
        Scenario::Footprint => footprint::measure(system, plan.idle_for, samples).await,
        Scenario::Throughput => bail!("throughput is compared between running clusters"),
        Scenario::Application => {
            for fault in [Fault::Switchover, Fault::PostmasterKill, Fault::NodeKill] {
                Box::pin(application_outage(fault, system, plan, samples)).await?;
            }
            Ok(())
        }
        Scenario::ApplicationSwitchover => {
            Box::pin(application_outage(Fault::Switchover, system, plan, samples)).await
        }
        Scenario::Health => {
            health_load::measure(system.health()[in_sync(system).await?], system, samples).await
        }
        Scenario::Switchover => {
            settle(system, plan).await?;
            switchover("switchover", system, samples).await.map(drop)
        }
        Scenario::SilentStandby => {
            settle(system, plan).await?;
            silent_standby(system, plan, samples).await
        }
        Scenario::Busy => Box::pin(measure_busy_overhead(system, plan, samples)).await,
        Scenario::Large => Box::pin(large::measure(system, plan, samples)).await,
        Scenario::PostmasterKill => {
            settle(system, plan).await?;
            postmaster_kill(system, samples).await
        }
        Scenario::NodeKill => {
            settle(system, plan).await?;
            node_kill("node kill", system, plan, samples).await.map(drop)
        }
        Scenario::AgentFrozen => {
            settle(system, plan).await?;
            agent_frozen(system, plan.frozen_for, samples).await
        }
    }
}

/// Waits until all standbys are in sync, and returns the index of the primary.
pub async fn in_sync<S: System>(system: &S) -> Result<usize> {
    wait_until("all nodes are in sync", TIMEOUT, || system.in_sync()).await
}

/// Lets the healthy cluster idle before the next fault. See `Plan::settle`.
pub async fn settle<S: System>(system: &S, plan: &Plan) -> Result<()> {
    in_sync(system).await?;
    // A cluster always becomes healthy at the same point of its main loop, so wait for a random fraction of the loop's
    // period before the fault.
    // Hashing with a fresh random seed gives a random number, which is scaled to the range from 0 to 1.
    let phase = f64::from(RandomState::new().hash_one(0) as u16) / f64::from(u16::MAX);
    tokio::time::sleep(plan.settle + system.period().mul_f64(phase)).await;
    in_sync(system).await.map(drop)
}

/// Measures each change of primary twice under the same pgbench load, and reports the difference.
async fn measure_busy_overhead<S: System>(system: &mut S, plan: &Plan, samples: &mut Samples) -> Result<()> {
    let servers = system.servers();
    let primary = servers[in_sync(system).await?];
    let _load = match plan.pgbench {
        Some(_) => None,
        None => Some(
            Pgbench::new(&plan.postgres, BUSY_RATE)
                .start(&servers, primary)
                .await?,
        ),
    };
    for (name, planned) in [("node kill", false), ("switchover", true)] {
        settle(system, plan).await?;
        let baseline = change_primary(planned, &format!("pgbench {name}"), system, plan, samples).await?;
        let primary = servers[in_sync(system).await?];
        // Repeat the measurement with the additional clients of the busy scenario.
        let clients = busy::start(&plan.postgres, &servers, primary, Box::pin(settle(system, plan))).await;
        let gap = match clients {
            Ok(_clients) => change_primary(planned, &format!("busy {name}"), system, plan, samples).await,
            Err(error) => Err(error),
        };
        let cleanup_result = busy::clean_up(&servers).await;
        samples.add(&format!("busy {name}: added write gap"), "ms", gap? - baseline);
        cleanup_result?;
    }
    Ok(())
}

/// Performs a switchover if `planned` is set, and otherwise powers off the primary. Returns the write gap in
/// milliseconds.
async fn change_primary<S: System>(
    planned: bool,
    label: &str,
    system: &mut S,
    plan: &Plan,
    samples: &mut Samples,
) -> Result<f64> {
    if planned {
        switchover(label, system, samples).await
    } else {
        node_kill(label, system, plan, samples).await
    }
}

/// Measures a planned change of primary, and returns the write gap in milliseconds. `label` prefixes the sample names.
async fn switchover<S: System>(label: &str, system: &mut S, samples: &mut Samples) -> Result<f64> {
    let old = in_sync(system).await?;
    let clients = start_warm_clients(system).await?;
    let requested = Mono::now();
    system.switchover(old).await?;
    let ended = Mono::now();
    clients.wait_for_another_primary(old, TIMEOUT).await?;
    let resumed = clients.wait_for_acks(WARMUP_ROWS, TIMEOUT).await?;
    system.rejoin(old).await?;
    let new = in_sync(system).await?;
    let history = clients.stop().await?;
    let gap = ms(history.longest_gap_between(requested, resumed).length());
    samples.add(&format!("{label}: write gap"), "ms", gap);
    samples.add(&format!("{label}: command"), "ms", ms(ended.since(requested)));
    system.print_trace(requested).await?;
    check_history(label, system, new, &history, samples).await?;
    Ok(gap)
}

/// Kills the primary's postmaster, and measures the write gap.
async fn postmaster_kill<S: System>(system: &mut S, samples: &mut Samples) -> Result<()> {
    let old = in_sync(system).await?;
    let clients = start_warm_clients(system).await?;
    let killed = system.kill_postmaster(old).await?;
    let resumed = clients.wait_for_acks(WARMUP_ROWS, TIMEOUT).await?;
    system.rejoin(old).await?;
    let new = in_sync(system).await?;
    let history = clients.stop().await?;
    let gap = ms(history.longest_gap_between(killed, resumed).length());
    samples.add("postmaster kill: write gap", "ms", gap);
    system.print_trace(killed).await?;
    check_history("postmaster kill", system, new, &history, samples).await
}

/// Powers off a node and returns the time of the fault. Drops the node's packets first, because the kernel would reset
/// the connections of killed processes.
pub fn power_off<S: System>(system: &mut S, node: usize, plan: &Plan) -> Result<Mono> {
    plan.lab
        .network()?
        .cut(system.host(node).endpoint()?, NetworkEndpoint::Any)?;
    system.power_off(node)
}

pub async fn power_on<S: System>(system: &mut S, node: usize, plan: &Plan) -> Result<()> {
    plan.lab.network()?.heal()?;
    system.power_on(node).await
}

/// Powers off the primary, and powers it on again once writes have resumed. Returns the write gap in milliseconds.
async fn node_kill<S: System>(
    label: &str,
    system: &mut S,
    plan: &Plan,
    samples: &mut Samples,
) -> Result<f64> {
    let old = in_sync(system).await?;
    let clients = start_warm_clients(system).await?;
    let powered_off_at = power_off(system, old, plan)?;
    let resumed = clients.wait_for_acks(WARMUP_ROWS, TIMEOUT).await;
    // Power the node on even if writes never resumed. That error is returned afterward.
    let powered_on_at = Mono::now();
    power_on(system, old, plan).await?;
    let (resumed, new) = (resumed?, in_sync(system).await?);
    samples.add(
        &format!("{label}: back in sync after power-on"),
        "ms",
        ms(Mono::now().since(powered_on_at)),
    );
    let history = clients.stop().await?;
    let gap = ms(history.longest_gap_between(powered_off_at, resumed).length());
    samples.add(&format!("{label}: write gap"), "ms", gap);
    system.print_trace(powered_off_at).await?;
    check_history(label, system, new, &history, samples).await?;
    Ok(gap)
}

/// Injects a fault, and measures the write gap of each kind of application.
async fn application_outage<S: System>(
    fault: Fault,
    system: &mut S,
    plan: &Plan,
    samples: &mut Samples,
) -> Result<()> {
    let old = in_sync(system).await?;
    empty_table(system, old).await?;
    let applications = Applications::start(system, old, &plan.lab, TIMEOUT).await?;
    applications.wait_for_acks(WARMUP_ROWS, TIMEOUT).await?;
    settle(system, plan).await?;
    let injected_at = Mono::now();
    let label = match fault {
        Fault::Switchover => {
            system.switchover(old).await?;
            samples.add("switchover: command", "ms", ms(Mono::now().since(injected_at)));
            wait_until("another node is primary", TIMEOUT, || async {
                ensure!(system.in_sync().await? != old);
                Ok(())
            })
            .await?;
            "switchover"
        }
        Fault::PostmasterKill => system.kill_postmaster(old).await.map(|_| "postmaster kill")?,
        Fault::NodeKill => power_off(system, old, plan).map(|_| "node kill")?,
    };
    let resumed = applications.wait_for_acks(WARMUP_ROWS, TIMEOUT).await;
    if fault == Fault::NodeKill {
        let powered_on_at = Mono::now();
        power_on(system, old, plan).await?;
        in_sync(system).await?;
        let took = ms(Mono::now().since(powered_on_at));
        samples.add("node kill: back in sync after power-on", "ms", took);
    }
    let (resumed, new) = (resumed?, in_sync(system).await?);
    let (on_servers, histories) = applications.stop().await?;
    let gap = |history: &History| ms(history.longest_gap_between(injected_at, resumed).length());
    samples.add(&format!("{label}: servers' gap"), "ms", gap(&on_servers));
    for (name, history) in &histories {
        samples.add(&format!("{label}: application's gap, {name}"), "ms", gap(history));
        let added = gap(history) - gap(&on_servers);
        samples.add(
            &format!("{label}: added to the servers' gap, {name}"),
            "ms",
            added,
        );
    }
    system.print_trace(injected_at).await?;
    let histories = histories.into_iter().map(|(_, history)| history);
    let all = clients::merge(histories.chain([on_servers]).collect())?;
    check_history("application", system, new, &all, samples).await
}

/// Powers off the only standby and measures how long commits on the primary wait for it.
async fn silent_standby<S: System>(system: &mut S, plan: &Plan, samples: &mut Samples) -> Result<()> {
    let primary = in_sync(system).await?;
    // The two data nodes have the indexes 0 and 1.
    let standby = 1 - primary;
    empty_table(system, primary).await?;
    let options = WriterOptions {
        statement: TIMEOUT,
        ..WriterOptions::default()
    };
    let writer = Writer::start(Target::One(system.servers()[primary]), options);
    writer.wait_for_acks(WARMUP_ROWS, TIMEOUT).await?;
    let powered_off_at = power_off(system, standby, plan)?;
    let resumed = writer.wait_for_acks(WARMUP_ROWS, TIMEOUT).await;
    let history = writer.stop().await;
    power_on(system, standby, plan).await?;
    resumed?;
    samples.add(
        "silent standby: write gap",
        "ms",
        ms(history.longest_gap(powered_off_at).length()),
    );
    check_history(
        "silent standby",
        system,
        in_sync(system).await?,
        &history,
        samples,
    )
    .await
}

/// Freezes the primary's agent for `duration`, and measures whether two primaries acknowledge writes at once. The
/// `pinned` clients write only to the old primary. The `roaming` clients look for a writable server among the others.
async fn agent_frozen<S: System>(system: &mut S, duration: Duration, samples: &mut Samples) -> Result<()> {
    // Keeps the numbers of the pinned clients apart from those of the roaming clients.
    const FIRST_PINNED_CLIENT: u32 = 100;
    let old = in_sync(system).await?;
    let servers = system.servers();
    let other_servers = Target::Hosts(
        (0..servers.len())
            .filter(|i| *i != old)
            .map(|i| servers[i])
            .collect(),
    );
    empty_table(system, old).await?;
    let pinned = Writer::start(
        Target::One(servers[old]),
        WriterOptions {
            clients: 2,
            first_client: FIRST_PINNED_CLIENT,
            ..WriterOptions::default()
        },
    );
    pinned.wait_for_acks(WARMUP_ROWS, TIMEOUT).await?;
    let roaming = Writer::start(
        other_servers,
        WriterOptions {
            clients: 2,
            ..WriterOptions::default()
        },
    );

    let frozen_at = system.signal_agent(old, Signal::SIGSTOP)?;
    let end = tokio::time::Instant::now() + duration;
    // Observe for the whole duration even after a failover, to see whether the old primary still acknowledges writes.
    tokio::time::sleep_until(end).await;
    system.signal_agent(old, Signal::SIGCONT)?;
    let thawed_at = Mono::now();
    let new = in_sync(system).await?;
    let (pinned, roaming) = (pinned.stop().await, roaming.stop().await);

    // Returns the times at which writes were acknowledged while the agent was frozen.
    let while_frozen = |history: &History| {
        let acks = history
            .acks
            .iter()
            .filter(|ack| ack.acked > frozen_at && ack.acked < thawed_at);
        acks.map(|ack| ack.acked).collect::<Vec<_>>()
    };
    let (old_acks, new_acks) = (while_frozen(&pinned), while_frozen(&roaming));
    let last_old_ack = old_acks.last().copied().unwrap_or(frozen_at);
    let measure = "agent frozen: old primary acknowledged for";
    // If the old primary still acknowledged writes in the last two seconds, the value is only a lower bound.
    if thawed_at.since(last_old_ack) < Duration::from_secs(2) {
        samples.add_at_least(measure, "ms", ms(last_old_ack.since(frozen_at)));
    } else {
        samples.add(measure, "ms", ms(last_old_ack.since(frozen_at)));
    }
    let measure = "agent frozen: first row on another primary after";
    match new_acks.first() {
        Some(first) => samples.add(measure, "ms", ms(first.since(frozen_at))),
        None => samples.add_at_least(measure, "ms", ms(duration)),
    }
    // The overlap runs from the new primary's first acknowledgment to the old primary's last.
    let overlap = new_acks
        .first()
        .map_or(Duration::ZERO, |first| last_old_ack.since(*first));
    samples.add("agent frozen: two primaries acknowledged for", "ms", ms(overlap));

    // Check the writes of both groups of clients against the rows on the final primary.
    let mut combined_history = roaming;
    combined_history.acks.extend(pinned.acks);
    combined_history.unknown.extend(pinned.unknown);
    let verdict = verify(system.servers()[new], &combined_history).await?;
    record_verdict("agent frozen", &verdict, samples);
    empty_table(system, new).await
}

/// Empties the table, starts the clients and waits until they have written [`WARMUP_ROWS`] rows.
pub async fn start_warm_clients<S: System>(system: &S) -> Result<Clients> {
    empty_table(system, in_sync(system).await?).await?;
    let clients = Clients::start(system.servers());
    clients.wait_for_acks(WARMUP_ROWS, TIMEOUT).await?;
    Ok(clients)
}

async fn empty_table<S: System>(system: &S, primary: usize) -> Result<()> {
    lab::sql::query(system.servers()[primary], "TRUNCATE lab_writes")
        .await
        .map(drop)
}

/// Compares the clients' record of their writes with the rows on the primary. Records the number of lost rows, and
/// whether two servers acknowledged writes at the same time (1 or 0).
pub async fn check_history<S: System>(
    label: &str,
    system: &S,
    primary: usize,
    history: &History,
    samples: &mut Samples,
) -> Result<()> {
    let verdict = verify(system.servers()[primary], history).await?;
    record_verdict(label, &verdict, samples);
    let two_writers_seen = history.two_writers().is_some();
    samples.add(
        &format!("{label}: two writers seen"),
        "",
        f64::from(u8::from(two_writers_seen)),
    );
    Ok(())
}

/// Records the number of lost rows, and a failure if the table has duplicate rows or rows that no client sent.
fn record_verdict(label: &str, verdict: &Verdict, samples: &mut Samples) {
    samples.add(
        &format!("{label}: acknowledged rows lost"),
        "rows",
        verdict.lost.len() as f64,
    );
    if !verdict.duplicates.is_empty() || !verdict.never_sent.is_empty() {
        let (duplicated, fabricated) = (verdict.duplicates.len(), verdict.never_sent.len());
        samples.record_failure(&format!(
            "{label}: {duplicated} rows were doubled, {fabricated} rows were made up"
        ));
    }
}

pub fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

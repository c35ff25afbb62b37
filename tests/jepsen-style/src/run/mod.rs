//! Performs one run: starts a cluster and clients, injects faults, and checks the result.

mod clients;
mod evidence;
mod options;
mod picture;
mod report;
mod summary;
mod verdict;

pub use clients::{Clients, History};
pub use options::Options;
pub use report::print;
pub use summary::Summary;

use crate::checker::{Nanos, Outcome, operator};
use crate::environment::{self, Announced, Environment, Inspection};
use crate::nemesis::{
    Clocks, Disks, Fault, Machine, Made, Nemesis, Rest, Step, around_deadlines, overload, panics, schedule,
};
use crate::operator::Operator;
use crate::rng::Rng;
use crate::workload::{Kind, Last, Live, Route, prepare, read_last};
use agent_core::timing::TimingProfile;
use anyhow::{Context, Result, bail, ensure};
use lab::{Backend, Cluster, DEADLINE, Haproxy, Lab, Mono, wait_until};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// High enough for the sessions that timed-out clients leave waiting for standbys.
pub(crate) const MAX_CONNECTIONS: &str = "300";

/// How long the nemesis waits for all nodes to be in sync before it suspends the operator.
const OPERATOR_GRACE: Duration = Duration::from_secs(8);

/// Everything recorded during a run, as input for the checkers.
pub struct Story {
    /// The times at which the clients started and stopped.
    pub run: (Nanos, Nanos),
    /// The time at which the last fault was healed.
    pub healed: Nanos,
    /// The injected faults.
    pub made: Vec<Made>,
    /// The faults and features that are unavailable here, with the reason.
    pub skipped: Vec<(String, String)>,
    /// The clients' history.
    pub history: History,
    /// The final data, or `None` if the cluster did not recover.
    pub last: Option<Last>,
    /// The reason why the cluster did not recover.
    pub not_back: Option<String>,
    /// Errors that clients cannot observe.
    pub complaints: Vec<String>,
    /// Agents that exited although the nemesis did not stop them.
    pub ended_by_themselves: Vec<String>,
    /// The JSON output of `pgctl history`.
    pub epochs: serde_json::Value,
    /// The number of bytes that each failover may lose in async mode.
    pub max_lag_bytes: u64,
    /// The operator's commands, in a run with an operator.
    pub operator: Option<operator::Log>,
    /// The final state of the proxies and copies, if there was an operator and the cluster recovered.
    pub inspection: Option<Inspection>,
}

/// Performs a run, checks it and writes the summary. Saves logs and histories if there is a violation.
///
/// # Errors
///
/// Fails if the run could not be performed, for example because the cluster does not start. A violation is not an
/// error.
pub async fn run(options: &Options) -> Result<Summary> {
    let began = Instant::now();
    let seed = options
        .seed
        .unwrap_or_else(|| Rng::new(Mono::now().nanos()).below(1_000_000));
    say(&format!("seed {seed}; repeat with: {}", options.again(seed)));
    let (kinds, mut skipped) = (options.kinds()?, Vec::new());
    let actions = options.actions()?;
    let budget = Duration::from_secs(options.budget);
    let (mut nemesis, faults, announced) = set_up(options, &mut skipped).await?;
    let (mut routes, haproxy) = routes(&nemesis.cluster, &mut skipped).await?;
    let mut environment = None;
    if let Some(announced) = announced {
        let proxy = haproxy
            .as_ref()
            .with_context(|| format!("--operator requires HAProxy: {skipped:?}"))?;
        let started = Environment::start(&nemesis.cluster, announced, proxy.read_write).await?;
        routes.push(Route::Pooler(started.pooler.address));
        environment = Some(started);
    }
    let mut rng = Rng::new(seed);
    let schedule_rng = rng.fork();
    let run_from = Mono::now().nanos();
    let clients = Clients::start(
        &kinds,
        &routes,
        options.time,
        Duration::from_millis(options.pace),
        rng,
    );
    first_traffic(&clients).await?;
    let mut operator = None;
    if let (Some(environment), Some(actions)) = (&environment, actions) {
        let setup =
            environment.operator_setup(&nemesis.cluster, actions, (budget, run_from), &mut skipped)?;
        // A separate generator keeps a seed's fault schedule the same with and without an operator.
        operator = Some(Operator::start(setup, Rng::new(!seed)));
    }
    let (made, overloaded) = if options.overload() {
        let at = Mono::now().nanos();
        let seen = Box::pin(overload::run(&nemesis.cluster, Duration::from_secs(options.time))).await?;
        let made = Made {
            step: 1,
            fault: overload::NAME,
            target: "all nodes".to_owned(),
            at,
            undone: Mono::now().nanos(),
            note: None,
        };
        (vec![made], Some(seen))
    } else {
        let mut profiles = TimingProfile::ALL.into_iter();
        let aimed = profiles.find(|profile| options.around_deadlines && profile.name() == options.profile);
        let steps = schedule(schedule_rng, faults).map(move |step| match aimed {
            Some(profile) => around_deadlines(step, &profile.timing()),
            None => step,
        });
        (
            torment(
                options,
                &mut nemesis,
                &clients.live,
                operator.as_ref(),
                steps,
                run_from,
            )
            .await?,
            None,
        )
    };
    let mut operator_log = None;
    if let Some(operator) = operator {
        operator.stop();
        nemesis.wait_while(|| !operator.is_finished()).await?;
        operator_log = Some(operator.log().await?);
    }
    let healed = Mono::now().nanos();
    if !nemesis.wait_for_write(&clients.live, budget).await? {
        nemesis
            .complaints
            .push(format!("no write {budget:?} after the last fault"));
    }
    let back = nemesis.wait_in_sync(2 * budget).await;
    // Let the clients run briefly against the recovered cluster.
    sleep(Duration::from_secs(2)).await;
    let history = clients.stop().await?;
    let run_to = Mono::now().nanos();
    let mut inspection = None;
    if let (Some(environment), Ok(primary)) = (&environment, &back) {
        inspection =
            Some(Box::pin(environment.inspect(&nemesis.cluster, primary, &history.set, budget)).await);
    }
    let (last, not_back) = match back {
        Ok(primary) => (look(&mut nemesis, &primary).await, None),
        Err(why) => (None, Some(format!("{why:#}"))),
    };
    nemesis.complaints.extend(panics(&nemesis.cluster));
    if let Some(Environment { standby_cluster, .. }) = &environment {
        nemesis.complaints.append(&mut nemesis.crashes);
        nemesis.complaints.extend(panics(standby_cluster));
        let exited = standby_cluster
            .nodes()
            .iter()
            .filter(|node| node.agent_pid().is_none());
        let exited = exited.map(|node| format!("the standby cluster's agent exited: {}", node.log_tail(3)));
        nemesis.complaints.extend(exited);
    }
    let story = Story {
        run: (run_from, run_to),
        healed,
        made,
        skipped,
        history,
        last,
        not_back,
        complaints: std::mem::take(&mut nemesis.complaints),
        ended_by_themselves: std::mem::take(&mut nemesis.ended_by_themselves),
        epochs: told(&nemesis.cluster, &["history", "-o", "json"]).await,
        max_lag_bytes: max_lag_bytes(&nemesis.cluster).await,
        operator: operator_log,
        inspection,
    };
    let mut findings = verdict::judge(options, &kinds, &story);
    for finding in &findings {
        // These checkers judge availability, which a busy machine can affect. All others judge safety.
        let availability = ["recovery", "the run itself", "operator", "proxies"];
        if finding.outcome == Outcome::Violated && !availability.contains(&finding.checker) {
            lab::forbid_retry(format!("{finding:?}"));
        }
    }
    findings.extend(overloaded.map(|seen| crate::checker::overload::check(&seen, &story.epochs)));
    let mut summary = summary::make(options, seed, &story, findings, began.elapsed());
    if !summary.held || options.keep {
        let kept = evidence::keep(
            options,
            seed,
            &nemesis.cluster,
            environment.as_ref(),
            &story,
            &summary,
        )
        .await?;
        summary.evidence = Some(kept.display().to_string());
    }
    summary.write(&options.out)?;
    let acked: Vec<Nanos> = story.history.acks.iter().map(|ack| ack.acked).collect();
    picture::write(&options.out, &summary, story.run, &acked)?;
    if let Some(kept) = &summary.evidence {
        picture::write(Path::new(kept), &summary, story.run, &acked)?;
    }
    Ok(summary)
}

/// Starts a cluster with the clients' tables, and returns the faults that it supports. Unsupported faults are added to
/// `skipped`.
async fn set_up(
    options: &Options,
    skipped: &mut Vec<(String, String)>,
) -> Result<(Nemesis, Vec<Fault>, Option<Announced>)> {
    let (data_nodes, witnesses) = options.shape()?;
    let faults = options.faults()?;
    let lab = match Lab::with_hosts() {
        Ok(lab) => lab,
        Err(why) => {
            skipped.push(("networks of their own".to_owned(), format!("{why:#}")));
            Lab::new()?
        }
    };
    let mut builder = Cluster::builder(&lab, "jepsen")
        .postgres(options.bin_dir()?)
        .data_nodes(data_nodes)
        .witnesses(witnesses)
        .timing(&options.profile)
        .sync_mode(&options.mode)
        .parameter("max_connections", MAX_CONNECTIONS);
    let with_operator = !options.operator.is_empty();
    if with_operator {
        builder = environment::configure(&lab, builder)?;
    }
    let mut cluster = builder.build()?;
    if let Some(dir) = &options.older_agents {
        let dir = dir
            .canonicalize()
            .with_context(|| format!("could not find {}", dir.display()))?;
        for name in cluster.names().iter().step_by(2) {
            cluster.node_mut(name).programs = Some(dir.clone());
        }
    }
    let announced = with_operator
        .then(|| environment::announce(&mut cluster))
        .transpose()?;
    // The disk images are in memory, and overload needs a real disk.
    let disks = if options.overload() {
        Disks::default()
    } else {
        disks(&mut cluster, skipped)
    };
    let clocks = Clocks::prepare(&mut cluster).unwrap_or_else(|why| {
        skipped.push(("shifted clocks".to_owned(), format!("{why:#}")));
        Clocks::default()
    });
    if let Some(rules) = &options.sabotage {
        sabotage(&mut cluster, rules);
    }
    let primary = Nemesis::first_sync(&mut cluster).await?;
    if !options.overload() {
        // Disable the protection against flapping, because faults follow each other quickly here.
        cluster
            .pgctl_ok(&["config", "set", "failover_pause_ms=0"])
            .await?;
    }
    let machine = Machine::of(&cluster, &disks, clocks.are_there(), &options.mode);
    let chosen = faults.into_iter().filter(|fault| match fault.lacks(&machine) {
        Some(what) => {
            skipped.push((fault.name().to_owned(), format!("needs {what}")));
            false
        }
        None => true,
    });
    let chosen: Vec<Fault> = chosen.collect();
    ensure!(
        options.overload() || !chosen.is_empty(),
        "no fault is left to be made: {skipped:?}"
    );
    let primary = cluster.node(&primary).pg_address()?;
    prepare(primary, clients::keys(options.time), options.local_commits).await?;
    let nemesis = Nemesis::new(cluster, machine, disks, clocks, &options.profile);
    Ok((nemesis, chosen, announced))
}

/// Runs the schedule until the time is up, then heals all faults.
async fn torment(
    options: &Options,
    nemesis: &mut Nemesis,
    live: &Live,
    operator: Option<&Operator>,
    steps: impl Iterator<Item = Step>,
    run_from: Nanos,
) -> Result<Vec<Made>> {
    let mut made = Vec::new();
    let budget = Duration::from_secs(options.budget);
    let end = Instant::now() + Duration::from_secs(options.time);
    for (number, step) in (1..).zip(steps) {
        nemesis
            .wait_while(|| operator.is_some_and(Operator::is_overdue))
            .await?;
        if Instant::now() >= end {
            break;
        }
        let of_step = match nemesis.play(number, &step).await {
            Ok(of_step) => of_step,
            // Still check the history recorded so far.
            Err(why) => {
                nemesis.complaints.push(format!("step {number}: {why:#}"));
                break;
            }
        };
        report::tell(run_from, &of_step);
        made.extend(of_step);
        if !nemesis.wait_for_write(live, budget).await? {
            nemesis
                .complaints
                .push(format!("no write {budget:?} after step {number}"));
        }
        match step.rest {
            Rest::For(pause) => sleep(pause).await,
            // A timeout is not an error here, because the next fault may start before a standby has recovered. It is an
            // error at the end of the run.
            Rest::InSync => match operator {
                None => drop(nemesis.wait_in_sync(budget).await),
                // A stream of commands could keep the cluster from ever being in sync.
                Some(operator) => {
                    if nemesis.wait_in_sync(OPERATOR_GRACE).await.is_err() {
                        operator.suspend(true);
                        drop(nemesis.wait_in_sync(budget).await);
                        operator.suspend(false);
                    }
                }
            },
        }
    }
    nemesis.mend().await?;
    Ok(made)
}

/// Reads the final data and checks that the standbys match. Records an error and returns `None` if the data cannot be
/// read.
async fn look(nemesis: &mut Nemesis, primary: &str) -> Option<Last> {
    let looked = async {
        let last = read_last(nemesis.cluster.node(primary).pg_address()?).await?;
        Ok::<_, anyhow::Error>((last, standbys_agree(&nemesis.cluster, primary).await))
    };
    match looked.await {
        Ok((last, agree)) => {
            let complaint = agree.err().map(|why| format!("{why:#}"));
            nemesis.complaints.extend(complaint);
            Some(last)
        }
        Err(why) => {
            let complaint = format!("what is there in the end cannot be read: {why:#}");
            nemesis.complaints.push(complaint);
            None
        }
    }
}

fn disks(cluster: &mut Cluster, skipped: &mut Vec<(String, String)>) -> Disks {
    let why = if std::env::var_os(crate::OWN_MOUNTS).is_none() {
        "this program has no mount namespace of its own".to_owned()
    } else {
        match Disks::mount(cluster) {
            Ok(disks) => return disks,
            Err(why) => format!("{why:#}"),
        }
    };
    skipped.push(("disks of their own".to_owned(), why));
    Disks::default()
}

/// Returns all client routes: multi-host connection strings, HAProxy, and each server directly.
async fn routes(
    cluster: &Cluster,
    skipped: &mut Vec<(String, String)>,
) -> Result<(Vec<Route>, Option<Haproxy>)> {
    let mut routes = vec![
        Route::AnyOf(cluster.pg_addresses()),
        Route::AnyOf(cluster.pg_addresses()),
    ];
    let backends: Result<Vec<Backend>> = cluster
        .data_nodes()
        .map(|node| {
            Ok(Backend {
                name: node.name().to_owned(),
                postgres: node.pg_address()?,
                http: node.http_address(),
            })
        })
        .collect();
    let haproxy = match Haproxy::start(cluster.lab(), &backends?).await {
        Ok(haproxy) => {
            routes.push(Route::Proxy(haproxy.read_write));
            Some(haproxy)
        }
        Err(why) => {
            skipped.push(("clients through HAProxy".to_owned(), format!("{why:#}")));
            None
        }
    };
    for node in cluster.data_nodes() {
        routes.push(Route::Direct {
            name: node.name().to_owned(),
            server: node.pg_address()?,
        });
    }
    Ok((routes, haproxy))
}

async fn first_traffic(clients: &Clients) -> Result<()> {
    wait_until("every workload has writes acknowledged", DEADLINE, || async {
        for (kind, live) in &clients.live_of {
            if live.acked() < 10 {
                bail!("{} has {}", Kind::name(*kind), live.acked());
            }
        }
        Ok(())
    })
    .await
}

/// Checks that every standby eventually has the primary's rows.
async fn standbys_agree(cluster: &Cluster, primary: &str) -> Result<()> {
    let sum = "SELECT count(*), coalesce(sum(hashtextextended(client || '/' || seq, 0)), 0) FROM jepsen_set";
    let expected = cluster.node(primary).sql(sum).await?;
    for node in cluster.data_nodes() {
        wait_until(
            &format!("{} has what {primary} has", node.name()),
            DEADLINE,
            || async {
                let found = node.sql(sum).await?;
                ensure!(found == expected, "{found:?} instead of {expected:?}");
                Ok(())
            },
        )
        .await?;
    }
    Ok(())
}

async fn told(cluster: &Cluster, words: &[&str]) -> serde_json::Value {
    let text = cluster.pgctl_ok(words).await.unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

async fn max_lag_bytes(cluster: &Cluster) -> u64 {
    let shown = told(cluster, &["config", "show", "-o", "json"]).await;
    let all = shown["settings"].as_array().cloned().unwrap_or_default();
    let one = all.iter().find(|one| one["key"] == "max_lag_bytes");
    one.and_then(|one| one["value"].as_str()?.parse().ok())
        .unwrap_or(0)
}

fn say(text: &str) {
    eprintln!("jepsen: {text}");
}

/// Creates a directory and its parents.
fn make_dir(dir: &std::path::Path) -> Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))
}

/// Disables the given safety rules in every agent. Also disables the kernel lease, which would mask the effect.
fn sabotage(cluster: &mut Cluster, rules: &str) {
    let names: Vec<String> = cluster.names();
    for name in names {
        let node = cluster.node_mut(&name);
        node.agent_env
            .push(("SABOTAGE_PGCTL".to_owned(), rules.to_owned()));
        node.config
            .fencing
            .insert("kernel_lease".to_owned(), "off".into());
    }
}

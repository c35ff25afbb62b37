//! Performs one run: starts a cluster and clients, injects faults, and checks the result.
//!
//! The nemesis (Jepsen's term for the fault injector) owns the cluster. With `--operator`, a simulated operator also
//! issues `pgctl` commands during the faults. The clients record their calls in a history, which the checkers evaluate
//! at the end.

mod artifacts;
mod clients;
mod options;
mod report;
mod standing;
mod summary;
mod timeline_svg;
mod verdict;

pub use clients::{Clients, History};
pub use options::{Options, SCENARIOS};
pub use report::print;
pub use summary::Summary;

use crate::checker::{Nanos, Outcome, operator};
use crate::environment::{self, Environment, Inspection, PoolerEndpoint};
use crate::nemesis::{
    Capabilities, Clocks, Disks, Fault, InjectedFault, Nemesis, Rest, Step, Trials, around_deadlines,
    configure_damage, gray, overload, panics, schedule,
};
use crate::operator::Operator;
use crate::workload::{ClientProgress, FinalData, Kind, Route, prepare, read_tables};
use agent_core::timing::TimingProfile;
use anyhow::{Context, Result, bail, ensure};
use lab::{Backend, Cluster, DEADLINE, Haproxy, Lab, Mono, wait_until};
use std::path::Path;
use std::time::Duration;
use test_support::Rng;
use tokio::time::{Instant, sleep};

/// High enough for the sessions that timed-out clients leave waiting for standbys.
pub(crate) const MAX_CONNECTIONS: &str = "300";

/// How long the fault injector waits for all nodes to be in sync before it suspends the simulated operator.
const OPERATOR_GRACE: Duration = Duration::from_secs(8);

/// Everything recorded during a run, as input for the checkers.
pub struct RunRecord {
    /// The times at which the clients started and stopped.
    pub run: (Nanos, Nanos),
    /// The time at which the last fault was healed.
    pub healed: Nanos,
    /// The injected faults.
    pub injected: Vec<InjectedFault>,
    /// The faults and features that are unavailable here, with the reason.
    pub skipped: Vec<(String, String)>,
    /// The clients' history.
    pub history: History,
    /// The final data, or `None` if the cluster did not recover.
    pub final_data: Option<FinalData>,
    /// The reason why the cluster did not recover.
    pub recovery_error: Option<String>,
    /// Errors that the clients' histories would not show, such as a panic in an agent.
    pub errors: Vec<String>,
    /// Agents that exited although the nemesis did not stop them.
    pub unexpected_exits: Vec<String>,
    /// The JSON output of `pgctl history`, which has one entry (an epoch) for each time a node was made primary.
    pub epochs: serde_json::Value,
    /// The number of bytes that each failover may lose in async mode.
    pub max_lag_bytes: u64,
    /// The operator's commands, in a run with an operator.
    pub operator: Option<operator::Log>,
    /// The final state of the proxies and of the copies of the data outside the cluster, if there was an operator and
    /// the cluster recovered.
    pub inspection: Option<Inspection>,
    /// The tests of the promises of `pgctl status`, in a run with damage.
    pub trials: Option<Trials>,
}

/// Performs a run, checks it and writes the summary. Saves logs and histories if there is a violation.
///
/// # Errors
///
/// Fails if the run could not be performed, for example because the cluster does not start. A violation is not an
/// error.
pub async fn run(options: &Options) -> Result<Summary> {
    let (wall_start, pressure) = (Instant::now(), lab::CpuPressure::start());
    let seed = options
        .seed
        .unwrap_or_else(|| Rng::new(Mono::now().nanos()).below(1_000_000));
    log_progress(&format!(
        "seed {seed}; repeat with: {}",
        options.repeat_command(seed)
    ));
    let (workload_kinds, mut skipped) = (options.kinds()?, Vec::new());
    let operator_actions = options.actions()?;
    // The time that the cluster gets to accept writes again after a fault.
    let recovery_budget = Duration::from_secs(options.budget);
    // Start the cluster, the proxies and, with an operator, the systems around the cluster.
    let (mut nemesis, faults, pooler_endpoint) = set_up(options, &mut skipped).await?;
    let mut trials = None;
    if faults.iter().any(|fault| fault.is_damage()) {
        trials = Some(Trials::prepare(&nemesis, recovery_budget).await?);
    }
    let (mut routes, haproxy) = routes(&nemesis.cluster, &mut skipped).await?;
    let mut environment = None;
    if let Some(pooler_endpoint) = pooler_endpoint {
        let proxy = haproxy
            .as_ref()
            .with_context(|| format!("--operator requires HAProxy: {skipped:?}"))?;
        let started = Environment::start(&nemesis.cluster, pooler_endpoint, proxy.read_write).await?;
        routes.push(Route::Pooler(started.pooler.address));
        environment = Some(started);
    }
    // Start the clients and the operator.
    let mut rng = Rng::new(seed);
    let schedule_rng = rng.fork();
    let run_started_at = Mono::now().nanos();
    let clients = Clients::start(
        &workload_kinds,
        &routes,
        options.time,
        Duration::from_millis(options.pace),
        rng,
    );
    wait_for_first_writes(&clients).await?;
    let mut operator = None;
    if let (Some(environment), Some(operator_actions)) = (&environment, operator_actions) {
        let setup = environment.operator_setup(
            &nemesis.cluster,
            operator_actions,
            (recovery_budget, run_started_at),
            &mut skipped,
        )?;
        // A separate generator keeps a seed's fault schedule the same with and without an operator.
        operator = Some(Operator::start(setup, Rng::new(!seed)));
    }
    // Run a scenario or the fault schedule. Overload is recorded as one fault on all nodes.
    let (injected, overload_observations) = if options.overload() {
        let at = Mono::now().nanos();
        let observations =
            Box::pin(overload::run(&nemesis.cluster, Duration::from_secs(options.time))).await?;
        let injected = InjectedFault {
            step: 1,
            fault: overload::NAME,
            target: "all nodes".to_owned(),
            at,
            undone: Mono::now().nanos(),
            note: None,
        };
        (vec![injected], Some(observations))
    } else if options.scenario() == Some(gray::NAME) {
        let proxy = haproxy
            .as_ref()
            .with_context(|| format!("{} requires HAProxy: {skipped:?}", gray::NAME))?;
        let run = gray::run(&mut nemesis, proxy.read_write, recovery_budget);
        let injected = Box::pin(run).await?;
        report::log_faults(run_started_at, &injected);
        (injected, None)
    } else if options.scenario().is_some() {
        let run = standing::keep_faults(
            options,
            &mut nemesis,
            &clients.progress,
            schedule_rng,
            run_started_at,
        );
        (Box::pin(run).await?, None)
    } else {
        // If requested, time the faults around the deadlines of the cluster's timing profile, such as the expiry of
        // the lease. Otherwise `deadline_profile` is `None`, and the steps stay as they were drawn.
        let mut profiles = TimingProfile::ALL.into_iter();
        let deadline_profile =
            profiles.find(|profile| options.around_deadlines && profile.name() == options.profile);
        let steps = schedule(schedule_rng, faults).map(move |step| match deadline_profile {
            Some(profile) => around_deadlines(step, &profile.timing()),
            None => step,
        });
        (
            inject_faults(
                options,
                &mut nemesis,
                &clients.progress,
                operator.as_ref(),
                trials.as_mut(),
                steps,
                run_started_at,
            )
            .await?,
            None,
        )
    };
    // Let the operator finish and the cluster recover, then stop the clients.
    let mut operator_log = None;
    if let Some(operator) = operator {
        operator.stop();
        nemesis.wait_while(|| !operator.is_finished()).await?;
        operator_log = Some(operator.log().await?);
    }
    let healed = Mono::now().nanos();
    if !nemesis.wait_for_write(&clients.progress, recovery_budget).await? {
        nemesis.errors.push(format!(
            "no write was acknowledged within {recovery_budget:?} after the last fault"
        ));
    }
    let recovered = nemesis.wait_in_sync(2 * recovery_budget).await;
    // Let the clients run briefly against the recovered cluster.
    sleep(Duration::from_secs(2)).await;
    let history = clients.stop().await?;
    let run_ended_at = Mono::now().nanos();
    // Collect the final data and the errors that clients cannot see.
    let mut inspection = None;
    if let (Some(environment), Ok(primary)) = (&environment, &recovered) {
        inspection = Some(
            Box::pin(environment.inspect(&nemesis.cluster, primary, &history.set, recovery_budget)).await,
        );
    }
    let (final_data, recovery_error) = match recovered {
        Ok(primary) => (read_final_data(&mut nemesis, &primary).await, None),
        Err(why) => (None, Some(format!("{why:#}"))),
    };
    nemesis.errors.extend(panics(&nemesis.cluster));
    nemesis.errors.append(&mut nemesis.crashes);
    if let Some(Environment { standby_cluster, .. }) = &environment {
        nemesis.errors.extend(panics(standby_cluster));
        let exited = standby_cluster
            .nodes()
            .iter()
            .filter(|node| node.agent_pid().is_none());
        let exited = exited.map(|node| format!("the standby cluster's agent exited: {}", node.log_tail(3)));
        nemesis.errors.extend(exited);
    }
    let record = RunRecord {
        run: (run_started_at, run_ended_at),
        healed,
        injected,
        skipped,
        history,
        final_data,
        recovery_error,
        errors: std::mem::take(&mut nemesis.errors),
        unexpected_exits: std::mem::take(&mut nemesis.unexpected_exits),
        epochs: pgctl_json(&nemesis.cluster, &["history", "-o", "json"]).await,
        max_lag_bytes: max_lag_bytes(&nemesis.cluster).await,
        operator: operator_log,
        inspection,
        trials,
    };
    // Run the checkers and write the results.
    let mut findings = verdict::run_checkers(options, &workload_kinds, &record);
    for finding in &findings {
        // These checkers judge availability, which a busy machine can affect. All others judge safety.
        let availability_checkers = ["recovery", "the run itself", "operator", "proxies"];
        if finding.outcome == Outcome::Violated && !availability_checkers.contains(&finding.checker) {
            // A safety violation is a real bug, so the test must not be retried until it passes.
            lab::forbid_retry(format!("{finding:?}"));
        }
    }
    findings.extend(
        overload_observations
            .map(|observations| crate::checker::overload::check(&observations, &record.epochs)),
    );
    let mut summary = summary::build(options, seed, &record, findings, wall_start.elapsed());
    summary.cpu_pressure_percent = pressure.percent();
    // Save logs and histories if a checked property did not hold, or if the user asked to keep them.
    if !summary.held || options.keep {
        let artifact_dir = artifacts::save(
            options,
            seed,
            &nemesis.cluster,
            environment.as_ref(),
            &record,
            &summary,
        )
        .await?;
        summary.evidence = Some(artifact_dir.display().to_string());
    }
    summary.write(&options.out)?;
    // Draw the timeline next to the summary, and also among the saved artifacts (`evidence`), if any.
    let acked: Vec<Nanos> = record.history.acks.iter().map(|ack| ack.acked).collect();
    timeline_svg::write(&options.out, &summary, record.run, &acked)?;
    if let Some(artifact_dir) = &summary.evidence {
        timeline_svg::write(Path::new(artifact_dir), &summary, record.run, &acked)?;
    }
    Ok(summary)
}

/// Starts a cluster with the clients' tables. Returns the nemesis that owns it, the selected faults that it supports,
/// and the pooler's endpoint if there is an operator. Unsupported faults are added to `skipped`.
async fn set_up(
    options: &Options,
    skipped: &mut Vec<(String, String)>,
) -> Result<(Nemesis, Vec<Fault>, Option<PoolerEndpoint>)> {
    let (data_nodes, witnesses) = options.node_counts()?;
    let faults = options.faults()?;
    // Give each node its own network if possible. Otherwise the nodes share the loopback interface.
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
    // For a cluster of mixed versions, every second node runs the older agent.
    if let Some(dir) = &options.older_agents {
        let dir = dir
            .canonicalize()
            .with_context(|| format!("could not find {}", dir.display()))?;
        for name in cluster.names().iter().step_by(2) {
            cluster.node_mut(name).pgctl_bin_dir = Some(dir.clone());
        }
    }
    let pooler_endpoint = with_operator
        .then(|| environment::configure_pooler(&mut cluster))
        .transpose()?;
    // The disk images are in memory, and overload needs a real disk.
    let disks = if options.overload() {
        Disks::default()
    } else {
        disks(&mut cluster, skipped)
    };
    if disks.is_enabled() && faults.iter().any(|fault| fault.is_damage()) {
        configure_damage(&mut cluster)?;
    }
    let clocks = Clocks::prepare(&mut cluster).unwrap_or_else(|why| {
        skipped.push(("shifted clocks".to_owned(), format!("{why:#}")));
        Clocks::default()
    });
    // Sabotage breaks the agents on purpose, to show that the checkers notice.
    if let Some(rules) = &options.sabotage {
        disable_safety_rules(&mut cluster, rules);
    }
    let primary = Nemesis::start_and_wait_in_sync(&mut cluster).await?;
    if !options.overload() {
        // Disable the minimum pause between failovers, because faults follow each other quickly here.
        cluster
            .pgctl_ok(&["config", "set", "failover_pause_ms=0"])
            .await?;
    }
    // Keep only the faults that this machine and this cluster support.
    let capabilities = Capabilities::detect(&cluster, &disks, clocks.is_enabled(), &options.mode);
    let supported_faults =
        faults
            .into_iter()
            .filter(|fault| match fault.missing_requirement(&capabilities) {
                Some(what) => {
                    skipped.push((fault.name().to_owned(), format!("needs {what}")));
                    false
                }
                None => true,
            });
    let supported_faults: Vec<Fault> = supported_faults.collect();
    ensure!(
        options.scenario().is_some() || !supported_faults.is_empty(),
        "none of the selected faults can be injected: {skipped:?}"
    );
    // Create the workloads' tables.
    let primary = cluster.node(&primary).pg_address()?;
    prepare(primary, clients::keys(options.time), options.local_commits).await?;
    let nemesis = Nemesis::new(cluster, capabilities, disks, clocks, &options.profile);
    Ok((nemesis, supported_faults, pooler_endpoint))
}

/// Runs the schedule until the time is up, then heals all faults. After each step, writes must resume within the
/// budget, and the cluster rests as the step specifies.
async fn inject_faults(
    options: &Options,
    nemesis: &mut Nemesis,
    progress: &ClientProgress,
    operator: Option<&Operator>,
    mut trials: Option<&mut Trials>,
    steps: impl Iterator<Item = Step>,
    run_started_at: Nanos,
) -> Result<Vec<InjectedFault>> {
    let mut injected = Vec::new();
    let budget = Duration::from_secs(options.budget);
    let end = Instant::now() + Duration::from_secs(options.time);
    for (number, step) in (1..).zip(steps) {
        // Inject nothing while an operator command has exceeded its time budget, so that it can finish.
        nemesis
            .wait_while(|| operator.is_some_and(Operator::is_overdue))
            .await?;
        if Instant::now() >= end {
            break;
        }
        let result = match (trials.as_deref_mut(), step.faults.as_slice()) {
            (Some(trials), [planned]) if planned.fault.is_damage() => {
                Box::pin(trials.run(nemesis, number, planned))
                    .await
                    .map(|fault| vec![fault])
            }
            _ => nemesis.run_step(number, &step).await,
        };
        let step_faults = match result {
            Ok(step_faults) => step_faults,
            // Still check the history recorded so far.
            Err(why) => {
                nemesis.errors.push(format!("step {number}: {why:#}"));
                break;
            }
        };
        report::log_faults(run_started_at, &step_faults);
        injected.extend(step_faults);
        if !nemesis.wait_for_write(progress, budget).await? {
            nemesis.errors.push(format!(
                "no write was acknowledged within {budget:?} after step {number}"
            ));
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
    nemesis.heal().await?;
    Ok(injected)
}

/// Reads the final data and checks that the standbys match. Records an error and returns `None` if the data cannot be
/// read.
async fn read_final_data(nemesis: &mut Nemesis, primary: &str) -> Option<FinalData> {
    let result = async {
        let final_data = read_tables(nemesis.cluster.node(primary).pg_address()?).await?;
        Ok::<_, anyhow::Error>((final_data, check_standbys_match(&nemesis.cluster, primary).await))
    };
    match result.await {
        Ok((final_data, standbys_match)) => {
            let error = standbys_match.err().map(|why| format!("{why:#}"));
            nemesis.errors.extend(error);
            Some(final_data)
        }
        Err(why) => {
            let error = format!("could not read the final data: {why:#}");
            nemesis.errors.push(error);
            None
        }
    }
}

/// Gives each node its own disk if possible. Otherwise adds the reason to `skipped`.
fn disks(cluster: &mut Cluster, skipped: &mut Vec<(String, String)>) -> Disks {
    let why = if std::env::var_os(crate::PRIVATE_MOUNTS_ENV).is_none() {
        "this program has no private mount namespace".to_owned()
    } else {
        match Disks::mount(cluster) {
            Ok(disks) => return disks,
            Err(why) => format!("{why:#}"),
        }
    };
    skipped.push(("disks of their own".to_owned(), why));
    Disks::default()
}

/// Returns the ways in which clients reach a server: two with a multi-host connection string, one through HAProxy, and
/// one directly to each server. Also returns the HAProxy that it starts, if that is possible.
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

/// Waits until each workload has at least 10 acknowledged calls, so that no fault starts before there is traffic.
async fn wait_for_first_writes(clients: &Clients) -> Result<()> {
    wait_until("every workload has acknowledged writes", DEADLINE, || async {
        for (kind, progress) in &clients.progress_by_workload {
            if progress.acked() < 10 {
                bail!(
                    "workload {} has only {} acknowledged calls",
                    Kind::name(*kind),
                    progress.acked()
                );
            }
        }
        Ok(())
    })
    .await
}

/// Checks that every standby eventually has the primary's rows.
async fn check_standbys_match(cluster: &Cluster, primary: &str) -> Result<()> {
    let checksum_query =
        "SELECT count(*), coalesce(sum(hashtextextended(client || '/' || seq, 0)), 0) FROM jepsen_set";
    let expected = cluster.node(primary).sql(checksum_query).await?;
    for node in cluster.data_nodes() {
        wait_until(
            &format!("{} has the same data as {primary}", node.name()),
            DEADLINE,
            || async {
                let found = node.sql(checksum_query).await?;
                ensure!(found == expected, "{found:?} instead of {expected:?}");
                Ok(())
            },
        )
        .await?;
    }
    Ok(())
}

/// Returns the JSON output of a `pgctl` command, or null if the command fails.
async fn pgctl_json(cluster: &Cluster, args: &[&str]) -> serde_json::Value {
    let text = cluster.pgctl_ok(args).await.unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

/// Returns the cluster's `max_lag_bytes` setting, or 0 if it cannot be read.
async fn max_lag_bytes(cluster: &Cluster) -> u64 {
    let config = pgctl_json(cluster, &["config", "show", "-o", "json"]).await;
    let all = config["settings"].as_array().cloned().unwrap_or_default();
    let setting = all.iter().find(|setting| setting["key"] == "max_lag_bytes");
    setting
        .and_then(|setting| setting["value"].as_str()?.parse().ok())
        .unwrap_or(0)
}

fn log_progress(text: &str) {
    eprintln!("jepsen: {text}");
}

/// Creates a directory and its parents.
fn make_dir(dir: &std::path::Path) -> Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("could not create {}", dir.display()))
}

/// Disables the given safety rules in every agent. Also disables the kernel lease (a packet filter that blocks an
/// expired primary), which would mask the effect.
fn disable_safety_rules(cluster: &mut Cluster, rules: &str) {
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

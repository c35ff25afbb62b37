//! The health probes of the PostgreSQL server. They run on three threads:
//!
//! * `probe-kept` queries the server's activity on a persistent session, and then checks that the postmaster can run.
//! * `probe-fresh` opens a new session.
//! * `probe-commit` commits a transaction.

use super::{Shared, lock, now};
use agent_core::stopwatch::Stopwatch;
use agent_postgres::{CommitProbe, Instance, LoginProbe, NO_TIMEOUT, ProbeOutcome, SessionProbe};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Only the query on the open session has a timeout. An abandoned login or commit would leave its backend behind.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// A server is idle if it was not seen to serve an application for this long.
const IDLE_AFTER: Duration = Duration::from_millis(1_500);
/// A commit is stuck if it has waited for a synchronous standby for this long.
const STUCK_COMMIT_AFTER: Duration = Duration::from_secs(5);

/// Starts the three threads.
pub(super) fn start(shared: &Arc<Shared>, instance: &Instance) -> std::io::Result<()> {
    let server = instance.clone();
    spawn_probe_thread("probe-kept", shared, async move |shared: &Shared| {
        let mut probe = SessionProbe::default();
        while !shared.stopped() {
            probe_persistent_session(shared, &server, &mut probe).await;
            timed(&shared.postmaster, async {
                server.health_probes().probe_postmaster()
            })
            .await;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    })?;
    let server = instance.clone();
    spawn_probe_thread("probe-fresh", shared, async move |shared: &Shared| {
        let mut probe = LoginProbe::default();
        while !shared.stopped() {
            let is_idle = lock(&shared.client_served).is_none_or(|at| at.elapsed() >= IDLE_AFTER);
            timed(&shared.new_session, probe.probe(&server, is_idle)).await;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    })?;
    let server = instance.clone();
    spawn_probe_thread("probe-commit", shared, async move |shared: &Shared| {
        let mut probe = CommitProbe::default();
        while !shared.stopped() {
            timed(&shared.commit, probe.probe(&server, NO_TIMEOUT)).await;
            *lock(&shared.stopped_for_wraparound) = probe.stopped_for_wraparound;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    })
}

/// Queries the server's activity once, and stores the results in `shared`.
async fn probe_persistent_session(shared: &Shared, server: &Instance, probe: &mut SessionProbe) {
    // The commit rate is measured over a sliding period. The query counts the commits since the sample at its start.
    let baseline = lock(&shared.commits).period_start(now());
    timed(
        &shared.persistent_session,
        probe.probe(server, baseline, QUERY_TIMEOUT),
    )
    .await;
    record_load(shared, probe);
    if let Some((sample, commits_since_baseline)) = probe.progress {
        lock(&shared.commits).record(now(), sample, baseline, commits_since_baseline);
    }
    record_client_activity(shared, probe);
}

/// Records what loads the server: a backup, CPU usage and connections.
fn record_load(shared: &Shared, probe: &SessionProbe) {
    if probe.sends_backup {
        *lock(&shared.backup_seen) = Some(Instant::now());
    }
    // A starved server often misses the timeout, so its last answer stays valid.
    if probe.progress.is_some() {
        *lock(&shared.is_cpu_bound) = probe.is_cpu_bound;
    }
    *lock(&shared.connections) = probe.connections;
}

/// Records whether a commit is stuck, and when an application was last served.
fn record_client_activity(shared: &Shared, probe: &SessionProbe) {
    let waited = probe.waiting_commit.as_ref().map(|(_, since)| since.elapsed());
    *lock(&shared.commit_is_stuck) = waited.is_some_and(|waited| waited >= STUCK_COMMIT_AFTER);
    if probe.serves_clients {
        *lock(&shared.client_served) = Some(Instant::now());
    }
}

/// Spawns a thread with its own runtime, so that the probes cannot block each other.
fn spawn_probe_thread<W>(name: &str, shared: &Arc<Shared>, work: W) -> std::io::Result<()>
where
    W: AsyncFnOnce(&Shared) + Send + 'static,
{
    let shared = shared.clone();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        agent_ports::hardening::raise_thread_priority();
        runtime.block_on(work(&shared));
    })?;
    Ok(())
}

/// Runs one probe, and records its start and its outcome in `stopwatch`.
async fn timed(stopwatch: &Mutex<Stopwatch>, probe_future: impl Future<Output = ProbeOutcome>) {
    lock(stopwatch).start(now());
    let outcome = probe_future.await;
    let mut stopwatch = lock(stopwatch);
    match outcome {
        ProbeOutcome::Answered | ProbeOutcome::NotApplicable => _ = stopwatch.succeeded(now()),
        ProbeOutcome::NoResponse(why) => stopwatch.failed(why),
    }
}

//! The server probes: a query on a persistent session, a new login and a commit.

use super::stopwatch::Stopwatch;
use super::{Shared, lock};
use agent_postgres::{Beat, CommitPulse, Instance, KeptPulse, NO_TIMEOUT};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const EVERY: Duration = Duration::from_secs(1);
/// Only the query on the open session has a timeout. An abandoned login or commit would leave its backend behind.
const DEADLINE: Duration = Duration::from_secs(1);

/// Starts the three threads.
pub(super) fn start(shared: &Arc<Shared>, instance: &Instance) -> std::io::Result<()> {
    let server = instance.clone();
    thread("probe-kept", shared, async move |shared: &Shared| {
        let mut pulse = KeptPulse::default();
        while !shared.stopped() {
            timed(&shared.kept, pulse.beat(&server, DEADLINE)).await;
            *lock(&shared.connections) = pulse.connections;
            *lock(&shared.clients_wait_for_wal) = pulse.clients_wait_for_wal;
            if pulse.serves_clients {
                *lock(&shared.client_served) = Some(Instant::now());
            }
            timed(&shared.postmaster, async { server.postmaster_beat() }).await;
            tokio::time::sleep(EVERY).await;
        }
    })?;
    let server = instance.clone();
    thread("probe-fresh", shared, async move |shared: &Shared| {
        while !shared.stopped() {
            timed(&shared.fresh, server.fresh_beat(NO_TIMEOUT)).await;
            tokio::time::sleep(EVERY).await;
        }
    })?;
    let server = instance.clone();
    thread("probe-commit", shared, async move |shared: &Shared| {
        let mut pulse = CommitPulse::default();
        while !shared.stopped() {
            timed(&shared.commit, pulse.beat(&server, NO_TIMEOUT)).await;
            tokio::time::sleep(EVERY).await;
        }
    })
}

/// Spawns a thread with its own runtime, so that the probes cannot block each other.
fn thread<W>(name: &str, shared: &Arc<Shared>, work: W) -> std::io::Result<()>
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

async fn timed(stopwatch: &Mutex<Stopwatch>, question: impl Future<Output = Beat>) {
    lock(stopwatch).asks();
    let beat = question.await;
    let mut stopwatch = lock(stopwatch);
    match beat {
        Beat::Answered | Beat::Nothing => stopwatch.answered(),
        Beat::Silent(why) => stopwatch.silent(why),
    }
}

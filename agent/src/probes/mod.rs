//! Health probes of the running server and its disks. Probes run on separate threads, so that a hung one blocks neither
//! the others nor the agent.
//!
//! * `server`: probes with a persistent session, a new session and a commit.
//! * `disk`, `volume`: a synchronous write, and the free space.
//! * `ballast`: the reserved file that is deleted when a volume is full.
//! * `incidents`: recent server crashes.
//!
//! Invariants:
//! * [`Probes::results`] never accesses a disk or the server, and never waits for a thread that does.
//! * This module makes no decisions.

mod ballast;
mod disk;
mod incidents;
mod server;
mod volume;

use agent_core::probe_results::{CRASH_WINDOW_MS, Connections, Disk, ProbeResults};
use agent_core::service::CommitHistory;
use agent_core::stopwatch::Stopwatch;
use agent_core::time::MonoTime;
use agent_postgres::Instance;
use incidents::Incidents;
use pg_formats::Position;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// An upper bound on the WAL that the commit probe alone writes between two samples.
const PROBE_WAL_BYTES: u64 = 1_024;

/// How long a base backup counts after its end, because the other voters remember the delays that it caused.
const BACKUP_AFTERMATH: Duration = Duration::from_secs(15);

/// The free and total space of a volume, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DiskSpace {
    free: u64,
    total: u64,
}

/// The probes of one server. When the last clone is dropped, each thread exits after its current probe.
#[derive(Clone)]
pub struct Probes {
    running: Arc<Running>,
}

struct Running {
    shared: Arc<Shared>,
    instance: Instance,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
    }
}

/// State that the probe threads write and [`Probes::results`] reads. No lock is held while blocking.
#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    /// Each `Stopwatch` measures for how long one probe has had no successful response.
    persistent_session: Mutex<Stopwatch>,
    new_session: Mutex<Stopwatch>,
    commit: Mutex<Stopwatch>,
    connections: Mutex<Option<Connections>>,
    data: DiskProbeState,
    wal: DiskProbeState,
    /// The configured size of each volume's ballast file, in bytes.
    ballast: AtomicU64,
    crashes: Mutex<Incidents>,
    postmaster: Mutex<Stopwatch>,
    commits: Mutex<CommitHistory>,
    /// When a base backup was last seen.
    backup_seen: Mutex<Option<Instant>>,
    is_cpu_bound: Mutex<bool>,
    stopped_for_wraparound: Mutex<bool>,
    commit_is_stuck: Mutex<bool>,
    /// When there was last evidence that the server serves clients.
    client_served: Mutex<Option<Instant>>,
    /// The furthest known WAL position, and when it was first seen.
    wal_end: Mutex<Option<(Position, Instant)>>,
}

/// The state of one disk probe.
#[derive(Default)]
struct DiskProbeState {
    stopwatch: Mutex<Stopwatch>,
    /// The latest result. `None` if the directory is missing or shares the other probe's volume.
    last_result: Mutex<Option<Disk>>,
}

impl Probes {
    /// Starts the probe threads.
    pub fn start(instance: &Instance, ballast_bytes: u64) -> std::io::Result<Probes> {
        let shared = Arc::new(Shared {
            crashes: Mutex::new(Incidents::with_window(Duration::from_millis(CRASH_WINDOW_MS))),
            // Set before the first probe, which would otherwise delete the existing ballast file.
            ballast: AtomicU64::new(ballast_bytes),
            ..Shared::default()
        });
        let probes = Probes {
            running: Arc::new(Running {
                shared: shared.clone(),
                instance: instance.clone(),
            }),
        };
        server::start(&shared, instance)?;
        disk::start(&shared, instance)?;
        Ok(probes)
    }

    /// Returns the current probe results.
    ///
    /// Call this several times a second. The time without a response is accumulated from one call to the next, so that
    /// a pause of the agent is not attributed to the server.
    #[must_use]
    pub fn results(&self) -> ProbeResults {
        let shared = &self.running.shared;
        let now = now();
        let disks = [&shared.data, &shared.wal].into_iter().filter_map(|disk_state| {
            let write_probe = lock(&disk_state.stopwatch).tick(now);
            let last_result = lock(&disk_state.last_result).clone();
            last_result.map(|disk| Disk { write_probe, ..disk })
        });
        let disks = disks.collect();
        let total = self.running.instance.health_probes().crashes();
        let mut crashes = lock(&shared.crashes);
        crashes.count_up_to(total, Instant::now());
        let (recent_crashes, last) = crashes.recent(Instant::now());
        drop(crashes);
        let ms_since = |at: Instant| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        ProbeResults {
            // `kept` and `fresh` are the released field names for the persistent and the new session.
            kept: lock(&shared.persistent_session).tick(now),
            fresh: lock(&shared.new_session).tick(now),
            commit: lock(&shared.commit).tick(now),
            connections: *lock(&shared.connections),
            disks,
            crashes: recent_crashes,
            crashed_ms_ago: last.map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)),
            hangs: 0,
            clients_wait_for_wal: false,
            is_cpu_bound: *lock(&shared.is_cpu_bound),
            sends_backup: lock(&shared.backup_seen).is_some_and(|at| at.elapsed() < BACKUP_AFTERMATH),
            steady_commits_per_s: lock(&shared.commits).steady_rate(now),
            stopped_for_wraparound: *lock(&shared.stopped_for_wraparound),
            commit_is_stuck: *lock(&shared.commit_is_stuck),
            postmaster: lock(&shared.postmaster).tick(now),
            client_served_ms_ago: lock(&shared.client_served).map(ms_since),
            wal_advanced_ms_ago: lock(&shared.wal_end).map(|(_, at)| ms_since(at)),
        }
    }

    /// Sets the size of each volume's ballast file.
    pub fn set_ballast(&self, bytes: u64) {
        self.running.shared.ballast.store(bytes, Ordering::SeqCst);
    }

    /// Records a WAL position of this server or of a standby. More new WAL than the commit probe writes is evidence
    /// that the server serves clients.
    pub fn record_wal_position(&self, position: Position) {
        let mut end = lock(&self.running.shared.wal_end);
        let previous = end.map(|(previous, _)| previous);
        let has_client_wal =
            previous.is_some_and(|previous| position.lsn.bytes_since(previous.lsn) > PROBE_WAL_BYTES);
        if has_client_wal {
            *lock(&self.running.shared.client_served) = Some(Instant::now());
        }
        let has_advanced = previous
            .is_none_or(|previous| previous.timeline != position.timeline || previous.lsn < position.lsn);
        if has_advanced {
            *end = Some((position, Instant::now()));
        }
    }
}

impl Shared {
    /// Returns whether the probe threads must exit.
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }
}

/// Returns the time for the probes' stopwatches.
fn now() -> MonoTime {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    MonoTime(u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX))
}

/// Locks `mutex`, ignoring poisoning. A panic cannot leave these values inconsistent, because each is replaced in one
/// step.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! Keeps the agent running on an overloaded host. Each measure needs a privilege. Without it, the agent runs with less
//! protection and logs that once.

/// Exempts the agent from the OOM killer and locks its memory, because it must always be able to kill a primary whose
/// lease has expired.
pub fn protect_process() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "-1000") {
        tracing::info!(%error, "agent is not protected from the out-of-memory killer; run it as root or with its systemd unit");
    }
    // Lock only pages that are touched: thread stacks are large and mostly unused.
    let flags = libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT;
    let flags = nix::sys::mman::MlockAllFlags::from_bits_retain(flags);
    if let Err(error) = nix::sys::mman::mlockall(flags) {
        tracing::info!(%error, "could not lock the agent's memory, which may be paged out; raise the locked memory limit");
    }
}

/// Makes the allocator return large blocks to the system when they are freed. By default glibc keeps them in per-thread
/// heaps, and the archive's WAL segments pass through many threads.
#[allow(unsafe_code)]
pub fn release_large_allocations() {
    /// One sixteenth of a WAL segment. Smaller blocks are not worth the system calls.
    #[cfg(target_env = "gnu")]
    const MMAP_THRESHOLD: libc::c_int = 1 << 20;
    // Each arena keeps its peak size, because Linux does not release locked pages, and each new thread may get another.
    #[cfg(target_env = "gnu")]
    const ARENAS: libc::c_int = 2;
    // SAFETY: the calls only set allocator parameters, which is safe whatever other threads do.
    #[cfg(target_env = "gnu")]
    if unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD) & libc::mallopt(libc::M_ARENA_MAX, ARENAS)
    } == 0
    {
        tracing::info!(
            "could not configure the memory allocator; the agent may use more memory than necessary"
        );
    }
}

/// Returns the size of the live allocations, if the allocator tells it.
#[allow(unsafe_code)]
#[must_use]
pub fn heap_bytes() -> Option<u64> {
    #[cfg(target_env = "gnu")]
    {
        // SAFETY: the call takes nothing, and returns a plain struct. `mallinfo2` would need glibc 2.33.
        let info = unsafe { libc::mallinfo() };
        Some(u64::try_from(info.uordblks).ok()? + u64::try_from(info.hblkhd).ok()?)
    }
    #[cfg(not(target_env = "gnu"))]
    None
}

/// Gives this thread real-time priority, so that it preempts ordinary threads. Intended for threads that do little work
/// but have deadlines.
///
/// Every lock that such a thread takes must come from `std::sync`. A contended `parking_lot` lock may allocate, and uses
/// a global table of waiters, in which the thread could wait for an unrelated thread of the lowest priority.
pub fn set_realtime_priority() {
    if let Err(error) = set_scheduler(libc::SCHED_FIFO, 1) {
        tracing::info!(%error, "could not set real-time priority for a lease thread");
        // Containers often forbid real-time priority. The lease must still not rank below Raft and the probes.
        raise_thread_priority();
    }
}

/// Gives this thread a larger share of a saturated processor, so that Raft and the health checks stay on time. Threads
/// and processes that it starts, PostgreSQL included, get the normal priority. Only the first call has an effect.
#[allow(unsafe_code)]
pub fn raise_thread_priority() {
    const NICE: libc::c_int = -15;
    thread_local! {
        static RAISED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    }
    if !RAISED.replace(true) && set_scheduler(libc::SCHED_OTHER, 0).is_ok() {
        // SAFETY: the call takes only integers. On Linux, 0 means the calling thread.
        if unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) } != 0 {
            tracing::debug!("could not raise the thread's priority");
        }
    }
}

/// Gives this thread a small share of a saturated processor or disk: nice level 10, and the lowest best-effort I/O
/// priority. The idle classes could stall it indefinitely, also while it holds a lock that other threads need.
#[allow(unsafe_code)]
pub fn lower_thread_priority() {
    const NICE: libc::c_int = 10;
    const IOPRIO_WHO_PROCESS: libc::c_int = 1;
    const BEST_EFFORT_LEVEL_7: libc::c_int = (2 << 13) | 7;
    // SAFETY: the calls take only integers. On Linux, 0 means the calling thread.
    let results = unsafe {
        (
            libc::setpriority(libc::PRIO_PROCESS, 0, NICE),
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, BEST_EFFORT_LEVEL_7),
        )
    };
    if results != (0, 0) {
        tracing::debug!("could not lower the thread's priority");
    }
}

/// Keeps a real-time thread at normal priority until dropped. Used for long waits, which must not starve the processes
/// being waited for.
pub struct NormalPriorityGuard {
    was_realtime: bool,
}

/// Lowers this thread to normal priority until the returned guard is dropped.
pub fn use_normal_priority() -> NormalPriorityGuard {
    // SAFETY: the call takes and returns only an integer. 0 means the calling thread.
    #[allow(unsafe_code)]
    let policy = unsafe { libc::sched_getscheduler(0) };
    let was_realtime = policy >= 0 && policy & !libc::SCHED_RESET_ON_FORK == libc::SCHED_FIFO;
    NormalPriorityGuard {
        was_realtime: was_realtime && set_scheduler(libc::SCHED_OTHER, 0).is_ok(),
    }
}

impl Drop for NormalPriorityGuard {
    fn drop(&mut self) {
        if self.was_realtime {
            set_realtime_priority();
        }
    }
}

#[allow(unsafe_code)]
fn set_scheduler(policy: libc::c_int, sched_priority: libc::c_int) -> std::io::Result<()> {
    let priority = libc::sched_param { sched_priority };
    // SAFETY: the call only reads a plain struct on this stack. 0 means the calling thread.
    match unsafe { libc::sched_setscheduler(0, policy | libc::SCHED_RESET_ON_FORK, &raw const priority) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

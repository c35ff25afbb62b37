//! What keeps the agent running when the host is in trouble. Each measure needs a privilege; without it the agent runs
//! all the same, a little less well protected, and says so once.

/// The agent is what ends a server that must not write: the kernel should take anything else first, and never page it
/// out.
pub fn protect_process() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "-1000") {
        tracing::info!(%error, "agent is not protected from the out-of-memory killer; run it as root or with its systemd unit");
    }
    // Only what is really used: the threads' stacks are large, and most of each is never touched.
    let flags = libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT;
    let flags = nix::sys::mman::MlockAllFlags::from_bits_retain(flags);
    if let Err(error) = nix::sys::mman::mlockall(flags) {
        tracing::info!(%error, "could not lock the agent's memory, which may be paged out; raise the locked memory limit");
    }
}

/// Large blocks are asked of the system and given back as they are freed. By default the allocator of glibc keeps them, in
/// a heap for each thread, and the archive's WAL segments pass through many threads.
#[allow(unsafe_code)]
pub fn keep_no_large_blocks() {
    /// A WAL segment has sixteen times as much; what is smaller is not worth the calls.
    #[cfg(target_env = "gnu")]
    const LARGE: libc::c_int = 1 << 20;
    // SAFETY: the call sets a number of the allocator, whatever other threads do.
    #[cfg(target_env = "gnu")]
    if unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE) } == 0 {
        tracing::info!(
            "could not configure the memory allocator; the agent may use more memory than necessary"
        );
    }
}

/// Lets this thread run before any ordinary one as soon as it has something to do. For threads that do little, and must
/// do it in time.
pub fn run_this_thread_first() {
    if let Err(error) = schedule(libc::SCHED_FIFO, 1) {
        tracing::info!(%error, "could not set real-time priority for a lease thread");
        // Containers often refuse it. The lease must still not rank below Raft and the probes.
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
    if !RAISED.replace(true) && schedule(libc::SCHED_OTHER, 0).is_ok() {
        // SAFETY: the call takes only numbers; on Linux, 0 names the calling thread.
        if unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) } != 0 {
            tracing::debug!("could not raise the thread's priority");
        }
    }
}

/// While it lives, a thread that runs first takes turns with all others: for what may take long, and must not keep those from
/// their work that it waits for.
pub struct Turns {
    first: bool,
}

/// Lets this thread take turns, whatever it did before.
pub fn take_turns() -> Turns {
    // SAFETY: the call takes a number and gives one; 0 names the calling thread.
    #[allow(unsafe_code)]
    let policy = unsafe { libc::sched_getscheduler(0) };
    let first = policy >= 0 && policy & !libc::SCHED_RESET_ON_FORK == libc::SCHED_FIFO;
    Turns {
        first: first && schedule(libc::SCHED_OTHER, 0).is_ok(),
    }
}

impl Drop for Turns {
    fn drop(&mut self) {
        if self.first {
            run_this_thread_first();
        }
    }
}

#[allow(unsafe_code)]
fn schedule(policy: libc::c_int, sched_priority: libc::c_int) -> std::io::Result<()> {
    let priority = libc::sched_param { sched_priority };
    // SAFETY: the call reads one plain struct that lives on this stack; 0 names the calling thread.
    match unsafe { libc::sched_setscheduler(0, policy | libc::SCHED_RESET_ON_FORK, &raw const priority) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

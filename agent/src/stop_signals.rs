//! Keeps SIGTERM and SIGINT from being lost while the agent executes itself again.
//!
//! Tokio's handlers outlive its runtime, and would then discard these signals. A container's shutdown signal needs no
//! such care, because its supervisor repeats it.

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

static HAS_ARRIVED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
static EXITS_AT_ONCE: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Starts to record the signals. Call this once something listens for them, since it ends their default action.
pub(crate) fn record() -> std::io::Result<()> {
    for signal in [SIGTERM, SIGINT] {
        flag::register(signal, HAS_ARRIVED.clone())?;
        flag::register_conditional_shutdown(signal, 0, EXITS_AT_ONCE.clone())?;
    }
    Ok(())
}

/// Returns whether a signal has asked the agent to stop.
#[must_use]
pub fn has_arrived() -> bool {
    HAS_ARRIVED.load(Ordering::SeqCst)
}

/// Makes any later signal end the process. Check [`has_arrived`] afterward, so that none falls in between.
pub fn exit_on_next() {
    EXITS_AT_ONCE.store(true, Ordering::SeqCst);
}

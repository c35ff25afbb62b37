//! Delays termination by SIGINT, SIGTERM or SIGHUP until a cleanup has run, because a signal skips all destructors.
//!
//! The cleanup runs on its own thread, because the caller may be blocked on a child process. The process then ends by
//! the same signal, as it would without the guard.

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of the signal that has arrived, or 0.
static RECEIVED: AtomicI32 = AtomicI32::new(0);

/// Holds back the signals. One that is still pending terminates the process on drop. Guards must not overlap.
pub struct SignalGuard {
    caught: Vec<Signal>,
    /// The thread ends when the sender is dropped.
    watcher: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl SignalGuard {
    pub fn install() -> SignalGuard {
        let mut caught = Vec::new();
        for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
            // An ignored signal stays ignored, as `nohup` requires.
            if matches!(set_handler(signal, SigHandler::SigIgn), Some(SigHandler::SigDfl)) {
                set_handler(signal, SigHandler::Handler(record));
                caught.push(signal);
            }
        }
        SignalGuard {
            caught,
            watcher: None,
        }
    }

    /// From now on, a pending or new signal runs `clean_up`, and then terminates the process.
    pub fn on_signal(&mut self, clean_up: impl FnOnce() + Send + 'static) {
        let (stop, stopped) = mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if RECEIVED.load(Ordering::SeqCst) != 0 {
                    clean_up();
                    raise_received();
                    break;
                }
            }
        });
        self.watcher = Some((stop, thread));
    }
}

impl Drop for SignalGuard {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.watcher.take() {
            drop(stop);
            let _ = thread.join();
        }
        for signal in &self.caught {
            set_handler(*signal, SigHandler::SigDfl);
        }
        raise_received();
    }
}

extern "C" fn record(signal: std::ffi::c_int) {
    RECEIVED.store(signal, Ordering::SeqCst);
}

/// Terminates the process by the signal that has arrived, if any.
fn raise_received() {
    if let Ok(signal) = Signal::try_from(RECEIVED.load(Ordering::SeqCst)) {
        set_handler(signal, SigHandler::SigDfl);
        let _ = raise(signal);
    }
}

/// Returns the previous handler.
#[allow(unsafe_code, reason = "tokio cannot restore the default action of a signal")]
fn set_handler(signal: Signal, handler: SigHandler) -> Option<SigHandler> {
    let action = SigAction::new(handler, SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the only handler function is `record`, which stores an atomic. The previous handler is never called.
    let previous = unsafe { sigaction(signal, &action) };
    previous.ok().map(|action| action.handler())
}

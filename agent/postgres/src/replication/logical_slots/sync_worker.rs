//! Signals PostgreSQL's slot synchronization worker, and replaces one that has missed a reload.
//!
//! The worker exits when it notices a change of its settings. But while `synchronized_standby_slots` is set, it also
//! reloads when it advances a slot, and then does not compare them. It would continue with its former upstream, or
//! although it was turned off.

use super::SlotSettings;
use super::plan::Method;
use crate::processes::proc_table::{Process, ticks_since_boot};
use crate::{LogicalSlots, ServerConf};
use agent_core::view::Upstream;
use nix::sys::signal::Signal;
use std::time::Duration;

/// How long the worker may take to exit by itself. Its successor then starts at once, and otherwise within 10 s.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// What the worker's settings are derived from.
#[derive(PartialEq, Eq)]
pub(super) struct WorkerInputs {
    upstream: Option<Upstream>,
    slot: Option<String>,
    settings: Option<SlotSettings>,
}

impl LogicalSlots<'_> {
    /// Signals the worker, if there is one.
    pub(super) fn signal_sync_worker(self, signal: Signal) {
        self.sync_workers().for_each(|worker| worker.signal(signal));
    }

    fn sync_workers(self) -> impl Iterator<Item = Process> {
        let children = self.instance.process().children().into_iter();
        children.filter(|child| child.is_one_of(&["slotsync worker"]))
    }

    /// Ensures that the present worker exits if `conf` changes its settings. Call this just before the reload.
    pub(crate) fn retire_outdated_sync_worker(self, conf: &ServerConf) {
        if self.method() != Method::Native || !self.record_worker_inputs(conf) {
            return;
        }
        let Some(reloaded_at) = ticks_since_boot() else {
            return;
        };
        let instance = self.instance.clone();
        tokio::spawn(async move {
            tokio::time::sleep(EXIT_TIMEOUT).await;
            let workers = instance.logical_slots().sync_workers();
            for worker in workers.filter(|worker| worker.started < reloaded_at) {
                tracing::info!(
                    pid = worker.pid,
                    "terminating the slot synchronization worker, which has missed a reload"
                );
                worker.signal(Signal::SIGTERM);
            }
        });
    }

    /// Returns whether they may differ from those of the previous reload.
    fn record_worker_inputs(self, conf: &ServerConf) -> bool {
        let mut state = self.state();
        let inputs = Some(WorkerInputs {
            upstream: conf.upstream.clone(),
            slot: conf.slot.clone(),
            settings: state.written,
        });
        let may_differ = state.worker_inputs != inputs;
        state.worker_inputs = inputs;
        may_differ
    }
}

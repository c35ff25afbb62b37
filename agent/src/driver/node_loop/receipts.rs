//! Issues *fence receipts*, which confirm to the other agents that the server has stopped.

use crate::driver::node::Node;
use crate::driver::stop_reason::{self, FencedServer};
use crate::integrations::HookEvent;
use agent_core::ids::Epoch;
use agent_core::view::FenceReceipt;
use agent_fencing::FenceOutcome;
use std::sync::Arc;

/// Turns each completed fence into a receipt, whether the driver or the lease thread requested it.
pub(super) async fn issue_receipts(node: Arc<Node>) {
    let Some(server) = &node.server else { return };
    let mut fenced = server.fencer.watch();
    // The lease thread starts before this task, so it may already have fenced the server.
    if fenced.borrow().epoch > Epoch(0) {
        fenced.mark_changed();
    }
    while fenced.changed().await.is_ok() {
        // After a clean shutdown, `clean_end` has the end of WAL (`at`) and the data directory's ID (`data`).
        let FenceOutcome { epoch, clean_end, .. } = *fenced.borrow_and_update();
        node.lease.record_fenced(epoch);
        node.set_write_gate(None);
        let was_primary = node.lock_state().primary.promoted.take();
        let fenced_server = match (clean_end, was_primary) {
            (Some(_), _) => FencedServer::ShutDownCleanly,
            (None, Some(_)) => FencedServer::KilledWhileServing,
            (None, None) => FencedServer::NotServing,
        };
        stop_reason::record_fence(&node, epoch, fenced_server);
        if was_primary.is_some() {
            let node = node.clone();
            // Run the hooks in the background, so that they do not delay the receipt.
            tokio::spawn(async move { node.run_hooks(HookEvent::Demotion).await });
        }
        node.record_receipt(FenceReceipt {
            epoch,
            node: node.id(),
            incarnation: node.incarnation,
            clean_end: clean_end.map(|end| end.at),
            data: clean_end.and_then(|end| end.data),
        });
        node.wake_loop.notify_one();
    }
}

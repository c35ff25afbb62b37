//! Enables suspension, and prepares the lease for a planned restart of the agent.
//!
//! The lease is the primary's time-limited permission to accept writes. When it expires, a separate process, the guard,
//! normally kills the server. With suspension, the guard freezes the server instead, so that it can resume with its
//! sessions. The kernel lease is a packet filter that blocks the server's traffic without a lease. See "Suspension" in
//! `docs/safety.md`.

use super::clock;
use super::shared::Lease;
use super::status::keep_until;
use std::time::Duration;

/// How long the voters wait for a restarting agent, unless they have promised to support this primary for longer.
const RESTART_TIMEOUT: Duration = Duration::from_secs(6);
const PREPARE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(2);

impl Lease {
    /// Lets an expired lease freeze the server for up to `limit`. This needs the kernel lease, which blocks replies if the
    /// guard stalls between checking a deadline and thawing the server.
    pub fn allow_suspension(&self, limit: Duration) {
        if self.shared.kernel.is_some() {
            self.shared.lock().suspension = limit;
        }
    }

    /// Asks the guard to suspend the server, and the voters to wait, if the next agent is late.
    pub async fn prepare_restart(&self) {
        let (Some(kernel), true) = (&self.shared.kernel, self.status().valid()) else {
            return;
        };
        let restart_deadline = {
            let mut lease_state = self.shared.lock();
            let limit = RESTART_TIMEOUT
                .max(lease_state.timing.promise() + lease_state.timing.renew())
                .min(lease_state.suspension);
            if !lease_state.may_suspend || limit <= lease_state.timing.promise() {
                return;
            }
            *lease_state.restart_by.insert(clock::read().plus(limit))
        };
        self.wake();
        // Wait until the guard has agreed to freeze the server, the packet filter keeps its connections, and a renewal
        // has announced the restart to the voters.
        let prepared = async {
            while self.status().kill_at.is_none() {
                tokio::time::sleep(POLL).await;
            }
            let renewed = self.status().renewed;
            self.shared.lock().next_renewal = clock::read();
            self.wake();
            kernel
                .wait_until_applied(kernel.keep_connections(keep_until(restart_deadline)))
                .await;
            while self.status().renewed == renewed {
                tokio::time::sleep(POLL).await;
            }
        };
        if tokio::time::timeout(PREPARE_TIMEOUT, prepared).await.is_err() {
            tracing::info!(
                "the server cannot be suspended, so the next agent must start before the lease expires"
            );
        }
    }
}

//! Lets the primary's server survive a short gap in its lease, such as during a planned restart of the agent.
//!
//! The lease is the primary's time-limited permission to accept writes. The agent renews it with the voters, each of
//! which promises to support no other primary for a while. When the lease expires, a separate process, the guard,
//! normally kills the server. With suspension, the guard freezes the server instead, so that it can resume with its
//! sessions.
//!
//! Suspension requires the kernel lease (`shared.kernel`), a packet filter that blocks the server's traffic while there
//! is no lease. See "Suspension" in `docs/safety.md`.

use super::shared::Lease;
use super::status::keep_until;
use agent_fencing::clock;
use std::time::Duration;

/// How long the voters wait for a restarting agent, unless they have promised to support this primary for longer.
const RESTART_TIMEOUT: Duration = Duration::from_secs(6);
const PREPARE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Lease {
    /// Lets an expired lease freeze the server for up to `limit`. This needs the kernel lease, which blocks replies if
    /// the guard stalls between checking a deadline and thawing the server.
    pub fn allow_suspension(&self, limit: Duration) {
        if self.shared.kernel.is_some() {
            self.shared.lock().suspension.limit = limit;
        }
    }

    /// Returns for how long an expired lease may freeze the server.
    #[must_use]
    pub fn suspension_time(&self) -> Duration {
        self.shared.lock().suspension.limit
    }

    /// Prepares for the case that the restarted agent is too late to renew the lease: asks the guard to freeze the
    /// server rather than kill it, and the voters to wait. Does nothing without the kernel lease or a valid lease.
    pub async fn prepare_restart(&self) {
        let has_lease = self.status().valid();
        let Some(kernel_lease) = self.shared.kernel.as_ref().filter(|_| has_lease) else {
            return;
        };
        let restart_deadline = {
            let mut lease_state = self.shared.lock();
            // Ask for at least one promise plus one renewal interval, but never for longer than the server may stay
            // frozen.
            let restart_wait = RESTART_TIMEOUT
                .max(lease_state.timing.promise() + lease_state.timing.renew())
                .min(lease_state.suspension.limit);
            // A wait no longer than the voters' ordinary promise would gain nothing.
            if !lease_state.suspension.is_allowed_by_cluster || restart_wait <= lease_state.timing.promise() {
                return;
            }
            *lease_state
                .suspension
                .restart_by
                .insert(clock::read().plus(restart_wait))
        };
        self.wake();
        // The preparation needs the agreement of the guard, the packet filter and the voters.
        let prepared = async {
            // `kill_at` is set once the guard has agreed to freeze the server and postpone the kill.
            while self.status().kill_at.is_none() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let renewed = self.status().renewed;
            // Renew at once, because the renewal announces the restart to the voters.
            self.shared.lock().next_renewal = clock::read();
            self.wake();
            // Have the packet filter keep the server's connections during the suspension instead of resetting them.
            kernel_lease
                .wait_until_applied(kernel_lease.keep_connections(keep_until(restart_deadline)))
                .await;
            // `renewed` changes once a majority of the voters has acknowledged a renewal.
            while self.status().renewed == renewed {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(PREPARE_TIMEOUT, prepared).await.is_err() {
            tracing::info!(
                "the server cannot be suspended, so the next agent must start before the lease expires"
            );
        }
    }
}

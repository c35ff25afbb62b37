//! Applies the replicated cluster state to the lease, the time-limited permission to be primary during a numbered
//! epoch.
//!
//! The state names the node that holds the lease (the *holder*), the nodes whose majority renews it (the *voters*),
//! their addresses, and the timing parameters. With each renewal, a voter *promises* to support no new primary for a
//! fixed time. A node never renews an epoch whose server it has *fenced* (stopped), or that it has *pledged* to reject.

use super::shared::Lease;
use super::state::LeaseState;
use super::wire::Key;
use agent_core::cluster::{ClusterState, StonithMode};
use agent_core::ids::NodeId;
use agent_core::lease::Holder;
use agent_fencing::clock;
use std::time::Duration;

/// How often a member's name is resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// Replaces `RESOLVE_INTERVAL` while the member is silent.
const SILENT_RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a replaced datagram key is still accepted.
const FORMER_KEY_GRACE: Duration = Duration::from_secs(60);

impl Lease {
    /// Applies the replicated state: epoch, lease holder, voters, addresses and timing. Never blocks.
    ///
    /// A voter with an unresolved name gets renewals once it is resolved ([`Lease::refresh_addresses`]). Timing that
    /// needs a longer promise than the local voter may give ([`Lease::allows_promise`]) is not applied yet.
    pub fn apply_cluster_state(&self, me: NodeId, state: &ClusterState) {
        // Look up each member's cached addresses before taking the lock.
        let names = state.members.iter().map(|(node, member)| (*node, &member.peer));
        let resolved = names
            .clone()
            .map(|(_, name)| self.shared.names.cached(name, RESOLVE_INTERVAL));
        let resolved: Vec<_> = resolved.collect();
        let mut lease_state = self.shared.lock();
        lease_state.me = me;
        update_key(&mut lease_state, state);
        lease_state
            .peers
            .set_members(names.clone().map(|(node, name)| (node, name.clone())).collect());
        for ((node, name), resolved) in names.zip(resolved) {
            lease_state.peers.set_resolved(node, name, resolved);
        }
        if state.voters.has_old_sets() && lease_state.voters.version != state.voters.version {
            // The membership has changed, and the old voters are needed until the next renewal. So renew at once.
            lease_state.next_renewal = clock::read();
        }
        lease_state.voters = state.voters.clone();
        lease_state.suspension.is_allowed_by_cluster = allows_suspension(state);
        if lease_state.voter.promise_limit() >= state.settings.timing.promise() {
            lease_state.timing = state.settings.timing;
        }
        let renew_interval = lease_state.timing.renew();
        lease_state.peers.set_interval(renew_interval);
        self.update_holder_role(&mut lease_state, state);
        self.shared.publish(&lease_state);
        drop(lease_state);
        self.wake();
    }

    /// Starts, keeps or drops the role of lease holder, as the cluster state says.
    fn update_holder_role(&self, lease_state: &mut LeaseState, state: &ClusterState) {
        if state.holder != Some(lease_state.me) {
            self.drop_holder_role(lease_state);
            return;
        }
        let lease_duration = lease_state.timing.lease();
        if let Some(holder) = &mut lease_state.holder
            && holder.epoch() == state.epoch
        {
            holder.set_lease(lease_duration);
            return;
        }
        // This node has been granted a new epoch.
        let is_fenced = state.epoch <= lease_state.fenced;
        let has_pledged_to_reject = state.epoch < lease_state.voter.pledge();
        if is_fenced || has_pledged_to_reject {
            return;
        }
        lease_state.previous_holder = lease_state.holder.take();
        lease_state.holder = Some(Holder::new(state.epoch, lease_duration));
        lease_state.next_renewal = clock::read();
    }

    /// Ends this node's lease, if it has one, whatever its clocks say: another node holds a later epoch.
    fn drop_holder_role(&self, lease_state: &mut LeaseState) {
        let Some(epoch) = lease_state.holder.as_ref().map(Holder::epoch) else {
            return;
        };
        lease_state.holder = None;
        lease_state.previous_holder = None;
        if lease_state.fenced < epoch
            && let Some(fencer) = &self.shared.fencer
        {
            fencer.on_lease_end(epoch);
        }
    }

    /// Applies the latest resolved addresses, and starts background lookups for outdated ones. The names of silent
    /// voters are resolved more often.
    pub fn refresh_addresses(&self) {
        let now = clock::read();
        let lease_state = self.shared.lock();
        let others = lease_state
            .peers
            .names()
            .filter(|(node, ..)| *node != lease_state.me);
        let lookups: Vec<(NodeId, String, Duration)> = others
            .map(|(node, name, last_heard)| {
                let max_age = match lease_state.is_silent(last_heard, now) {
                    true => SILENT_RESOLVE_INTERVAL,
                    false => RESOLVE_INTERVAL,
                };
                (node, name.to_owned(), max_age)
            })
            .collect();
        drop(lease_state);
        let mut changed = false;
        for (node, name, max_age) in lookups {
            let resolved = self.shared.names.cached(&name, max_age);
            changed |= self.shared.lock().peers.set_resolved(node, &name, resolved);
        }
        if changed {
            // Renew immediately, because a voter that was unreachable may now be reachable.
            self.shared.lock().next_renewal = now;
            self.wake();
        }
    }
}

/// Returns whether the cluster allows an expired lease to freeze (suspend) the server instead of killing it.
///
/// All agents must understand protocol version (`level`) 3, because older voters take a suspended node's probe (a
/// renewal without a promise) for a sign of new commits. STONITH must be off, because it would power off a node that
/// does not confirm that its server has stopped.
fn allows_suspension(state: &ClusterState) -> bool {
    state.level >= 3 && state.settings.stonith == StonithMode::None
}

/// Updates the key that authenticates the datagrams. A replaced key stays valid for a while.
fn update_key(lease_state: &mut LeaseState, state: &ClusterState) {
    let key = Key::derive(&state.cluster_id, state.secrets.replication_password.expose());
    if let Some(former) = lease_state
        .key
        .replace(key.clone())
        .filter(|former| *former != key)
    {
        lease_state.former_key = Some((former, clock::read().plus(FORMER_KEY_GRACE)));
    }
}

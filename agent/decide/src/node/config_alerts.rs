//! Alerts in `pgctl explain` for configured behavior that is not in effect, such as changed passwords that cannot be
//! applied. Whatever a takeover needs is reported by [`agent_core::readiness`] instead.

use super::NodeView;
use agent_core::catalog::check;
use agent_core::reason::Reason;

/// A configured behavior that the agent derives from the cluster state and keeps applying until it succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// Applying changed passwords of the agents' database roles.
    Passwords,
    /// Forwarding the old ports to the new cluster of a major upgrade.
    ForwardedPorts,
}

pub(super) fn reasons(view: &NodeView<'_>) -> Vec<Reason> {
    let failing = view.memory.failing_effects.iter();
    let mut reasons: Vec<Reason> = failing.map(|(effect, error)| reason(*effect, error)).collect();
    if view.state.holder == Some(view.me) && view.state.lacks_remote_copy() {
        reasons.push(check::COMMITS_REACH_ANOTHER_SITE.blocked(
            "\"sync_site\" is \"other\", but commits do not wait for a standby at another site",
            "Check that each node has a \"site\" tag, and that enough remote standbys are streaming.",
        ));
    }
    reasons
}

fn reason(effect: Effect, error: &str) -> Reason {
    match effect {
        Effect::ForwardedPorts => check::PORTS_ARE_FORWARDED.blocked(error, "Give the agent CAP_NET_ADMIN and load the nft_nat module. Clients can use the new ports meanwhile."),
        Effect::Passwords => check::PASSWORDS_APPLIED.blocked(error, "Check the server log, and locks on \"pg_authid\". The agent keeps retrying."),
    }
}

//! The admission rule: a server that has written WAL as a primary serves no client until that WAL is known to be in the
//! granted history. It is then *admitted*. See "Admission of a former primary" in `docs/safety.md`.
//!
//! `discarded_commits` decides whether the rule applies, and this file keeps the clients out. `pg_hba.conf` rejects
//! them. But libpq abandons its host list at such a rejection, so the port is closed too:
//!
//! | Node | Until it is admitted, the server |
//! |---|---|
//! | has a *packet filter* (an optional firewall table) | runs, and the filter resets connections to its port |
//! | has none, and its successor is known | runs on its Unix socket only |
//! | has none, during a failover | listens, because its WAL may be needed |
//! | has none, and reaches no majority | stays stopped |
//!
//! An *epoch* is a numbered period in which only one node (`state.holder`) may be primary. The *granted history* is the
//! timeline history that those primaries have written. A node's `pledge` is the latest epoch that it has committed to,
//! so a pledge beyond the current epoch means a failover.

mod discarded_commits;

use super::{Conf, Decision, NodeAction, NodeView};
use agent_core::catalog::check;
use agent_core::view::Server;
use discarded_commits::own_grant;

impl Conf {
    /// Returns this configuration for a server that may have discarded commits, or not.
    #[must_use]
    pub fn refusing_clients_if(mut self, may_have_discarded_commits: bool) -> Conf {
        self.refuse_clients |= may_have_discarded_commits;
        self
    }
}

impl NodeView<'_> {
    pub(super) fn may_have_discarded_commits(&self) -> bool {
        self.memory
            .may_have_discarded_commits(&self.state, self.me, self.pledge, &self.pg)
    }

    /// Returns whether the server must reject clients. The primary of an epoch that has not ended never does.
    fn awaits_admission(&self) -> bool {
        // `lease.fenced` is the latest epoch in which this node has stopped its server.
        let is_current_primary = self.state.holder == Some(self.me) && self.lease.fenced < self.state.epoch;
        !is_current_primary && self.may_have_discarded_commits()
    }

    /// Returns whether a standby is fetching WAL from another node in a failover, so that it may need this node's.
    fn may_supply_wal(&self) -> bool {
        let is_failing_over = self.pledge > self.state.epoch;
        let mut peers = self.peers.iter().filter_map(|peer| peer.pg.as_ref());
        is_failing_over
            && peers.any(|pg| matches!(&pg.server, Server::Standby(standby) if standby.is_catching_up()))
    }

    /// Returns whether the server rejects clients, or this agent has not configured it yet.
    fn may_refuse_clients(&self) -> bool {
        self.conf.as_ref().is_none_or(|conf| conf.refuse_clients)
    }

    /// Returns whether the server must not listen on its port, because no packet filter can close it. The server
    /// listens while a failover may need its WAL: until it has a successor, unless its data has diverged and is of no
    /// use.
    fn needs_socket_only(&self) -> bool {
        if self.lease.has_packet_filter || !self.awaits_admission() {
            return false;
        }
        self.has_successor() || self.pg.diverged.is_some()
    }

    /// Returns whether another node has been chosen as primary, according to the state or to that node's own report.
    fn has_successor(&self) -> bool {
        let epoch = self.state.epoch;
        let is_failing_over = self.pledge > epoch;
        let state_names_successor = self.state.holder != Some(self.me) && !is_failing_over;
        // In a report, `holder` is the state of that node's own lease.
        let peer_has_later_lease = self
            .peers
            .iter()
            .any(|peer| peer.holder.is_some_and(|lease| lease.epoch > epoch));
        state_names_successor || peer_has_later_lease
    }

    /// Returns whether the packet filter should refuse all connections. No primary exists while a standby catches up,
    /// so the port may open for that.
    pub(super) fn closes_port(&self) -> bool {
        let is_running = matches!(
            self.pg.server,
            Server::Standby(_) | Server::Starting { .. } | Server::Unresponsive { .. } | Server::Busy { .. }
        );
        is_running && self.awaits_admission() && self.may_refuse_clients() && !self.may_supply_wal()
    }
}

/// Stops a standby that runs on its socket only, once it should listen.
pub(super) fn reopen_port(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let is_closed = view.pg.socket_only && matches!(view.pg.server, Server::Standby(_));
    if !is_closed || view.needs_socket_only() {
        return None;
    }
    // During a pause, an operator may have started it that way, unless the node is a former primary. A requested
    // change of primary overrides the pause.
    let is_former_primary = own_grant(&view.state, view.me, &view.pg).is_some();
    if view.state.promotion_pause().is_some() && !is_former_primary {
        return None;
    }
    Some(Decision::execute("restart-to-listen", NodeAction::Stop))
}

/// Keeps a former primary stopped while its port would be open to clients, and fewer than a majority of the voters
/// report. It could not learn of a new primary then, so it would never close the port.
pub(super) fn restrict(view: &NodeView<'_>, decision: Decision<NodeAction>) -> Decision<NodeAction> {
    if view.lease.has_packet_filter || !view.awaits_admission() || view.needs_socket_only() {
        return decision;
    }
    let reporting = view.peers.iter().map(|peer| peer.node).chain([view.me]);
    if view.state.voters.is_majority(&reporting.collect()) {
        return decision;
    }
    const RULE: &str = "wait-for-admission";
    let reason = check::HISTORY_KNOWN.waiting(
        "this former primary stays stopped, because it cannot learn which of its commits survive",
        "Wait for a majority of the agents to be reachable.",
    );
    match (&view.pg.server, decision.actions.as_slice()) {
        (Server::Down, [NodeAction::Start { .. }]) => Decision::wait(RULE, reason),
        (Server::Standby(_), []) => Decision::execute(RULE, NodeAction::Stop).with_reason(reason),
        _ => decision,
    }
}

/// Applies the rule to each start, and to a running standby that has no upstream and no other action pending. This
/// includes a server that an operator has started, and applies in a paused cluster too.
pub(super) fn enforce(view: &NodeView<'_>, decision: Decision<NodeAction>) -> Decision<NodeAction> {
    let decision = adapt_to_socket_only(view, decision);
    let is_disconnected = matches!(&view.pg.server, Server::Standby(standby) if standby.upstream.is_none());
    if !is_disconnected || !decision.actions.is_empty() || !view.awaits_admission() {
        return decision;
    }
    let decision = decision.with_reason(check::HISTORY_KNOWN.waiting(
        "this former primary refuses clients, because it may have commits that its successor lacks",
        "It accepts them again once it follows the primary. The other checks show what blocks that.",
    ));
    let conf = view.without_upstream();
    // `promotion` is set once the new primary accepts writes.
    let must_close_port = view.needs_socket_only() && !view.pg.socket_only && view.state.promotion.is_some();
    if must_close_port {
        decision.then(NodeAction::StartSocketOnly { conf })
    } else if view.conf.as_ref().is_none_or(|conf| !conf.refuse_clients) {
        decision.then(NodeAction::Configure { conf, lineage: None })
    } else {
        decision
    }
}

/// Changes the actions for a server that must start on its socket only, or already runs that way.
fn adapt_to_socket_only(view: &NodeView<'_>, mut decision: Decision<NodeAction>) -> Decision<NodeAction> {
    if let [NodeAction::Start { conf }] = decision.actions.as_slice()
        && view.needs_socket_only()
    {
        decision.actions = vec![NodeAction::StartSocketOnly { conf: conf.clone() }];
    }
    // A `Configure` with a `lineage` admits the server and gives it an upstream. On its socket only, it restarts next
    // to listen again. Until then it gets no upstream, so that it neither becomes synchronous nor receives delayed WAL.
    if let [
        NodeAction::Configure {
            conf,
            lineage: Some(_),
        },
    ] = decision.actions.as_mut_slice()
        && view.pg.socket_only
    {
        *conf = view.without_upstream();
    }
    decision
}

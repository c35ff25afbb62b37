//! Node decisions in a standby cluster. The standby leader streams from the source cluster, the other nodes stream from
//! it, and no node is promoted.

use super::stalled::{self, Mend};
use super::{Conf, Decision, NodeAction, NodeView, restoring};
use crate::cluster::{Command, OtherSite, SitePhase};
use crate::ids::NodeId;
use crate::not_streaming::Answer;
use crate::reason::Reason;
use crate::time::WallTime;
use crate::view::{Server, StandbyView, Upstream};
use std::time::Duration;

const ID: &str = "no-other-site-is-followed";
/// How long to wait for one server of the source cluster before trying the next.
const EACH: Duration = Duration::from_secs(5);
/// How long a server must stay diverged before it is rewound. The source cluster may change its primary again
/// meanwhile.
const SETTLED: Duration = Duration::from_secs(10);
/// How long a streaming problem must last before the server is restarted or reinitialized.
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns this node's decision in a standby cluster; `None` if the ordinary rules apply.
pub(super) fn decide(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let following = view.state.following.as_ref()?;
    if following.phase == SitePhase::Stopping {
        let stopped = |found: &str| {
            let next = "The servers restart as standbys after a majority of the voters confirms the stop.";
            Decision::wait("site-stopping", Reason::shut(ID, found, next))
        };
        let why = "the cluster is stopped to become a standby cluster";
        let holds = view.state.holder == Some(view.me);
        return holds.then(|| restoring::end_the_epoch(view, why, stopped));
    }
    let Some(lead) = view.state.creator else {
        let reason = Reason::shut(
            ID,
            format!("this cluster is a standby cluster of {}", following.site),
            "Start the agents on the data nodes, so that one can be chosen to stream from the source \
             cluster.",
        );
        return Some(Decision::wait("no-leader-of-the-site", reason));
    };
    let takes_over = following.phase == SitePhase::TakingOver;
    let outside = outside(view, &following.site);
    let conf = match (lead == view.me, takes_over) {
        (true, true) => Some(view.alone()),
        (true, false) => Some(Conf {
            upstream: Some(outside.clone()),
            slot: following.site.slot.clone(),
            ..view.alone()
        }),
        (false, _) => view.following(lead),
    };
    let Some(conf) = conf else {
        let reason = Reason::shut(
            "holder-address-known",
            format!(
                "the PostgreSQL address of node \"{}\" is unknown",
                view.state.name_of(lead)
            ),
            "Wait for the agent on that node to announce its \"postgres.advertise\" address.",
        );
        return Some(Decision::wait("holder-has-no-address", reason));
    };
    Some(run(view, lead, &outside, conf))
}

fn run(view: &NodeView<'_>, lead: NodeId, outside: &Upstream, conf: Conf) -> Decision<NodeAction> {
    if view.can_reinitialize() {
        return set_aside(outside, super::REINIT_REQUESTED.to_owned());
    }
    match &view.pg.server {
        Server::NoData => copy(view, lead, outside),
        Server::Down => bring_back(view, outside, conf),
        Server::Standby(_) if view.conf.as_ref() != Some(&conf) => Decision::act(
            "follow-the-other-site",
            NodeAction::Configure { conf, lineage: None },
        ),
        Server::Standby(standby) => stream(view, lead, outside, standby),
        // The server was promoted manually. Its writes are detected later, by comparison with the source cluster.
        Server::Primary(_) => Decision::act("writable-without-the-epoch", NodeAction::Stop),
        Server::Starting => recover(view, &conf),
        Server::Unresponsive { why } => Decision::wait(
            "server-unresponsive",
            Reason::shut(
                "server-answers",
                why.clone(),
                "Wait for PostgreSQL to respond. If this persists, check the server log.",
            ),
        ),
        Server::Unusable { .. } | Server::Busy { .. } => Decision::rest("server-not-free"),
    }
}

/// A server that is not consistent yet can change its upstream only by a restart.
fn recover(view: &NodeView<'_>, wanted: &Conf) -> Decision<NodeAction> {
    let Some(found) = &view.pg.not_streaming else {
        return Decision::rest("server-starting");
    };
    let reason = Reason::shut(
        "server-has-replayed",
        "recovery has not reached a consistent state",
        "Wait for replay to finish. It may need WAL from the primary of the source cluster.",
    );
    let is_outdated = view
        .conf
        .as_ref()
        .is_some_and(|conf| conf.upstream != wanted.upstream);
    match is_outdated && wanted.upstream.is_some() && found.answer.is_some() {
        true => Decision::act("restart-to-stream", NodeAction::Stop).because(reason),
        false => Decision::wait("server-replays", reason),
    }
}

/// Chooses the server of the source cluster to connect to: the current one while it streams, and otherwise each in
/// turn.
fn outside(view: &NodeView<'_>, site: &OtherSite) -> Upstream {
    let now = view.conf.as_ref().and_then(|conf| conf.upstream.as_ref());
    let now = now.and_then(|now| {
        let mut servers = site.servers.iter();
        servers.position(|(host, port)| (host, *port) == (&now.host, now.port))
    });
    let waited = view.without_stream_for();
    let count = site.servers.len().max(1);
    let turn = waited.as_secs() / EACH.as_secs() + u64::from(view.memory.jobs_failed);
    let turn = usize::try_from(turn).unwrap_or(0) % count;
    let at = now.filter(|_| waited < EACH).unwrap_or(turn);
    let (host, port) = site.servers.get(at).cloned().unwrap_or_default();
    Upstream {
        host,
        port,
        application_name: view.state.name.clone(),
        certified: false,
        outside: true,
    }
}

fn copy(view: &NodeView<'_>, lead: NodeId, outside: &Upstream) -> Decision<NodeAction> {
    if let Err(at) = view.may_copy() {
        return failed(view).again(at, "try to copy again");
    }
    let epoch = view.state.epoch;
    if lead == view.me {
        let from = outside.clone();
        return Decision::act("copy-from-the-other-site", NodeAction::Copy { from, epoch });
    }
    let leads = view.peers.iter().find(|report| report.node == lead);
    let runs = leads
        .and_then(|report| report.pg.as_ref())
        .is_some_and(|pg| matches!(pg.server, Server::Standby(_)));
    match view.upstream(lead).filter(|_| runs) {
        Some(from) => Decision::act("copy-from-standby", NodeAction::Copy { from, epoch }),
        None => Decision::wait(
            "wait-for-a-source",
            Reason::shut(
                "primary-serves",
                format!(
                    "node \"{}\" has not copied the source cluster yet",
                    view.state.name_of(lead)
                ),
                "Wait for the copy to finish. Run \"pgctl explain\" to see its state.",
            ),
        ),
    }
}

fn failed(view: &NodeView<'_>) -> Decision<NodeAction> {
    let decision = Decision::rest("job-failed");
    match &view.pg.trouble {
        Some(trouble) => decision.because(Reason::shut(
            "last-attempt-came-off",
            trouble.clone(),
            "The agent retries shortly.",
        )),
        None => decision,
    }
}

fn set_aside(outside: &Upstream, why: String) -> Decision<NodeAction> {
    let source = outside.clone();
    Decision::act("set-data-aside", NodeAction::SetDataAside { why, source })
}

fn bring_back(view: &NodeView<'_>, outside: &Upstream, conf: Conf) -> Decision<NodeAction> {
    if let Err(at) = view.may_retry() {
        return failed(view).again(at, "try again");
    }
    let epoch = view.state.epoch;
    if view.memory.broken || view.memory.rewind_failed == Some(epoch) {
        let trouble = view
            .pg
            .trouble
            .clone()
            .unwrap_or_else(|| "see the agent's log".to_owned());
        return set_aside(
            outside,
            format!("could not rewind the data directory to the source cluster: {trouble}"),
        );
    }
    if view.memory.diverged == Some(epoch) {
        let from = outside.clone();
        return Decision::act("rewind", NodeAction::Rewind { from, epoch });
    }
    Decision::act("start-and-follow", NodeAction::Start { conf })
}

fn stream(
    view: &NodeView<'_>,
    lead: NodeId,
    outside: &Upstream,
    standby: &StandbyView,
) -> Decision<NodeAction> {
    if let Some(mend) = view.pg.not_streaming.as_ref().and_then(stalled::limits) {
        return Decision::act("start-with-the-primarys-settings", NodeAction::Stop).because(mend.reason());
    }
    let leads = lead == view.me;
    if let (true, None, Some(system_id)) = (leads, view.state.system_id, view.pg.system_id()) {
        let command = Command::AdoptSystem {
            node: view.me,
            system_id,
            at: WallTime(0),
        };
        return Decision::act("tell-the-system-id", NodeAction::Propose(command));
    }
    let receives = standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming);
    if receives || standby.upstream.is_none() {
        return Decision::rest("streaming");
    }
    let waited = view.without_stream_for();
    let name = match leads {
        true => format!("{}:{}", outside.host, outside.port),
        false => view.state.name_of(lead),
    };
    let answer = view
        .pg
        .not_streaming
        .as_ref()
        .and_then(|found| found.answer.as_ref());
    if let Some(Answer::Left { at }) = answer {
        let epoch = view.state.epoch;
        let reason = Reason::shut(
            "standby-is-on-the-line",
            format!(
                "this standby's WAL ends at {}, but upstream \"{name}\" forked off that timeline at {at}",
                standby.position
            ),
            format!(
                "The standby is rewound if this persists for {} s.",
                SETTLED.as_secs()
            ),
        );
        let source = outside.clone();
        return match waited > SETTLED {
            true => Decision::act("stop-to-rewind", NodeAction::StopDiverged { epoch, source }),
            false => Decision::wait("not-streaming", reason),
        };
    }
    match stalled::mend_towards(view, &name, None) {
        Some(Mend::Restart(reason)) if waited > PATIENCE => {
            Decision::act("restart-to-stream", NodeAction::Stop).because(reason)
        }
        Some(Mend::Copy(reason)) if waited > PATIENCE => {
            set_aside(outside, reason.found.clone()).because(reason)
        }
        Some(mend) => Decision::wait("not-streaming", mend.reason()),
        None => Decision::wait(
            "not-streaming",
            Reason::shut(
                "standby-streams",
                format!(
                    "not streaming from upstream \"{name}\" for {} s",
                    waited.as_secs()
                ),
                "The standby connects as soon as the source cluster has a writable primary.",
            ),
        ),
    }
}

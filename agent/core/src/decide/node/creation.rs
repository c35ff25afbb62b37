//! Bootstrap on a node: before the first epoch, one node runs `initdb` or supplies its existing data directory.

use super::{Decision, NodeAction, NodeView};
use crate::cluster::Command;
use crate::reason::Reason;
use crate::time::WallTime;
use crate::view::Server;

pub(super) fn decide(view: &NodeView<'_>) -> Decision<NodeAction> {
    match view.state.creator {
        Some(creator) if creator == view.me => create(view),
        Some(creator) => Decision::wait(
            "another-node-creates",
            Reason::shut(
                "database-exists",
                format!(
                    "node \"{}\" is bootstrapping the cluster",
                    view.state.name_of(creator)
                ),
                "Wait for bootstrap to finish.",
            ),
        ),
        None => Decision::wait(
            "no-creator-yet",
            Reason::shut(
                "creator-chosen",
                "the bootstrap node has not been chosen yet",
                "Every data node in the member list must report first. Start the missing agents.",
            ),
        ),
    }
}

fn tell_the_system_id(view: &NodeView<'_>) -> Decision<NodeAction> {
    match (view.state.system_id, view.pg.system_id()) {
        (None, Some(system_id)) => Decision::act(
            "tell-the-system-id",
            NodeAction::Propose(Command::AdoptSystem {
                node: view.me,
                system_id,
                at: WallTime(0),
            }),
        ),
        _ => Decision::rest("wait-for-the-first-epoch"),
    }
}

fn create(view: &NodeView<'_>) -> Decision<NodeAction> {
    // The coordinator prefers a primary's data. If it chose a standby's, that standby's primary is not a member, and
    // nothing here can fence it.
    let streams = matches!(&view.pg.server, Server::Standby(standby) if standby.receiver.is_some());
    if view.state.system_id.is_none() && (view.pg.external_standby || streams) {
        let reason = Reason::shut(
            "primary-is-a-member",
            "cannot bootstrap from this data directory: it is a standby, and its primary is not a cluster member",
            "List every node in \"cluster.members\", empty each agent's \"state_dir\", and restart the \
             agents. If the primary is permanently gone, promote this server with \"pg_ctl promote\".",
        );
        return Decision::wait("standby-of-an-external-primary", reason);
    }
    match &view.pg.server {
        Server::NoData => match view.may_retry() {
            Ok(()) => Decision::act("create-the-database", NodeAction::CreateDatabase),
            Err(at) => Decision::rest("creation-failed").again(at, "try to create the database again"),
        },
        // A newly started agent may not have applied the later epochs yet.
        Server::Down if view.memory.broken => Decision::wait(
            "data-broken",
            Reason::shut(
                "data-is-whole",
                "pg_rewind was interrupted",
                "The node is rewound or reinitialized when it receives the current cluster state.",
            ),
        ),
        Server::Down => Decision::act("start-to-be-promoted", NodeAction::Start { conf: view.alone() }),
        Server::Standby(_) => tell_the_system_id(view),
        Server::Primary(_) if view.memory.keeps_running => tell_the_system_id(view),
        // An existing data directory that runs as a primary outside any epoch must restart as a standby, like every
        // server.
        Server::Primary(_) => Decision::act(
            "end-the-ungoverned-server",
            NodeAction::Shutdown {
                epoch: view.state.epoch,
            },
        ),
        Server::Starting | Server::Unresponsive { .. } => Decision::rest("server-starting"),
        Server::Unusable { .. } | Server::Busy { .. } => Decision::rest("server-not-free"),
    }
}

//! A major upgrade: a new cluster beside this one, on the same machines, kept in step by logical replication.
//!
//! What is to be stands in the replicated state of the old cluster (`agent_core::cluster::Upgrade`). The agent of its primary brings it
//! about, and remembers nothing: each step begins with a look at what is there, so that whoever comes after it goes on.
//!
//! | file | does |
//! |---|---|
//! | `steps`, `executor` | the runner's view of an upgrade; its steps, on the old cluster's primary |
//! | `in_place` | the same where `pg_upgrade` does it while clients wait |
//! | `by_files` | the first copy as one of files, for databases whose rows take too long |
//! | `new_side`, `node_file` | on every node: the agent of the new cluster, and its configuration |
//! | `primary` | finds the primary of either cluster, and opens sessions with it |
//! | `schema` | roles, databases and schemas, by the new version's own programs |
//! | `link` | logical replication from one side to the other, in either direction |
//! | `sides` | clients change sides, or stay: everything around the one entry that says who serves |
//! | `turnover` | what happens in between: the rest, sequences, and the other way round |
//! | `wal_marker` | proves that a subscriber has caught up, without a marker table |
//! | `extension_rows` | what people have written into extensions' own tables |
//! | `readers` | those who read changes of rows go on at the other side |
//! | `takedown` | leaves nothing of it behind |
//! | `gate` | copies or reports everything that is not a row, before clients move |
//! | `sequences`, `unvalidated` | sequence values; `NOT VALID` constraints |
//! | `inheritance` | the replicated state that the new cluster takes over |
//! | `forwarding`, `replacement` | the old ports after the cutover, and after the end |
//! | `health`, `final_backup` | lag and errors; the backup before rollback is closed |
//! | `compare` | both sides, table by table, beside the load |
//! | `room` | whether disks have room for both clusters |
//! | `checks`, `check_queries`, `capacity`, `rehearsal` | what stands in the way, before anything is begun |
//! | `service` | all of this for `pgctl`, and what the two clusters ask of each other |
//!
//! *Invariant:* a cluster lets clients in only by its own replicated state, and the new one's follows the old one's. So the moment at
//! which sides are changed is one entry of one log.
//! *Invariant:* nothing here is waited for by the node's loop, the lease or a promotion.

mod bin_dir;
mod by_files;
mod capacity;
mod check_queries;
mod checks;
mod compare;
mod continuity;
mod executor;
mod extension_rows;
mod final_backup;
mod forwarding;
mod gate;
mod health;
mod in_place;
mod inheritance;
mod lasting_error;
mod link;
mod new_side;
mod node_file;
mod preflight;
mod primary;
mod readers;
mod rehearsal;
mod replacement;
mod room;
mod schema;
mod sequences;
mod service;
mod sides;
mod slot_copies;
mod steps;
mod takedown;
mod transfer_mode;
mod turnover;
mod unvalidated;
mod wal_marker;

pub use forwarding::forward_ports;
pub use new_side::NewAgentRequest;
pub use node_file::{Beside, NodeFile};
pub use replacement::{Replaced, retire_old_server};
pub use service::UpgradeService;

use crate::neighbours::Poolers;
use agent_core::cluster::{Command, UpgradeAct, UpgradeUpdate};
use agent_core::ids::{Epoch, RequestId};
use agent_core::view::ClusterView;
use agent_ports::links::Connector;
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, ProposeError};
use agent_postgres::{Instance, find_programs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The folder of a version's programs, which are run to be asked for it: not on a thread that others wait for.
async fn programs_of(bin_dir: Option<&str>, major: u32) -> Result<PathBuf, String> {
    let bin_dir = bin_dir.map(PathBuf::from);
    let found = tokio::task::spawn_blocking(move || find_programs(bin_dir.as_deref(), major)).await;
    found
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

const PROPOSE_WITHIN: Duration = Duration::from_secs(5);

/// What upgrades need of this node.
pub struct Upgrades {
    pub consensus: Arc<dyn Consensus>,
    /// `None` on a witness.
    pub server: Option<Instance>,
    pub connector: Connector,
    pub file: NodeFile,
    /// The epoch under which this node's server is the primary at this moment.
    pub writable: Box<dyn Fn() -> Option<Epoch> + Send + Sync>,
    /// What all nodes have reported.
    pub reports: Box<dyn Fn() -> Arc<ClusterView> + Send + Sync>,
    /// Those before the cluster, whose clients wait while they change sides.
    pub poolers: Box<dyn Fn() -> Option<Arc<Poolers>> + Send + Sync>,
    pub meters: agent_runner::Meters,
    pub lasting_error: lasting_error::LastingError,
}

impl Upgrades {
    async fn propose(&self, request: Option<RequestId>, act: UpgradeAct) -> Result<(), ProposeError> {
        let command = Command::Upgrade {
            request,
            act: Box::new(act),
            at: stamp(),
        };
        self.consensus.propose(command, PROPOSE_WITHIN).await.map(drop)
    }

    async fn update(&self, id: &RequestId, update: UpgradeUpdate) -> Result<(), ProposeError> {
        let id = id.clone();
        self.propose(None, UpgradeAct::Update { id, update }).await
    }
}

//! The end of a major upgrade with `--replace`: node by node, the new cluster's agent replaces the old one. This is
//! called the node's move.
//!
//! The old agent stops the new agent and its server, writes `successor.toml`, and executes itself again. A restart
//! before that file exists repeats the move, and a restart afterward completes it. Each former server's kernel lease, a
//! packet filter on its port, is removed so that it cannot block the port.

use crate::agents::fetch_new_cluster;
use crate::error::UpgradeError;
use crate::{Upgrades, find_bin_dir};
use agent_config::Loaded;
use agent_config::successor::Successor;
use agent_core::cluster::{ClusterState, MemberKind, Upgrade, UpgradePhase};
use agent_core::upgrade_replacement::{Candidate, waits_for};
use agent_core::view::{MemberRole, MemberState};
use agent_fencing::kernel_lease::{PacketFilter, TableId};
use agent_ports::durable;
use agent_postgres::TreeKiller;
use anyhow::Context;
use proto::control::Member;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

/// A marker in the old state directory that contains the old data directory's path. It exists until no process of the
/// old server remains.
const RETIRING_FILE: &str = "retiring";
const RECHECK_DELAY: Duration = Duration::from_secs(2);
/// A member of the new cluster whose report is this old does not count as healthy.
const MAX_REPORT_AGE_MS: u64 = 2_000;
const KILL_TIMEOUT: Duration = Duration::from_secs(15);

/// The error that stops the old agent, which must then restart as the new one.
#[derive(Debug, thiserror::Error)]
#[error("this node is moving to the upgraded cluster")]
pub struct Replaced;

/// Describes a member of the new cluster for choosing which node moves next. `state` is the old cluster's.
fn candidate(state: &ClusterState, member: &Member) -> Candidate {
    let old = state.member_named(&member.name);
    let is_reporting = member.report_age_ms.is_some_and(|age| age < MAX_REPORT_AGE_MS);
    Candidate {
        name: member.name.clone(),
        is_primary: member.holder,
        // A node that has moved uses the old agent's address again, instead of the one with the port offset.
        has_moved: old.is_none_or(|(_, old)| old.peer == member.peer),
        is_healthy: is_reporting && is_working(member),
    }
}

/// Whether a member of the new cluster does what its role requires. `holder` means that it is the primary, and
/// `gate_open` that it accepts writes.
fn is_working(member: &Member) -> bool {
    if MemberKind::from_name(&member.kind) == Some(MemberKind::Witness) {
        return true;
    }
    if member.holder {
        return member.gate_open == Some(true);
    }
    let is_streaming = MemberState::from_name(&member.state) == Some(MemberState::Streaming);
    let is_standby = MemberRole::from_name(&member.role) == Some(MemberRole::Standby);
    // A delayed standby does not stream until its replay has caught up, and a fenced node runs no server.
    let is_delayed = is_standby && member.tags.contains_key("delay");
    is_streaming || is_delayed || member.fenced.is_some()
}

impl Upgrades {
    /// Returns whether this node is the next whose agent is replaced by the new cluster's.
    pub(crate) async fn is_next_to_move(&self, state: &ClusterState, upgrade: &Upgrade) -> bool {
        if !self.seems_next_to_move(state, upgrade).await {
            return false;
        }
        // Check twice, because the last report of a node that has just moved can precede its restart.
        tokio::time::sleep(RECHECK_DELAY).await;
        self.seems_next_to_move(state, upgrade).await
    }

    /// Checks once that the upgrade has reached the replacement, that the new cluster is stable, and that no other node
    /// has to move first.
    async fn seems_next_to_move(&self, state: &ClusterState, upgrade: &Upgrade) -> bool {
        if !upgrade.options.replaces || upgrade.new_cluster_admission().refused.is_some() {
            return false;
        }
        let Ok(cluster) = fetch_new_cluster(self, state, upgrade).await else {
            return false;
        };
        let members: Vec<_> = cluster.members.iter().map(|it| candidate(state, it)).collect();
        // Once a majority has left the old cluster, a lagging agent cannot learn from it that the upgrade is finished.
        let some_node_has_moved = cluster.members.iter().any(|new| {
            state
                .member_named(&new.name)
                .is_some_and(|(_, old)| old.peer == new.peer)
        });
        // In a paused cluster, nothing would start the server again.
        let is_settled = cluster.pause.is_none() && cluster.sync.is_none_or(|sync| !sync.changing);
        let is_finished = upgrade.phase == UpgradePhase::Finished || some_node_has_moved;
        is_finished
            && is_settled
            && !self.is_still_converting(state, upgrade)
            && waits_for(&members, &self.file.config.node.name).is_none()
    }

    /// With `pg_upgrade`, the primary's node must finish converting its data directory before it moves.
    fn is_still_converting(&self, state: &ClusterState, upgrade: &Upgrade) -> bool {
        let is_primary = state.holder == Some(self.consensus.node_id());
        upgrade.transfer.is_some() && is_primary && !self.has_finished_conversion(upgrade)
    }

    /// Commits the move. The new agent and its server must have stopped.
    pub(crate) async fn record_move(&self, upgrade: &Upgrade) -> Result<(), UpgradeError> {
        let (config, paths) = (self.file.config.clone(), self.file.paths(upgrade.to));
        let bin_dir = match config.postgres {
            Some(_) => Some(find_bin_dir(upgrade.bin_dir.as_deref(), upgrade.to).await?),
            None => None,
        };
        // Remove the kernel lease of the new server's temporary port, mark the old server for retirement, and write
        // `successor.toml` last.
        let offset = upgrade.port_offset;
        let record = move || {
            let state_dir = &config.node.state_dir;
            if let Some(postgres) = &config.postgres {
                let port = postgres.listen.port().saturating_add(offset);
                remove_kernel_lease(SocketAddr::new(postgres.listen.ip(), port), &paths.state_dir);
                durable::replace(
                    &state_dir.join(RETIRING_FILE),
                    postgres.data_dir.as_os_str().as_bytes(),
                )?;
            }
            let successor = Successor {
                state_dir: paths.state_dir,
                data_dir: paths.data_dir,
                bin_dir,
            };
            successor.write(state_dir)
        };
        Ok(tokio::task::spawn_blocking(record).await??)
    }
}

/// On the first start after the move, kills any remaining process of the old server to free its port. Normally it has
/// already shut down.
pub fn retire_old_server(loaded: &Loaded) -> anyhow::Result<()> {
    let config = &loaded.config;
    // `loaded.replaced` is the state directory of the agent that this one has replaced.
    let (Some(state_dir), Some(postgres)) = (&loaded.replaced, &config.postgres) else {
        return Ok(());
    };
    let marker = state_dir.join(RETIRING_FILE);
    if !marker.exists() {
        return Ok(());
    }
    let data_dir = limits::read_to_string(&marker)
        .with_context(|| format!("could not read \"{}\"", marker.display()))?;
    TreeKiller::for_server(
        &config.cluster.name,
        &config.node.name,
        Path::new(&data_dir),
        state_dir,
    )
    .kill(KILL_TIMEOUT)
    .context("could not stop the old version's server")?;
    remove_kernel_lease(postgres.listen, state_dir);
    tracing::info!(
        data_dir,
        "the old version's data directory is no longer used and can be deleted"
    );
    std::fs::remove_file(&marker).with_context(|| format!("could not remove \"{}\"", marker.display()))
}

/// Removes the packet filter (kernel lease) of a server that has stopped permanently. The expired filter would block
/// the next server on that port.
fn remove_kernel_lease(listen: SocketAddr, state_dir: &std::path::Path) {
    if let Ok(Some(filter)) = PacketFilter::find(
        TableId::new(listen, state_dir),
        Box::new(agent_fencing::clock::read),
    ) && let Err(error) = filter.remove()
    {
        tracing::warn!(%error, "could not remove the kernel lease of a stopped server");
    }
}

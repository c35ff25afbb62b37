//! Keeps the old PostgreSQL and HTTP ports working after the cutover of a major upgrade, by redirecting them to the new
//! cluster on each node.
//!
//! The new cluster's ports are higher by `port_offset`. With an old server on port 5432 and an offset of 1:
//!
//! * The new server listens on 5433.
//! * Port 5432 is redirected to 5433 while the new cluster serves clients.
//! * The *bypass port*, 5434, is redirected to the old server, because the old servers still need to reach each other.
//!
//! The old cluster may itself be the result of upgrades. The ports of those earlier clusters are redirected too, always
//! to the cluster that serves clients.
//!
//! The old cluster's agent derives the redirects from the replicated state that decides which cluster serves clients.
//! If the new cluster's agent outlives it, that agent keeps them. See "Port forwarding" in `docs/safety.md`.

use crate::cutover::reconcile::{Difference, describe};
use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::new_cluster::node_file::NodeFile;
use crate::new_cluster::self_connections::ServerGroups;
use crate::primary::Primary;
use crate::replication::ReplicationLink;
use agent_core::cluster::{ClusterState, UPGRADE_OPTIONS_LEVEL, Upgrade, UpgradePhase, UpgradeUpdate};
use agent_fencing::kernel_lease::{Redirect, Redirects};
use agent_ports::Consensus;
use agent_postgres::UPGRADE_SLOT_PREFIX;
use pg_client::catalog::{Database, VALID_DATABASE};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How often a table that a firewall reload has removed is restored.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses on which this node listens.
struct Ports<'a> {
    postgres: Option<SocketAddr>,
    http: SocketAddr,
    /// How much lower the port numbers of each earlier cluster were.
    offsets: &'a [u16],
}

impl Ports<'_> {
    /// Builds redirects from each port minus each of `offsets`, to that port plus `target_offset`.
    fn redirects(&self, offsets: &[u16], target_offset: u16) -> Vec<Redirect> {
        let redirect = |address: SocketAddr, source_offset: u16| {
            Some(Redirect {
                from: SocketAddr::new(address.ip(), address.port().checked_sub(source_offset)?),
                to: address.port().checked_add(target_offset)?,
                control_group: None,
            })
        };
        let address = self.postgres.into_iter().chain([self.http]);
        address
            .flat_map(|address| {
                offsets
                    .iter()
                    .filter_map(move |source_offset| redirect(address, *source_offset))
            })
            .collect()
    }

    /// Returns the redirects to this cluster from the ports of the clusters that it replaced.
    fn inherited_redirects(&self, state: &ClusterState) -> Vec<Redirect> {
        // The `predecessor` is the cluster that this one replaced. `refused` is set while this cluster rejects clients.
        let is_wanted = state.predecessor.as_ref().is_some_and(|it| it.forwards_ports);
        match is_wanted && state.clients.refused.is_none() {
            // The target offset 0 means this cluster's own ports.
            true => self.redirects(self.offsets, 0),
            false => Vec::new(),
        }
    }

    /// Returns the redirects to the new cluster of an upgrade, while that cluster serves clients (its admission has no
    /// `refused` reason).
    fn to_new_cluster(&self, upgrade: &Upgrade) -> Vec<Redirect> {
        // The offset 0 adds this cluster's own ports to those of the earlier clusters.
        match upgrade.forwards_ports && upgrade.new_cluster_admission().refused.is_none() {
            true => self.redirects(&[&[0], self.offsets].concat(), upgrade.port_offset),
            false => Vec::new(),
        }
    }

    /// Returns the redirect from the bypass port to this node's old server.
    fn bypass(&self, upgrade: &Upgrade) -> Option<Redirect> {
        let address = self.postgres?;
        Some(Redirect {
            from: SocketAddr::new(address.ip(), upgrade.bypass_port(address.port())?),
            to: address.port(),
            control_group: None,
        })
    }

    /// Returns all redirects that `upgrade` needs on this node, in the order in which they must match.
    fn for_upgrade(&self, upgrade: &Upgrade, state: &ClusterState, groups: ServerGroups) -> Vec<Redirect> {
        // Install the bypass only if its port can be bound, so that it takes no connections from another program.
        // Otherwise the cutover finds that the bypass is missing.
        let bypass = self
            .bypass(upgrade)
            .filter(|it| TcpListener::bind(it.from).is_ok());
        let forwarded = self.to_new_cluster(upgrade);
        let mut redirects = match self.postgres {
            Some(listen) => groups.redirects(listen, &forwarded, state, upgrade),
            None => Vec::new(),
        };
        redirects.extend(bypass);
        redirects.extend(forwarded);
        redirects
    }
}

/// Why the redirects could not be installed.
#[derive(Debug, thiserror::Error)]
enum RedirectError {
    #[error(transparent)]
    Kernel(#[from] nix::errno::Errno),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// An nf_tables table, and the redirects that it is known to contain.
struct RedirectTable {
    state_dir: PathBuf,
    installed: Option<Vec<Redirect>>,
}

impl RedirectTable {
    fn new(state_dir: PathBuf) -> RedirectTable {
        RedirectTable {
            state_dir,
            installed: None,
        }
    }

    /// Installs `wanted`, unless it is installed already and the table still exists.
    async fn set(&mut self, wanted: Vec<Redirect>) -> Result<(), RedirectError> {
        // `installed` stays `None` after a failure, so that the next call installs the redirects again. An empty list
        // that is already current needs no check of the table.
        let is_current = self.installed.take().as_ref() == Some(&wanted);
        let table = Redirects::for_agent(&self.state_dir);
        if is_current && wanted.is_empty() {
            self.installed = Some(wanted);
            return Ok(());
        }
        let install = move || match is_current && table.table_exists() {
            true => Ok(wanted),
            false => install_redirects(&table, &wanted).map(|()| wanted),
        };
        self.installed = Some(tokio::task::spawn_blocking(install).await??);
        Ok(())
    }
}

/// Installs `wanted`. A kernel that cannot match control groups gets the other redirects, which clients depend on.
fn install_redirects(table: &Redirects, wanted: &[Redirect]) -> Result<(), nix::errno::Errno> {
    let Err(error) = table.set(wanted) else {
        return Ok(());
    };
    let general: Vec<_> = wanted
        .iter()
        .copied()
        .filter(|it| it.control_group.is_none())
        .collect();
    if general.len() == wanted.len() || Redirects::can_match_control_groups() {
        return Err(error);
    }
    table.set(&general)?;
    tracing::warn!(%error, "could not exempt the servers' own connections from port forwarding");
    Ok(())
}

/// The nf_tables tables that this agent maintains.
struct Tables {
    /// Has the redirects from earlier clusters to this one.
    own: RedirectTable,
    /// Has the redirects of the running upgrade. It is named after the new agent's state directory, because that agent
    /// takes it over.
    successor: Option<RedirectTable>,
}

impl Tables {
    /// Updates every table even if one fails, and returns the first error.
    async fn update(
        &mut self,
        file: &NodeFile,
        ports: &Ports<'_>,
        groups: ServerGroups,
        state: &ClusterState,
    ) -> Result<(), RedirectError> {
        let own_result = self.own.set(ports.inherited_redirects(state)).await;
        let upgrade = active_upgrade(state);
        let new_state_dir = upgrade.map(|upgrade| file.paths(upgrade.to).state_dir);
        let cleared = self.clear_obsolete_successor(new_state_dir.as_deref()).await;
        let result = own_result.and(cleared);
        let (Some(upgrade), Some(new_state_dir)) = (upgrade, new_state_dir) else {
            return result;
        };
        let wanted = ports.for_upgrade(upgrade, state, groups);
        let table = self
            .successor
            .get_or_insert_with(|| RedirectTable::new(new_state_dir));
        let successor_result = table.set(wanted).await;
        // A failure matters only if this upgrade is going to forward the ports.
        match upgrade.forwards_ports {
            true => result.and(successor_result),
            false => result,
        }
    }

    /// Clears the table of an upgrade that has ended or was aborted. `new_state_dir` belongs to the running upgrade.
    async fn clear_obsolete_successor(&mut self, new_state_dir: Option<&Path>) -> Result<(), RedirectError> {
        let obsolete = self
            .successor
            .take_if(|it| Some(it.state_dir.as_path()) != new_state_dir);
        match obsolete {
            Some(mut table) => table.set(Vec::new()).await,
            None => Ok(()),
        }
    }
}

/// Returns the upgrade, unless it is being aborted.
fn active_upgrade(state: &ClusterState) -> Option<&Upgrade> {
    let upgrade = state.upgrade.as_ref();
    upgrade.filter(|it| it.phase != UpgradePhase::Aborting)
}

/// Maintains this node's redirects until `stop`. They stay in the kernel afterward, like the server.
pub async fn forward_ports(
    file: NodeFile,
    consensus: Arc<dyn Consensus>,
    report_error: impl Fn(Option<String>),
    mut stop: watch::Receiver<bool>,
) {
    let config = &file.config;
    let ports = Ports {
        postgres: config.postgres.as_ref().map(|postgres| postgres.listen),
        http: config.http.listen,
        offsets: &config.cluster.forward_port_offsets,
    };
    let mut tables = Tables {
        own: RedirectTable::new(config.node.state_dir.clone()),
        successor: None,
    };
    let mut states = consensus.watch();
    let mut groups = ServerGroups::default()
        .refreshed(&file, consensus.state().upgrade.as_ref())
        .await;
    loop {
        let state = states.borrow_and_update().clone();
        let upgrade = active_upgrade(&state);
        let result = tables.update(&file, &ports, groups, &state).await;
        report_error(
            result
                .err()
                .map(|error| format!("could not forward the old cluster's ports: {error}")),
        );
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            changed = groups.changed(&file, upgrade), if upgrade.is_some() => groups = changed,
            () = tokio::time::sleep(CHECK_INTERVAL), if upgrade.is_some() || !ports.offsets.is_empty() => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

async fn is_reachable(host: &str, port: Option<u16>) -> bool {
    let Some(port) = port else { return false };
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect((host, port))).await;
    matches!(connected, Ok(Ok(_)))
}

/// The decision whether a cutover forwards the old ports.
#[derive(Default)]
pub(crate) struct Forwarding {
    pub is_enabled: bool,
    /// The obstacles that the operator must accept.
    pub blockers: Vec<Difference>,
    /// Tells the operator why the ports are not forwarded, if that blocks nothing.
    pub remark: Option<String>,
}

/// What can keep the old ports from being forwarded.
struct Obstacles {
    /// The servers that cannot be reached through their bypass ports.
    unreachable: Vec<Difference>,
    /// The logical replication consumers that remember their positions.
    consumers: Vec<Difference>,
}

impl Obstacles {
    /// An upgrade with `--replace` ends on the old ports in any case. So it forwards despite consumers, and every
    /// obstacle blocks it.
    fn decide_for_replacement(self) -> Forwarding {
        Forwarding {
            is_enabled: self.unreachable.is_empty(),
            blockers: [self.unreachable, self.consumers].concat(),
            remark: None,
        }
    }

    /// Any other upgrade proceeds without forwarding if there is an obstacle.
    fn decide(self) -> Forwarding {
        let all: Vec<&Difference> = self.unreachable.iter().chain(&self.consumers).collect();
        let why = (!all.is_empty()).then(|| describe(&all));
        Forwarding {
            is_enabled: why.is_none(),
            blockers: Vec::new(),
            remark: why.map(|why| {
                format!("clients must use the new ports, because the old ones are not forwarded: {why}")
            }),
        }
    }
}

impl UpgradeExecutor<'_> {
    /// Decides and records whether the coming cutover forwards the ports.
    pub(crate) async fn decide_on_forwarding(&self) -> Result<Forwarding, UpgradeError> {
        if self.state.level < UPGRADE_OPTIONS_LEVEL {
            return Ok(Forwarding::default());
        }
        let obstacles = Obstacles {
            unreachable: self.check_bypass_ports().await?,
            consumers: self.consumers_with_positions().await?,
        };
        let forwarding = match self.upgrade.options.replaces {
            true => obstacles.decide_for_replacement(),
            false => obstacles.decide(),
        };
        if forwarding.is_enabled != self.upgrade.forwards_ports {
            self.update(UpgradeUpdate::ForwardPorts(forwarding.is_enabled))
                .await?;
        }
        Ok(forwarding)
    }

    /// Returns a difference for each running server that cannot be reached through its bypass port.
    async fn check_bypass_ports(&self) -> Result<Vec<Difference>, UpgradeError> {
        let mut differences = Vec::new();
        for (_, member) in self.state.data_members() {
            let Some((host, port)) = member.server() else {
                continue;
            };
            let bypass = self.upgrade.bypass_port(port);
            // `transfer` is set for the offline method, `pg_upgrade`, where only the port is tested.
            let works = match self.upgrade.transfer {
                None => self
                    .old_primary()?
                    .through_bypass(self.upgrade)
                    .on_node(&member.name)
                    .open("postgres")
                    .await
                    .is_ok(),
                Some(_) => is_reachable(host, bypass).await,
            };
            // A server that is down proves nothing.
            if !works && is_reachable(host, Some(port)).await {
                // The bypass port lies two offsets above the old port, beyond the new server's port.
                let detail = format!(
                    "needs port {} to be unused and open, and NAT support in nf_tables",
                    u32::from(port) + 2 * u32::from(self.upgrade.port_offset)
                );
                differences.push(Difference::new(
                    format!("port-forwarding:{}", member.name),
                    detail,
                ));
            }
        }
        Ok(differences)
    }

    /// Returns a difference for each logical replication consumer that uses the `pgoutput` plugin, apart from the
    /// upgrade's own. Such a consumer remembers its position. Through a forwarded port, it would resume at an LSN of
    /// the old cluster and silently skip changes.
    async fn consumers_with_positions(&self) -> Result<Vec<Difference>, UpgradeError> {
        // From version 17 on, `pg_upgrade` keeps the slots and continues the LSNs. It needs the consumers to keep running.
        let is_offline = self.upgrade.transfer.is_some();
        let sql = format!(
            "SELECT slot_name FROM pg_replication_slots WHERE plugin = 'pgoutput' AND NOT temporary \
             AND NOT starts_with(slot_name, '{UPGRADE_SLOT_PREFIX}') \
             AND datoid IN (SELECT oid FROM pg_database WHERE {VALID_DATABASE}) \
             AND NOT ({is_offline} AND current_setting('server_version_num')::int >= 170000)"
        );
        let rows = self.local_session().await?.rows(&sql).await?;
        let slots = rows.values::<String>()?.into_iter();
        let detail = "has a consumer that must be stopped now, and its position reset after the cutover";
        Ok(slots
            .map(|slot| Difference::new(format!("logical-slot:{slot}"), detail))
            .collect())
    }
}

/// Points the new cluster's subscriptions at `old`. Through a forwarded port, one would subscribe to its own cluster.
pub(crate) async fn route_subscriptions(
    old: &Primary,
    new: &Primary,
    databases: &[Database],
) -> Result<(), UpgradeError> {
    let (from, to) = (old, new);
    for database in databases {
        ReplicationLink { from, to, database }.route().await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::Predecessor;

    #[test]
    fn obstacles_block_only_a_replacement() {
        let obstacles = |unreachable: usize, consumers: usize| Obstacles {
            unreachable: vec![Difference::new("port-forwarding:n1", ""); unreachable],
            consumers: vec![Difference::new("logical-slot:cdc", ""); consumers],
        };
        let summary = |it: Forwarding| (it.is_enabled, it.blockers.len(), it.remark.is_some());
        assert_eq!(summary(obstacles(0, 0).decide()), (true, 0, false));
        assert_eq!(summary(obstacles(0, 1).decide()), (false, 0, true));
        assert_eq!(summary(obstacles(1, 0).decide()), (false, 0, true));
        assert_eq!(
            summary(obstacles(0, 1).decide_for_replacement()),
            (true, 1, false)
        );
        assert_eq!(
            summary(obstacles(1, 1).decide_for_replacement()),
            (false, 2, false)
        );
    }

    #[test]
    fn earlier_ports_redirect_to_the_serving_cluster() {
        let ports = Ports {
            postgres: Some(SocketAddr::from(([10, 0, 0, 1], 5433))),
            http: SocketAddr::from(([10, 0, 0, 1], 8009)),
            offsets: &[1],
        };
        let pairs = |all: Vec<Redirect>| all.iter().map(|it| (it.from.port(), it.to)).collect::<Vec<_>>();
        let mut state = ClusterState {
            predecessor: Some(Predecessor {
                forwards_ports: true,
                ..Predecessor::default()
            }),
            ..ClusterState::default()
        };
        assert_eq!(
            pairs(ports.inherited_redirects(&state)),
            [(5432, 5433), (8008, 8009)]
        );

        let upgrade = serde_json::json!({
            "id": "u", "to": 18, "port_offset": 1, "password": "", "phase": "switched", "since": 0, "phase_since": 0,
            "paused": false, "new_turn": 1, "forwards_ports": true,
        });
        let mut upgrade: Upgrade = serde_json::from_value(upgrade).expect("an upgrade");
        state.clients.refused = Some("replaced".to_owned());
        assert_eq!(ports.inherited_redirects(&state), []);
        let to_new_cluster = [(5433, 5434), (5432, 5434), (8009, 8010), (8008, 8010)];
        assert_eq!(pairs(ports.to_new_cluster(&upgrade)), to_new_cluster);
        upgrade.phase = UpgradePhase::RollingBack;
        assert_eq!(ports.to_new_cluster(&upgrade), []);
        assert_eq!(
            pairs(ports.bypass(&upgrade).into_iter().collect()),
            [(5435, 5433)]
        );
    }
}

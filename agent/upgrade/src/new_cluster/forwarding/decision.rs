//! Decides whether the cutover of a major upgrade forwards the old cluster's ports to the new cluster.
//!
//! Two things can prevent that:
//!
//! * An old server cannot be reached through its *bypass port*, an extra port that is never forwarded. The old servers
//!   need it to reach each other.
//! * A logical replication consumer would reach the new cluster unknowingly, and skip changes.
//!
//! Each such obstacle is a `Difference`, a named finding that the operator can pass to `--accept`.

use crate::cutover::reconcile::{Difference, describe};
use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::primary::Primary;
use crate::replication::ReplicationLink;
use agent_core::cluster::{UPGRADE_OPTIONS_LEVEL, UpgradeUpdate};
use agent_postgres::UPGRADE_SLOT_PREFIX;
use pg_client::catalog::{Database, VALID_DATABASE};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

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
            if self.bypass_works(&member.name, host, port).await? {
                continue;
            }
            // A server that is down proves nothing.
            if is_reachable(host, port).await {
                // The bypass port lies two offsets above the old port, beyond the new server's port.
                let bypass_port = u32::from(port) + 2 * u32::from(self.upgrade.port_offset);
                let detail =
                    format!("needs port {bypass_port} to be unused and open, and NAT support in nf_tables");
                differences.push(Difference::new(
                    format!("port-forwarding:{}", member.name),
                    detail,
                ));
            }
        }
        Ok(differences)
    }

    /// Whether the old server of `node`, which listens on `host` and `port`, answers on its bypass port.
    async fn bypass_works(&self, node: &str, host: &str, port: u16) -> Result<bool, UpgradeError> {
        let uses_logical_replication = self.upgrade.transfer.is_none();
        if uses_logical_replication {
            let server = self.old_primary()?.through_bypass(self.upgrade).on_node(node);
            let session = server.open("postgres").await;
            return Ok(session.is_ok());
        }
        // For the offline method, `pg_upgrade`, only the port is tested.
        Ok(match self.upgrade.bypass_port(port) {
            Some(bypass_port) => is_reachable(host, bypass_port).await,
            None => false,
        })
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

async fn is_reachable(host: &str, port: u16) -> bool {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect((host, port))).await;
    matches!(connected, Ok(Ok(_)))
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
}

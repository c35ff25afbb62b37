//! Injects the faults that consist of operator actions, and undoes them.

use super::fault::Fault;
use anyhow::{Context, Result, bail};
use lab::{Cluster, wait_until};
use nix::sys::signal::Signal;
use std::time::Duration;
use std::{fmt, fs};
use tokio::time::{sleep, timeout};

/// The timeout for one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for operations that a healthy cluster completes quickly.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The action that undoes a fault after all other faults are healed.
#[derive(Clone, Debug)]
pub enum Undo {
    /// Runs `pgctl` with these arguments.
    Pgctl(Vec<String>),
    /// Removes this member.
    Remove(String),
}

impl fmt::Display for Undo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Undo::Pgctl(args) => write!(f, "pgctl {}", args.join(" ")),
            Undo::Remove(name) => write!(f, "the removal of {name}"),
        }
    }
}

/// Runs a `pgctl` command against the cluster.
///
/// # Errors
///
/// Fails if the command fails or times out.
pub async fn run_pgctl(cluster: &Cluster, args: &[&str]) -> Result<()> {
    let result = timeout(COMMAND_TIMEOUT, cluster.pgctl_ok(args)).await;
    result
        .with_context(|| format!("pgctl {} took longer than {COMMAND_TIMEOUT:?}", args.join(" ")))?
        .map(drop)
}

/// Picks a timing profile other than the run's. `wan` is picked less often, because its failover takes ten seconds.
fn other_profile(profile: &str, pick: u64) -> &'static str {
    let all = ["lan-fast", "default", "lan-fast", "default", "wan"];
    let others: Vec<&str> = all.into_iter().filter(|name| *name != profile).collect();
    others[(pick % others.len() as u64) as usize]
}

/// Injects an operator or settings fault. Returns a description of the target and the action that undoes the fault.
///
/// `pick` is a random number for any further choices, and `profile` is the run's lease timing profile.
pub async fn inject(
    cluster: &mut Cluster,
    fault: Fault,
    node: &str,
    pick: u64,
    profile: &str,
) -> Result<(String, Option<Undo>)> {
    // Applies the setting `change`. The setting `revert` undoes it later.
    let set = async |cluster: &Cluster, change: &str, revert: &str| {
        run_pgctl(cluster, &["config", "set", change]).await?;
        let undo = ["config", "set", revert].map(str::to_owned).to_vec();
        Ok((change.to_owned(), Some(Undo::Pgctl(undo))))
    };
    match fault {
        Fault::Switchover => {
            let primary = cluster.primary().await?;
            let others = cluster.data_nodes().map(lab::Node::name);
            let others: Vec<&str> = others.filter(|name| *name != primary).collect();
            let target = others[(pick % others.len() as u64) as usize];
            let result = run_pgctl(cluster, &["switchover", "--to", target, "--yes"]).await;
            result.with_context(|| format!("from {primary} to {target}"))?;
            Ok((format!("{primary} to {target}"), None))
        }
        Fault::RestartAgents => {
            restart_agents(cluster).await?;
            Ok(("all nodes".to_owned(), None))
        }
        Fault::WipeNode => {
            wipe(cluster, node).await?;
            Ok((node.to_owned(), None))
        }
        Fault::AddRemove => {
            let name = format!("x{}", pick % 100_000);
            let mut spare = cluster.new_spare_node(&name)?;
            let peer = spare.peer_address().to_string();
            // Clients do not know the new node's address, so it must not become primary.
            run_pgctl(
                cluster,
                &["member", "add", &name, "--peer", &peer, "--nofailover"],
            )
            .await?;
            let started = spare.start().await;
            cluster.add_node(spare);
            started?;
            Ok((name.clone(), Some(Undo::Remove(name))))
        }
        Fault::PauseCluster => {
            run_pgctl(cluster, &["pause", "--reason", "jepsen"]).await?;
            Ok((
                "all nodes".to_owned(),
                Some(Undo::Pgctl(vec!["resume".to_owned()])),
            ))
        }
        Fault::ManualPromote => {
            let name = promote_manually(cluster, node, pick).await?;
            Ok((name, None))
        }
        Fault::Timing => {
            let other = other_profile(profile, pick);
            set(cluster, &format!("timing={other}"), &format!("timing={profile}")).await
        }
        Fault::SyncStandbys => set(cluster, "sync_standbys=2", "sync_standbys=1").await,
        Fault::SyncMode => set(cluster, "sync_mode=strict", "sync_mode=quorum").await,
        _ => bail!("{} is not an operator or settings fault", fault.name()),
    }
}

/// Restarts the agents one at a time, as in a rolling upgrade. The servers keep running.
async fn restart_agents(cluster: &mut Cluster) -> Result<()> {
    let names: Vec<String> = cluster.names();
    for name in names {
        restart_agent(cluster, &name).await?;
        sleep(Duration::from_secs(2)).await;
    }
    Ok(())
}

/// Stops a running agent cleanly and starts it again.
pub async fn restart_agent(cluster: &mut Cluster, name: &str) -> Result<()> {
    cluster.node(name).signal_agent(Signal::SIGTERM)?;
    wait_until("the agent has exited", RETRY_TIMEOUT, || async {
        match cluster.node(name).agent_pid() {
            None => Ok(()),
            Some(pid) => bail!("process {pid} is still running"),
        }
    })
    .await?;
    cluster.node_mut(name).start().await?;
    // Until its process exists, the new agent would count as an unexpected exit.
    wait_until("the agent has started", RETRY_TIMEOUT, || async {
        cluster.node(name).agent_pid().context("there is no process")
    })
    .await
    .map(drop)
}

/// Calls `pg_promote()` on `node`, or on another standby if `node` is the primary. The promoted server must not
/// acknowledge any write.
async fn promote_manually(cluster: &Cluster, node: &str, pick: u64) -> Result<String> {
    let primary = cluster.primary().await?;
    let standbys: Vec<&lab::Node> = cluster
        .data_nodes()
        .filter(|candidate| candidate.name() != primary)
        .collect();
    let named = standbys.iter().find(|candidate| candidate.name() == node);
    let standby = named.unwrap_or(&standbys[(pick % standbys.len() as u64) as usize]);
    let server = standby.pg_address()?;
    // This holds in half of the cases. The division decouples it from the choice of the standby, which uses `pick` too.
    let without_agent = (pick / 7).is_multiple_of(2);
    if without_agent {
        standby.signal_agent(Signal::SIGKILL)?;
    }
    // Do not wait for the promotion, because the agent would stop the server before it could reply.
    let promoted = timeout(
        COMMAND_TIMEOUT,
        lab::sql::value(server, "SELECT pg_promote(false)"),
    )
    .await;
    promoted.context("pg_promote() timed out")??;
    let agent = if without_agent { ", without an agent" } else { "" };
    Ok(format!("{}{agent}", standby.name()))
}

/// Deletes a standby's data and state. Waits until all nodes are in sync first, because losing two copies at once would
/// lose data.
async fn wipe(cluster: &mut Cluster, node: &str) -> Result<()> {
    let primary = cluster.wait_all_in_sync(COMMAND_TIMEOUT).await?;
    if primary == node || cluster.node(node).is_witness() {
        bail!("{node} is not currently a standby");
    }
    let victim = cluster.node_mut(node);
    let (state, data) = (
        victim.config.node.state_dir.clone(),
        victim.data_dir()?.to_owned(),
    );
    victim.power_off()?;
    for dir in [state, data] {
        fs::remove_dir_all(&dir).with_context(|| format!("could not remove {}", dir.display()))?;
    }
    Ok(())
}

/// Undoes an operator or settings fault.
pub async fn undo(cluster: &mut Cluster, undo: &Undo) -> Result<()> {
    match undo {
        Undo::Pgctl(args) => {
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            wait_until(&format!("pgctl {}", args.join(" ")), RETRY_TIMEOUT, || {
                run_pgctl(cluster, &args)
            })
            .await
        }
        Undo::Remove(name) => {
            let cluster_ref = &*cluster;
            let commands: [&[&str]; 2] = [
                &["member", "maintenance", name, "on"],
                &["member", "remove", name, "--yes"],
            ];
            for args in commands {
                wait_until(&format!("pgctl {}", args.join(" ")), RETRY_TIMEOUT, || {
                    run_pgctl(cluster_ref, args)
                })
                .await?;
            }
            drop(cluster.remove_node(name));
            Ok(())
        }
    }
}

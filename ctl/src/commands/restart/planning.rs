//! Obtains the plan for `pgctl restart`: which nodes restart, in which order, and whether the primary restarts *in
//! place*, that is, without a switchover.

use super::{Args, POLL_INTERVAL};
use crate::commands::{procedure, select_data_nodes};
use crate::failure::Failure;
use crate::session::{Intent, Session};
use agent_core::cluster::{PROCEDURE_LEVEL, RestartCandidate, RestartSelection};
use proto::control::{Cluster, Member};
use proto::procedure::{PlanRestartRequest, RestartPlan};
use std::time::{Duration, Instant};

/// How long an agent may take to start up.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for planning a restart. It covers the 12 s for which the agent waits for the nodes to inspect their
/// servers.
const PLAN_TIMEOUT: Duration = Duration::from_secs(17);

/// Asks an agent which nodes to restart, and in which order.
pub(super) async fn plan(session: &Session, args: &Args) -> Result<RestartPlan, Failure> {
    let cluster = wait_for_startup(session).await?;
    // This call only validates the node names.
    select_data_nodes(&cluster, &args.nodes)?;
    let request = PlanRestartRequest {
        nodes: args.nodes.clone(),
        pending: args.pending,
        in_place: args.in_place,
    };
    let rpc = async |mut client: procedure::Client| client.plan_restart(request.clone()).await;
    // The feature level tells which features every agent supports. Procedures, the long operations that the agents
    // execute, require `PROCEDURE_LEVEL`. Below it, a failed call may mean that the agents are too old.
    let supports_procedures = cluster
        .feature_level
        .as_ref()
        .is_some_and(|level| level.level >= PROCEDURE_LEVEL);
    match procedure::call_procedures(&session.clone().with_min_timeout(PLAN_TIMEOUT), Intent::Read, rpc).await
    {
        Err(Failure::Unreachable { .. }) if !supports_procedures => plan_for_older_agents(&cluster, args),
        answer => answer,
    }
}

/// Plans the restart locally, because agents of version 0.2.0 do not implement `PlanRestart`.
fn plan_for_older_agents(cluster: &Cluster, args: &Args) -> Result<RestartPlan, Failure> {
    // `holder` marks the primary. `lowered` lists parameters, such as `max_connections`, whose lower value must take
    // effect on the primary before the standbys. An empty list of names selects all data nodes.
    let candidate = |member: &Member| RestartCandidate {
        node: member.name.clone(),
        is_primary: member.holder,
        has_pending_restart: !member.pending_restart.is_empty(),
        has_lowered: !member.lowered.is_empty(),
    };
    let candidates: Vec<_> = select_data_nodes(cluster, &[])?
        .into_iter()
        .map(candidate)
        .collect();
    let selection = RestartSelection {
        nodes: &args.nodes,
        only_pending: args.pending,
        in_place: args.in_place,
    };
    let plan = agent_core::cluster::RestartPlan::new(&candidates, &selection);
    Ok(RestartPlan {
        nodes: plan.nodes,
        in_place: plan.in_place,
        primary: plan.primary.unwrap_or_default(),
        ..RestartPlan::default()
    })
}

/// Fetches the cluster's state, waiting for an agent that is still starting up.
async fn wait_for_startup(session: &Session) -> Result<Cluster, Failure> {
    let started = Instant::now();
    loop {
        match loaded_cluster(session).await {
            Err(Failure::Refused { id, .. })
                if id == "unavailable" && started.elapsed() < STARTUP_TIMEOUT =>
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            answer => return answer,
        }
    }
}

/// Fetches the cluster's state. Fails if it has no members, which means that the agent has just started and has not
/// applied its Raft log yet.
async fn loaded_cluster(session: &Session) -> Result<Cluster, Failure> {
    let cluster = session.cluster().await?;
    if cluster.members.is_empty() {
        return Err(Failure::refused("unavailable", "this agent is starting up"));
    }
    Ok(cluster)
}

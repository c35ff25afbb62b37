//! Pauses this cluster's databases on every PgBouncer instance (*pooler*), before the primary changes.
//!
//! A pause takes three steps:
//!
//! 1. Ask each pooler which of its databases lead to this cluster.
//! 2. Note those databases in memory, for the task that resumes them, and in a *record* in the Raft log, so that other
//!    agents can resume them if this node fails. Each node has at most one record.
//! 3. Pause them, and wait for their transactions.
//!
//! Records require `state.level`, the protocol version that all agents understand, to be at least `POOLER_PAUSE_LEVEL`.

use super::console::{Console, ConsoleError, WHOLE_POOLER};
use super::selection::{Identity, Selected};
use super::{Hold, LocalPauseState, PauseError, Poolers, RECORD_TIMEOUT, still_paused};
use agent_core::cluster::{ClusterState, POOLER_PAUSE_LEVEL, PoolerDatabases, PoolerPause};
use agent_core::ids::NodeId;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long transactions may take to end. After that, the procedure is aborted.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the clients of a session pool may take to disconnect. After that, they lose their connection.
const SESSION_GRACE: Duration = Duration::from_millis(500);

impl Poolers {
    /// Pauses this cluster's databases, and waits for their transactions. `backends` are the process IDs of the server
    /// that clients write to. An unreachable pooler only raises an alert.
    ///
    /// # Errors
    /// A pooler refuses, or a transaction does not end in time. The databases are then resumed.
    pub async fn pause(&self, backends: BTreeSet<i32>) -> Result<Hold<'_>, PauseError> {
        let mut local = self.local.lock().await;
        // A restarted agent's state may lack its own earlier record. It would attribute that pause to an operator, and
        // replace the record with one that resumes nothing.
        if !local.is_current && self.consensus.state().level >= POOLER_PAUSE_LEVEL {
            self.catch_up(RECORD_TIMEOUT).await?;
            local.is_current = true;
        }
        let (state, node) = (self.consensus.state(), self.consensus.node_id());
        // Ask each pooler which of its databases lead to this cluster.
        let identity = cluster_identity(&state, backends);
        let databases_by_pooler = self
            .consoles
            .iter()
            .map(|console| databases_to_pause(console, &state, node, &identity));
        let databases_by_pooler = self.skip_unreachable(&mut local, join_all(databases_by_pooler).await)?;
        // Note the databases before pausing them. The new record replaces this node's earlier one, so it must include
        // what that one may still keep paused.
        if let Some(earlier) = state.pooler_pauses.get(&node) {
            self.add_still_paused(&mut local.paused, node, earlier);
        }
        for (console, databases) in &databases_by_pooler {
            let names = databases.iter().map(|database| database.name.clone());
            local
                .paused
                .entry(console.address.clone())
                .or_default()
                .extend(names);
        }
        // Record the pause in the Raft log, if all agents understand such records.
        if state.level >= POOLER_PAUSE_LEVEL {
            self.record_pause(&state, local.paused.clone()).await?;
        }
        local.resumed.remove(&node);
        // Pause all poolers concurrently.
        let begun = Instant::now();
        let pausing = databases_by_pooler
            .iter()
            .map(|(console, databases)| pause_all(console, databases));
        self.skip_unreachable(&mut local, join_all(pausing).await)?;
        local.since = (!databases_by_pooler.is_empty()).then_some(begun);
        Ok(Hold { _local: local })
    }

    /// Records in the Raft log that this node is about to pause `databases`, and checks that it still may.
    async fn record_pause(&self, state: &ClusterState, databases: PoolerDatabases) -> Result<(), PauseError> {
        self.set_own_pause_record(Some(PoolerPause::new(state.epoch, databases)))
            .await?;
        // After a failover, another agent may already have resumed the poolers for this record. So this node must still
        // hold the lease (the permission to be primary), unless an upgrade has stopped the cluster, which rules out a
        // failover.
        let lease = self.lease.status();
        let holds_lease = lease.valid() && lease.epoch == state.epoch;
        if state.stopped_by_upgrade().is_none() && !holds_lease {
            return Err(PauseError::LeaseExpired);
        }
        Ok(())
    }

    /// Returns the results of the reachable poolers, or the first error of such a pooler. Also reports all errors,
    /// including those of unreachable poolers, as a `Health` event.
    fn skip_unreachable<T>(
        &self,
        local: &mut LocalPauseState,
        mut results: Vec<Result<T, ConsoleError>>,
    ) -> Result<Vec<T>, ConsoleError> {
        if results.iter().any(Result::is_err) {
            self.report_health(local, results.iter().filter_map(|result| result.as_ref().err()));
        }
        results.retain(|result| !matches!(result, Err(ConsoleError::Unreachable { .. })));
        results.into_iter().collect()
    }
}

/// Describes the cluster's servers, so that the pooler databases which lead to them can be recognized.
fn cluster_identity(state: &ClusterState, backends: BTreeSet<i32>) -> Identity {
    let addresses = state.members.values().filter_map(|member| member.server());
    Identity {
        addresses: addresses.map(|(host, port)| (host.to_owned(), port)).collect(),
        backends,
    }
}

/// Returns the databases to pause on one pooler. A database that is already paused although no agent has recorded that
/// was paused by an operator, and is left alone.
async fn databases_to_pause<'a>(
    console: &'a Console,
    state: &ClusterState,
    node: NodeId,
    identity: &Identity,
) -> Result<(&'a Console, Vec<Selected>), ConsoleError> {
    let mut databases = console.inspect().await?.select(identity);
    let is_paused_by_an_agent = |name: &String| {
        let mut pauses = state.pooler_pauses.iter();
        pauses.any(|(owner, pause)| {
            still_paused(console, pause, *owner == node).is_some_and(|names| names.contains(name))
        })
    };
    databases.retain(|database| !database.already_paused || is_paused_by_an_agent(&database.name));
    if state.level < POOLER_PAUSE_LEVEL {
        // If this node fails, the other agents resume only whole poolers.
        databases = vec![Selected {
            name: WHOLE_POOLER.to_owned(),
            already_paused: false,
            session_pooling: false,
        }];
    }
    Ok((console, databases))
}

/// Pauses `databases` on one pooler. A timeout is an error, except for session pools.
async fn pause_all(console: &Console, databases: &[Selected]) -> Result<(), ConsoleError> {
    let (session_pools, other_pools): (Vec<&Selected>, Vec<&Selected>) =
        databases.iter().partition(|database| database.session_pooling);
    for result in pause_concurrently(console, &other_pools, PAUSE_TIMEOUT).await {
        result?;
    }
    // A PAUSE waits for every paused database, so session pools come last.
    for result in pause_concurrently(console, &session_pools, SESSION_GRACE).await {
        if !matches!(result, Err(ConsoleError::Timeout { .. })) {
            result?;
        }
    }
    Ok(())
}

async fn pause_concurrently(
    console: &Console,
    databases: &[&Selected],
    timeout: Duration,
) -> Vec<Result<(), ConsoleError>> {
    let mut pauses = Vec::new();
    for database in databases {
        pauses.push(console.pause(&database.name, timeout));
    }
    join_all(pauses).await
}

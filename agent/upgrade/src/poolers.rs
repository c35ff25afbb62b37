//! The connection poolers, as a cutover uses them.

use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::error::Error;

/// Keeps the poolers paused until it is dropped and the cluster state allows them to resume.
pub type PoolerHold<'a> = Box<dyn Send + 'a>;

/// The poolers in front of this node's cluster.
pub trait Poolers: Send + Sync {
    /// Pauses this cluster's databases, and waits for their transactions. `backends` are the process IDs of the server
    /// that clients write to. After an error, the databases are resumed.
    fn pause(
        &self,
        backends: BTreeSet<i32>,
    ) -> BoxFuture<'_, Result<PoolerHold<'_>, Box<dyn Error + Send + Sync>>>;

    /// Reports that the new cluster accepts clients, which this cluster's state cannot show. `sequence` is the number of
    /// the upgrade's decision that admitted them.
    fn new_cluster_serves(&self, sequence: u64);
}

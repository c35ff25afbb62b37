//! Simulates the crash of an agent at its n-th operation during a schema change. An operation is opening an SQL
//! session, running a statement or making a Raft proposal. All of them go through the wrappers in this module.

use agent_core::cluster::{Applied, ClusterState, Command, Member};
use agent_core::ids::{NodeId, RequestId};
use agent_ports::{
    Consensus, PortError, ProposeError, SchemaServer, ScratchServer, SqlError, SqlRole, SqlSession,
};
use agent_postgres::Instance;
use futures::future::BoxFuture;
use pg_client::Rows;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// When the agent crashes, relative to the operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashKind {
    /// The operation is not executed.
    Before,
    /// The operation was sent. The server continues it, but the agent is gone.
    During,
    /// The operation completes, but the agent never sees the result.
    After,
    /// Like `After`, but all of the server's processes are killed too.
    WithServer,
}

/// When and how an agent crashes.
pub struct CrashPlan {
    /// The zero-based number of the operation at which the agent crashes.
    at: u32,
    /// If set, only this statement counts as an operation.
    only_statement: Option<&'static str>,
    pub kind: CrashKind,
    operations: AtomicU32,
    dead: watch::Sender<bool>,
}

/// What happens to the agent at its next operation.
enum NextOutcome {
    Proceed,
    Crash(CrashKind),
    AlreadyCrashed,
}

impl CrashPlan {
    /// Crashes at the operation with this zero-based number.
    pub fn at(number: u32, kind: CrashKind) -> Arc<CrashPlan> {
        CrashPlan::new(number, None, kind)
    }

    /// Crashes at the first statement that equals `sql`.
    pub fn at_statement(sql: &'static str, kind: CrashKind) -> Arc<CrashPlan> {
        CrashPlan::new(0, Some(sql), kind)
    }

    fn new(at: u32, only_statement: Option<&'static str>, kind: CrashKind) -> Arc<CrashPlan> {
        Arc::new(CrashPlan {
            at,
            only_statement,
            kind,
            operations: AtomicU32::new(0),
            dead: watch::channel(false).0,
        })
    }

    /// Never crashes, because no run reaches operation `u32::MAX`. Operations are still counted.
    pub fn none() -> Arc<CrashPlan> {
        CrashPlan::at(u32::MAX, CrashKind::Before)
    }

    /// Returns the number of operations started so far.
    pub fn operations(&self) -> u32 {
        self.operations.load(Ordering::SeqCst)
    }

    /// Waits until the agent has crashed.
    pub async fn crashed(&self) {
        // `self` owns the sender, so the channel cannot close.
        let _ = self.dead.subscribe().wait_for(|dead| *dead).await;
    }

    /// Counts the operation that is about to run, and returns what happens at it. With `only_statement`, other
    /// operations proceed uncounted until the crash.
    fn next(&self, statement: &str) -> NextOutcome {
        if self
            .only_statement
            .is_some_and(|only_statement| only_statement != statement)
            && !*self.dead.borrow()
        {
            return NextOutcome::Proceed;
        }
        match self.operations.fetch_add(1, Ordering::SeqCst) {
            number if number < self.at => NextOutcome::Proceed,
            number if number == self.at => NextOutcome::Crash(self.kind),
            _ => NextOutcome::AlreadyCrashed,
        }
    }

    /// Signals the crash and never returns.
    async fn crash<T>(&self) -> T {
        self.dead.send_replace(true);
        std::future::pending().await
    }

    /// Runs an operation, or crashes at it as planned. `statement` is its SQL, or empty if it opens a session or makes
    /// a proposal.
    async fn run_or_crash<T>(&self, statement: &str, operation: impl Future<Output = T>) -> T {
        match self.next(statement) {
            NextOutcome::Proceed => operation.await,
            NextOutcome::AlreadyCrashed | NextOutcome::Crash(CrashKind::Before) => self.crash().await,
            NextOutcome::Crash(CrashKind::During) => {
                // Long enough for the operation to be sent. A fast one completes in this time.
                let _ = tokio::time::timeout(Duration::from_millis(2), operation).await;
                self.crash().await
            }
            NextOutcome::Crash(CrashKind::After | CrashKind::WithServer) => {
                operation.await;
                self.crash().await
            }
        }
    }
}

/// The server, as accessed by an agent that may crash.
pub struct CrashingServer {
    pub server: Instance,
    pub crash_plan: Arc<CrashPlan>,
}

struct CrashingSession {
    session: Box<dyn SqlSession>,
    crash_plan: Arc<CrashPlan>,
}

impl SqlSession for CrashingSession {
    fn rows<'a>(&'a self, sql: &'a str) -> BoxFuture<'a, Result<Rows, SqlError>> {
        // Lock monitoring runs on a timer. Counting its queries would make the operation numbers differ between runs.
        if sql.contains("pg_blocking_pids") {
            return self.session.rows(sql);
        }
        Box::pin(self.crash_plan.run_or_crash(sql, self.session.rows(sql)))
    }

    fn take_notices(&mut self) -> Vec<String> {
        self.session.take_notices()
    }
}

impl SchemaServer for CrashingServer {
    fn open<'a>(
        &'a self,
        database: &'a str,
        role: SqlRole,
        settings: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Box<dyn SqlSession>, SqlError>> {
        Box::pin(async move {
            let open = SchemaServer::open(&self.server, database, role, settings);
            let session = self.crash_plan.run_or_crash("", open).await?;
            let crash_plan = Arc::clone(&self.crash_plan);
            Ok(Box::new(CrashingSession { session, crash_plan }) as Box<dyn SqlSession>)
        })
    }

    fn dump<'a>(&'a self, database: &'a str) -> BoxFuture<'a, Result<String, PortError>> {
        self.server.dump(database)
    }

    fn scratch<'a>(&'a self, database: &'a str) -> BoxFuture<'a, Result<Box<dyn ScratchServer>, PortError>> {
        self.server.scratch(database)
    }

    fn server_version(&self) -> u32 {
        self.server.server_version()
    }

    fn rollout_role(&self) -> Option<&str> {
        self.server.rollout_role()
    }

    fn archive_queue(&self) -> u64 {
        0
    }

    fn disk_space(&self) -> Option<(u64, u64)> {
        None
    }
}

/// The replicated state of a single-node cluster.
#[derive(Clone)]
pub struct SharedState {
    pub state: Arc<watch::Sender<Arc<ClusterState>>>,
}

impl SharedState {
    pub fn change<T>(&self, change: impl FnOnce(&mut ClusterState) -> T) -> T {
        let mut answer = None;
        self.state
            .send_modify(|state| answer = Some(change(Arc::make_mut(state))));
        answer.unwrap()
    }
}

/// The consensus, as accessed by an agent that may crash.
pub struct CrashingConsensus {
    pub node: NodeId,
    pub group: SharedState,
    pub crash_plan: Arc<CrashPlan>,
}

impl Consensus for CrashingConsensus {
    fn state(&self) -> Arc<ClusterState> {
        self.group.state.borrow().clone()
    }

    fn watch(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.group.state.subscribe()
    }

    fn node_id(&self) -> NodeId {
        self.node
    }

    fn raft_leader(&self) -> Option<NodeId> {
        Some(self.node)
    }

    fn leads(&self) -> bool {
        true
    }

    fn applied_index(&self) -> u64 {
        0
    }

    fn failed(&self) -> BoxFuture<'_, String> {
        Box::pin(std::future::pending())
    }

    fn propose(&self, command: Command, _: Duration) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(async move {
            let apply = async { self.group.change(|state| state.apply(&command)) };
            self.crash_plan
                .run_or_crash("", apply)
                .await
                .map_err(ProposeError::Rejected)
        })
    }

    fn add_member(&self, _: RequestId, _: Member) -> BoxFuture<'_, Result<NodeId, ProposeError>> {
        unsupported()
    }

    fn remove_member(&self, _: RequestId, _: NodeId) -> BoxFuture<'_, Result<(), ProposeError>> {
        unsupported()
    }
}

fn unsupported<T: Send + 'static>() -> BoxFuture<'static, Result<T, ProposeError>> {
    let detail = "a group of one has no other members".to_owned();
    Box::pin(std::future::ready(Err(ProposeError::Stopped { detail })))
}

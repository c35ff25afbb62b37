//! Crashes an agent at its n-th operation. All of its SQL sessions and Raft proposals go through the wrappers in this
//! module.

use agent_core::cluster::{Applied, ClusterState, Command, Member};
use agent_core::ids::{NodeId, RequestId};
use agent_ports::{
    Consensus, ProposeError, SchemaServer, ScratchServer, SqlError, SqlRole, SqlRows, SqlSession,
};
use agent_postgres::Instance;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// When the agent crashes, relative to the operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Death {
    /// The operation is not executed.
    Before,
    /// The operation was sent. The server continues it, but the agent is gone.
    Amid,
    /// The operation completes, but the agent never sees the result.
    After,
    /// Like `After`, but all of the server's processes are killed too.
    WithTheServer,
}

/// When and how an agent crashes.
pub struct Fate {
    at: u32,
    /// If set, only this statement counts as an operation.
    only: Option<&'static str>,
    pub death: Death,
    done: AtomicU32,
    dead: watch::Sender<bool>,
}

/// What happens to the agent at its next operation.
enum Lot {
    Lives,
    Dies(Death),
    IsDead,
}

impl Fate {
    /// Crashes at the operation with this zero-based number.
    pub fn at(number: u32, death: Death) -> Arc<Fate> {
        Fate::made(number, None, death)
    }

    /// Crashes at the first statement that equals `sql`.
    pub fn at_statement(sql: &'static str, death: Death) -> Arc<Fate> {
        Fate::made(0, Some(sql), death)
    }

    fn made(at: u32, only: Option<&'static str>, death: Death) -> Arc<Fate> {
        Arc::new(Fate {
            at,
            only,
            death,
            done: AtomicU32::new(0),
            dead: watch::channel(false).0,
        })
    }

    pub fn none() -> Arc<Fate> {
        Fate::at(u32::MAX, Death::Before)
    }

    /// Returns the number of operations started so far.
    pub fn done(&self) -> u32 {
        self.done.load(Ordering::SeqCst)
    }

    /// Waits until the agent has crashed.
    pub async fn comes(&self) {
        // `self` owns the sender, so the channel cannot close.
        let _ = self.dead.subscribe().wait_for(|dead| *dead).await;
    }

    fn next(&self, what: &str) -> Lot {
        if self.only.is_some_and(|only| only != what) && !*self.dead.borrow() {
            return Lot::Lives;
        }
        match self.done.fetch_add(1, Ordering::SeqCst) {
            number if number < self.at => Lot::Lives,
            number if number == self.at => Lot::Dies(self.death),
            _ => Lot::IsDead,
        }
    }

    /// Signals the crash and never returns.
    async fn die<T>(&self) -> T {
        self.dead.send_replace(true);
        std::future::pending().await
    }

    /// Runs an operation, or crashes at it as planned.
    async fn over<T>(&self, what: &str, thing: impl Future<Output = T>) -> T {
        match self.next(what) {
            Lot::Lives => thing.await,
            Lot::IsDead | Lot::Dies(Death::Before) => self.die().await,
            Lot::Dies(Death::Amid) => {
                // Long enough for the operation to be sent. A fast one completes in this time.
                let _ = tokio::time::timeout(Duration::from_millis(2), thing).await;
                self.die().await
            }
            Lot::Dies(Death::After | Death::WithTheServer) => {
                thing.await;
                self.die().await
            }
        }
    }
}

/// The server, as accessed by an agent that may crash.
pub struct MortalServer {
    pub server: Instance,
    pub fate: Arc<Fate>,
}

struct MortalSession {
    session: Box<dyn SqlSession>,
    fate: Arc<Fate>,
}

impl SqlSession for MortalSession {
    fn rows<'a>(&'a self, sql: &'a str) -> BoxFuture<'a, Result<SqlRows, SqlError>> {
        // Lock monitoring runs on a timer. Counting its queries would make the operation numbers differ between runs.
        if sql.contains("pg_blocking_pids") {
            return self.session.rows(sql);
        }
        Box::pin(self.fate.over(sql, self.session.rows(sql)))
    }

    fn take_notices(&mut self) -> Vec<String> {
        self.session.take_notices()
    }
}

impl SchemaServer for MortalServer {
    fn open<'a>(
        &'a self,
        database: &'a str,
        role: SqlRole,
        settings: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Box<dyn SqlSession>, SqlError>> {
        Box::pin(async move {
            let open = SchemaServer::open(&self.server, database, role, settings);
            let session = self.fate.over("", open).await?;
            let fate = Arc::clone(&self.fate);
            Ok(Box::new(MortalSession { session, fate }) as Box<dyn SqlSession>)
        })
    }

    fn dump<'a>(&'a self, database: &'a str) -> BoxFuture<'a, Result<String, String>> {
        self.server.dump(database)
    }

    fn scratch(&self) -> BoxFuture<'_, Result<Box<dyn ScratchServer>, String>> {
        self.server.scratch()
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

    fn room(&self) -> Option<(u64, u64)> {
        None
    }
}

/// The replicated state of a single-node cluster.
#[derive(Clone)]
pub struct Group {
    pub state: Arc<watch::Sender<Arc<ClusterState>>>,
}

impl Group {
    pub fn change<T>(&self, change: impl FnOnce(&mut ClusterState) -> T) -> T {
        let mut answer = None;
        self.state
            .send_modify(|state| answer = Some(change(Arc::make_mut(state))));
        answer.unwrap()
    }
}

/// The consensus, as accessed by an agent that may crash.
pub struct MortalSeat {
    pub node: NodeId,
    pub group: Group,
    pub fate: Arc<Fate>,
}

impl Consensus for MortalSeat {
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
            self.fate.over("", apply).await.map_err(ProposeError::Rejected)
        })
    }

    fn add_member(&self, _: RequestId, _: Member) -> BoxFuture<'_, Result<NodeId, ProposeError>> {
        none_such()
    }

    fn remove_member(&self, _: RequestId, _: NodeId) -> BoxFuture<'_, Result<(), ProposeError>> {
        none_such()
    }
}

fn none_such<T: Send + 'static>() -> BoxFuture<'static, Result<T, ProposeError>> {
    let detail = "a group of one has no other members".to_owned();
    Box::pin(std::future::ready(Err(ProposeError::Stopped { detail })))
}

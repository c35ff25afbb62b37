//! The harness for tests of rollouts (schema changes executed in resumable steps): a database to change, and agents
//! that run or crash against it.

use super::crashing_agent::{CrashKind, CrashPlan, CrashingConsensus, CrashingServer, SharedState};
use super::other_sessions::OtherSessions;
use crate::fixture::{Fixture, Node, TIMEOUT, conf};
use agent_core::cluster::{
    CancelFilter, ClusterState, Command, RolloutCommand, RolloutLimits, RolloutPhase, RolloutPlan,
    RolloutStep, StepClass,
};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::time::WallTime;
use agent_ports::SchemaServer;
use agent_rollout::Rollouts;
use ddl::plan::{Class, PlanOptions, Step};
use pg_client::Rows;
use pg_formats::TimelineId;
use std::sync::Arc;
use tokio::sync::watch;

const ME: NodeId = NodeId(1);
pub const DATABASE: &str = "app";
pub const OWNER: &str = "app";

/// The schema and data before each change.
const SETUP: &str = "
DROP SCHEMA public CASCADE; CREATE SCHEMA public AUTHORIZATION app; SET ROLE app;
CREATE TYPE mood AS ENUM ('fine', 'so-so');
CREATE TABLE customers (id int PRIMARY KEY, name text NOT NULL, mail text, mood mood, touched int NOT NULL DEFAULT 0);
INSERT INTO customers SELECT n, 'name ' || n, n || '@example', 'fine' FROM generate_series(1, 300) n;
CREATE TABLE orders (id bigint PRIMARY KEY, customer int NOT NULL, amount int, state text, touched int NOT NULL DEFAULT 0);
INSERT INTO orders SELECT n, 1 + n % 300, n % 1000, 'open' FROM generate_series(1, 700) n;
CREATE INDEX orders_state ON orders (state);
CREATE INDEX orders_amount ON orders (amount, id);
CREATE TABLE parts (day int NOT NULL, id int NOT NULL, x int, touched int NOT NULL DEFAULT 0, PRIMARY KEY (day, id)) PARTITION BY LIST (day);
CREATE TABLE parts_1 PARTITION OF parts FOR VALUES IN (1);
CREATE TABLE parts_2 PARTITION OF parts FOR VALUES IN (2);
CREATE TABLE parts_3 PARTITION OF parts FOR VALUES IN (3);
INSERT INTO parts SELECT 1 + n % 3, n, n FROM generate_series(1, 300) n;
";

/// Lists what a schema dump omits: a digest of each table's rows, invalid indexes and partially detached partitions.
const CONTENT: &str = "
SELECT coalesce(string_agg(line, E'\\n' ORDER BY line), '') FROM (
  SELECT c.oid::regclass || ' ' || (xpath('/row/t/text()', query_to_xml(format(
    'SELECT count(*) || '' '' || coalesce(md5(string_agg(r::text, '','' ORDER BY r::text)), '''') AS t FROM %s r', c.oid::regclass),
    false, true, '')))[1]::text AS line
  FROM pg_class c WHERE c.relkind = 'r' AND c.relnamespace = 'public'::regnamespace
  UNION ALL SELECT 'invalid index ' || indexrelid::regclass FROM pg_index WHERE NOT (indisvalid AND indisready AND indislive)
  UNION ALL SELECT 'half detached ' || inhrelid::regclass FROM pg_inherits WHERE to_jsonb(pg_inherits) ->> 'inhdetachpending' = 'true'
) lines";

/// A server with a database, and the replicated state of a single-node cluster.
pub struct RolloutHarness {
    pub node: Node,
    /// The replicated cluster state, which outlives the agents.
    group: SharedState,
    /// The server's current timeline. Each start promotes it to the next one.
    timeline: u32,
    /// The number of rollouts started so far.
    changes: u32,
}

/// How an agent's run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunOutcome {
    /// The agent crashed as planned.
    Crashed,
    /// The rollout has finished, or waits for an operator.
    Settled(RolloutPhase),
}

impl RolloutHarness {
    pub async fn new(fixture: &Fixture) -> RolloutHarness {
        let mut config = fixture.config("n1");
        config.rollout_role = Some(OWNER.to_owned());
        let node = Node::open(config);
        node.pg.data_directory().initdb().await.unwrap();
        let mut harness = RolloutHarness {
            node,
            group: SharedState {
                state: Arc::new(watch::channel(Arc::new(ClusterState::default())).0),
            },
            timeline: 1,
            changes: 0,
        };
        harness.begin_epoch();
        harness.start().await;
        harness.node.pg.roles().ensure_roles().await.unwrap();
        for sql in [
            "CREATE ROLE app LOGIN".to_owned(),
            format!("CREATE DATABASE {DATABASE} OWNER app"),
        ] {
            harness.node.pg.sessions().run_sql(&sql).await.unwrap();
        }
        harness
    }

    /// Starts the server and promotes it to a new timeline.
    async fn start(&mut self) {
        self.node.pg.lifecycle().start(&conf(None)).await.unwrap();
        self.node.until_standby(|_| true).await;
        self.timeline += 1;
        self.node
            .pg
            .promotion()
            .promote(TimelineId(self.timeline), None, TIMEOUT)
            .await
            .unwrap();
        self.node.until_primary(|_| true).await;
    }

    /// Starts a new epoch (a primary's period in office), as after a failover to this same node.
    pub fn begin_epoch(&self) {
        self.group.change(|state| {
            state.epoch = Epoch(state.epoch.0 + 1);
            state.holder = Some(ME);
        });
    }

    /// Returns access to the server that never crashes, for dumping the schema.
    fn session(&self) -> CrashingServer {
        CrashingServer {
            server: self.node.pg.clone(),
            crash_plan: CrashPlan::none(),
        }
    }

    /// Returns a client that can act while an agent runs.
    pub fn observer(&self) -> OtherSessions {
        OtherSessions {
            server: self.node.pg.clone(),
            group: self.group.clone(),
            rollout: self.rollout(),
        }
    }

    fn rollout(&self) -> RequestId {
        RequestId(format!("change-{}", self.changes))
    }

    /// Runs `sql` as the superuser.
    pub async fn query(&self, sql: &str) -> Rows {
        self.observer().query(sql).await
    }

    /// Restores the initial schema, data and rollout state.
    pub async fn reset(&self) {
        // A failed rollout would wait for an operator and block the next one.
        self.group
            .change(|state| state.rollouts = agent_core::cluster::Rollouts::default());
        // Sessions left by a crashed agent would conflict with the locks of the reset.
        let terminate_and_wait = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE application_name = 'pgctl-rollout'";
        let terminate =
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pgctl-rollout'";
        // Only PostgreSQL 14 and later can wait for a terminated backend to exit.
        let version = self.node.pg.server_version();
        self.query(if version >= 140_000 {
            terminate_and_wait
        } else {
            terminate
        })
        .await;
        self.query(SETUP).await;
    }

    /// Returns the schema and a digest of the data.
    pub async fn snapshot(&self) -> String {
        let dump = self.session().dump(DATABASE).await.unwrap();
        // Newer versions of `pg_dump` wrap the dump in a random key.
        let schema: Vec<&str> = dump
            .lines()
            .filter(|line| !line.starts_with("\\restrict") && !line.starts_with("\\unrestrict"))
            .collect();
        let content: String = self.observer().query_value(CONTENT).await;
        format!("{}\n{content}", schema.join("\n"))
    }

    /// Plans a script into the steps that `pgctl ddl apply` would send.
    pub async fn plan(&self, script: &str) -> Vec<RolloutStep> {
        let dump = self.session().dump(DATABASE).await.unwrap();
        let options = PlanOptions {
            lint: ddl::lint::Options {
                pg: u16::try_from(self.node.pg.server_version() / 10_000).unwrap(),
                ..ddl::lint::Options::default()
            },
            as_written: false,
        };
        let files = [("change.sql".to_owned(), script.to_owned())];
        let steps = ddl::plan::plan(&files, &ddl::lint::schema(&dump), &options);
        let steps = steps.unwrap_or_else(|why| panic!("{script}\n{why:?}"));
        steps.into_iter().map(to_rollout_step).collect()
    }

    /// Starts a rollout.
    pub fn start_rollout(&mut self, steps: &[RolloutStep]) {
        // Short batches give more points at which to crash.
        let limits = RolloutLimits {
            batch_ms: 2,
            ..RolloutLimits::default()
        };
        self.start_rollout_with(steps, limits, CancelFilter::default());
    }

    /// Starts a rollout with the given limits and cancellation filter.
    pub fn start_rollout_with(
        &mut self,
        steps: &[RolloutStep],
        limits: RolloutLimits,
        cancel_only: CancelFilter,
    ) {
        self.changes += 1;
        let plan = RolloutPlan {
            name: "change.sql".to_owned(),
            database: DATABASE.to_owned(),
            steps: steps.to_vec(),
            limits,
            cancel_only,
        };
        let command = Command::Rollout {
            request: Some(self.rollout()),
            action: Box::new(RolloutCommand::Start { plan }),
            at: WallTime(1),
        };
        self.group.change(|state| state.apply(&command)).unwrap();
    }

    /// Requests an abort with undo. Returns whether it was accepted.
    pub fn request_undo(&self) -> bool {
        // `true` also undoes the steps that were applied.
        self.observer().abort(true)
    }

    fn phase(state: &ClusterState) -> RolloutPhase {
        state
            .rollouts
            .current
            .as_ref()
            .map(|rollout| rollout.phase)
            .unwrap_or_default()
    }

    /// Returns the rollout's status message.
    pub fn message(&self) -> String {
        let state = self.group.state.borrow().clone();
        state
            .rollouts
            .current
            .as_ref()
            .map(|rollout| rollout.message.clone())
            .unwrap_or_default()
    }

    /// Runs an agent until it crashes, or the rollout finishes or fails. If the crash includes the server, restarts the
    /// server afterward.
    pub async fn run_agent(&mut self, crash_plan: &Arc<CrashPlan>) -> RunOutcome {
        let epoch = self.group.state.borrow().epoch;
        let server = CrashingServer {
            server: self.node.pg.clone(),
            crash_plan: Arc::clone(crash_plan),
        };
        let consensus = CrashingConsensus {
            node: ME,
            group: self.group.clone(),
            crash_plan: Arc::clone(crash_plan),
        };
        // This is the agent's executor of rollouts. The closure tells it that the server accepts writes in `epoch`.
        let rollouts = Rollouts::new(
            Arc::new(consensus),
            Some(Arc::new(server)),
            move || Some(epoch),
            Default::default(),
        );
        let (_stop, stopped) = watch::channel(false);
        let mut states = self.group.state.subscribe();
        let settled = states.wait_for(|state| {
            matches!(
                RolloutHarness::phase(state),
                RolloutPhase::Done | RolloutPhase::Aborted | RolloutPhase::Failed
            )
        });
        let outcome = tokio::select! {
            biased;
            () = crash_plan.crashed() => RunOutcome::Crashed,
            () = rollouts.run(stopped) => unreachable!("the executor exited without a stop request"),
            state = tokio::time::timeout(TIMEOUT, settled) => {
                let state = state.unwrap_or_else(|_| panic!("the rollout did not finish: {}", self.message()));
                RunOutcome::Settled(RolloutHarness::phase(&state.unwrap()))
            }
        };
        if outcome == RunOutcome::Crashed && crash_plan.kind == CrashKind::WithServer {
            self.node.pg.killer().kill(TIMEOUT).unwrap();
            self.node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
            self.start().await;
            self.begin_epoch();
        }
        outcome
    }
}

/// Converts a step of the planner into the form in which the cluster state stores it.
fn to_rollout_step(step: Step) -> RolloutStep {
    let class = match step.class {
        Class::Transaction => StepClass::Transaction,
        Class::CreateIndex {
            table,
            index,
            unique,
            definition,
            if_exists,
        } => StepClass::CreateIndex {
            table,
            index,
            unique,
            definition,
            if_exists,
        },
        Class::DropIndex { index, if_exists } => StepClass::DropIndex { index, if_exists },
        Class::Reindex { relation } => StepClass::Reindex { relation },
        Class::Detach { parent, child } => StepClass::Detach { parent, child },
        Class::Backfill {
            table,
            set: assignments,
            filter,
        } => StepClass::Backfill {
            table,
            set: assignments,
            filter,
        },
        Class::NonTransactional => StepClass::Outside,
    };
    RolloutStep {
        sql: step.sql,
        settings: step.settings,
        class,
        locks: step.locks,
        may_wait_for_locks: step.may_wait_for_locks,
        undo: step.undo,
        line: u32::try_from(step.line).unwrap(),
        parts_before: u32::try_from(step.parts_before).unwrap(),
    }
}

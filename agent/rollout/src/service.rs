//! The gRPC service behind `pgctl ddl`, which plans, starts and controls *rollouts* (multi-step schema changes).
//!
//! Commands are appended to the Raft log, so any node can accept them. The agent of the primary (`holder` in the
//! cluster state) then executes the steps. The other methods inspect this node's server: `trace` tries steps on an
//! empty copy of the schema, and `janitor` finds leftovers of earlier changes.
//!
//! Two types are named `Rollouts`. `super::Rollouts` is this node's executor, with access to Raft and the local server.
//! The imported one is the replicated record of the current and past rollouts.
//!
//! `refuse` builds an error from a gRPC code, an error ID such as `"rollout-under-way"`, a message and a hint, which
//! may be empty. Method names, field names and error IDs are part of the public API.

use super::job::StepFailure;
use super::sql::Db;
use super::{convert, janitor, migrations, schema, trace, versions};
use agent_core::cluster::{
    ClusterState, Command, ProcedureKind, Rejected, RolloutCommand, RolloutPhase, RolloutStep, Rollouts,
};
use agent_core::ids::RequestId;
use agent_core::rollout::{SqlErrorClass, classify_sqlstate};
use agent_ports::grpc_error::{refuse, request_id};
use agent_ports::wall_time::stamp;
use agent_ports::{ProposeError, SchemaServer, SqlError, SqlRole};
use proto::rollout as wire;
use proto::rollout::rollout_server::{Rollout as Wire, RolloutServer};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Request, Response, Status};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a reply waits for this node to apply the command that it has just committed.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves rollout requests on any node.
pub struct RolloutService {
    rollouts: Arc<super::Rollouts>,
}

impl RolloutService {
    /// Wraps this node's rollouts in a service for tonic's router.
    #[must_use]
    pub fn server(rollouts: Arc<super::Rollouts>) -> RolloutServer<RolloutService> {
        RolloutServer::new(RolloutService { rollouts })
    }

    fn local_server(&self) -> Result<&Arc<dyn SchemaServer>, Status> {
        self.rollouts.server.as_ref().ok_or_else(|| {
            // `Unavailable` makes the client try another agent.
            refuse(
                Code::Unavailable,
                "witness",
                "this node is a witness and has no PostgreSQL server",
                "Connect to the agent of a data node.",
            )
        })
    }

    fn node_name(&self) -> String {
        let state = self.rollouts.consensus.state();
        state.name_of(self.rollouts.consensus.node_id())
    }

    fn current_rollout_id(&self) -> Result<RequestId, Status> {
        match &self.rollouts.consensus.state().rollouts.current {
            Some(rollout) => Ok(rollout.id.clone()),
            None => Err(refuse(
                Code::FailedPrecondition,
                "no-such-rollout",
                "there is no rollout",
                "Start a rollout with `pgctl ddl apply`.",
            )),
        }
    }

    fn require_rollout_role(&self) -> Result<(), Status> {
        if self.local_server()?.rollout_role().is_some() {
            return Ok(());
        }
        Err(refuse(
            Code::FailedPrecondition,
            "no-rollout-role",
            format!(
                "node \"{}\" has no role configured for schema changes",
                self.node_name()
            ),
            "Set rollout.role in node.toml on every node (docs/config.md), then reload the agents.",
        ))
    }

    async fn propose(
        &self,
        request: Option<RequestId>,
        rollout_command: RolloutCommand,
    ) -> Result<(), Status> {
        let command = Command::Rollout {
            request,
            action: Box::new(rollout_command),
            at: stamp(),
        };
        let result = self.rollouts.consensus.propose(command, PROPOSE_TIMEOUT).await;
        result.map(drop).map_err(propose_error_status)
    }

    /// Waits until this node has applied a command that was just committed. A follower lags briefly and would otherwise
    /// report the previous state.
    async fn wait_until_applied(&self, is_applied: impl Fn(&Rollouts) -> bool) {
        let mut states = self.rollouts.consensus.watch();
        let applied = states.wait_for(|state| is_applied(&state.rollouts));
        // After the timeout, reply with the current local state.
        let _ = tokio::time::timeout(LOCAL_APPLY_TIMEOUT, applied).await;
    }

    /// Returns the current rollout, and the address of the agent that executes it (`executor`). Only that agent can add
    /// the progress of the running step (`live`).
    fn status(&self) -> wire::Status {
        let state = self.rollouts.consensus.state();
        let rollout = state.rollouts.current.as_ref();
        let holder = state.holder.and_then(|holder| state.members.get(&holder));
        let is_executor = state.holder == Some(self.rollouts.consensus.node_id());
        wire::Status {
            rollout: rollout.map(convert::rollout),
            executor: holder.map(|member| member.peer.clone()).unwrap_or_default(),
            live: rollout
                .filter(|_| is_executor)
                .and_then(|rollout| convert::live(rollout, &self.rollouts.step_status.borrow())),
        }
    }
}

/// An operator's action on the current rollout.
#[derive(Clone, Copy)]
enum Action {
    Pause,
    Resume,
    Abort,
}

impl Action {
    fn parse(name: &str) -> Result<Action, Status> {
        match name {
            "pause" => Ok(Action::Pause),
            "resume" => Ok(Action::Resume),
            "abort" => Ok(Action::Abort),
            other => {
                let message = format!("unrecognized action {other:?}: expected pause, resume or abort");
                Err(refuse(Code::InvalidArgument, "bad-order", message, ""))
            }
        }
    }

    /// Returns whether the action moves a rollout out of `phase`.
    fn changes(self, phase: RolloutPhase) -> bool {
        let is_running = phase == RolloutPhase::Running;
        let is_stopped = matches!(phase, RolloutPhase::Paused | RolloutPhase::Failed);
        match self {
            Action::Pause => is_running,
            Action::Resume => is_stopped,
            Action::Abort => is_running || is_stopped,
        }
    }
}

#[tonic::async_trait]
impl Wire for RolloutService {
    async fn schema(
        &self,
        request: Request<wire::SchemaRequest>,
    ) -> Result<Response<wire::SchemaReply>, Status> {
        let database = request.into_inner().database;
        let server = self.local_server()?;
        // Table and column names are revealed only if schema changes are enabled.
        self.require_rollout_role()?;
        let reply = schema::collect(server.as_ref(), &database, self.node_name()).await;
        reply.map(Response::new).map_err(sql_error_status)
    }

    async fn trace(
        &self,
        request: Request<wire::TraceRequest>,
    ) -> Result<Response<wire::TraceReply>, Status> {
        let wire::TraceRequest { database, steps } = request.into_inner();
        let server = self.local_server()?;
        self.require_rollout_role()?;
        let steps: Result<Vec<RolloutStep>, _> = steps.into_iter().map(convert::step).collect();
        let steps =
            steps.map_err(|error| refuse(Code::InvalidArgument, "bad-rollout", error.to_string(), ""))?;
        let _one_at_a_time = self.rollouts.temp_server_lock.lock().await;
        let traced = trace::trace_steps(server.as_ref(), &database, &steps)
            .await
            .map_err(|why| {
                refuse(
                    Code::FailedPrecondition,
                    "no-trace",
                    why.to_string(),
                    "Use --no-trace to plan from the SQL text and the system catalogs only.",
                )
            })?;
        Ok(Response::new(wire::TraceReply {
            node: self.node_name(),
            server_version: server.server_version(),
            steps: traced,
        }))
    }

    async fn start(&self, request: Request<wire::StartRequest>) -> Result<Response<wire::Status>, Status> {
        let wire::StartRequest { request, plan } = request.into_inner();
        let request = request_id(request)?;
        self.require_rollout_role()?;
        self.require_clients()?;
        let plan = convert::plan(plan.unwrap_or_default())
            .map_err(|error| refuse(Code::InvalidArgument, "bad-rollout", error.to_string(), ""))?;
        self.propose(Some(request.clone()), RolloutCommand::Start { plan })
            .await?;
        let has_started = |rollouts: &Rollouts| {
            rollouts
                .current
                .as_ref()
                .is_some_and(|rollout| rollout.id == request)
                || rollouts.past.iter().any(|rollout| rollout.id == request)
        };
        self.wait_until_applied(has_started).await;
        Ok(Response::new(self.status()))
    }

    async fn get_status(&self, _: Request<wire::StatusRequest>) -> Result<Response<wire::Status>, Status> {
        Ok(Response::new(self.status()))
    }

    /// Pauses, resumes or aborts the current rollout. The request's `order` field names the action.
    async fn direct(&self, request: Request<wire::DirectRequest>) -> Result<Response<wire::Status>, Status> {
        let wire::DirectRequest {
            request,
            order,
            undo,
            rollout: expected,
            ..
        } = request.into_inner();
        let request = request_id(request)?;
        let current = self.current_rollout_id()?;
        // The state machine rejects the ID of any other rollout.
        let id = if expected.is_empty() {
            current
        } else {
            request_id(expected)?
        };
        let action = Action::parse(&order)?;
        let rollout_command = match action {
            Action::Pause => RolloutCommand::Pause { id: id.clone() },
            Action::Resume => RolloutCommand::Resume { id: id.clone() },
            Action::Abort => RolloutCommand::Abort { id: id.clone(), undo },
        };
        let is_applied = |rollouts: &Rollouts| match &rollouts.current {
            Some(rollout) if rollout.id == id => !action.changes(rollout.phase),
            _ => true,
        };
        self.propose(Some(request), rollout_command).await?;
        self.wait_until_applied(is_applied).await;
        Ok(Response::new(self.status()))
    }

    async fn history(
        &self,
        _: Request<wire::HistoryRequest>,
    ) -> Result<Response<wire::HistoryReply>, Status> {
        let state = self.rollouts.consensus.state();
        Ok(Response::new(wire::HistoryReply {
            rollouts: state.rollouts.past.iter().map(convert::past).collect(),
        }))
    }

    /// Reports the state of expand-and-contract migrations, which keep an old and a new version of a table in use.
    async fn versions(
        &self,
        request: Request<wire::VersionsRequest>,
    ) -> Result<Response<wire::VersionsReply>, Status> {
        let wire::VersionsRequest { database, tables } = request.into_inner();
        let server = self.local_server()?.as_ref();
        self.require_rollout_role()?;
        let reply = versions::collect(server, &database, &tables, self.node_name()).await;
        reply.map(Response::new).map_err(sql_error_status)
    }

    /// Reports which migration files were applied. Reads nothing while a rollout may be changing the database, and sets
    /// `changing` if one may have done so before or during the reading.
    async fn migrations(
        &self,
        request: Request<wire::MigrationsRequest>,
    ) -> Result<Response<wire::MigrationsReply>, Status> {
        let request = request.into_inner();
        let server = self.local_server()?.as_ref();
        self.require_rollout_role()?;
        self.ensure_primary()?;
        let before = self.rollouts.consensus.state();
        let mut reply = wire::MigrationsReply::default();
        // Comparing a state with itself tests only whether its rollout is active.
        let is_rollout_active = migrations::is_changing(&before, &before);
        if !is_rollout_active {
            if request.prepare {
                ensure_no_upgrade_conflict(&before)?;
                prepare_migrations(server, &request.database).await?;
            }
            reply = collect_migrations(server, &request).await?;
        }
        reply.status = Some(self.status());
        reply.changing = migrations::is_changing(&before, &self.rollouts.consensus.state());
        Ok(Response::new(reply))
    }

    /// Stores SQL text in the database, and returns the reference by which a step can name it.
    async fn store_statements(
        &self,
        request: Request<wire::StoreStatementsRequest>,
    ) -> Result<Response<wire::StoreStatementsReply>, Status> {
        let wire::StoreStatementsRequest { database, sql } = request.into_inner();
        let server = self.local_server()?.as_ref();
        self.require_rollout_role()?;
        self.require_clients()?;
        self.ensure_primary()?;
        let agent = Db::open(server, &database, SqlRole::Agent, &["synchronous_commit=on"]).await;
        let stored = super::stored_statements::store(&agent.map_err(sql_error_status)?, &sql).await;
        Ok(Response::new(wire::StoreStatementsReply {
            reference: stored.map_err(sql_error_status)?,
        }))
    }

    /// Lists the leftovers of earlier schema changes, and repairs them if the request asks for that.
    async fn janitor(
        &self,
        request: Request<wire::JanitorRequest>,
    ) -> Result<Response<wire::JanitorReply>, Status> {
        let wire::JanitorRequest { database, repair } = request.into_inner();
        let server = self.local_server()?.as_ref();
        self.require_rollout_role()?;
        let agent = Db::open(server, &database, SqlRole::Agent, &[])
            .await
            .map_err(sql_error_status)?;
        let mut leftovers = janitor::find_leftovers(&agent).await.map_err(sql_error_status)?;
        if repair {
            self.ensure_repair_allowed()?;
            let worker = Db::open(server, &database, SqlRole::Rollout, &["synchronous_commit=local"]).await;
            let worker = worker.map_err(sql_error_status)?;
            janitor::repair(&worker, &agent, &mut leftovers)
                .await
                .map_err(sql_error_status)?;
        }
        Ok(Response::new(wire::JanitorReply {
            node: self.node_name(),
            leftovers,
        }))
    }
}

impl RolloutService {
    /// Fails while a major upgrade keeps clients on another cluster, because changes made here would be lost.
    fn require_clients(&self) -> Result<(), Status> {
        match &self.rollouts.consensus.state().clients.refused {
            None => Ok(()),
            Some(why) => Err(refuse(
                Code::FailedPrecondition,
                "upgrade-under-way",
                format!("cannot start a rollout: {why}"),
                "Wait for the end of the upgrade. See `pgctl upgrade status`.",
            )),
        }
    }

    /// Fails unless this node is the writable primary of the current epoch.
    fn ensure_primary(&self) -> Result<(), Status> {
        let state = self.rollouts.consensus.state();
        if (self.rollouts.writable_epoch)() != Some(state.epoch) {
            return Err(refuse(
                Code::Unavailable,
                "not-the-primary",
                format!("node \"{}\" is not the primary", self.node_name()),
                "Connect to the primary's agent.",
            ));
        }
        Ok(())
    }

    /// Fails unless this node is the primary, and no rollout is in progress.
    fn ensure_repair_allowed(&self) -> Result<(), Status> {
        self.ensure_primary()?;
        let state = self.rollouts.consensus.state();
        let busy = state
            .rollouts
            .current
            .as_ref()
            .filter(|rollout| !rollout.phase.has_ended());
        match busy {
            Some(rollout) => Err(refuse(
                Code::FailedPrecondition,
                "rollout-under-way",
                format!(
                    "rollout \"{}\" has not finished (state: {})",
                    rollout.plan.name,
                    rollout.phase.name()
                ),
                "Wait for the rollout or run `pgctl ddl abort`. Objects that it is still building can look like leftovers.",
            )),
            None => Ok(()),
        }
    }
}

fn ensure_no_upgrade_conflict(state: &ClusterState) -> Result<(), Status> {
    if state.upgrade.is_some()
        && let Err(conflict) = state.may_start(ProcedureKind::Rollout)
    {
        return Err(refuse(
            Code::FailedPrecondition,
            "upgrade-under-way",
            conflict.to_string(),
            "Finish the upgrade first. GRANT and REVOKE can be run directly meanwhile.",
        ));
    }
    Ok(())
}

async fn prepare_migrations(server: &dyn SchemaServer, database: &str) -> Result<(), Status> {
    let prepared = migrations::prepare(server, database).await;
    prepared.map_err(|failure| match failure {
        StepFailure::Rejected(why) => refuse(Code::FailedPrecondition, "refused-by-the-server", why, ""),
        other => refuse(Code::Unavailable, "no-server", other.to_string(), ""),
    })
}

async fn collect_migrations(
    server: &dyn SchemaServer,
    request: &wire::MigrationsRequest,
) -> Result<wire::MigrationsReply, Status> {
    let collected = migrations::collect(server, request).await;
    collected.map_err(|error| match classify_sqlstate(error.code.as_deref()) {
        SqlErrorClass::Permanent => sql_error_status(error),
        // A shutdown can terminate the session.
        _ => refuse(Code::Unavailable, "no-server", error.message, ""),
    })
}

fn sql_error_status(error: SqlError) -> Status {
    match error.code.as_deref() {
        // This SQLSTATE means that the database does not exist.
        Some("3D000") => refuse(
            Code::FailedPrecondition,
            "no-such-database",
            error.message,
            "Specify an existing database with --database.",
        ),
        Some(_) => refuse(
            Code::FailedPrecondition,
            "refused-by-the-server",
            error.message,
            "",
        ),
        None => refuse(
            Code::Unavailable,
            "no-server",
            error.message,
            "Use `pgctl list` to find a node with a running server.",
        ),
    }
}

fn propose_error_status(error: ProposeError) -> Status {
    match error {
        ProposeError::Rejected(Rejected::Conflict { id, message }) => refuse(
            Code::FailedPrecondition,
            &id,
            message,
            "Check `pgctl ddl status`.",
        ),
        ProposeError::Rejected(rejected) => {
            refuse(Code::FailedPrecondition, "refused", rejected.to_string(), "")
        }
        ProposeError::Unknown { .. } => refuse(
            Code::Unknown,
            "outcome-unknown",
            error.to_string(),
            "Check `pgctl ddl status`. It is safe to retry with the same request ID.",
        ),
        ProposeError::NoLeader { .. } | ProposeError::Stopped { .. } => refuse(
            Code::Unavailable,
            "no-raft-leader",
            error.to_string(),
            "A majority of the agents must be running and able to reach each other. Check `pgctl status` on each node.",
        ),
    }
}

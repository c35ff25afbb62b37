//! Reads from the primary which migration files a database has received. A standby could lag, and report an applied
//! file as pending.
//!
//! These *records* are pgctl's table `pgctl.migrations` (the *history*), and the *version tables* of migration tools
//! such as Flyway. The files run in *rollouts*: schema changes that the agents execute as the database role
//! `rollout.role`.

use super::agents::{self, call_rollout};
use super::apply::NO_RESPONSE_TIMEOUT;
use super::search_path::SearchPath;
use crate::failure::Failure;
use crate::session::{Intent, NO_TIMEOUT, Session};
use agent_core::cluster::RolloutPhase;
use ddl::migrate::layout::{Directory, Objection};
use ddl::migrate::{Error, History, KNOWN_TABLES, Tool, VersionTable};
use ddl::plan::Step;
use proto::rollout::{MigrationsReply, MigrationsRequest, RolloutState};
use std::time::{Duration, Instant};
use tonic::Response;

pub const RETRY_DELAY: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A database's records, and a session with the agent that reported them.
pub struct Records {
    pub reply: MigrationsReply,
    pub history: History,
    pub primary: Session,
    /// The names under which the tables were requested.
    requested: Vec<String>,
}

/// The name of no table. The reply qualifies it with the schema in which the rollout role creates objects.
const PROBE: &str = "pgctl_no_such_table";

/// Returns the name of `tool`'s version table, as its connection with that search path would find it.
pub fn default_table(tool: Tool, search_path: Option<&SearchPath>) -> Option<String> {
    let name = tool.default_table()?;
    Some(match search_path.filter(|_| !name.contains('.')) {
        Some(path) => format!("{}.{name}", pg_quote::identifier(path.first())),
        None => name.to_owned(),
    })
}

/// Returns the names of the version tables to read for these directories.
pub fn tables<'a>(
    directories: impl Iterator<Item = &'a Directory>,
    search_path: Option<&SearchPath>,
) -> Vec<String> {
    let in_schema = search_path
        .map(|path| format!("{}.", pg_quote::identifier(path.first())))
        .unwrap_or_default();
    let mut names = Vec::from_iter(KNOWN_TABLES.map(|name| format!("{in_schema}{name}")));
    // The rollout role may have no access to the schemas of tools that are not in use.
    for directory in directories {
        names.extend(default_table(directory.tool, search_path));
        names.extend(directory.other_tables.iter().map(|name| (*name).to_owned()));
    }
    names.push(PROBE.to_owned());
    names
}

/// Has the agents hold the advisory locks of `tool` during the rollout of `steps`.
pub fn take_lock_of(tool: Tool, database: &str, table: &str, steps: &mut [Step]) {
    let keys = Vec::from_iter(tool.lock_keys(database, table).iter().map(i64::to_string));
    if let Some(first) = steps.first_mut().filter(|_| !keys.is_empty()) {
        first
            .settings
            .push(format!("{}'{}'", agent_core::rollout::TOOL_LOCKS, keys.join(",")));
    }
}

impl Records {
    pub fn table(&self, requested: &str) -> Option<VersionTable> {
        let (_, table) = self
            .requested
            .iter()
            .zip(&self.reply.tables)
            .find(|(name, _)| *name == requested)?;
        Some(VersionTable {
            name: table.name.clone(),
            columns: table.columns.clone(),
            rows: table.rows.clone(),
        })
    }

    /// Returns the schema in which the rollout role creates objects by default.
    pub fn default_schema(&self) -> String {
        self.table(PROBE).unwrap_or_default().schema()
    }

    /// Returns the first schema of `search_path`, unless that is the default.
    pub fn other_schema<'a>(&self, search_path: Option<&'a SearchPath>) -> Option<&'a str> {
        search_path
            .map(SearchPath::first)
            .filter(|schema| *schema != self.default_schema())
    }

    /// Returns the rollout that keeps another from starting.
    pub fn unfinished_rollout(&self) -> Option<&RolloutState> {
        let rollout = self.reply.status.as_ref()?.rollout.as_ref();
        rollout.filter(|rollout| {
            !matches!(
                RolloutPhase::from_name(&rollout.phase),
                Some(RolloutPhase::Done | RolloutPhase::Aborted)
            )
        })
    }
}

impl From<ddl::migrate::Error> for Failure {
    fn from(error: ddl::migrate::Error) -> Failure {
        match &error {
            Error::Unsupported(_, Objection::Unreadable { .. }) => Failure::usage(error.to_string()),
            Error::Unsupported(_, objection) => Failure::Refused {
                id: "invalid-migrations".to_owned(),
                message: error.to_string(),
                hint: objection.hint().to_owned(),
            },
            _ => Failure::refused("invalid-migrations", error.to_string()),
        }
    }
}

/// Returns whether a failover or the rate limit could explain the failure.
pub fn is_transient(failure: &Failure) -> bool {
    match failure {
        Failure::Refused { id, .. } => matches!(
            id.as_str(),
            "not-the-primary" | "no-server" | "no-raft-leader" | "witness" | "unavailable" | "too-often"
        ),
        other => matches!(other, Failure::Unreachable { .. } | Failure::Unknown { .. }),
    }
}

/// Reads the records, waiting for a failover if necessary. They are valid unless a rollout is unfinished. Returns `None`
/// if the primary's agent is too old to keep records.
pub async fn read(session: &Session, request: &MigrationsRequest) -> Result<Option<Records>, Failure> {
    let began = Instant::now();
    loop {
        let executor = agents::status(session).await?.executor;
        let failure = match read_once(session, executor, request).await {
            // `changing` invalidates the records, and no unfinished rollout explains that to the caller.
            Ok(Some(records)) if records.reply.changing && records.unfinished_rollout().is_none() => {
                Failure::refused(
                    "rollout-under-way",
                    "the last rollout has not been verified on this primary",
                )
            }
            Err(failure) if is_transient(&failure) => failure,
            result => return result,
        };
        if began.elapsed() > NO_RESPONSE_TIMEOUT {
            return Err(failure);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Asks the configured agents, and then the primary's agent at `executor`, the address that its peers use. That address
/// is empty without a primary.
///
/// Returns `None` if the primary's agent is too old. If that agent does not answer, it is assumed to be too old when
/// all the configured agents that have answered are.
async fn read_once(
    session: &Session,
    executor: String,
    request: &MigrationsRequest,
) -> Result<Option<Records>, Failure> {
    let (mut found_old_agent, mut found_current_agent) = (false, false);
    for agent in session.each_agent() {
        match ask(agent.with_min_timeout(READ_TIMEOUT), request).await {
            Ok(None) => found_old_agent = true,
            Err(Failure::Unreachable { .. }) => {}
            // This agent knows the request, but cannot serve it, for example because it is not the primary's.
            Err(failure) if is_transient(&failure) => found_current_agent = true,
            result => return result,
        }
    }
    let result = if executor.is_empty() {
        Err(Failure::refused("not-the-primary", "the cluster has no primary"))
    } else {
        ask(session.for_endpoint(executor, READ_TIMEOUT), request).await
    };
    match result {
        Err(_) if found_old_agent && !found_current_agent => Ok(None),
        result => result,
    }
}

/// Asks one agent. Returns `None` if it is too old to know the request.
async fn ask(agent: Session, request: &MigrationsRequest) -> Result<Option<Records>, Failure> {
    let rpc = async |mut client: agents::Client| match client.migrations(request.clone()).await {
        Err(status) if crate::session::is_unknown_method(&status) => Ok(Response::new(None)),
        other => other.map(|response| response.map(Some)),
    };
    let Some(reply) = call_rollout(&agent, Intent::Read, rpc).await? else {
        return Ok(None);
    };
    Ok(Some(Records {
        history: History::parse(reply.history.as_deref())?,
        reply,
        requested: request.tables.clone(),
        primary: agent.with_min_timeout(NO_TIMEOUT),
    }))
}

/// Describes why `rollout` keeps another from starting.
pub fn blocked_by(rollout: &RolloutState) -> Failure {
    Failure::Refused {
        id: "rollout-under-way".to_owned(),
        message: format!("rollout {:?} is in phase \"{}\"", rollout.name, rollout.phase),
        hint:
            "Check `pgctl ddl status`. Wait for the rollout, or run `pgctl ddl resume` or `pgctl ddl abort`."
                .to_owned(),
    }
}

/// Returns a step that only checks or changes the records.
pub fn step(sql: Vec<String>, undo: Vec<String>) -> Step {
    // A step without undo statements would count as irreversible.
    let undo = if undo.is_empty() {
        vec!["SELECT".to_owned()]
    } else {
        undo
    };
    // With no step to append to, `append_record` creates one.
    let mut steps = Vec::new();
    ddl::plan::append_record(&mut steps, "", sql);
    Step {
        undo,
        ..steps.remove(0)
    }
}

//! Runs the `pgctl` commands of the simulated operator with a time limit, and logs their outcomes for the checker.
//!
//! The operator administers the cluster while the nemesis (the fault injector) injects faults. A command may fail then,
//! but it must not hang. Each action of the operator, such as a restart, has its own `Session`.

use super::Action;
use crate::checker::Nanos;
use crate::checker::operator::{Call, CommandOutcome, Log, Purpose};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Mono, binaries};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

/// The interval between two polls or retries.
pub const POLL: Duration = Duration::from_millis(700);

/// Runs `pgctl` against a cluster without borrowing the cluster, which the nemesis owns.
#[derive(Clone, Debug)]
pub struct Pgctl {
    program: PathBuf,
    endpoints: String,
    secret: Option<PathBuf>,
}

impl Pgctl {
    /// Uses the cluster's current members as endpoints.
    ///
    /// # Errors
    ///
    /// Fails if `pgctl` is not built.
    pub fn for_cluster(cluster: &Cluster) -> Result<Pgctl> {
        Ok(Pgctl {
            program: binaries::pgctl_binary("pgctl")?,
            endpoints: cluster.endpoints(),
            secret: cluster.secret.clone(),
        })
    }

    /// Runs `pgctl` with `args`. Dropping the future kills the process.
    pub(crate) async fn output(&self, args: &[&str]) -> std::io::Result<Output> {
        let mut command = Command::new(&self.program);
        command
            .args(args)
            .env("PGCTL_ENDPOINT", &self.endpoints)
            .envs(self.secret.iter().map(|file| ("PGCTL_SECRET_FILE", file)))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command.output().await
    }
}

/// The operator's configuration.
#[derive(Debug)]
pub struct Setup {
    pub actions: Vec<Action>,
    pub cluster: Pgctl,
    pub standby_cluster: Pgctl,
    /// The data nodes, with the addresses of their health endpoints.
    pub nodes: Vec<(String, SocketAddr)>,
    /// The data nodes' servers.
    pub servers: Vec<SocketAddr>,
    /// The data directory of the standby cluster's node.
    pub standby_data: PathBuf,
    /// A server that no fault affects. It is queried for the current time.
    pub clock: SocketAddr,
    /// A configuration file that names the repository.
    pub config: String,
    /// A directory for SQL scripts.
    pub scripts: PathBuf,
    /// The binaries of a newer major version.
    pub newer_postgres: Option<PathBuf>,
    /// The time limit for a command under faults. After it, new faults are suspended and the command gets twice this
    /// time in addition.
    pub budget: Duration,
    /// The start of the run. Times in progress messages are relative to it.
    pub run_from: Nanos,
}

/// The state that all actions share with the nemesis.
#[derive(Debug)]
pub struct Shared {
    pub setup: Setup,
    /// The number of commands that have exceeded the budget.
    pub overdue: AtomicUsize,
    /// Whether the operator is suspended, so that the cluster can get in sync. No new action starts meanwhile.
    pub suspended: AtomicBool,
    /// The run is ending, so no further action starts.
    pub stopping: AtomicBool,
    log: Mutex<Log>,
}

impl Shared {
    pub fn new(setup: Setup) -> Shared {
        let log = Log {
            kinds: setup.actions.iter().map(|action| action.name()).collect(),
            ..Log::default()
        };
        Shared {
            setup,
            overdue: AtomicUsize::new(0),
            suspended: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            log: Mutex::new(log),
        }
    }

    /// Locks the log of commands and timeouts, which the checker evaluates after the run.
    pub fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts as one overdue command in `Shared::overdue` until it is dropped.
struct Overdue<'a>(&'a AtomicUsize);

impl Drop for Overdue<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The commands of one action.
pub struct Session {
    shared: Arc<Shared>,
    /// The name of the action, which labels its log entries.
    kind: &'static str,
}

impl Session {
    pub fn new(shared: Arc<Shared>, kind: &'static str) -> Session {
        Session { shared, kind }
    }

    pub fn setup(&self) -> &Setup {
        &self.shared.setup
    }

    /// Runs the action's main command. Returns whether it succeeded.
    pub async fn run(&self, args: &[&str]) -> bool {
        self.call(&self.setup().cluster, Purpose::Main, args, None).await == CommandOutcome::Succeeded
    }

    /// Runs a command that prepares or follows the main one. Returns whether it succeeded.
    pub async fn support(&self, args: &[&str]) -> bool {
        self.call(&self.setup().cluster, Purpose::Support, args, None)
            .await
            == CommandOutcome::Succeeded
    }

    /// Runs and logs a command. If `interrupt_after` is set, the command is deliberately killed after that time, which
    /// does not count as a hang.
    pub async fn call(
        &self,
        pgctl: &Pgctl,
        purpose: Purpose,
        args: &[&str],
        interrupt_after: Option<Duration>,
    ) -> CommandOutcome {
        let command_started_at = Mono::now().nanos();
        // Run the command. The outer error says why it did not finish, and the inner one why it could not be run.
        let output = match interrupt_after {
            Some(limit) => timeout(limit, pgctl.output(args))
                .await
                .map_err(|_| CommandOutcome::Interrupted),
            None => self
                .with_budget(pgctl.output(args))
                .await
                .ok_or(CommandOutcome::Hung),
        };
        let (end, message) = match output {
            Ok(Ok(output)) if output.status.success() => (CommandOutcome::Succeeded, String::new()),
            // An overloaded machine can start a command after the time given in its `--at` option. Count that as
            // an ordinary failure, whatever the exit code.
            Ok(Ok(output)) if one_line(&output.stderr).contains("is in the past") => {
                (CommandOutcome::Failed, error_text(&output))
            }
            Ok(Ok(output)) => (
                CommandOutcome::from_exit_code(output.status.code()),
                error_text(&output),
            ),
            Ok(Err(error)) => (CommandOutcome::Crashed, error.to_string()),
            Err(CommandOutcome::Hung) => (CommandOutcome::Hung, self.explain().await),
            Err(end) => (end, String::new()),
        };
        // Converts a time to seconds since the start of the run.
        let seconds_into_run = |time: Nanos| time.saturating_sub(self.setup().run_from) as f64 / 1e9;
        // Log the command. `at_s` is its start, `ended_s` its end, and the field `end` is its outcome.
        let call = Call {
            kind: self.kind,
            purpose,
            command: args.join(" "),
            at_s: seconds_into_run(command_started_at),
            ended_s: seconds_into_run(Mono::now().nanos()),
            end,
            message,
        };
        eprintln!("jepsen: {call:.200}");
        self.shared.log().calls.push(call);
        end
    }

    /// Reverts an action by repeating an idempotent command until it succeeds. Not succeeding in time is a violation.
    pub async fn undo(&self, args: &[&str]) {
        let what = format!("\"pgctl {}\" succeeds", args.join(" "));
        self.retry_until_ok(&what, || async {
            ensure!(self.support(args).await, "the last attempt failed");
            Ok(())
        })
        .await;
    }

    /// Repeats `attempt` until it succeeds. Not succeeding in time is a violation.
    pub async fn retry_until_ok<F: Future<Output = Result<()>>>(&self, what: &str, attempt: impl Fn() -> F) {
        let mut last_error = "the first attempt hung".to_owned();
        let attempts = Box::pin(async {
            while let Err(error) = attempt().await {
                last_error = format!("{error:#}");
                sleep(POLL).await;
            }
        });
        if self.with_budget(attempts).await.is_none() {
            let (kind, explanation) = (self.kind, self.explain().await);
            let message = format!("{kind}: timed out waiting until {what}: {last_error}; {explanation}");
            eprintln!("jepsen: {message}");
            self.shared.log().stuck.push(message);
        }
    }

    /// Polls for at most `limit` until `poll` returns a value.
    pub async fn poll_for<T, F: Future<Output = Option<T>>>(
        &self,
        limit: Duration,
        poll: impl Fn() -> F,
    ) -> Option<T> {
        let end = Instant::now() + limit;
        while Instant::now() < end {
            if let Ok(Some(found)) = timeout(end - Instant::now(), poll()).await {
                return Some(found);
            }
            sleep(POLL / 3).await;
        }
        None
    }

    /// Runs a read-only command without logging it, and returns its JSON output.
    pub async fn query(&self, args: &[&str]) -> Result<Value> {
        let output = self
            .setup()
            .cluster
            .output(&[args, &["-o", "json"]].concat())
            .await?;
        ensure!(
            output.status.success(),
            "pgctl {}: {}",
            args.join(" "),
            error_text(&output)
        );
        serde_json::from_slice(&output.stdout)
            .with_context(|| format!("could not parse pgctl {}", args.join(" ")))
    }

    /// Waits for `work`. After one time budget, it suspends new faults and waits for two more. Returns `None` on
    /// timeout.
    async fn with_budget<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let budget = self.setup().budget;
        let mut work = std::pin::pin!(work);
        if let Ok(result) = timeout(budget, &mut work).await {
            return Some(result);
        }
        // The nemesis injects no new fault while a command is overdue.
        self.shared.overdue.fetch_add(1, Ordering::Relaxed);
        let _overdue = Overdue(&self.shared.overdue);
        timeout(2 * budget, work).await.ok()
    }

    /// Asks `pgctl explain` what holds the cluster up. `--shut` limits the report to the checks that block. They are
    /// captured immediately, because later actions may change the state.
    async fn explain(&self) -> String {
        let output = timeout(
            Duration::from_secs(20),
            self.setup().cluster.output(&["explain", "--shut"]),
        )
        .await;
        match output {
            Ok(Ok(output)) => format!(
                "pgctl explain: {}",
                one_line(&[output.stdout, output.stderr].concat())
            ),
            _ => "pgctl explain did not respond".to_owned(),
        }
    }
}

/// Extracts the error message of a failed command as one line. After a crash, returns the exit status and all output.
fn error_text(output: &Output) -> String {
    let text = one_line(&output.stderr);
    // Progress messages precede the error.
    match text.rfind("pgctl: ") {
        Some(start) if CommandOutcome::from_exit_code(output.status.code()) != CommandOutcome::Crashed => {
            // An upgrade lists its failed checks on standard output, and a verification its findings.
            let marks = [
                "BLOCK",
                "  damaged: ",
                "  missing: ",
                "  misnamed: ",
                "  unsound: ",
                "  unreadable: ",
            ];
            let stdout = String::from_utf8_lossy(&output.stdout);
            let causes = Vec::from_iter(
                stdout
                    .lines()
                    .filter(|line| marks.iter().any(|it| line.contains(it))),
            );
            one_line(format!("{} {}", causes.join(" "), &text[start..]).as_bytes())
        }
        _ => format!("{}: {text} {}", output.status, one_line(&output.stdout)),
    }
}

fn one_line(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

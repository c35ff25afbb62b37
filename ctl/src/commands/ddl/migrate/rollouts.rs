//! Runs the rollouts of `pgctl ddl migrate`, and deals with those of concurrent and interrupted invocations.
//!
//! A *rollout* is a schema change that the agents execute in resumable steps. Only one can be unfinished at a time, and
//! a failed one stays unfinished until it is resumed or aborted. It has one migration file, or several in a *batch*.
//!
//! The *records* say which files have run: pgctl's table `pgctl.migrations` (the *history*), and the version table of a
//! migration tool such as Flyway. A `Series` is the directory's files with their states. The first step of every
//! rollout fails if the records have changed since the rollout was planned.

use super::super::agents::{self, call_rollout};
use super::super::apply::{self, POLL_INTERVAL};
use super::super::records::{self, Records};
use super::{Run, directory};
use crate::failure::Failure;
use crate::output::confirm;
use crate::session::{Intent, Session};
use agent_core::api_states::{StepKind, StepProgress};
use agent_core::cluster::RolloutPhase;
use ddl::migrate::{CONCURRENT_CHANGE, File, Series, State};
use ddl::plan::Step;
use proto::rollout::{DirectRequest, MigrationsRequest, RolloutState};

/// The start of the names of this command's rollouts.
const PREFIX: &str = "migrate: ";
/// The same for those with several files, each of which is one step.
const BATCH_PREFIX: &str = "migrate: batch of ";
const CHANGED_ID: &str = "migrations-changed";

/// Whether the agent first creates `pgctl.migrations` if it does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    ReadOnly,
    Prepare,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Command {
    Resume,
    /// Also reverts the completed steps, unless the rollout is a batch.
    Abort,
}

/// Returns the name of a file's rollout, by which a later invocation recognizes the same contents.
pub fn name(file: &File) -> String {
    format!("{PREFIX}{} ({:.12})", file.name, file.checksum)
}

pub fn batch_name(first: &File, count: usize) -> String {
    format!("{BATCH_PREFIX}{count} from {}", first.name)
}

/// Returns whether another client caused the failure by changing the records.
pub fn is_overtaken(failure: &Failure) -> bool {
    is_refusal(failure, CHANGED_ID)
}

pub fn is_refusal(failure: &Failure, expected_id: &str) -> bool {
    matches!(failure, Failure::Refused { id, .. } if id == expected_id)
}

/// Returns whether a rollout failed in its own check of the records. That check is SQL, so only its error text
/// identifies it.
fn reports_concurrent_change(failure: &Failure) -> bool {
    match failure {
        Failure::Refused { id, message, .. } => {
            id == "migration-failed" && message.contains(CONCURRENT_CHANGE)
        }
        _ => false,
    }
}

fn changed() -> Failure {
    Failure::refused(CHANGED_ID, CONCURRENT_CHANGE)
}

/// Returns whether no statement of the file has taken effect. An abort removes an unfinished index.
fn has_no_effect(rollout: &RolloutState) -> bool {
    // In a batch, each file is one transaction, so the failed one was rolled back.
    if rollout.name.starts_with(BATCH_PREFIX) {
        return true;
    }
    // The first step only checks the records.
    let mut file_steps = rollout.steps.iter().skip(1);
    file_steps.all(|step| match StepProgress::from_name(&step.state) {
        Some(StepProgress::Waiting) => true,
        Some(StepProgress::Begun) => StepKind::from_name(&step.class) == Some(StepKind::CreateIndex),
        Some(StepProgress::Done) | None => false,
    })
}

fn partly_applied(rollout: &RolloutState) -> Failure {
    Failure::Refused {
        id: "migration-incomplete".to_owned(),
        message: format!("rollout {:?} failed and is partly applied: {}", rollout.name, rollout.message),
        hint: "Fix the cause and repeat this command with the same file to continue. To correct the file, first run \
               `pgctl ddl abort --undo`."
            .to_owned(),
    }
}

/// Reports a wait once for as long as its subject stays the same.
#[derive(Default)]
struct WaitNotice {
    subject: Option<String>,
}

impl WaitNotice {
    fn print(&mut self, subject: &str, text: &str) {
        if self.subject.as_deref() != Some(subject) {
            self.subject = Some(subject.to_owned());
            eprintln!("{text}");
        }
    }
}

impl Run<'_> {
    async fn read(&self, mode: ReadMode) -> Result<Records, Failure> {
        let request = MigrationsRequest {
            database: self.args.database.clone(),
            tables: directory::tables(self.args, &self.directory),
            prepare: mode == ReadMode::Prepare,
        };
        let records = records::read(&self.session, &request).await?;
        records.ok_or_else(|| {
            Failure::refused(
                "agent-too-old",
                "the primary's agent is too old to record migrations; upgrade the agents",
            )
        })
    }

    /// Returns the records once no rollout is unfinished. Waits for a running rollout, and aborts or resumes a failed
    /// one. Also updates `self.directory`, because the records can decide which tool the files belong to.
    pub(super) async fn settled_records(&mut self) -> Result<(Records, Series), Failure> {
        let mut notice = WaitNotice::default();
        loop {
            let records = self.read(ReadMode::ReadOnly).await?;
            match records.unfinished_rollout() {
                Some(rollout) if records.reply.changing => {
                    notice.print(&rollout.id, &format!("waiting for rollout {:?}", rollout.name));
                    wait_while_active(&records.primary, &rollout.id).await;
                }
                Some(rollout) => self.take_over(rollout, &records).await?,
                None => {
                    self.directory = directory::read(self.args, &self.tree, Some(&records))?;
                    let series = directory::series(self.args, &self.directory, &records)?;
                    if !self.is_tool_running_file(&records, &series) {
                        return Ok((records, series));
                    }
                    notice.print(
                        &series.name,
                        &format!("waiting for {}, which is running a file", series.tool),
                    );
                    tokio::time::sleep(records::RETRY_DELAY).await;
                }
            }
        }
    }

    /// Some tools record a file before they run it, so it looks dirty while they hold their lock.
    fn is_tool_running_file(&self, records: &Records, series: &Series) -> bool {
        let keys = series.tool.lock_keys(&self.args.database, &series.name);
        let holds_lock = keys.iter().any(|key| records.reply.advisory_locks.contains(key));
        holds_lock && !series.select(|state| state == State::Dirty).is_empty()
    }

    /// Discards or resumes a failed rollout of another invocation.
    async fn take_over(&mut self, rollout: &RolloutState, records: &Records) -> Result<(), Failure> {
        let is_failed_migration = RolloutPhase::from_name(&rollout.phase) == Some(RolloutPhase::Failed)
            && rollout.name.starts_with(PREFIX);
        if !is_failed_migration || self.args.dry_run {
            return Err(records::blocked_by(rollout));
        }
        if has_no_effect(rollout) {
            return send(&records.primary, rollout, Command::Abort).await;
        }
        if rollout.database != self.args.database || self.args.marked_version().is_some() {
            return Err(records::blocked_by(rollout));
        }
        self.resume(rollout, records).await
    }

    /// Resumes a partly applied rollout, if the directory still has its file with the same contents.
    async fn resume(&mut self, rollout: &RolloutState, records: &Records) -> Result<(), Failure> {
        let Some(file) = self
            .directory
            .migrations
            .iter()
            .map(|it| it.file.clone())
            .find(|file| name(file) == rollout.name)
        else {
            return Err(partly_applied(rollout));
        };
        // A database that was restored from a dump lacks the steps that the rollout counts as done.
        let mut entries = records.history.files.iter();
        if !entries.any(|entry| !entry.complete && entry.checksum == file.checksum) {
            return Err(Failure::Refused {
                id: "migration-record-lost".to_owned(),
                message: format!(
                    "the database has no record of the failed rollout {:?}",
                    rollout.name
                ),
                hint: "If the database was restored, run `pgctl ddl abort` and repeat this command."
                    .to_owned(),
            });
        }
        confirm(&format!("Resume rollout {:?}?", rollout.name), self.args.yes)?;
        eprintln!("resuming rollout {:?}", rollout.name);
        send(&records.primary, rollout, Command::Resume).await?;
        self.session.wait_until_visible().await;
        self.finish(&rollout.id).await?;
        self.changed.insert(file.name.clone());
        Ok(())
    }

    /// Fails if another client has started or recorded something since `records` were read.
    pub(super) async fn ensure_unchanged(&self, records: &Records, mode: ReadMode) -> Result<(), Failure> {
        let now = self.read(mode).await?;
        let is_same = now.unfinished_rollout().is_none()
            && now.history.revision == records.history.revision
            && now.reply.tables == records.reply.tables;
        is_same.then_some(()).ok_or_else(changed)
    }

    /// Runs bookkeeping statements as a rollout.
    pub(super) async fn change_records(
        &self,
        records: &Records,
        series: &Series,
        sql: Vec<String>,
    ) -> Result<(), Failure> {
        let step = records::step([series.prepare(), sql].concat(), Vec::new());
        self.execute(records, series, &format!("{PREFIX}record versions"), vec![step])
            .await
    }

    /// Runs steps that were planned from `records`. Fails with `CHANGED_ID` if another client got there first.
    pub(super) async fn execute(
        &self,
        records: &Records,
        series: &Series,
        name: &str,
        mut steps: Vec<Step>,
    ) -> Result<(), Failure> {
        let args = self.args;
        self.guard_against_tool(records, series, &mut steps)?;
        if let Some(search_path) = &args.search_path {
            search_path.apply(&mut steps);
        }
        self.ensure_unchanged(records, ReadMode::Prepare).await?;
        let id = match apply::submit(&self.session, name, &args.database, &steps, &args.limits).await {
            Ok((id, _)) => id,
            Err(failure) if is_refusal(&failure, "rollout-under-way") => return Err(changed()),
            Err(failure) => return Err(failure),
        };
        let result = self.finish(&id).await;
        // Retry only if the records did change. A file that writes its own version would fail forever.
        if result.as_ref().is_err_and(reports_concurrent_change) && self.have_records_changed(records).await?
        {
            return Err(changed());
        }
        result
    }

    /// Protects `steps` from a concurrent run of the migration tool. They hold its lock, and first check that its
    /// version table is unchanged if pgctl does not maintain that table.
    fn guard_against_tool(
        &self,
        records: &Records,
        series: &Series,
        steps: &mut [Step],
    ) -> Result<(), Failure> {
        let (args, tool) = (self.args, self.directory.tool);
        if let Some(table) = super::checks::unmaintained_table(args, &self.directory, series, records) {
            steps[0].sql.push(table.guard_sql()?);
        }
        if let Some(table) = directory::table_of(args, tool, records) {
            records::take_lock_of(tool, &args.database, &table.name, steps);
        }
        Ok(())
    }

    async fn have_records_changed(&self, before: &Records) -> Result<bool, Failure> {
        let now = self.read(ReadMode::ReadOnly).await?;
        Ok(now.reply.changing
            || now.history.files != before.history.files
            || now.reply.tables != before.reply.tables)
    }

    /// Follows a rollout to its end. One that fails without an effect is discarded, so that a corrected file can run.
    async fn finish(&self, id: &str) -> Result<(), Failure> {
        let rollout = apply::follow(&self.session, id)
            .await?
            .rollout
            .unwrap_or_default();
        match RolloutPhase::from_name(&rollout.phase) {
            Some(RolloutPhase::Done) => Ok(()),
            Some(RolloutPhase::Failed) if has_no_effect(&rollout) => {
                send(&self.session, &rollout, Command::Abort).await?;
                wait_while_active(&self.session, id).await;
                Err(Failure::Refused {
                    id: "migration-failed".to_owned(),
                    message: format!(
                        "rollout {:?} failed and changed nothing: {}",
                        rollout.name, rollout.message
                    ),
                    hint: "Correct the file or the data, and repeat this command. If another tool has already run the \
                           file, record it with --baseline VERSION.".to_owned(),
                })
            }
            Some(RolloutPhase::Failed) => Err(partly_applied(&rollout)),
            _ => Err(Failure::Refused {
                id: "rollout-aborted".to_owned(),
                message: format!("rollout {:?} was aborted by another client", rollout.name),
                hint: "Check `pgctl events` for the cause.".to_owned(),
            }),
        }
    }
}

/// Waits while the rollout is seen to run or abort. It polls the status, because every read of the records is audited
/// and counts against the rate limit.
async fn wait_while_active(session: &Session, id: &str) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let current = agents::status(session)
            .await
            .ok()
            .and_then(|status| status.rollout);
        if !current.is_some_and(|rollout| rollout.id == id && is_active(&rollout)) {
            return;
        }
    }
}

fn is_active(rollout: &RolloutState) -> bool {
    matches!(
        RolloutPhase::from_name(&rollout.phase),
        Some(RolloutPhase::Running | RolloutPhase::Aborting { .. })
    )
}

/// Sends `command` to `rollout`. It is no error if another invocation has done so first.
async fn send(session: &Session, rollout: &RolloutState, command: Command) -> Result<(), Failure> {
    let order = match command {
        Command::Resume => "resume",
        Command::Abort => "abort",
    };
    let request = DirectRequest {
        request: Session::request_id(),
        order: order.to_owned(),
        undo: command == Command::Abort && !rollout.name.starts_with(BATCH_PREFIX),
        rollout: rollout.id.clone(),
        ..DirectRequest::default()
    };
    let rpc = async |mut client: agents::Client| client.direct(request.clone()).await;
    match call_rollout(session, Intent::Write, rpc).await {
        Err(Failure::Refused { id, .. })
            if matches!(id.as_str(), "no-such-rollout" | "not-running" | "not-paused") =>
        {
            Ok(())
        }
        result => result.map(drop),
    }
}

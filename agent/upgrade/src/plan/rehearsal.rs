//! Rehearses a major upgrade on a temporary server of the new version, with the routines of the real upgrade. The
//! server gets the configuration, the schema and the rows of extension tables. The old server is only read.
//!
//! The result is a `Prediction`. A `Successor` describes the new version's binaries and directories. The `Method`
//! decides how the schema is loaded and what is compared: `CopyRows` uses only logical replication, `CopyFiles` runs
//! `pg_upgrade` on a base backup and then replicates, and `Offline` runs it on the stopped primary.

use crate::cutover::extension_rows::{ExtensionRows, undeclared_tables};
use crate::cutover::extension_updates::{self, UpdateMode};
use crate::cutover::losses::{self, RESTRICTED_REFRESH_VERSION, RefreshTrial};
use crate::cutover::reconcile::{
    Difference, Direction, check_templates, reconcile_objects, unreplicated_objects,
};
use crate::endpoint::Endpoint;
use crate::error::UpgradeError;
use crate::plan::findings::{Severity, check_result};
use crate::plan::method::Method;
use crate::replication::schema::{self, REHEARSAL_LOCK_TIMEOUT, SchemaCopy};
use crate::{Upgrades, find_bin_dir};
use agent_core::catalog::plan;
use agent_core::cluster::TransferMode;
use agent_postgres::{Instance, PgError, Successor, TrialServer};
use proto::upgrade::Check;
use std::collections::BTreeMap;

/// Serializes rehearsals, because they share one directory.
static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub(crate) struct Rehearsal {
    pub server: Instance,
    pub successor: Successor,
    pub method: Method,
    /// The minimum values of the parameters that the upgrade raises.
    pub minimums: BTreeMap<String, u64>,
    /// Whether to run `pg_upgrade --check` too.
    pub checks_compatibility: bool,
}

#[derive(Default)]
pub(crate) struct Prediction {
    /// Why the upgrade would fail, or the rehearsal has. If there are any, `differences` may be incomplete.
    pub failures: Vec<String>,
    /// The differences that the cutover would refuse.
    pub differences: Vec<Difference>,
}

impl From<UpgradeError> for Prediction {
    fn from(error: UpgradeError) -> Prediction {
        Prediction {
            failures: vec![describe_failure(&error)],
            differences: Vec::new(),
        }
    }
}

/// Omits the warnings that precede a program's error, and references to the temporary directory's log.
fn describe_failure(error: &UpgradeError) -> String {
    match error {
        UpgradeError::Client(error) | UpgradeError::Postgres(PgError::Client(error)) => error.summary(),
        UpgradeError::Postgres(PgError::TempServer(error)) => {
            format!("could not start the new version: {error}")
        }
        UpgradeError::Postgres(PgError::Program { program, output, .. }) => format!("{program}: {output}"),
        _ => error.to_string(),
    }
}

impl Rehearsal {
    pub async fn run(self) -> Prediction {
        // Use a separate task, so that a canceled caller does not remove the server on an async thread.
        let task = tokio::spawn(async move {
            let _rehearsal_guard = ONE_AT_A_TIME.lock().await;
            let node = self.server.pg_upgrade();
            let mut trial = node
                .create_rehearsal(&self.successor, &self.minimums, self.checks_compatibility)
                .await?;
            let prediction = Box::pin(self.rehearse(&mut trial)).await;
            tokio::task::spawn_blocking(|| drop(trial)).await?;
            prediction
        });
        let prediction = task.await.unwrap_or_else(|error| Err(error.into()));
        prediction.unwrap_or_else(Prediction::from)
    }

    fn programs(&self) -> SchemaCopy<'_> {
        SchemaCopy {
            server: &self.server,
            bin_dir: &self.successor.bin_dir,
            is_rehearsal: true,
        }
    }

    /// Loads the roles and the schemas into the temporary server, and then compares it with the old server.
    async fn rehearse(&self, trial: &mut TrialServer) -> Result<Prediction, UpgradeError> {
        let is_binary_upgrade = self.method.runs_pg_upgrade();
        // `-b` starts the server in binary upgrade mode, as `pg_upgrade` does.
        trial.start(if is_binary_upgrade { &["-b"] } else { &[] }).await?;
        trial.copy_globals(&self.dump_options()).await?;
        let (old, new) = (self.server.pg_upgrade().own_server(), trial.local.clone());
        let (old, new) = (Endpoint::Local(&old), Endpoint::Local(&new));
        let databases = self.databases(old).await?;
        let mut prediction = Prediction::default();
        for database in &databases {
            if let Err(error) = self.load_schema(trial, old, new, database).await {
                let failure = describe_failure(&error);
                prediction.failures.push(format!("{database}: {failure}"));
            }
        }
        if !prediction.failures.is_empty() {
            return Ok(prediction);
        }
        if is_binary_upgrade {
            // Restart the server in normal mode.
            trial.start(&[]).await?;
        }
        for database in &databases {
            self.predict_database(old, new, database, &mut prediction).await?;
        }
        prediction
            .differences
            .extend(self.compare_cluster(old, new).await?);
        Ok(prediction)
    }

    /// `pg_upgrade` loads an unedited dump in binary upgrade mode, which keeps extensions at their old versions.
    fn dump_options(&self) -> Vec<&'static str> {
        let mut options = vec![REHEARSAL_LOCK_TIMEOUT];
        if self.method.runs_pg_upgrade() {
            options.extend(["--binary-upgrade", "--quote-all-identifiers", "--no-tablespaces"]);
        }
        options
    }

    /// Loads the schema of `database` in the same way as the real upgrade.
    async fn load_schema(
        &self,
        trial: &TrialServer,
        old: Endpoint<'_>,
        new: Endpoint<'_>,
        database: &str,
    ) -> Result<(), UpgradeError> {
        if !self.method.runs_pg_upgrade() {
            return self.programs().load_schema(old, new, database, "").await;
        }
        let mut options = self.dump_options();
        options.extend(["--no-subscriptions", "--no-blobs"]);
        Ok(trial.copy_database(database, &options).await?)
    }

    /// Adds the failures and differences of one database, whose schema is loaded, to `prediction`.
    async fn predict_database(
        &self,
        old: Endpoint<'_>,
        new: Endpoint<'_>,
        database: &str,
        prediction: &mut Prediction,
    ) -> Result<(), UpgradeError> {
        if self.method.replicates() {
            let (from, to) = (old.open(database).await?, new.open(database).await?);
            for failure in super::row_trial::failures(&from, &to).await? {
                prediction.failures.push(format!("{database}: {failure}"));
            }
        }
        for difference in self.compare_database(old, new, database).await? {
            let difference = difference.in_database(database);
            // A differing privilege means that a statement of the schema did not load. That counts as a failure,
            // because the upgrade freezes the schema, which would prevent a `REVOKE` later.
            match difference.name.starts_with("privilege:") {
                true => prediction.failures.push(difference.to_string()),
                false => prediction.differences.push(difference),
            }
        }
        Ok(())
    }

    /// Lists the databases whose schema the method loads.
    async fn databases(&self, old: Endpoint<'_>) -> Result<Vec<String>, UpgradeError> {
        if self.method != Method::CopyRows {
            return old.all_databases().await;
        }
        let replicated = schema::databases(&old.open("postgres").await?).await?;
        Ok(replicated.into_iter().map(|database| database.name).collect())
    }

    /// Returns what the cutover would lose of one database. This changes the temporary server as the cutover would.
    async fn compare_database(
        &self,
        old: Endpoint<'_>,
        new: Endpoint<'_>,
        database: &str,
    ) -> Result<Vec<Difference>, UpgradeError> {
        let (from, to) = (old.open(database).await?, new.open(database).await?);
        let unlogged_tables = losses::unlogged_on_standby(&from).await?;
        // This also copies the rows of extension tables, on which the extension updates in `compare_cluster` can
        // depend.
        let mut differences = ExtensionRows::prepare(&from, &to, Direction::Cutover)
            .await?
            .losses;
        if self.method == Method::Offline {
            // The real upgrade keeps the files, which have every row. So what this copy has lost does not count.
            return Ok(unlogged_tables);
        }
        differences.extend(unlogged_tables);
        if self.method == Method::CopyRows {
            differences.extend(undeclared_tables(&from, &to).await?);
            differences.extend(reconcile_objects(&from, &to).await?);
        }
        differences.extend(unreplicated_objects(&from, Direction::Cutover).await?);
        Ok(differences)
    }

    /// Updates the temporary server's extensions, and returns the losses that `compare_database` does not cover.
    async fn compare_cluster(
        &self,
        old: Endpoint<'_>,
        new: Endpoint<'_>,
    ) -> Result<Vec<Difference>, UpgradeError> {
        let mut differences = match self.method {
            Method::CopyRows => check_templates(old, new, Direction::Cutover, &self.programs()).await?,
            Method::CopyFiles => Vec::new(),
            Method::Offline => losses::by_pg_upgrade(old).await?,
        };
        differences.extend(extension_updates::update(new, UpdateMode::Commit).await?);
        if self.successor.major >= RESTRICTED_REFRESH_VERSION {
            differences.extend(losses::unrefreshable_views(new, RefreshTrial::Plan).await?);
        }
        let (from, to) = (old.open("postgres").await?, new.open("postgres").await?);
        differences.extend(losses::by_new_version(&from, &to).await?);
        Ok(differences)
    }
}

impl Prediction {
    fn into_checks(self) -> [Check; 2] {
        let redacted = |lines: &[String]| lines.iter().map(|line| redact::status_message(line)).collect();
        let mut differences: Vec<String> = self.differences.iter().map(ToString::to_string).collect();
        if differences.is_empty() && !self.failures.is_empty() {
            differences.push("unknown until the rehearsal passes".to_owned());
        }
        [
            check_result(plan::REHEARSAL, Severity::Block, redacted(&self.failures)),
            check_result(plan::DIFFERENCES, Severity::Warn, redacted(&differences)),
        ]
    }
}

impl Upgrades {
    /// Rehearses an upgrade to major version `to` for a plan. `transfer` is set for the offline method.
    pub(crate) async fn rehearse(
        &self,
        to: u32,
        bin_dir: Option<String>,
        minimums: BTreeMap<String, u64>,
        transfer: Option<TransferMode>,
        method: Method,
    ) -> [Check; 2] {
        let prediction = async {
            let paths = self.file.paths(to);
            let rehearsal = Rehearsal {
                server: self.server.clone().ok_or(UpgradeError::NoServer)?,
                successor: Successor {
                    major: to,
                    bin_dir: find_bin_dir(bin_dir.as_deref(), to).await?,
                    data_dir: paths.data_dir.ok_or(UpgradeError::NoServer)?,
                    state_dir: paths.state_dir,
                    transfer: transfer.unwrap_or(TransferMode::Link),
                },
                method,
                minimums,
                checks_compatibility: method.runs_pg_upgrade(),
            };
            Ok::<_, UpgradeError>(rehearsal.run().await)
        };
        prediction.await.unwrap_or_else(Prediction::from).into_checks()
    }
}

//! Reconciles the old and the new cluster of a major upgrade before clients are switched, in a cutover or a rollback.
//! This check is called the upgrade gate, and it runs twice:
//!
//! * `pass` runs while clients are still active. It copies what logical replication leaves out, such as large objects
//!   and the *globals* (cluster-wide objects such as roles).
//! * `pass_while_paused` runs while clients are paused, and copies only what has changed since.
//!
//! Each difference that remains blocks the operation unless the operator accepts it by name.

mod configuration;
mod database;
mod inventory;
mod large_objects;
mod templates;

pub(crate) use database::{reconcile_objects, unreplicated_objects};
pub(crate) use templates::{MAX_TEMPLATE_BYTES, check_templates};

use super::extension_rows::ExtensionRows;
use super::extension_updates::{self, UpdateMode};
use super::losses;
use crate::cutover::database_pair::DatabasePair;
use crate::endpoint::Endpoint;
use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::find_bin_dir;
use crate::plan::login_block;
use crate::primary::Primary;
use crate::query::query_map;
use crate::replication::ReplicationLink;
use crate::replication::schema::SchemaCopy;
use agent_core::cluster::{UPGRADE_OPTIONS_LEVEL, Upgrade};
use agent_postgres::Session;
use futures::future::try_join_all;
use inventory::Inventory;
use pg_client::catalog::{Database, VALID_DATABASE};
use std::time::{Duration, Instant};

/// How long the agents get to apply a recent change of the configuration.
const CONFIGURATION_TIMEOUT: Duration = Duration::from_secs(8);
/// How many differences one message names.
const MAX_DIFFERENCES_SHOWN: usize = 8;
/// How many `--accept` options one message suggests.
const MAX_OPTIONS_SHOWN: usize = 20;
/// The SQLSTATE prefixes for a transaction rollback, insufficient resources, a lock timeout and operator intervention.
const TRANSIENT_SQLSTATES: [&str; 4] = ["40", "53", "55P03", "57"];

/// Selects the parameters that limit a server's subscriptions and are too low for `$DATABASES` more subscriptions.
/// Each must cover those and the existing subscriptions other than the upgrade's own. `max_worker_processes` must be
/// one higher, for the logical replication launcher. A restored copy must not be told to start its subscriptions.
pub(crate) const SUBSCRIBER_LIMITS: &str = "SELECT name, coalesce(( \
      SELECT format('is 0 in this restored copy; first disable the subscriptions %s, and set their slot_name to NONE', \
        string_agg(subname, ', ')) \
      FROM pg_catalog.pg_subscription WHERE subslotname IS NOT NULL AND name = 'max_logical_replication_workers' \
        AND setting = '0' AND current_setting('dynamic_library_path') LIKE '%pgctl-restored-copy%' HAVING count(*) > 0), \
      format('is %s, but reverse replication needs %s; run \"pgctl config set postgres.%s=%2$s\"', setting, needed, name)) \
      AS detail \
    FROM pg_catalog.pg_settings, LATERAL (SELECT $DATABASES + (name = 'max_worker_processes')::int + \
      (SELECT count(*) FROM pg_catalog.pg_subscription WHERE subname <> 'pgctl_upgrade') AS needed) n \
    WHERE CASE WHEN name IN ('max_logical_replication_workers', 'max_worker_processes', 'max_replication_slots', \
      'max_active_replication_origins') THEN setting::int < needed END";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Cutover,
    Rollback,
}

/// Something that is not the same on both clusters, and could not be copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Difference {
    /// `KIND:OBJECT`, as `--accept` takes it.
    pub name: String,
    /// Continues a sentence that begins with the name.
    detail: String,
}

impl Difference {
    pub fn new(name: impl Into<String>, detail: impl Into<String>) -> Difference {
        Difference {
            name: name.into(),
            detail: detail.into(),
        }
    }

    /// Changes the name to `KIND:DATABASE:OBJECT`.
    pub fn in_database(self, database: &str) -> Difference {
        Difference {
            name: self.name.replacen(':', &format!(":{database}:"), 1),
            ..self
        }
    }
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let detail = self.detail.replace('\n', ", ");
        write!(f, "\"{}\" {}", self.name, limits::truncate(&detail, 240))
    }
}

/// Runs a query that selects the `name` and `detail` of each difference. Returns them by name, once each.
pub(crate) async fn query_differences(session: &Session, sql: &str) -> Result<Vec<Difference>, UpgradeError> {
    let rows = query_map::<String, String>(session, sql, "name", "detail")
        .await?
        .into_iter();
    Ok(rows.map(|(name, detail)| Difference::new(name, detail)).collect())
}

/// Returns the server's reason for rejecting a statement. A lost connection, a deadlock, a lack of resources, a lock
/// timeout or a cancellation stays an error, because it is no reason to accept a loss.
pub(super) fn rejection(error: UpgradeError) -> Result<String, UpgradeError> {
    let is_permanent = |code: &str| !TRANSIENT_SQLSTATES.iter().any(|prefix| code.starts_with(prefix));
    match error {
        UpgradeError::Sql(error) if error.code.as_deref().is_some_and(is_permanent) => Ok(error.message),
        error => Err(error),
    }
}

/// Fails with the differences that the operator has not accepted.
pub(crate) fn require_accepted(upgrade: &Upgrade, differences: &[Difference]) -> Result<(), UpgradeError> {
    let blocking: Vec<_> = differences
        .iter()
        .filter(|it| !upgrade.accepts(&it.name))
        .collect();
    if blocking.is_empty() {
        return Ok(());
    }
    let options = blocking
        .iter()
        .take(MAX_OPTIONS_SHOWN)
        .map(|it| pg_quote::shell_word(&it.name));
    Err(UpgradeError::UnacceptedDifferences {
        options: options.flat_map(|name| [" --accept ".to_owned(), name]).collect(),
        list: describe(&blocking),
    })
}

/// Lists the first few differences in one line, for a message.
pub(crate) fn describe(differences: &[&Difference]) -> String {
    let shown = differences.iter().take(MAX_DIFFERENCES_SHOWN);
    let mut parts: Vec<String> = shown.map(ToString::to_string).collect();
    if differences.len() > MAX_DIFFERENCES_SHOWN {
        parts.push(format!("and {} more", differences.len() - MAX_DIFFERENCES_SHOWN));
    }
    parts.join("; ")
}

/// Returns the notes for the operator about the differences that did not block the operation.
fn remarks_on(differences: &[Difference]) -> Vec<String> {
    if differences.is_empty() {
        return Vec::new();
    }
    let all: Vec<&Difference> = differences.iter().collect();
    vec![format!("differences: {}", describe(&all))]
}

/// The reconciliation for one cutover or rollback, which moves clients from `from` to `to`.
pub(crate) struct UpgradeGate<'a> {
    pub executor: &'a UpgradeExecutor<'a>,
    /// The primary of the cluster that serves clients.
    pub from: &'a Primary,
    pub to: &'a Primary,
    pub databases: &'a [Database],
    pub direction: Direction,
}

/// A snapshot of the objects that clients can still change between the gate and the pause.
pub(crate) struct GateSnapshot {
    /// The source's roles and other cluster-wide objects, by name.
    globals: Inventory,
    /// The session that read `globals`. Its catalog caches are warm, and reading through it does not delay the wait for
    /// replication, which uses other sessions.
    session: Session,
    /// In the order of the databases.
    versions: Vec<database::Versions>,
    /// The extension tables of each database, in the same order.
    pub extension_rows: Vec<ExtensionRows>,
    /// Notes for the operator about what differs but did not block the operation.
    pub remarks: Vec<String>,
}

impl UpgradeGate<'_> {
    /// Reconciles the clusters, and fails on any difference that was not accepted. `all_differences` starts with those
    /// that the caller already knows.
    pub async fn pass(&self, mut all_differences: Vec<Difference>) -> Result<GateSnapshot, UpgradeError> {
        // This comes first, because the next step would copy these settings to the cluster that has no clients.
        all_differences.extend(self.check_login_block().await?);
        let (from, to) = tokio::try_join!(self.from.open("postgres"), self.to.open("postgres"))?;
        // Let the upgrade's own subscriptions pass the login block, on the versions that need that.
        crate::replication::wal_senders::update_bypass(&to).await?;
        // Apply the roles before the databases, whose objects need them. They are applied again below, because a role
        // can be dropped only after its objects.
        self.apply_globals(self.read_globals(&from).await?, &to).await?;
        all_differences.extend(self.reconcile_templates().await?);
        let (mut versions, mut extension_rows) = (Vec::new(), Vec::new());
        for reconciled in self.reconcile_databases().await? {
            all_differences.extend(reconciled.differences);
            versions.push(reconciled.versions);
            extension_rows.push(reconciled.extension_rows);
        }
        all_differences.extend(self.check_subscriber_limits(&from).await?);
        if self.direction == Direction::Cutover {
            all_differences.extend(self.check_new_version(&from, &to).await?);
        }
        all_differences.extend(self.compare_configuration(&from).await?);
        let globals = self.read_globals(&from).await?;
        all_differences.extend(self.apply_globals(globals.clone(), &to).await?);
        // Fail on what the operator has not accepted, and report the rest as remarks.
        self.require_accepted(&all_differences)?;
        let remarks = remarks_on(&all_differences);
        Ok(GateSnapshot {
            globals,
            session: from,
            versions,
            extension_rows,
            remarks,
        })
    }

    /// The *login block* keeps superusers from logging in to the cluster that has no clients, where their writes would
    /// be lost. Returns the settings and outdated agents that would disable it, and fails unless they are accepted.
    async fn check_login_block(&self) -> Result<Vec<Difference>, UpgradeError> {
        let mut overrides = login_block::differences(self.from).await?;
        let reports = (self.executor.upgrades.reports)();
        overrides.extend(login_block::outdated_agents(self.executor.state, &reports));
        self.require_accepted(&overrides)?;
        Ok(overrides)
    }

    /// Returns what the new major version would lose, and the extensions that could not be updated there.
    async fn check_new_version(&self, from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
        let mut differences = losses::by_new_version(from, to).await?;
        // A cluster that was copied as files still has the old versions of its extensions. The real update must wait
        // for `finish`, because a rollback needs the old versions.
        if self.executor.upgrade.copies_files {
            let target = Endpoint::Primary(self.to);
            differences.extend(extension_updates::update(target, UpdateMode::Trial).await?);
        }
        Ok(differences)
    }

    /// Copies or compares the template databases, with the new version's client programs.
    async fn reconcile_templates(&self) -> Result<Vec<Difference>, UpgradeError> {
        let upgrade = self.executor.upgrade;
        let bin_dir = find_bin_dir(upgrade.bin_dir.as_deref(), upgrade.to).await?;
        let programs = SchemaCopy {
            server: self.executor.server,
            bin_dir: &bin_dir,
            is_rehearsal: false,
        };
        let (source, target) = (Endpoint::Primary(self.from), Endpoint::Primary(self.to));
        check_templates(source, target, self.direction, &programs).await
    }

    /// Reconciles the replicated databases, four at a time. Returns the results in their order.
    async fn reconcile_databases(&self) -> Result<Vec<database::Reconciled>, UpgradeError> {
        let mut results = Vec::new();
        for batch in self.databases.chunks(4) {
            let reconcile = |database| async move {
                let (from, to) = (self.from, self.to);
                database::reconcile(&ReplicationLink { from, to, database }, self.direction).await
            };
            results.extend(try_join_all(batch.iter().map(reconcile)).await?);
        }
        Ok(results)
    }

    /// The source becomes a subscriber once replication is reversed. Returns its limits that are too low for that.
    async fn check_subscriber_limits(&self, from: &Session) -> Result<Vec<Difference>, UpgradeError> {
        let sql = SUBSCRIBER_LIMITS.replace("$DATABASES", &self.databases.len().to_string());
        let mut too_low = query_differences(from, &sql).await?;
        for limit in &mut too_low {
            limit.name.insert_str(0, "reverse-replication:");
        }
        Ok(too_low)
    }

    /// While clients are paused: copies the roles, settings, privileges and large objects that have changed since
    /// [`UpgradeGate::pass`].
    pub async fn pass_while_paused(
        &self,
        snapshot: &GateSnapshot,
        pairs: &[DatabasePair],
    ) -> Result<(), UpgradeError> {
        let mut differences = Vec::new();
        // Globals are cluster-wide, so a session to any database can apply them.
        if let Some(pair) = pairs.first() {
            let globals = self.read_globals(&snapshot.session).await?;
            if globals != snapshot.globals {
                differences = self.apply_globals(globals, &pair.to).await?;
            }
        }
        let mut copies = Vec::new();
        for (pair, copied) in pairs.iter().zip(&snapshot.versions) {
            copies.push(database::reconcile_changes(pair, copied));
        }
        differences.extend(try_join_all(copies).await?.into_iter().flatten());
        self.require_accepted(&differences)
    }

    /// Fails on differences that the operator has not accepted. While some agents are too old for `--accept`,
    /// differences are only reported.
    fn require_accepted(&self, differences: &[Difference]) -> Result<(), UpgradeError> {
        match self.executor.state.level >= UPGRADE_OPTIONS_LEVEL {
            true => require_accepted(self.executor.upgrade, differences),
            false => Ok(()),
        }
    }

    /// Returns the query that lists the globals, for the major version of the cluster that clients are moving to.
    fn globals_query(&self) -> String {
        let target_major = match self.direction {
            Direction::Cutover => self.executor.upgrade.to,
            // The local server is the old one. Its `server_version_num` is, for example, 160004 for version 16.4.
            Direction::Rollback => self.executor.server.version_num() / 10_000,
        };
        include_str!("globals.sql")
            .replace("$TARGET", &target_major.to_string())
            .replace("$VALID_DATABASE", VALID_DATABASE)
    }

    async fn read_globals(&self, session: &Session) -> Result<Inventory, UpgradeError> {
        Inventory::read(session, &self.globals_query()).await
    }

    /// Makes the globals of `to` match `wanted`, and returns the differences that remain.
    async fn apply_globals(
        &self,
        mut wanted: Inventory,
        to: &Session,
    ) -> Result<Vec<Difference>, UpgradeError> {
        if self.direction == Direction::Rollback && self.executor.upgrade.options.is_empty() {
            // Empty `options` mean that pgctl 0.2.0 started the upgrade. Its cutover loses the settings of roles and
            // databases (the items named `default:...`), so the old cluster has the only copy. Keep them there even
            // if `wanted` lacks them.
            wanted.tolerate(&self.read_globals(to).await?, "default:");
        }
        wanted.apply_to(to, &self.globals_query()).await
    }

    /// Compares the two clusters' configuration. It uses both servers on the same node if possible, because nodes can
    /// be configured differently.
    async fn compare_configuration(&self, from: &Session) -> Result<Vec<Difference>, UpgradeError> {
        let to = match self.to.on_node_of(self.from).open("postgres").await {
            Ok(session) => session,
            Err(_) => self.to.open("postgres").await?,
        };
        // Retry while a difference blocks, because the agents may still be applying a recent change.
        let begun = Instant::now();
        loop {
            let compared = configuration::compare(from, &to).await?;
            if self.require_accepted(&compared).is_ok() || begun.elapsed() > CONFIGURATION_TIMEOUT {
                return Ok(compared);
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }
}

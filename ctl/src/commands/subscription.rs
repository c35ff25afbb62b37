//! `pgctl subscription`: creates and shows logical replication subscriptions, and copies sequence values.
//!
//! The command connects directly to the subscriber and the publisher. The argument `string` is the subscriber's
//! connection string.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes};
use crate::server::{
    Server, optional_value, read_rows, rows, rows_with_user_path, unexpected_result, values,
};
use clap::Subcommand;
use pg_client::{Client, Row, RowError};
use pg_quote::{identifier as name, literal};
use serde::Serialize;
use std::time::{Duration, Instant};

/// How long the apply worker of a new subscription may take to hear from the publisher.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Manage logical replication subscriptions
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Create(Create),
    /// Show the state, lag, errors and conflicts of each subscription
    #[command(after_help = "Examples:\n  pgctl subscription show 'host=10.0.1.1 dbname=reports'")]
    Show {
        /// Connection string of the subscriber database, as in psql
        #[arg(default_value = "")]
        string: String,
    },
    /// Copy sequence values from the publisher; logical replication does not replicate them
    #[command(
        after_help = "Examples:\n  pgctl subscription sequences shop 'host=10.0.1.1 dbname=reports' --ahead 1000"
    )]
    Sequences {
        /// Subscription name
        name: String,
        /// Connection string of the subscriber database, as in psql
        #[arg(default_value = "")]
        string: String,
        /// Advance each sequence by this many extra values, to allow for writes until the cutover
        #[arg(long, default_value = "0", value_name = "COUNT")]
        ahead: u32,
    },
}

/// Create a subscription, after checking that each published table exists on the subscriber
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl subscription create shop 'host=10.0.1.1 dbname=reports' --publication reports --from \"$(pgctl dsn --database shop --user replicator)\"")]
struct Create {
    /// Subscription name
    name: String,
    /// Connection string of the subscriber database, as in psql
    #[arg(default_value = "")]
    string: String,
    /// Connection string of the publisher; list all its nodes so that the subscription survives a failover
    #[arg(long, value_name = "CONNECTION")]
    from: String,
    /// Publication to subscribe to (repeatable)
    #[arg(long = "publication", value_name = "NAME", required = true)]
    publications: Vec<String>,
    /// Do not copy existing rows
    #[arg(long)]
    no_copy: bool,
}

#[derive(Serialize)]
struct Subscription {
    name: String,
    enabled: bool,
    /// Whether the apply worker is running.
    runs: bool,
    tables: u64,
    /// The number of tables whose initial copy is complete.
    ready: u64,
    /// The lag in bytes, or `None` if the publisher could not be queried.
    behind_bytes: Option<u64>,
    /// The number of errors since statistics were last reset. `None` before PostgreSQL 15.
    errors: Option<u64>,
    /// The number of conflicts. `None` before PostgreSQL 18.
    conflicts: Option<u64>,
}

/// A subscription as the subscriber's catalog shows it.
struct State {
    name: String,
    enabled: bool,
    runs: bool,
    tables: u64,
    ready: u64,
    /// The publisher's connection string. `None` if the subscription names a foreign server instead.
    conninfo: Option<String>,
    slot: Option<String>,
}

impl State {
    fn from_row(row: &Row) -> Result<State, RowError> {
        Ok(State {
            name: row.get("subname")?,
            enabled: row.get("subenabled")?,
            runs: row.get("runs")?,
            tables: row.get("tables")?,
            ready: row.get("ready")?,
            conninfo: row.get("subconninfo")?,
            slot: row.get("subslotname")?,
        })
    }
}

/// The sums of a subscription's counters. Each is `None` if the server's version has no such counter.
struct Statistics {
    name: String,
    errors: Option<u64>,
    conflicts: Option<u64>,
}

impl Statistics {
    fn from_row(row: &Row) -> Result<Statistics, RowError> {
        Ok(Statistics {
            name: row.get("subname")?,
            errors: sum_of_columns(row, |column| column.ends_with("_error_count"))?,
            conflicts: sum_of_columns(row, |column| column.starts_with("confl_"))?,
        })
    }
}

/// Returns `None` if no column is selected.
fn sum_of_columns(row: &Row, is_selected: fn(&str) -> bool) -> Result<Option<u64>, RowError> {
    let mut sum: Option<u64> = None;
    for (column, _) in row.cells() {
        if is_selected(column) {
            sum = Some(sum.unwrap_or(0) + row.get::<u64>(column)?);
        }
    }
    Ok(sum)
}

/// A sequence of the publisher.
struct Sequence {
    /// Qualified and quoted.
    name: String,
    /// `None` if the role may not read it.
    last_value: Option<i64>,
}

impl Sequence {
    fn from_row(row: &Row) -> Result<Sequence, RowError> {
        Ok(Sequence {
            name: row.get("name")?,
            last_value: row.get("last_value")?,
        })
    }
}

/// Lists the subscriptions of the current database.
const STATES: &str = "SELECT s.subname, s.subenabled, s.subconninfo, s.subslotname, w.pid IS NOT NULL AS runs, \
    (SELECT count(*) FROM pg_subscription_rel r WHERE r.srsubid = s.oid) AS tables, \
    (SELECT count(*) FROM pg_subscription_rel r WHERE r.srsubid = s.oid AND r.srsubstate = 'r') AS ready \
    FROM pg_subscription s LEFT JOIN pg_stat_subscription w ON w.subid = s.oid AND w.relid IS NULL \
    WHERE s.subdbid = (SELECT oid FROM pg_database WHERE datname = current_database()) ORDER BY 1";
/// The view's columns differ between versions.
const STATISTICS: &str = "SELECT * FROM pg_stat_subscription_stats";
/// Lists the publisher's sequences, except those that were never used.
const SEQUENCES: &str = "SELECT format('%I.%I', schemaname, sequencename) AS name, last_value FROM pg_sequences \
    JOIN pg_namespace n ON n.nspname = schemaname JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = sequencename \
    WHERE (last_value IS NOT NULL OR CASE WHEN c.relkind = 'S' THEN NOT has_sequence_privilege(c.oid, 'SELECT, USAGE') END) \
    AND schemaname !~ '^pg_' AND schemaname <> 'pgctl'";

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        Verb::Create(create) => create.run(globals).await,
        Verb::Show { string } => show(globals, string).await,
        Verb::Sequences { name, string, ahead } => sequences(globals, name, string, *ahead).await,
    }
}

impl Create {
    async fn run(&self, globals: &Globals) -> Result<(), Failure> {
        let subscriber = Server::select(globals, &self.string).await?.connect(None).await?;
        let publisher = Server::parse(&self.from)?.connect(None).await?;
        self.require_publications(&publisher).await?;
        self.require_tables(&publisher, &subscriber).await?;
        // This statement cannot run in a transaction block.
        rows_with_user_path(&subscriber, &self.sql()).await?;
        wait_for_apply_worker(&subscriber, &self.name).await?;
        output::line(format!(
            "subscription \"{}\" created; \"pgctl subscription show\" shows its progress",
            self.name
        ))
    }

    fn publication_literals(&self) -> String {
        let literals: Vec<String> = self
            .publications
            .iter()
            .map(|publication| literal(publication))
            .collect();
        literals.join(", ")
    }

    async fn require_publications(&self, publisher: &Client) -> Result<(), Failure> {
        let names = self.publication_literals();
        let existing = rows(
            publisher,
            &format!("SELECT pubname FROM pg_publication WHERE pubname IN ({names})"),
        )
        .await?;
        if existing.len() < self.publications.len() {
            return Err(Failure::Refused {
                id: "no-publication".to_owned(),
                message: format!(
                    "at least one of these publications does not exist: {}",
                    self.publications.join(", ")
                ),
                hint: "Run \"pgctl publication show\" or \"pgctl publication create\" on the publisher."
                    .to_owned(),
            });
        }
        Ok(())
    }

    /// Fails unless each published table exists on the subscriber.
    async fn require_tables(&self, publisher: &Client, subscriber: &Client) -> Result<(), Failure> {
        let names = self.publication_literals();
        let published = format!(
            "SELECT DISTINCT format('%I.%I', schemaname, tablename) FROM pg_publication_tables WHERE pubname IN ({names})"
        );
        let mut missing = Vec::new();
        for table in values::<String>(publisher, &published).await? {
            if !relation_exists(subscriber, &table).await? {
                missing.push(table);
            }
        }
        if !missing.is_empty() {
            return Err(Failure::Refused {
                id: "tables-missing".to_owned(),
                message: format!(
                    "published tables are missing on the subscriber: {}",
                    missing.join(", ")
                ),
                hint: format!(
                    "Logical replication does not create tables. Run \"pg_dump --schema-only -t {}\" on the publisher and load the output here.",
                    missing[0]
                ),
            });
        }
        Ok(())
    }

    /// By default, a subscription would confirm changes that a failover can discard.
    fn sql(&self) -> String {
        let publications: Vec<String> = self
            .publications
            .iter()
            .map(|publication| name(publication))
            .collect();
        format!(
            "CREATE SUBSCRIPTION {} CONNECTION {} PUBLICATION {} WITH (copy_data = {}, synchronous_commit = on)",
            name(&self.name),
            literal(&self.from),
            publications.join(", "),
            !self.no_copy
        )
    }
}

async fn relation_exists(client: &Client, qualified_name: &str) -> Result<bool, Failure> {
    let sql = format!("SELECT to_regclass({}) IS NOT NULL", literal(qualified_name));
    rows(client, &sql).await?.value().map_err(unexpected_result)
}

/// Waits until the subscription's apply worker is connected to the publisher.
async fn wait_for_apply_worker(subscriber: &Client, subscription: &str) -> Result<(), Failure> {
    let sql = format!(
        "SELECT 1 FROM pg_stat_subscription w JOIN pg_subscription s ON s.oid = w.subid \
         JOIN pg_database d ON d.oid = s.subdbid \
         WHERE d.datname = current_database() AND s.subname = {}::name AND w.received_lsn IS NOT NULL",
        literal(subscription)
    );
    let started = Instant::now();
    while rows(subscriber, &sql).await?.is_empty() {
        if started.elapsed() >= START_TIMEOUT {
            return Err(Failure::Unknown {
                message: format!("subscription \"{subscription}\" was created, but is not receiving changes"),
                hint: "Check the subscriber's log, max_logical_replication_workers and max_worker_processes."
                    .to_owned(),
            });
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

async fn show(globals: &Globals, connection_string: &str) -> Result<(), Failure> {
    let client = Server::select(globals, connection_string)
        .await?
        .connect(None)
        .await?;
    let statistics = match rows(&client, STATISTICS).await {
        Ok(rows) => rows.read(Statistics::from_row).map_err(unexpected_result)?,
        // The view does not exist before PostgreSQL 15.
        Err(_) => Vec::new(),
    };
    let mut subscriptions = Vec::new();
    for state in read_rows(&client, STATES, State::from_row).await? {
        let counters = statistics.iter().find(|counters| counters.name == state.name);
        let behind_bytes = publisher_lag(&state).await;
        subscriptions.push(Subscription {
            name: state.name,
            enabled: state.enabled,
            runs: state.runs,
            tables: state.tables,
            ready: state.ready,
            behind_bytes,
            errors: counters.and_then(|counters| counters.errors),
            conflicts: counters.and_then(|counters| counters.conflicts),
        });
    }
    match globals.output {
        Format::Json => output::json(&subscriptions),
        Format::Table => print_table(subscriptions),
    }
}

fn print_table(subscriptions: Vec<Subscription>) -> Result<(), Failure> {
    let unknown = |count: Option<u64>| count.map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    let lines = subscriptions.into_iter().map(|subscription| {
        let state = match (subscription.enabled, subscription.runs) {
            (false, _) => "disabled",
            (true, true) => "running",
            (true, false) => "not running: see the server log",
        };
        vec![
            subscription.name,
            state.to_owned(),
            format!("{} of {}", subscription.ready, subscription.tables),
            subscription
                .behind_bytes
                .map_or_else(|| "unknown".to_owned(), bytes),
            unknown(subscription.errors),
            unknown(subscription.conflicts),
        ]
    });
    output::table(
        &[
            "subscription",
            "state",
            "tables that follow",
            "behind",
            "errors",
            "conflicts",
        ],
        lines,
    )
}

/// Queries the publisher for the lag of the subscription's slot, in bytes. After any failure, the lag is unknown.
async fn publisher_lag(subscription: &State) -> Option<u64> {
    let slot = subscription.slot.as_deref()?;
    let publisher = Server::parse(subscription.conninfo.as_deref()?)
        .ok()?
        .connect(None)
        .await
        .ok()?;
    let sql = format!(
        "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn)::bigint FROM pg_replication_slots WHERE slot_name = {}",
        literal(slot)
    );
    optional_value::<u64>(&publisher, &sql).await.ok()?
}

/// Sets each sequence on the subscriber to the publisher's value plus `ahead` increments.
async fn sequences(
    globals: &Globals,
    subscription: &str,
    connection_string: &str,
    ahead: u32,
) -> Result<(), Failure> {
    let subscriber = Server::select(globals, connection_string)
        .await?
        .connect(None)
        .await?;
    let conninfo = format!(
        "SELECT subconninfo FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
         WHERE d.datname = current_database() AND s.subname = {}",
        literal(subscription)
    );
    let conninfo = optional_value::<String>(&subscriber, &conninfo).await?;
    let conninfo = conninfo.ok_or_else(|| Failure::Refused {
        id: "no-subscription".to_owned(),
        message: format!("subscription \"{subscription}\" does not exist"),
        hint: "List the subscriptions with \"pgctl subscription show\".".to_owned(),
    })?;
    let publisher = Server::parse(&conninfo)?.connect(None).await?;
    let (mut updated_count, mut unreadable) = (0, Vec::new());
    for sequence in read_rows(&publisher, SEQUENCES, Sequence::from_row).await? {
        if let Some(value) = sequence.last_value {
            updated_count += usize::from(advance(&subscriber, &sequence.name, value, ahead).await?);
        } else if relation_exists(&subscriber, &sequence.name).await? {
            unreadable.push(sequence.name);
        }
    }
    output::line(format!("{updated_count} sequences were set"))?;
    if unreadable.is_empty() {
        return Ok(());
    }
    Err(Failure::Refused {
        id: "sequences-unreadable".to_owned(),
        message: format!(
            "could not read sequences on the publisher: {}",
            unreadable.join(", ")
        ),
        hint: "Grant SELECT on them to the subscription's role, and repeat the command.".to_owned(),
    })
}

/// Sets a sequence on the subscriber to the publisher's `value` plus `ahead` increments. It never moves the sequence
/// against its direction, so that values used on the subscriber are not reused. Returns false if the subscriber has no
/// such sequence.
async fn advance(client: &Client, sequence: &str, value: i64, ahead: u32) -> Result<bool, Failure> {
    let sequence_literal = literal(sequence);
    let sql = format!(
        "SELECT setval(seqrelid::regclass, \
                CASE WHEN seqincrement > 0 THEN greatest(wanted, used) ELSE least(wanted, used) END) \
         FROM (SELECT seqrelid, seqincrement, {value} + {ahead} * seqincrement AS wanted, \
                      pg_sequence_last_value(seqrelid) AS used \
               FROM pg_sequence WHERE seqrelid = to_regclass({sequence_literal})) s"
    );
    Ok(!rows(client, &sql).await?.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_client::Rows;

    #[test]
    fn counters_that_a_version_lacks_are_unknown() {
        let columns = ["subname", "apply_error_count", "sync_error_count", "stats_reset"];
        let rows = Rows::from_text(&columns, &[&[Some("shop"), Some("2"), Some("3"), None]]);
        let statistics = Statistics::from_row(&rows.one().unwrap()).unwrap();
        assert_eq!((statistics.errors, statistics.conflicts), (Some(5), None));
    }
}

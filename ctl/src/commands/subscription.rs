//! `pgctl subscription`: creates and shows logical replication subscriptions, and copies sequence values.
//!
//! The command connects directly to the subscriber and the publisher. The argument `string` is the subscriber's
//! connection string.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes};
use crate::server::{Server, rows, rows_with_user_path};
use clap::Subcommand;
use pg_client::Client;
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

/// Lists the subscriptions of the current database. The columns are: 0 name, 1 enabled, 2 apply worker running, 3
/// number of tables, 4 number of tables that are ready, 5 publisher's connection string and 6 slot name.
const STATES: &str = "SELECT s.subname, s.subenabled, w.pid IS NOT NULL, \
    (SELECT count(*) FROM pg_subscription_rel r WHERE r.srsubid = s.oid), \
    (SELECT count(*) FROM pg_subscription_rel r WHERE r.srsubid = s.oid AND r.srsubstate = 'r'), s.subconninfo, s.subslotname \
    FROM pg_subscription s LEFT JOIN pg_stat_subscription w ON w.subid = s.oid AND w.relid IS NULL \
    WHERE s.subdbid = (SELECT oid FROM pg_database WHERE datname = current_database()) ORDER BY 1";
/// Returns each row as JSON, because the view's columns differ between versions.
const STATISTICS: &str = "SELECT subname, to_jsonb(s) FROM pg_stat_subscription_stats s";
/// Lists the publisher's sequences, except those that were never used. The value is NULL if it may not be read.
const SEQUENCES: &str = "SELECT format('%I.%I', schemaname, sequencename), last_value FROM pg_sequences \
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
        // Check that the publications exist on the publisher.
        let names: Vec<String> = self
            .publications
            .iter()
            .map(|publication| literal(publication))
            .collect();
        let names = names.join(", ");
        let existing = rows(
            &publisher,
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
        // Check that each published table exists on the subscriber. `to_regclass` returns NULL for a missing one.
        let published = format!(
            "SELECT DISTINCT format('%I.%I', schemaname, tablename) FROM pg_publication_tables WHERE pubname IN ({names})"
        );
        let mut missing = Vec::new();
        for table in rows(&publisher, &published)
            .await?
            .into_iter()
            .flatten()
            .flatten()
        {
            let found = rows(&subscriber, &format!("SELECT to_regclass({})", literal(&table))).await?;
            if found.concat().first().is_none_or(Option::is_none) {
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
        // Create the subscription. By default it would confirm changes that a failover can discard.
        // `name` quotes an SQL identifier.
        let publications: Vec<String> = self
            .publications
            .iter()
            .map(|publication| name(publication))
            .collect();
        let sql = format!(
            "CREATE SUBSCRIPTION {} CONNECTION {} PUBLICATION {} WITH (copy_data = {}, synchronous_commit = on)",
            name(&self.name),
            literal(&self.from),
            publications.join(", "),
            !self.no_copy
        );
        // This statement cannot run in a transaction block.
        rows_with_user_path(&subscriber, &sql).await?;
        wait_for_apply_worker(&subscriber, &self.name).await?;
        output::line(format!(
            "subscription \"{}\" created; \"pgctl subscription show\" shows its progress",
            self.name
        ))
    }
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
    let format = globals.output;
    let client = Server::select(globals, connection_string)
        .await?
        .connect(None)
        .await?;
    // The view does not exist before PostgreSQL 15.
    let statistics = rows(&client, STATISTICS).await.unwrap_or_default();
    // Adds up a subscription's counters in the columns whose names the given filter accepts. Yields `None` if this
    // version of PostgreSQL has no such column.
    let sum_counters = |subscription_name: &str, counts: &dyn Fn(&str) -> bool| {
        let row = statistics
            .iter()
            .find(|row| row[0].as_deref() == Some(subscription_name))?;
        let counters: serde_json::Map<String, serde_json::Value> =
            serde_json::from_str(row[1].as_deref()?).ok()?;
        let counts: Vec<u64> = counters
            .iter()
            .filter(|(name, _)| counts(name))
            .filter_map(|(_, value)| value.as_u64())
            .collect();
        (!counts.is_empty()).then(|| counts.iter().sum())
    };
    let mut subscriptions = Vec::new();
    for row in rows(&client, STATES).await? {
        // The column numbers are listed at `STATES`. PostgreSQL prints a true value as "t".
        let text = |column: usize| row[column].clone().unwrap_or_default();
        let number = |column: usize| text(column).parse().unwrap_or_default();
        subscriptions.push(Subscription {
            behind_bytes: publisher_lag(&text(5), &text(6)).await,
            errors: sum_counters(&text(0), &|name| name.ends_with("_error_count")),
            conflicts: sum_counters(&text(0), &|name| name.starts_with("confl_")),
            name: text(0),
            enabled: text(1) == "t",
            runs: text(2) == "t",
            tables: number(3),
            ready: number(4),
        });
    }
    if format == Format::Json {
        return output::json(&subscriptions);
    }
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

/// Queries the publisher for the lag of the subscription's slot, in bytes.
async fn publisher_lag(conninfo: &str, slot: &str) -> Option<u64> {
    let publisher = Server::parse(conninfo).ok()?.connect(None).await.ok()?;
    let sql = format!(
        "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn)::bigint FROM pg_replication_slots WHERE slot_name = {}",
        literal(slot)
    );
    rows(&publisher, &sql)
        .await
        .ok()?
        .concat()
        .first()?
        .as_ref()?
        .parse()
        .ok()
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
    let conninfo = rows(&subscriber, &conninfo)
        .await?
        .concat()
        .into_iter()
        .next()
        .flatten();
    let conninfo = conninfo.ok_or_else(|| Failure::Refused {
        id: "no-subscription".to_owned(),
        message: format!("subscription \"{subscription}\" does not exist"),
        hint: "List the subscriptions with \"pgctl subscription show\".".to_owned(),
    })?;
    let publisher = Server::parse(&conninfo)?.connect(None).await?;
    let (mut updated_count, mut unreadable) = (0, Vec::new());
    for row in rows(&publisher, SEQUENCES).await? {
        match (&row[0], &row[1]) {
            (Some(sequence), Some(value)) => {
                updated_count += usize::from(advance(&subscriber, sequence, value, ahead).await?)
            }
            (Some(sequence), None) => {
                let exists = format!("SELECT 1 WHERE to_regclass({}) IS NOT NULL", literal(sequence));
                unreadable.extend(
                    rows(&subscriber, &exists)
                        .await?
                        .first()
                        .map(|_| sequence.clone()),
                );
            }
            (None, _) => {}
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
async fn advance(client: &Client, sequence: &str, value: &str, ahead: u32) -> Result<bool, Failure> {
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

//! `pgctl publication`: creates and shows logical replication publications. It connects to the server directly and
//! needs no agent.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes};
use crate::server::{Server, rows, rows_with_user_path};
use clap::Subcommand;
use pg_client::Client;
use pg_quote::{identifier as name, literal};
use serde::Serialize;

/// Manage logical replication publications
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Create(Create),
    /// Show publications and the lag of their consumers
    #[command(after_help = "Examples:\n  pgctl publication show 'host=10.0.0.1 dbname=shop'")]
    Show {
        /// Connection string of the publisher database, as in psql
        #[arg(default_value = "")]
        string: String,
    },
}

/// Create a publication, after checking that its tables have a replica identity
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl publication create reports 'host=10.0.0.1 dbname=shop' --table orders --table public.customers
  pgctl publication create all 'host=10.0.0.1 dbname=shop' --all-tables")]
#[command(group = clap::ArgGroup::new("what").required(true).args(["tables", "schemas", "all_tables"]))]
struct Create {
    /// Publication name
    name: String,
    /// Connection string of the publisher database, as in psql
    #[arg(default_value = "")]
    string: String,
    /// Table to publish, schema-qualified unless it is in public (repeatable)
    #[arg(long = "table", value_name = "TABLE")]
    tables: Vec<String>,
    /// Publish all current and future tables of this schema (PostgreSQL 15 or newer)
    #[arg(long = "schema", value_name = "SCHEMA")]
    schemas: Vec<String>,
    /// Publish all current and future tables of the database
    #[arg(long)]
    all_tables: bool,
    /// Publish only INSERT operations
    #[arg(long)]
    inserts_only: bool,
}

#[derive(Serialize)]
struct PublicationsOutput {
    publications: Vec<Publication>,
    /// The logical replication slots, one per consumer. The field names in this output are part of the public JSON
    /// format.
    readers: Vec<LogicalSlot>,
}

#[derive(Serialize)]
struct Publication {
    name: String,
    tables: String,
    operations: String,
}

/// A logical replication slot of the database.
#[derive(Serialize)]
struct LogicalSlot {
    slot: String,
    /// Whether a consumer is connected to the slot.
    reads_now: bool,
    /// The consumer's lag in bytes, or `None` if unknown.
    behind_bytes: Option<u64>,
    /// `lost` means that the required WAL was removed and the slot is unusable.
    wal_status: Option<String>,
}

/// Selects tables without a replica identity. Once they are published, UPDATE and DELETE on them fail.
const WITHOUT_IDENTITY: &str = "SELECT c.oid::regclass::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind IN ('r', 'p') AND c.relpersistence = 'p' AND n.nspname !~ '^(pg_|information_schema$)' \
    AND (c.relreplident = 'n' OR c.relreplident = 'd' \
         AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary))";
/// Selects each publication's name, tables and operations.
const PUBLICATIONS: &str = "SELECT p.pubname, CASE WHEN p.puballtables THEN 'all' ELSE \
    coalesce((SELECT string_agg(format('%I.%I', t.schemaname, t.tablename), ', ' ORDER BY 1) \
              FROM pg_publication_tables t WHERE t.pubname = p.pubname), 'none') END, \
    concat_ws(', ', CASE WHEN pubinsert THEN 'insert' END, CASE WHEN pubupdate THEN 'update' END, \
              CASE WHEN pubdelete THEN 'delete' END, CASE WHEN pubtruncate THEN 'truncate' END) \
    FROM pg_publication p ORDER BY 1";
/// Selects the fields of `LogicalSlot`, in order. On a standby, the lag is measured from the replay position.
const LOGICAL_SLOTS: &str = "SELECT slot_name, active, pg_wal_lsn_diff(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
    ELSE pg_current_wal_lsn() END, confirmed_flush_lsn)::bigint, wal_status FROM pg_replication_slots \
    WHERE slot_type = 'logical' AND database = current_database() ORDER BY 1";

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        Verb::Create(create) => create.run(globals).await,
        Verb::Show { string } => show(globals, string).await,
    }
}

impl Create {
    async fn run(&self, globals: &Globals) -> Result<(), Failure> {
        // `connect(None)` uses the database that the connection string names.
        let client = Server::select(globals, &self.string).await?.connect(None).await?;
        let sql = "SELECT current_setting('server_version_num')::int / 10000, current_setting('wal_level')";
        let can_publish = match rows(&client, sql).await?.concat().as_slice() {
            [Some(major), Some(level)] => major
                .parse()
                .is_ok_and(|major| pg_formats::allows_logical_slots(major, level)),
            _ => false,
        };
        if !can_publish {
            return Err(Failure::Refused {
                id: "wal-level".to_owned(),
                message: "cannot create publication: wal_level is not logical".to_owned(),
                hint:
                    "Run \"pgctl config set postgres.wal_level=logical\", then \"pgctl restart --pending\"."
                        .to_owned(),
            });
        }
        if !self.inserts_only {
            let filter = self.table_filter(&client).await?;
            // Each row has one nullable column, the table name.
            let missing_identity = rows(&client, &format!("{WITHOUT_IDENTITY} {filter}")).await?;
            let missing_identity: Vec<String> = missing_identity.into_iter().flatten().flatten().collect();
            if !missing_identity.is_empty() {
                return Err(Failure::Refused {
                    id: "no-identity".to_owned(),
                    message: format!(
                        "cannot publish tables without a replica identity, because UPDATE and DELETE on them would fail: {}",
                        missing_identity.join(", ")
                    ),
                    hint: format!(
                        "Add a primary key, run ALTER TABLE {} REPLICA IDENTITY FULL, or use --inserts-only.",
                        missing_identity[0]
                    ),
                });
            }
        }
        let sql = self.sql();
        rows_with_user_path(&client, &sql).await?;
        output::line(format!("publication \"{}\" created", self.name))
    }

    /// Returns the SQL condition that restricts a query to the tables to be published.
    async fn table_filter(&self, client: &Client) -> Result<String, Failure> {
        if !self.tables.is_empty() {
            // Resolve the table names to OIDs with the user's `search_path`, as CREATE PUBLICATION does.
            let casts: Vec<String> = self
                .tables
                .iter()
                .map(|table| format!("({}::pg_catalog.regclass::pg_catalog.oid)", literal(table)))
                .collect();
            let oids = rows_with_user_path(client, &format!("VALUES {}", casts.join(", "))).await?;
            let oids: Vec<String> = oids.iter().flatten().flatten().map(|oid| literal(oid)).collect();
            return Ok(format!("AND c.oid IN ({})", oids.join(", ")));
        }
        if !self.schemas.is_empty() {
            let schemas = self.schemas.iter().map(|schema| literal(schema));
            return Ok(format!(
                "AND n.nspname IN ({})",
                schemas.collect::<Vec<_>>().join(", ")
            ));
        }
        Ok(String::new())
    }

    fn sql(&self) -> String {
        let target = if !self.tables.is_empty() {
            // Use the names as given, because the user may already have quoted them.
            format!("TABLE {}", self.tables.join(", "))
        } else if !self.schemas.is_empty() {
            let schemas: Vec<String> = self.schemas.iter().map(|schema| name(schema)).collect();
            format!("TABLES IN SCHEMA {}", schemas.join(", "))
        } else {
            "ALL TABLES".to_owned()
        };
        let operations = if self.inserts_only {
            " WITH (publish = 'insert')"
        } else {
            ""
        };
        format!("CREATE PUBLICATION {} FOR {target}{operations}", name(&self.name))
    }
}

async fn show(globals: &Globals, connection_string: &str) -> Result<(), Failure> {
    let format = globals.output;
    let client = Server::select(globals, connection_string)
        .await?
        .connect(None)
        .await?;
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let publications = rows(&client, PUBLICATIONS).await?;
    let publications = publications.iter().map(|row| Publication {
        name: text(&row[0]),
        tables: text(&row[1]),
        operations: text(&row[2]),
    });
    let readers = rows(&client, LOGICAL_SLOTS).await?;
    let readers = readers.iter().map(|row| LogicalSlot {
        slot: text(&row[0]),
        reads_now: row[1].as_deref() == Some("t"),
        behind_bytes: row[2].as_ref().and_then(|behind| behind.parse().ok()),
        wal_status: row[3].clone(),
    });
    let result = PublicationsOutput {
        publications: publications.collect(),
        readers: readers.collect(),
    };
    if format == Format::Json {
        return output::json(&result);
    }
    let published = result.publications.into_iter();
    output::table(
        &["publication", "tables", "operations"],
        published.map(|one| vec![one.name, one.tables, one.operations]),
    )?;
    let readers = result.readers.into_iter().map(|slot_row| {
        let state = match (slot_row.wal_status.as_deref(), slot_row.reads_now) {
            (Some("lost"), _) => "lost: required WAL was removed",
            (_, true) => "active",
            (_, false) => "inactive, retaining WAL",
        };
        let behind = slot_row.behind_bytes.map_or_else(|| "unknown".to_owned(), bytes);
        vec![slot_row.slot, state.to_owned(), behind]
    });
    output::line("")?;
    output::table(&["reader's slot", "state", "behind"], readers)
}

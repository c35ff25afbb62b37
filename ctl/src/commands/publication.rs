//! `pgctl publication`: creates and shows logical replication publications. It connects to the server directly and
//! needs no agent.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes};
use crate::server::{Server, read_rows, rows, rows_with_user_path, unexpected_result, values};
use clap::Subcommand;
use pg_client::{Client, Row, RowError};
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

impl Publication {
    fn from_row(row: &Row) -> Result<Publication, RowError> {
        Ok(Publication {
            name: row.get("pubname")?,
            tables: row.get("tables")?,
            operations: row.get("operations")?,
        })
    }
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

impl LogicalSlot {
    fn from_row(row: &Row) -> Result<LogicalSlot, RowError> {
        // A standby's slot can be ahead of its replay position, which says nothing about the consumer's lag.
        let behind_bytes: Option<i64> = row.get("behind_bytes")?;
        Ok(LogicalSlot {
            slot: row.get("slot_name")?,
            reads_now: row.get("active")?,
            behind_bytes: behind_bytes.and_then(|behind| u64::try_from(behind).ok()),
            wal_status: row.get("wal_status")?,
        })
    }
}

const WAL_LEVEL: &str = "SELECT current_setting('server_version_num')::int / 10000 AS major, current_setting('wal_level') AS wal_level";
/// Selects tables without a replica identity. Once they are published, UPDATE and DELETE on them fail.
const WITHOUT_IDENTITY: &str = "SELECT c.oid::regclass FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind IN ('r', 'p') AND c.relpersistence = 'p' AND n.nspname !~ '^(pg_|information_schema$)' \
    AND (c.relreplident = 'n' OR c.relreplident = 'd' \
         AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary))";
/// Selects each publication's name, tables and operations.
const PUBLICATIONS: &str = "SELECT p.pubname, CASE WHEN p.puballtables THEN 'all' ELSE \
    coalesce((SELECT string_agg(format('%I.%I', t.schemaname, t.tablename), ', ' ORDER BY 1) \
              FROM pg_publication_tables t WHERE t.pubname = p.pubname), 'none') END AS tables, \
    concat_ws(', ', CASE WHEN pubinsert THEN 'insert' END, CASE WHEN pubupdate THEN 'update' END, \
              CASE WHEN pubdelete THEN 'delete' END, CASE WHEN pubtruncate THEN 'truncate' END) AS operations \
    FROM pg_publication p ORDER BY 1";
/// Selects the fields of `LogicalSlot`. On a standby, the lag is measured from the replay position.
const LOGICAL_SLOTS: &str = "SELECT slot_name, active, pg_wal_lsn_diff(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
    ELSE pg_current_wal_lsn() END, confirmed_flush_lsn)::bigint AS behind_bytes, wal_status FROM pg_replication_slots \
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
        let server = rows(&client, WAL_LEVEL).await?.one().map_err(unexpected_result)?;
        let major: u32 = server.get("major").map_err(unexpected_result)?;
        let wal_level: String = server.get("wal_level").map_err(unexpected_result)?;
        if !pg_formats::allows_logical_slots(major, &wal_level) {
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
            let missing_identity: Vec<String> =
                values(&client, &format!("{WITHOUT_IDENTITY} {filter}")).await?;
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
            let oids: Vec<u32> = oids.values().map_err(unexpected_result)?;
            let oids: Vec<String> = oids.iter().map(|oid| literal(&oid.to_string())).collect();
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
    let result = PublicationsOutput {
        publications: read_rows(&client, PUBLICATIONS, Publication::from_row).await?,
        readers: read_rows(&client, LOGICAL_SLOTS, LogicalSlot::from_row).await?,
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

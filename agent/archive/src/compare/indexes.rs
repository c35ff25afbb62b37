//! Checks a replica's indexes against their tables: amcheck looks up every row in each B-tree, and `pg_visibility`
//! finds pages that an index-only scan would wrongly take for all-visible.
//!
//! This is the last part of comparing a replica (a live standby or a restored backup) with the primary. It covers the
//! tables whose rows were found equal (`EqualTable`).

use super::CompareError;
use super::replica::EqualTable;
use super::report::Findings;
use super::server::{Server, Session};
use agent_core::cluster::TablePosition;
use pg_client::{Row, RowError};
use std::time::Instant;

/// Selects UTC, the two most distant time zones, and each zone that is set for a role or a database.
const TIME_ZONES: &str = "SELECT unnest('{UTC,Etc/GMT-14,Etc/GMT+12}'::text[]) UNION SELECT substr(setting, 10) \
    FROM pg_db_role_setting, unnest(setconfig) setting WHERE setting LIKE 'TimeZone=%'";

/// Whether the checks may install the extensions that they need.
#[derive(Clone, Copy)]
pub(super) enum Extensions {
    /// The server is a promoted, idle copy.
    Install,
    /// The server is a live standby, on which the visibility map cannot be checked reliably.
    Existing { deadline: Instant },
}

struct Index {
    oid: u32,
    name: String,
    is_btree: bool,
    /// Whether it has an expression or a predicate.
    has_expressions: bool,
}

impl Index {
    fn from_row(row: &Row) -> Result<Index, RowError> {
        Ok(Index {
            oid: row.get("oid")?,
            name: row.get("relname")?,
            is_btree: row.get("is_btree")?,
            has_expressions: row.get("has_expressions")?,
        })
    }
}

struct Checker {
    session: Session,
    /// The quoted schemas of the extensions, if they can be used.
    amcheck_schema: Option<String>,
    visibility_schema: Option<String>,
    extensions: Extensions,
}

/// Checks the indexes of `tables`, which are grouped by database, and adds the results to `findings`.
pub(super) async fn check(
    server: &Server,
    tables: &[EqualTable],
    extensions: Extensions,
    findings: &mut Findings,
) {
    for tables in tables.chunk_by(|a, b| a.at.database == b.at.database) {
        let Some(EqualTable { database, at, .. }) = tables.first() else {
            continue;
        };
        if let Err(why) = check_database(server, database, tables, extensions, findings).await {
            // Table 0 stands for the whole database.
            let at = TablePosition {
                table: 0,
                block: 0,
                ..*at
            };
            findings
                .not_compared
                .push((at, format!("indexes in database \"{database}\": {why}")));
        }
    }
}

async fn check_database(
    server: &Server,
    database: &str,
    tables: &[EqualTable],
    extensions: Extensions,
    findings: &mut Findings,
) -> Result<(), CompareError> {
    let checker = Checker::open(server, database, extensions).await?;
    for table in tables {
        checker.check_indexes(table, findings).await?;
        checker.check_visibility_map(table, findings).await;
    }
    Ok(())
}

impl Checker {
    async fn open(server: &Server, database: &str, extensions: Extensions) -> Result<Checker, CompareError> {
        let mut checker = Checker {
            session: server.connect(database).await?,
            amcheck_schema: None,
            visibility_schema: None,
            extensions,
        };
        checker.amcheck_schema = checker.prepare_extension("amcheck").await?;
        // A prepared transaction can make correctly marked rows look too recent.
        let is_idle = "SELECT NOT EXISTS (SELECT FROM pg_prepared_xacts)";
        if matches!(extensions, Extensions::Install) && checker.session.value(is_idle).await? {
            checker.visibility_schema = checker.prepare_extension("pg_visibility").await?;
        }
        Ok(checker)
    }

    /// Returns the schema of `extension`, after installing it if allowed. Returns `None` if it is not installed.
    async fn prepare_extension(&self, extension: &str) -> Result<Option<String>, CompareError> {
        let available = format!("SELECT FROM pg_available_extensions WHERE name = '{extension}'");
        if matches!(self.extensions, Extensions::Install) && !self.session.query(&available).await?.is_empty()
        {
            let create = format!("CREATE EXTENSION IF NOT EXISTS {extension} SCHEMA pg_catalog");
            self.session.query(&create).await?;
        }
        let schema =
            format!("SELECT extnamespace::regnamespace FROM pg_extension WHERE extname = '{extension}'");
        Ok(self.session.query(&schema).await?.optional_value()?)
    }

    /// Returns the statement that limits a query to the remaining time, or an empty string if there is no deadline.
    fn time_limit(&self) -> Result<String, CompareError> {
        let Extensions::Existing { deadline } = self.extensions else {
            return Ok(String::new());
        };
        match deadline.saturating_duration_since(Instant::now()).as_millis() {
            0 => Err(CompareError::OutOfTime),
            left => Ok(format!("SET LOCAL statement_timeout = {left}; ")),
        }
    }

    /// Repeats the failed check of an index with expressions in other time zones. A function that is declared immutable
    /// can depend on the zone of each session that wrote, and then the result does too.
    ///
    /// Succeeds if the check passes in any zone. Returns `error` only if every zone reports the same corruption.
    async fn recheck_in_time_zones(&self, check: &str, error: CompareError) -> Result<(), CompareError> {
        let mut is_confirmed = true;
        let zones: Vec<String> = self.session.query(TIME_ZONES).await?.values()?;
        for zone in zones {
            let zone = pg_quote::literal(&zone);
            match self
                .session
                .query(&format!("SET LOCAL TimeZone = {zone}; {check}"))
                .await
            {
                Ok(_) => return Ok(()),
                Err(other) if other.is_corruption() => {
                    if other.to_string() != error.to_string() {
                        is_confirmed = false;
                    }
                }
                Err(other) => return Err(other),
            }
        }
        Err(if is_confirmed {
            error
        } else {
            CompareError::DependsOnTimeZone
        })
    }

    /// Lists the usable indexes of the table `oid` and of its TOAST table.
    async fn indexes_of(&self, oid: u32) -> Result<Vec<Index>, CompareError> {
        let query = format!(
            "SELECT c.oid, relname, amname = 'btree' AS is_btree, \
             indexprs IS NOT NULL OR indpred IS NOT NULL AS has_expressions \
             FROM pg_index JOIN pg_class c ON c.oid = indexrelid \
             JOIN pg_am a ON a.oid = relam WHERE indisvalid AND indisready \
             AND indrelid IN ({oid}, (SELECT reltoastrelid FROM pg_class WHERE oid = {oid}))"
        );
        Ok(self.session.query(&query).await?.read(Index::from_row)?)
    }

    async fn check_indexes(&self, table: &EqualTable, findings: &mut Findings) -> Result<(), CompareError> {
        let at = table.at;
        let described = table.relation.describe("table", &table.database);
        let indexes = self.indexes_of(table.relation.oid).await?;
        for index in indexes {
            let Some(schema) = self.amcheck_schema.as_ref().filter(|_| index.is_btree) else {
                findings.unchecked_indexes += 1;
                continue;
            };
            // Exact argument types, so that no other function of that name can be chosen.
            let check = format!(
                "{}SELECT {schema}.bt_index_check('{}'::regclass, true)",
                self.time_limit()?,
                index.oid
            );
            let text = |error| format!("index \"{}\" of {described}: {error}", index.name);
            match self.run_index_check(&index, &check).await {
                Ok(()) => findings.indexes += 1,
                Err(error) if error.is_corruption() => findings.differences.push((at, text(error))),
                Err(error) => findings.not_compared.push((at, text(error))),
            }
        }
        Ok(())
    }

    /// Runs `check`, the amcheck query for `index`.
    async fn run_index_check(&self, index: &Index, check: &str) -> Result<(), CompareError> {
        match self.session.query(check).await {
            Err(error) if error.is_corruption() && index.has_expressions => {
                self.recheck_in_time_zones(check, error).await
            }
            result => result.map(drop),
        }
    }

    async fn check_visibility_map(&self, table: &EqualTable, findings: &mut Findings) {
        let Some(schema) = &self.visibility_schema else {
            return;
        };
        let (oid, at) = (table.relation.oid, table.at);
        let described = table.relation.describe("table", &table.database);
        let check = format!("SELECT count(*) FROM {schema}.pg_check_visible('{oid}'::regclass)");
        let object = format!("visibility map of {described}");
        match self.session.value::<u64>(&check).await {
            Ok(0) => {}
            Ok(rows) => findings
                .differences
                .push((at, format!("{object}: {rows} rows are wrongly marked as visible"))),
            Err(why) => findings.not_compared.push((at, format!("{object}: {why}"))),
        }
    }
}

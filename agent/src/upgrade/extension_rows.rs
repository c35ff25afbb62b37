//! Rows in extensions' own tables, such as the jobs of `pg_cron` and the partitions that `pg_partman` looks after.
//!
//! An extension says which of its tables people fill (`pg_extension_config_dump`). They cannot be published with the others, for the
//! extension would act on them on both sides. So they are written anew whenever clients change sides, as `pg_dump` would carry them.
//!
//! *Invariant:* a side that was never given an extension's rows does not give them: the other one's may be all that there are.

use super::link::text;
use super::primary::asked;
use super::schema::OWN_SCHEMA;
use agent_postgres::{Session, quote_name, sql_literal};
use std::collections::BTreeMap;

const DOING: &str = "read extension tables";
/// Clients wait meanwhile.
const MOST: u32 = 10_000;

struct Table {
    name: String,
    /// Which rows are people's, as a `WHERE`; empty for all.
    condition: String,
    /// Those that the table has on both sides.
    columns: String,
}

/// What is carried over of one extension.
#[derive(Default)]
struct Carried {
    /// In the order in which they were made.
    tables: Vec<Table>,
    /// A table of the application has a foreign key to one of them.
    is_referenced: bool,
    /// The statements that gave the other side what it has by now. Most often there is nothing new when clients wait.
    done: String,
}

/// What a database has of them.
#[derive(Default)]
pub(super) struct ExtensionRows {
    /// By the extension's name.
    carried: BTreeMap<String, Carried>,
    /// What stays where it is, each with the reason.
    pub left: Vec<String>,
}

impl ExtensionRows {
    /// Looks for them, and carries them over once: what is refused now would be refused while clients wait.
    pub async fn prepare(from: &Session, to: &Session) -> Result<ExtensionRows, String> {
        let mut found = ExtensionRows::default();
        for row in asked(from, &tables()).await? {
            let [Some(extension), Some(name), Some(condition)] = row.as_slice() else {
                continue;
            };
            let (own, theirs) = (columns(from, name).await?, columns(to, name).await?);
            let common: Vec<String> = own
                .iter()
                .filter(|column| theirs.contains(column))
                .map(|column| quote_name(column))
                .collect();
            let many = format!("SELECT 1 FROM {name} {condition} OFFSET {MOST} LIMIT 1");
            if common.is_empty() {
                found
                    .left
                    .push(format!("{name} (the other version has no such table)"));
            } else if text(from, DOING, &many).await?.is_some() {
                found.left.push(format!("{name} (more than {MOST} rows)"));
            } else {
                let carried = found.carried.entry(extension.clone()).or_default();
                carried.is_referenced |= is_referenced(to, name).await?;
                carried.tables.push(Table {
                    name: name.clone(),
                    condition: condition.clone(),
                    columns: common.join(", "),
                });
            }
        }
        let mut refused = Vec::new();
        for (extension, carried) in &mut found.carried {
            let written = async {
                carried.done = carried.statements(from).await?;
                asked(to, &carried.done).await?;
                note_given(extension, to).await
            };
            if let Err(why) = written.await {
                refused.push((extension.clone(), why));
            }
        }
        for (extension, why) in refused {
            found.carried.remove(&extension);
            // After that it tells the whole row.
            let why = why.split(';').next().unwrap_or_default();
            found.left.push(format!(
                "{extension} (the other version rejected the rows: {why})"
            ));
        }
        Ok(found)
    }

    /// Has the other side have just these rows.
    pub async fn carry(&self, from: &Session, to: &Session) -> Result<(), String> {
        for carried in self.carried.values() {
            let now = carried.statements(from).await?;
            if now != carried.done {
                asked(to, &now).await?;
            }
        }
        Ok(())
    }
}

impl Carried {
    /// What makes the rows of the other side these. Several statements without a word about transactions are one.
    async fn statements(&self, from: &Session) -> Result<String, String> {
        let mut sql = vec!["SET CONSTRAINTS ALL DEFERRED".to_owned()];
        if self.is_referenced {
            // The deletion would cascade to the application's rows. Otherwise the extension's triggers must fire.
            sql.push("SET LOCAL session_replication_role = replica".to_owned());
        }
        let emptied = self.tables.iter().rev();
        sql.extend(emptied.map(|table| format!("DELETE FROM {} {}", table.name, table.condition)));
        for Table {
            name,
            condition,
            columns,
        } in &self.tables
        {
            let read = format!("SELECT json_agg(t.*) FROM (SELECT {columns} FROM {name} {condition}) t");
            if let Some(rows) = text(from, DOING, &read).await? {
                let rows = sql_literal(&rows);
                sql.push(format!(
                    "INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE \
                     SELECT {columns} FROM json_populate_recordset(NULL::{name}, {rows})"
                ));
            }
        }
        Ok(sql.join("; "))
    }
}

/// From now on that side has the extension's rows to give.
async fn note_given(extension: &str, side: &Session) -> Result<(), String> {
    let given = text(side, DOING, &format!("SELECT {GIVEN}"))
        .await?
        .unwrap_or_default();
    if given.split('\n').any(|known| known == extension) {
        return Ok(());
    }
    let given = sql_literal(&format!("{given}\n{extension}"));
    let note = format!("COMMENT ON SCHEMA {OWN_SCHEMA} IS {given}");
    asked(side, &note).await.map(drop)
}

/// The extensions whose rows this side was given, one on each line.
const GIVEN: &str = "coalesce(obj_description(to_regnamespace('pgctl_upgrade'), 'pg_namespace'), '')";

/// The old side has had its rows from the beginning, and the table that names the other one.
fn tables() -> String {
    format!(
        "SELECT e.extname, format('%I.%I', n.nspname, c.relname), coalesce(kept.condition, '') \
         FROM pg_extension e CROSS JOIN LATERAL unnest(e.extconfig, e.extcondition) AS kept (id, condition) \
         JOIN pg_class c ON c.oid = kept.id JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.relkind = 'r' AND (to_regclass('{OWN_SCHEMA}.other_side') IS NOT NULL \
         OR e.extname = ANY (string_to_array({GIVEN}, E'\\n'))) ORDER BY c.oid"
    )
}

async fn is_referenced(session: &Session, table: &str) -> Result<bool, String> {
    let sql = format!(
        "SELECT 1 FROM pg_constraint WHERE contype = 'f' AND confrelid = to_regclass({}) \
         AND NOT EXISTS (SELECT FROM pg_extension WHERE conrelid = ANY (extconfig) AND confrelid = ANY (extconfig)) LIMIT 1",
        sql_literal(table)
    );
    Ok(text(session, DOING, &sql).await?.is_some())
}

async fn columns(session: &Session, table: &str) -> Result<Vec<String>, String> {
    let sql = format!(
        "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass({}) AND attnum > 0 AND NOT attisdropped \
         AND attgenerated = '' ORDER BY attnum",
        sql_literal(table)
    );
    let rows = asked(session, &sql).await?;
    Ok(rows
        .into_iter()
        .filter_map(|row| row.into_iter().next()?)
        .collect())
}

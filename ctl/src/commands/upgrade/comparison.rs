//! `pgctl upgrade compare`: has an agent compare the tables of the old and the new cluster.
//!
//! The agent divides each table's rows into 256 parts, and reports in `differing` how many of them differ.

use super::{Client, call_upgrade};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};
use crate::session::{Intent, NO_TIMEOUT};
use proto::upgrade::{CompareReply, CompareRequest, ComparedTable};

/// Prints each result as it arrives. Each request continues after the last table of the previous reply, until a reply
/// names no table.
pub(super) async fn run(globals: &Globals) -> Result<(), Failure> {
    let session = globals.session()?.with_min_timeout(NO_TIMEOUT);
    let mut request = CompareRequest {
        batch: true,
        ..CompareRequest::default()
    };
    let (mut results, mut differing_tables) = (Vec::new(), 0);
    loop {
        let rpc = async |mut client: Client| client.compare(request.clone()).await;
        let reply = call_upgrade(&session, Intent::Read, rpc).await?;
        if reply.table.is_empty() {
            break;
        }
        for table in tables_of(&reply) {
            differing_tables += usize::from(table.differing > 0);
            if globals.output == Format::Table {
                output::line(describe(&reply.database, &table))?;
            }
            results.push(to_json(&reply.database, &table));
            request.after_table = table.table;
        }
        request.after_database = reply.database;
    }
    if globals.output == Format::Json {
        output::json(&results)?;
    }
    if differing_tables == 0 {
        return Ok(());
    }
    Err(Failure::Refused {
        id: "sides-differ".to_owned(),
        message: format!("{differing_tables} of {} tables differ", results.len()),
        hint: "Check whether a client wrote to the subscribing cluster. Run `pgctl upgrade abort` and start again."
            .to_owned(),
    })
}

/// A reply describes one table in its own fields, and further ones in `more`.
fn tables_of(reply: &CompareReply) -> Vec<ComparedTable> {
    let mut tables = vec![ComparedTable {
        table: reply.table.clone(),
        rows: reply.rows,
        differing: reply.differing,
    }];
    tables.extend_from_slice(&reply.more);
    tables
}

fn describe(database: &str, table: &ComparedTable) -> String {
    let verdict = match table.differing {
        0 => "equal".to_owned(),
        parts => format!("DIFFERS in {parts} of 256 parts"),
    };
    format!("{database}: {}, {} rows: {verdict}", table.table, table.rows)
}

fn to_json(database: &str, table: &ComparedTable) -> serde_json::Value {
    serde_json::json!({
        "database": database,
        "table": table.table,
        "rows": table.rows,
        "differing": table.differing,
    })
}

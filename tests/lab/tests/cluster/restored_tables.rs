//! Tests that `pgctl restore --table` and `pgctl dump restore --table` restore a table with all the objects that belong
//! to it.
//!
//! `restored_tables.sql` creates the tables. `events` is partitioned and has the IDs 1 to 1000, of which the partition
//! `events_new` holds those from 500. Every event refers to customer 1. `notes` has two rows, and a child table with
//! one.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::fixture::start_in_sync;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql};
use serde_json::Value;

const DROP_TABLES: &str = "DROP TABLE events, notes CASCADE";
const EVENTS_ROWS: u64 = 1000;
const EVENTS_NEW_ROWS: u64 = 501;
/// The rows of `notes` and its child table.
const NOTES_ROWS: u64 = 3;

/// Returns the number of rows that a restore reports, over all tables.
fn total_rows(report: &Value) -> u64 {
    let counts = report["row_counts"].as_array().into_iter().flatten();
    counts.filter_map(|count| count["rows"].as_u64()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_come_back_complete_from_a_backup_and_from_a_dump() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "tables").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (primary, address) = start_in_sync(&mut cluster).await?;
    for database in ["shop", "empty"] {
        sql::query(address, &format!("CREATE DATABASE {database}")).await?;
    }
    let query_shop = async |text: &str| sql::query_in(address, "shop", text).await;
    query_shop(include_str!("restored_tables.sql")).await?;
    // Create the two sources to restore from: a backup and a dump.
    cluster.pgctl_ok(&["backup", "create"]).await?;
    wait_until_archived(&cluster, &primary).await?;
    let dumps = cluster
        .pgctl_ok(&["dump", "create", "--database", "shop", "-o", "json"])
        .await?;
    let dumps: Value = serde_json::from_str(&dumps)?;
    let dump = dumps[0]["id"].as_str().context("no dump")?;

    let restore_host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    let scratch_dir = restore_host
        .into
        .parent()
        .context("no directory")?
        .display()
        .to_string();
    let (config, bin_dir) = (
        cluster.config_path("n1"),
        restore_host.bin_dir.display().to_string(),
    );
    let connection = |name: &str| {
        format!(
            "host={} port={} user=postgres dbname={name}",
            address.ip(),
            address.port()
        )
    };
    let target = connection("shop");
    let common = ["--config", &config, "--bin-dir", &bin_dir, "-o", "json"];
    // Without a target, replacing live tables needs consent.
    let from_backup = [
        "restore",
        "--yes",
        "--scratch",
        &scratch_dir,
        "--database",
        "shop",
    ];
    let from_dump = ["dump", "restore", dump];
    // Runs the restore command `source` with `options`, and returns its JSON report.
    let restore = |source: &[&str], options: &[&str]| -> Result<Value> {
        Ok(serde_json::from_str(
            &restore_host.pgctl(&[source, &common, options].concat())?,
        )?)
    };
    // All definitions and rows. Recovery advances sequences, so their values are checked separately.
    let dump_shop = || -> Result<String> {
        let script = restore_host.run(&restore_host.bin_dir.join("pg_dump"), &["--dbname", &target])?;
        let lines = script
            .lines()
            .filter(|line| !line.contains("restrict ") && !line.contains("setval"));
        Ok(lines.collect::<Vec<_>>().join("\n"))
    };
    // The view `recent` and the foreign key of `refunds` depend on the restored tables without belonging to them. A
    // restore must list them as `missing` instead of creating them.
    query_shop("DROP VIEW recent; DROP TABLE refunds").await?;
    let original = dump_shop()?;
    let both_tables = [
        "--table",
        "events",
        "--table",
        "public.notes",
        "--dbname",
        &target,
    ];

    for source in [&from_backup[..], &from_dump] {
        // Dropped tables come back with the same definitions, rows and sequences.
        query_shop(DROP_TABLES).await?;
        let report = restore(source, &both_tables)?;
        ensure!(total_rows(&report) == EVENTS_ROWS + NOTES_ROWS, "{report}");
        let missing = report["missing"].to_string();
        ensure!(
            missing.contains("public.recent") && missing.contains("refunds_event_fkey"),
            "{report}"
        );
        ensure!(report["missing"].as_array().map(Vec::len) == Some(2), "{report}");
        ensure!(
            dump_shop()? == original,
            "{source:?}: {}\ninstead of\n{original}",
            dump_shop()?
        );
        let next =
            query_shop("SELECT nextval('events_id_seq') > 1000 AND nextval('notes_id_seq') > 2").await?;
        ensure!(
            next == [[Some("t".to_owned())]],
            "{source:?} did not restore the sequences"
        );

        // One partition is replaced and attached to the existing table.
        query_shop("DELETE FROM events WHERE id > 900").await?;
        let report = restore(source, &["--table", "events_new", "--clean", "--dbname", &target])?;
        ensure!(
            total_rows(&report) == EVENTS_NEW_ROWS && dump_shop()? == original,
            "{source:?}: {report}"
        );

        // A failure after the rows are loaded leaves the existing tables alone.
        query_shop("DELETE FROM events; UPDATE customers SET id = 2").await?;
        let changed = dump_shop()?;
        let clean = [&both_tables[..], &["--clean"]].concat();
        ensure!(
            restore(source, &clean).is_err(),
            "the restore must fail on the violated foreign key"
        );
        ensure!(
            dump_shop()? == changed,
            "{source:?} changed the database and failed"
        );
        // With the customer back, the same restore succeeds.
        query_shop("UPDATE customers SET id = 1").await?;
        restore(source, &clean)?;
        ensure!(dump_shop()? == original, "{source:?} with --clean");

        // One unknown table makes the whole restore fail.
        let unknown = restore(
            source,
            &[
                "--table", "notes", "--table", "nowhere", "--clean", "--dbname", &target,
            ],
        );
        ensure!(unknown.is_err(), "{unknown:?}");
    }

    // `cache` is unlogged, so a backup has none of its rows, and the restore must refuse to replace it.
    let unlogged = restore(
        &from_backup,
        &["--table", "cache", "--clean", "--dbname", &target],
    );
    ensure!(unlogged.is_err() && dump_shop()? == original, "{unlogged:?}");

    // Another database lacks the schema, the type, the function, the sequence and the referenced table.
    let report = restore(
        &from_dump,
        &["--table", "events", "--dbname", &connection("empty")],
    )?;
    ensure!(
        report["missing"].to_string().contains("events_customer_fkey"),
        "{report}"
    );
    // The 1000 rows are there, and both sequences continue after them.
    let added = "INSERT INTO events DEFAULT VALUES RETURNING concat_ws(' ', id, ticket, (SELECT count(*) FROM events))";
    let added = sql::query_in(address, "empty", added).await?;
    ensure!(added == [[Some("1001 1001 1000".to_owned())]], "{added:?}");

    // A type or function of the destination must not change the values of `prices`.
    let compatible = "DROP SCHEMA public CASCADE; CREATE SCHEMA public; \
        CREATE DOMAIN price AS numeric(14,4); CREATE TYPE offer AS (low price, high price); \
        CREATE FUNCTION twice(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1 * 2'";
    let empty = connection("empty");
    let prices = ["--table", "prices", "--dbname", &empty];
    for source in [&from_backup[..], &from_dump] {
        for (old, new, object) in [
            ("(14,4)", "(14,2)", "type public.price"),
            ("low price, high", "high price, low", "type public.offer"),
            ("* 2", "* 3", "function public.twice"),
        ] {
            sql::query_in(address, "empty", &compatible.replace(old, new)).await?;
            let error = restore(source, &prices).err().context(object)?;
            ensure!(format!("{error:#}").contains(object), "{error:#}");
            let absent = sql::query_in(address, "empty", "SELECT to_regclass('prices') IS NULL").await?;
            ensure!(absent == [[Some("t".to_owned())]], "{source:?} left the table");
        }
        sql::query_in(address, "empty", compatible).await?;
        restore(source, &prices)?;
        let low = sql::query_in(address, "empty", "SELECT (offers[1]).low FROM prices").await?;
        ensure!(low == [[Some("1.1234".to_owned())]], "{source:?}: {low:?}");
    }

    // The same holds for a schema whose table uses the types of another schema.
    let query_empty = async |text: &str| sql::query_in(address, "empty", text).await;
    let schema = ["--schema", "billing", "--dbname", &empty];
    let clean_schema = [&schema[..], &["--clean"]].concat();
    let quotes = "SELECT concat_ws(' ', count(*), min((best).low)) FROM billing.quotes";
    query_empty("CREATE SCHEMA billing").await?;
    query_empty(&compatible.replace("(14,4)", "(14,2)")).await?;
    // The first attempt leaves an empty table, which the second one must not replace.
    for options in [&schema[..], &clean_schema[..]] {
        let error = restore(&from_dump, options).err().context("a rounding domain")?;
        ensure!(format!("{error:#}").contains("type public.price"), "{error:#}");
        let found = query_empty(quotes).await?;
        ensure!(found == [[Some("0".to_owned())]], "{options:?}: {found:?}");
    }
    query_empty("DROP SCHEMA billing CASCADE; CREATE SCHEMA billing").await?;
    query_empty(compatible).await?;
    for options in [&schema[..], &clean_schema[..]] {
        restore(&from_dump, options)?;
        let found = query_empty(quotes).await?;
        ensure!(found == [[Some("1 1.1234".to_owned())]], "{options:?}: {found:?}");
        query_empty("DELETE FROM billing.quotes").await?;
    }

    // Extraction into a dump file reports the objects that the file needs but lacks.
    let file = format!("{scratch_dir}/events.dump");
    let report = restore(&from_backup, &["--table", "events", "--dump", &file])?;
    ensure!(
        total_rows(&report) == EVENTS_ROWS && report["missing"].to_string().contains("public.state"),
        "{report}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_load_names_its_properties_and_ends_after_a_failure() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "whole").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (primary, address) = start_in_sync(&mut cluster).await?;
    let search_path = "ALTER DATABASE shop SET search_path = \"$user\", app";
    for statement in [
        "CREATE DATABASE shop",
        search_path,
        "REVOKE CONNECT ON DATABASE shop FROM PUBLIC",
    ] {
        sql::query(address, statement).await?;
    }
    // The dump must exceed a pipe's capacity.
    let table = "CREATE TABLE public.t AS SELECT md5(g::text) FROM generate_series(1, 100000) g";
    sql::query_in(address, "shop", table).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    wait_until_archived(&cluster, &primary).await?;
    let host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    let scratch = host.into.parent().context("no directory")?.display().to_string();
    let (config, bin_dir) = (cluster.config_path("n1"), host.bin_dir.display().to_string());
    let target = format!(
        "host={} port={} user=postgres dbname=shop",
        address.ip(),
        address.port()
    );
    let source = [
        "restore",
        "--scratch",
        &scratch,
        "--database",
        "shop",
        "--config",
        &config,
    ];
    let restore = [
        &source[..],
        &["--bin-dir", &bin_dir, "--connection", &target, "-o", "json"],
    ]
    .concat();
    ensure!(host.pgctl(&restore).is_err(), "the table exists");

    sql::query(address, "DROP DATABASE shop").await?;
    sql::query(address, "CREATE DATABASE shop").await?;
    let report: Value = serde_json::from_str(&host.pgctl(&restore)?)?;
    for warning in report["missing"].as_array().context("no warnings")? {
        let statement = warning.as_str().and_then(|it| it.split_once("run: "));
        sql::query(address, statement.context("no statement")?.1).await?;
    }
    let check = "SELECT concat_ws(' ', current_setting('search_path'), count(*), \
                 has_database_privilege('public', 'shop', 'CONNECT')) FROM public.t";
    let found = sql::query_in(address, "shop", check).await?;
    ensure!(
        found == [[Some("\"$user\", app 100000 f".to_owned())]],
        "{found:?}"
    );
    Ok(())
}

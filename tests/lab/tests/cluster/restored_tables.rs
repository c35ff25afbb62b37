//! Tests that `pgctl restore --table` and `pgctl dump restore --table` restore a table with all the objects that belong
//! to it.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::fixture::start_in_sync;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql};
use serde_json::Value;

const DROP: &str = "DROP TABLE events, notes CASCADE";

/// Returns the number of rows that a restore reports, over all tables.
fn total(report: &Value) -> u64 {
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
    let shop = async |text: &str| sql::query_in(address, "shop", text).await;
    shop(include_str!("restored_tables.sql")).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    wait_until_archived(&cluster, &primary).await?;
    let dumps = cluster
        .pgctl_ok(&["dump", "create", "--database", "shop", "-o", "json"])
        .await?;
    let dumps: Value = serde_json::from_str(&dumps)?;
    let dump = dumps[0]["id"].as_str().context("no dump")?;

    let restore_host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    let home = restore_host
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
    let from_backup = ["restore", "--scratch", &home, "--database", "shop"];
    let from_dump = ["dump", "restore", dump];
    let restore = |source: &[&str], options: &[&str]| -> Result<Value> {
        Ok(serde_json::from_str(
            &restore_host.pgctl(&[source, &common, options].concat())?,
        )?)
    };
    // All definitions and rows. Recovery advances sequences, so their values are checked separately.
    let content = || -> Result<String> {
        let script = restore_host.run(&restore_host.bin_dir.join("pg_dump"), &["--dbname", &target])?;
        let lines = script
            .lines()
            .filter(|line| !line.contains("restrict ") && !line.contains("setval"));
        Ok(lines.collect::<Vec<_>>().join("\n"))
    };
    // The view `recent` and the foreign key of `refunds` depend on the restored tables without belonging to them. A
    // restore must list them as `missing` instead of creating them.
    shop("DROP VIEW recent; DROP TABLE refunds").await?;
    let original = content()?;
    let both = [
        "--table",
        "events",
        "--table",
        "public.notes",
        "--dbname",
        &target,
    ];

    for source in [&from_backup[..], &from_dump] {
        shop(DROP).await?;
        let report = restore(source, &both)?;
        ensure!(total(&report) == 1003, "{report}");
        let missing = report["missing"].to_string();
        ensure!(
            missing.contains("public.recent") && missing.contains("refunds_event_fkey"),
            "{report}"
        );
        ensure!(report["missing"].as_array().map(Vec::len) == Some(2), "{report}");
        ensure!(
            content()? == original,
            "{source:?}: {}\ninstead of\n{original}",
            content()?
        );
        let next = shop("SELECT nextval('events_id_seq') > 1000 AND nextval('notes_id_seq') > 2").await?;
        ensure!(
            next == [[Some("t".to_owned())]],
            "{source:?} did not restore the sequences"
        );

        // One partition is replaced and attached to the existing table.
        shop("DELETE FROM events WHERE id > 900").await?;
        let report = restore(source, &["--table", "events_new", "--clean", "--dbname", &target])?;
        ensure!(
            total(&report) == 501 && content()? == original,
            "{source:?}: {report}"
        );

        // A failure after the rows are loaded leaves the existing tables alone.
        shop("DELETE FROM events; UPDATE customers SET id = 2").await?;
        let changed = content()?;
        let clean = [&both[..], &["--clean"]].concat();
        ensure!(
            restore(source, &clean).is_err(),
            "the restore must fail on the violated foreign key"
        );
        ensure!(
            content()? == changed,
            "{source:?} changed the database and failed"
        );
        shop("UPDATE customers SET id = 1").await?;
        restore(source, &clean)?;
        ensure!(content()? == original, "{source:?} with --clean");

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
    ensure!(unlogged.is_err() && content()? == original, "{unlogged:?}");

    // Another database lacks the schema, the type, the function, the sequence and the referenced table.
    let report = restore(
        &from_dump,
        &["--table", "events", "--dbname", &connection("empty")],
    )?;
    ensure!(
        report["missing"].to_string().contains("events_customer_fkey"),
        "{report}"
    );
    let added = "INSERT INTO events DEFAULT VALUES RETURNING concat_ws(' ', id, ticket, (SELECT count(*) FROM events))";
    let added = sql::query_in(address, "empty", added).await?;
    ensure!(added == [[Some("1001 1001 1000".to_owned())]], "{added:?}");

    // Extraction into a dump file reports the objects that the file needs but lacks.
    let file = format!("{home}/events.dump");
    let report = restore(&from_backup, &["--table", "events", "--dump", &file])?;
    ensure!(
        total(&report) == 1000 && report["missing"].to_string().contains("public.state"),
        "{report}"
    );
    Ok(())
}

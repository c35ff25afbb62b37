//! Tests backups during which `CREATE DATABASE` copies the files of a template.

use crate::archive::{RestoreHost, create_repository_dir};
use crate::cli_helpers::run_pgctl;
use crate::fixture::{start_with_goods, wait_for_value};
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, sql};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_fails_only_if_the_template_changes_afterward() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "template").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (_, server) = start_with_goods(&mut cluster).await?;
    sql::query(server, "CREATE DATABASE model").await?;
    sql::query_in(server, "model", "CREATE TABLE seed AS SELECT 1 AS id").await?;
    let back_up_while_copying = async |copy: &str, changed: &str| {
        let copying = async {
            let is_running = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%during_backup'";
            wait_for_value(server, is_running, "1").await?;
            sql::query(
                server,
                &format!("CREATE DATABASE {copy} TEMPLATE model STRATEGY FILE_COPY"),
            )
            .await?;
            sql::query_in(server, changed, "INSERT INTO seed VALUES (2)").await
        };
        let backup = run_pgctl(&cluster, &["backup", "create", "--max-rate-mb", "3"]);
        let (backup, copied) = tokio::join!(backup, copying);
        copied.and(backup)
    };

    let backup = back_up_while_copying("first", "first").await?;
    ensure!(backup.code == 0, "{backup:?}");
    let host = RestoreHost::new(&lab, &cluster, "bare").await?;
    host.restore(&["--to-immediate"])?;
    host.start().await?;
    wait_for_value(host.address, "SELECT pg_is_in_recovery()", "f").await?;
    let rows = sql::query_in(host.address, "first", "SELECT sum(id) FROM seed").await?;
    assert_eq!(rows, [[Some("3".to_owned())]]);
    host.stop()?;

    let backup = back_up_while_copying("second", "model").await?;
    ensure!(
        backup.code == 1 && backup.stderr.contains("had copied its files"),
        "{backup:?}"
    );
    Ok(())
}

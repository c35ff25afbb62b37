//! Tests what temporary servers take from the real one, and what they must leave alone.

use super::file::Environment;
use crate::cli_helpers::run_pgctl;
use crate::tour::{Tour, ensure_same};
use crate::upgrade_fixture::two_versions;
use anyhow::{Result, ensure};
use lab::{Lab, binaries};
use std::path::Path;

async fn start(lab: &Lab, bin_dir: &Path, text: &str) -> Result<Tour> {
    let tour = Tour::start_in(lab, bin_dir, Environment::new(text, &super::own_dir(lab)?)).await?;
    tour.open_shop().await?;
    Ok(tour)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_temporary_server_touches_the_files_of_the_real_one() -> Result<()> {
    let (lab, (old, new)) = (Lab::with_hosts()?, two_versions()?);
    let tour = start(&lab, &old, "conf external_pid_file=@DIR@/main.pid").await?;
    let read = || std::fs::read_to_string(lab.dir().join("own/main.pid"));
    let pid = read()?;
    tour.run_jobs(0).await?;
    tour.plan_upgrade(&new, "--copy-files").await?;
    tour.prepare_upgrade(&new, "--copy-files").await?;
    ensure_same("process ID", &read()?, &pid)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trace_has_the_libraries_and_tablespaces_but_no_connections() -> Result<()> {
    // Before version 15, a server needs a socket to count scans.
    for major in [14, 18] {
        let lab = Lab::new()?;
        let environment = "conf shared_preload_libraries=pg_stat_statements
before CREATE TABLESPACE fast OWNER app LOCATION '@DIR@'
after CREATE EXTENSION pg_stat_statements SCHEMA public; CREATE EXTENSION postgres_fdw SCHEMA public
after CREATE TABLE public.mail (id int)
last ALTER ROLE ALL SET search_path = public, shop";
        let tour = start(&lab, &binaries::postgres_version(major)?, environment).await?;
        let remote = format!(
            "ALTER ROLE app SUPERUSER; CREATE SERVER far FOREIGN DATA WRAPPER postgres_fdw \
             OPTIONS (host '{}', port '{}', dbname 'shop'); CREATE USER MAPPING FOR app SERVER far; \
             CREATE FOREIGN TABLE public.outbox (id int) SERVER far OPTIONS (table_name 'mail')",
            tour.server.ip(),
            tour.server.port()
        );
        tour.sql("shop", &[&remote]).await?;
        let script = "CREATE TABLE shop.usage TABLESPACE fast AS SELECT calls FROM pg_stat_statements;
            ALTER TABLE orders ADD CHECK (f > 0); INSERT INTO outbox VALUES (1);";
        let plan = tour.ddl(&["plan", "-o", "json"], script).await?;
        ensure!(plan.contains("connects to another server"), "{plan}");
        let plan: String = plan.split_whitespace().collect();
        ensure!(plan.contains(r#""scans":["shop.orders"]"#), "{plan}");
        ensure_same(
            "rows sent",
            &tour.sql("shop", &["SELECT count(*) FROM public.mail"]).await?,
            "0",
        )?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_that_are_not_utf8_keep_their_text() -> Result<()> {
    let (lab, (old, new)) = (Lab::with_hosts()?, two_versions()?);
    let environment = "initdb --encoding=LATIN1
initdb --locale=C
after CREATE FUNCTION public.größe(int) RETURNS int LANGUAGE internal AS 'int4abs'
after UPDATE pg_proc SET prosrc = 'missing' WHERE proname = 'größe'
after CREATE TABLE public.maße AS SELECT 1 AS id; ALTER TABLE public.maße ADD PRIMARY KEY (id)";
    let tour = start(&lab, &old, environment).await?;
    let expected = [
        "no built-in function named \"missing\"",
        "CREATE FUNCTION public.",
    ];
    let error = tour
        .ddl(&["plan"], "CREATE TABLE t ();")
        .await
        .err()
        .map(|it| it.to_string());
    ensure!(
        expected
            .iter()
            .all(|text| error.as_ref().is_some_and(|it| it.contains(text))),
        "{error:?}"
    );
    let rehearsal = tour
        .plan_upgrade(&new, "--copy-rows")
        .await
        .err()
        .map(|it| it.to_string());
    ensure!(
        expected
            .iter()
            .all(|text| rehearsal.as_ref().is_some_and(|it| it.contains(text))),
        "{rehearsal:?}"
    );

    tour.sql(
        "shop",
        &["UPDATE pg_class SET relfilenode = 4711 WHERE relname = 'maße'"],
    )
    .await?;
    let dump = run_pgctl(&tour.cluster, &["dump", "create", "--database", "shop"]).await?;
    ensure!(
        dump.code == 1 && dump.stderr.contains("could not open file"),
        "{dump:?}"
    );
    Ok(())
}

//! Tests `pgctl role` and `pgctl maintenance` against a real server.

use crate::plain::PlainServer;
use anyhow::{Context, Result, ensure};
use lab::{Lab, binaries, sql};
use std::process::Command;

/// Runs `pgctl`, and returns whether it succeeded and its combined output.
pub fn pgctl(args: &[&str]) -> Result<(bool, String)> {
    let result = Command::new(binaries::pgctl_binary("pgctl")?).args(args).output();
    let result = result.with_context(|| format!("cannot run pgctl {}", args.join(" ")))?;
    let output = [result.stdout, result.stderr].concat();
    Ok((
        result.status.success(),
        String::from_utf8_lossy(&output).into_owned(),
    ))
}

/// The input of `pgctl role apply`. `may` is a login's level of access, and `PASSWORD` is replaced with a path.
const ROLES_FILE: &str = "
[databases.shop]
schemas = ['public', 'my sales']

[logins.web]
may = 'write'
until = '2099-12-31'
connections = 7
password_file = 'PASSWORD'

[logins.report]
may = 'read'

[logins.deploy]
may = 'migrate'
";

#[tokio::test]
#[allow(clippy::disallowed_methods, reason = "an independent client")]
async fn applications_get_what_they_need_and_no_more() -> Result<()> {
    let lab = Lab::new()?;
    let server = PlainServer::new(&lab, "roles").await?;
    let conninfo_for = |user: &str| {
        format!(
            "host={} port={} user={user} dbname=shop",
            server.address.ip(),
            server.address.port()
        )
    };
    sql::query(server.address, "CREATE DATABASE shop").await?;
    let password = lab.dir().join("web.password");
    std::fs::write(&password, "a secret\n")?;
    let file = lab.dir().join("roles.toml");
    std::fs::write(
        &file,
        ROLES_FILE.replace("PASSWORD", password.to_str().context("a path")?),
    )?;
    let file = file.to_str().context("a path")?;
    let conninfo = conninfo_for("postgres");

    let (previewed, output) = pgctl(&["role", "apply", file, &conninfo, "--dry-run"])?;
    ensure!(
        previewed && output.contains("CREATE ROLE \"shop_write\" NOLOGIN;"),
        "{output}"
    );
    ensure!(!output.contains("SCRAM"), "{output}");
    let roles = "SELECT count(*) FROM pg_roles WHERE rolname LIKE 'shop%'";
    ensure!(
        sql::value(server.address, roles).await? == "0",
        "the dry run created roles"
    );
    let (succeeded, output) = pgctl(&["role", "apply", file, &conninfo, "--yes"])?;
    ensure!(succeeded, "{output}");
    let (succeeded, output) = pgctl(&["role", "apply", file, &conninfo, "--yes"])?;
    ensure!(
        succeeded && output == "roles and privileges are up to date\n",
        "{output}"
    );

    // Objects created later belong to the shared owner role, and each login has its intended privileges on them.
    let as_user = async |user: &str, statement: &str| {
        let (client, connection) =
            tokio_postgres::connect(&conninfo_for(user), tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        client.batch_execute(statement).await
    };
    as_user(
        "deploy",
        "CREATE TABLE \"my sales\".orders (id serial PRIMARY KEY, a int)",
    )
    .await?;
    as_user("web", "INSERT INTO \"my sales\".orders (a) VALUES (1)").await?;
    as_user("report", "SELECT a FROM \"my sales\".orders").await?;
    for (user, statement) in [
        ("report", "DELETE FROM \"my sales\".orders"),
        ("web", "DROP TABLE \"my sales\".orders"),
        ("web", "CREATE TABLE public.mine ()"),
    ] {
        ensure!(as_user(user, statement).await.is_err(), "{user}: {statement}");
    }

    // Create dead rows in a table that has never been vacuumed or analyzed.
    as_user(
        "postgres",
        "CREATE TABLE old WITH (autovacuum_enabled = off) AS SELECT 1 AS a FROM generate_series(1, 5000); DELETE FROM old",
    )
    .await?;
    let mentions_table = |output: &str| output.contains("shop \"public\".\"old\"");
    let mut vacuumed = pgctl(&["maintenance", "vacuum", &conninfo, "--database", "shop"])?;
    // The server's statistics show the dead rows only after a delay.
    for _ in 0..100 {
        if mentions_table(&vacuumed.1) {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        vacuumed = pgctl(&["maintenance", "vacuum", &conninfo, "--database", "shop"])?;
    }
    ensure!(vacuumed.0 && mentions_table(&vacuumed.1), "{}", vacuumed.1);
    let (analyzed, output) = pgctl(&["maintenance", "analyze", &conninfo, "-o", "json"])?;
    ensure!(analyzed && output.contains("orders"), "{output}");
    Ok(())
}

//! Tests the connection strings of `pgctl dsn --for` with the real drivers that `scripts/client-drivers` installs.

use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, new_secret, wait_until};
use nix::sys::signal::Signal;
use std::fs;
use std::path::{Path, PathBuf};

/// For each driver: the value of `--for`, the test program, and whether the driver has a timeout for each host. asyncpg
/// and Debian's pgx 4.15 have only one timeout for all hosts.
const DRIVERS: [(&str, &str, bool); 5] = [
    ("python", "psycopg", true),
    ("asyncpg", "asyncpg", false),
    ("node", "postgres-js", true),
    ("jdbc", "pgjdbc", true),
    ("go", "pgx", false),
];
const QUERY: &str = "SELECT CASE WHEN pg_is_in_recovery() THEN 'standby' ELSE 'primary' END \
    FROM pg_stat_ssl WHERE pid = pg_backend_pid() AND ssl";

async fn dsn(cluster: &Cluster, driver: &str, role: &str, ca_file: &Path) -> Result<String> {
    let mut args = vec!["dsn", "--for", driver, "--role", role];
    args.extend(["--user", "postgres", "--dbname", "postgres"]);
    args.extend(["--tls", ca_file.to_str().context("a UTF-8 path")?]);
    Ok(cluster.pgctl_ok(&args).await?.trim().to_owned())
}

/// Connects with TLS and returns the server's role. Retries errors, because the connection strings have short timeouts.
async fn connect(program: &Path, dsn: &str) -> Result<String> {
    wait_until("the driver connects", RECOVERY_TIMEOUT, || async {
        let mut command = tokio::process::Command::new(program);
        command.args([dsn, QUERY]).kill_on_drop(true);
        let output = tokio::time::timeout(RECOVERY_TIMEOUT, command.output()).await??;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    })
    .await
    .with_context(|| format!("{} {dsn}", program.display()))
}

/// Replaces the contents of the cluster's secret file, and waits until every server has the matching CA file. The
/// cluster derives its certificate authority (CA) from the secret, and the file holds two secrets during a rotation.
async fn set_secrets(cluster: &Cluster, secrets: [&str; 2]) -> Result<()> {
    let file = cluster.secret.as_deref().context("a secret")?;
    fs::write(file, secrets.concat())?;
    let expected = trust::server_ca_pem(file)?;
    let query = "SELECT pg_read_file(replace(current_setting('ssl_cert_file'), 'server.crt', 'root.crt'))";
    for address in cluster.pg_addresses() {
        crate::fixture::wait_for_value(address, query, &expected).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drivers_find_primary_after_rotation_switchover_and_hang() -> Result<()> {
    let Some(programs) = std::env::var_os("PGCTL_TEST_DRIVERS").map(PathBuf::from) else {
        lab::skip("PGCTL_TEST_DRIVERS", "the variable is not set");
        return Ok(());
    };
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "drivers").build()?;
    let (first, _) = start_in_sync(&mut cluster).await?;
    let ca_file = lab.dir().join("root.crt");
    // The CA file starts with another cluster's CA, which `pgctl dsn` must keep when it adds this cluster's.
    let other_ca = trust::server_ca_pem(&new_secret(&lab, "other")?)?;
    fs::write(&ca_file, &other_ca)?;

    let mut clients = Vec::new();
    for (driver, program, skips_hung_host) in DRIVERS {
        let program = programs.join(program);
        connect(&program, &dsn(&cluster, driver, "balanced", &ca_file).await?).await?;
        let reader = dsn(&cluster, driver, "read-only", &ca_file).await?;
        ensure!(connect(&program, &reader).await? == "standby", "{reader}");
        let writer = dsn(&cluster, driver, "primary", &ca_file).await?;
        clients.push((program, writer, skips_hung_host));
    }
    ensure!(fs::read_to_string(&ca_file)?.starts_with(&other_ca));

    // Start a secret rotation and switch over. The connection strings from before must still find the primary.
    let old = fs::read_to_string(cluster.secret.as_deref().context("a secret")?)?;
    let new = fs::read_to_string(new_secret(&lab, "next")?)?;
    set_secrets(&cluster, [&old, &new]).await?;
    set_secrets(&cluster, [&new, &old]).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    ensure!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? != first);
    for (program, dsn, _) in &clients {
        ensure!(connect(program, dsn).await? == "primary", "{dsn}");
    }

    // Finish the secret rotation: update the CA file, then remove the old secret.
    dsn(&cluster, "python", "primary", &ca_file).await?;
    set_secrets(&cluster, [&new, ""]).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    for (program, dsn, _) in &clients {
        ensure!(connect(program, dsn).await? == "primary", "{dsn}");
    }

    // The former primary is the first host in every connection string.
    cluster.node(&first).signal_postmaster(Signal::SIGSTOP)?;
    for (program, dsn, _) in clients.iter().filter(|(_, _, skips_hung_host)| *skips_hung_host) {
        ensure!(connect(program, dsn).await? == "primary", "{dsn}");
    }
    cluster.node(&first).signal_postmaster(Signal::SIGCONT)?;
    Ok(())
}

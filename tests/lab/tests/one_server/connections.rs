//! Tests connection string options against a real server with TLS and password authentication.

use crate::plain::PlainServer;
use anyhow::{Context, Result, ensure};
use lab::{Lab, binaries, sql};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

/// Connects with `pgctl audit`. Returns its error output, or `None` if it could connect.
fn connection_error(conninfo: &str) -> Result<Option<String>> {
    let output = Command::new(binaries::pgctl_binary("pgctl")?)
        .args(["audit", conninfo, "-o", "json"])
        .output()
        .context("cannot run pgctl")?;
    // Any report, whatever its findings, means that the connection succeeded.
    let report = serde_json::from_slice::<serde_json::Value>(&output.stdout);
    let connected = report.is_ok_and(|report| report["findings"].is_array());
    Ok((!connected).then(|| String::from_utf8_lossy(&output.stderr).into_owned()))
}

#[tokio::test]
async fn enforces_channel_binding_and_target_session_attrs() -> Result<()> {
    let lab = Lab::new()?;
    let server = PlainServer::new(&lab, "encrypted").await?;
    let ip = server.address.ip().to_string();
    let key = rcgen::KeyPair::generate()?;
    let certificate = rcgen::CertificateParams::new(vec![ip.clone()])?.self_signed(&key)?;
    let user = lab.servers_run_as();
    for (name, text) in [
        ("server.crt", certificate.pem()),
        ("server.key", key.serialize_pem()),
    ] {
        let file = server.data_dir().join(name);
        fs::write(&file, text)?;
        fs::set_permissions(&file, Permissions::from_mode(0o600))?;
        nix::unistd::chown(&file, Some(user.uid), Some(user.gid))?;
    }
    sql::query(
        server.address,
        "CREATE ROLE ann SUPERUSER LOGIN PASSWORD 'of ann'",
    )
    .await?;
    fs::write(
        server.data_dir().join("pg_hba.conf"),
        "hostssl all ann all scram-sha-256\nhost all postgres all trust\n",
    )?;
    for change in ["ALTER SYSTEM SET ssl = on", "SELECT pg_reload_conf()"] {
        sql::query(server.address, change).await?;
    }

    let root = lab.dir().join("root.crt");
    fs::write(&root, certificate.pem())?;
    let base_conninfo = format!(
        "host={ip} port={} dbname=postgres user=ann password='of ann' sslmode=verify-full sslrootcert={} channel_binding=require",
        server.address.port(),
        root.display()
    );
    lab::wait_until("the server presents its certificate", lab::DEADLINE, async || {
        let error = connection_error(&base_conninfo)?;
        ensure!(error.is_none(), "{}", error.unwrap_or_default());
        Ok(())
    })
    .await?;
    // Each case appends options to the connection string. `None` means success, and `Some` gives a text of the error.
    for (change, expected) in [
        ("target_session_attrs=primary", None),
        ("target_session_attrs=read-write", None),
        (
            "target_session_attrs=prefer-standby load_balance_hosts=random",
            None,
        ),
        ("ssl_min_protocol_version=TLSv1.3 sslsni=0", None),
        ("sslmode=prefer", None),
        ("target_session_attrs=standby", Some("not in hot standby mode")),
        ("target_session_attrs=read-only", Some("session is not read-only")),
        ("password=wrong", Some("password authentication failed")),
        // Trust authentication has no password exchange, so channel binding is impossible.
        ("user=postgres", Some("channel binding")),
        ("sslmode=disable", Some("no encryption")),
    ] {
        let error = connection_error(&format!("{base_conninfo} {change}"))?;
        let message = error.as_deref().unwrap_or_default();
        ensure!(
            error.is_some() == expected.is_some() && message.contains(expected.unwrap_or_default()),
            "{change}: {error:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn commands_pin_the_search_path_except_for_the_users_table_names() -> Result<()> {
    let lab = Lab::new()?;
    let mut server = PlainServer::new(&lab, "path").await?;
    // Plant functions in `public` that shadow built-in ones. Each advances the sequence `calls` if pgctl calls it.
    for statement in [
        "CREATE TABLE goods (id int PRIMARY KEY)",
        "CREATE SEQUENCE calls",
        "CREATE FUNCTION public.age(xid) RETURNS int LANGUAGE sql AS $$ SELECT nextval('calls')::int $$",
        "CREATE FUNCTION format(text, name, name) RETURNS text LANGUAGE sql AS $$ SELECT nextval('calls')::text $$",
        "ALTER DATABASE postgres SET search_path = public, pg_catalog",
        "ALTER SYSTEM SET wal_level = logical",
    ] {
        sql::query(server.address, statement).await?;
    }
    let mut process = server.server.take().context("a running server")?;
    process.signal(nix::sys::signal::Signal::SIGINT)?;
    process.wait().await?;
    server.start().await?;
    let conninfo = format!(
        "host={} port={} user=postgres",
        server.address.ip(),
        server.address.port()
    );
    for command in [
        "publication create p DSN --table goods",
        "publication show DSN",
        "maintenance vacuum DSN",
    ] {
        let arguments = command.split(' ').map(|word| word.replace("DSN", &conninfo));
        let output = Command::new(binaries::pgctl_binary("pgctl")?)
            .args(arguments)
            .output()?;
        ensure!(output.status.success(), "{command}: {output:?}");
        let called = sql::value(server.address, "SELECT is_called FROM calls").await?;
        ensure!(called == "f", "{command} called a function in schema public");
    }
    Ok(())
}

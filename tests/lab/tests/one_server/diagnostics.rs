//! Tests `pgctl audit`, `doctor`, `ping` and `dsn` against a real server. Every check must run, and must detect its
//! problem.

use crate::plain::PlainServer;
use anyhow::{Context, Result, ensure};
use lab::{Lab, binaries, sql};
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::{Command, Output};

fn pgctl(args: &[&str]) -> Result<Output> {
    let output = Command::new(binaries::pgctl_binary("pgctl")?).args(args).output();
    output.with_context(|| format!("cannot run pgctl {}", args.join(" ")))
}

/// Runs a command against the server and returns its findings. Fails if any check could not run.
fn findings(command: &str, server: &PlainServer) -> Result<Vec<Value>> {
    let conninfo = format!(
        "host={} port={} user=postgres",
        server.address.ip(),
        server.address.port()
    );
    let output = pgctl(&[command, &conninfo, "-o", "json"])?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let report: Value = serde_json::from_slice(&output.stdout).with_context(|| stderr.into_owned())?;
    // `unanswered` is the released name for the checks that could not run.
    ensure!(report["unanswered"] == Value::Array(Vec::new()), "{report:#}");
    report["findings"].as_array().cloned().context("a list")
}

fn finding_ids(command: &str, server: &PlainServer) -> Result<BTreeSet<String>> {
    let findings = findings(command, server)?;
    let ids = findings.iter().filter_map(|finding| finding["id"].as_str());
    Ok(ids.map(str::to_owned).collect())
}

#[tokio::test]
async fn detects_problems_only_after_they_are_introduced() -> Result<()> {
    let lab = Lab::new()?;
    // A new server has no `doctor` findings, and only the `audit` findings of its lax test setup.
    let mut server = PlainServer::new(&lab, "checked").await?;
    ensure!(
        finding_ids("doctor", &server)?.is_empty(),
        "{:?}",
        finding_ids("doctor", &server)?
    );
    let before = finding_ids("audit", &server)?;
    for expected in ["hba-trust", "hba-everywhere", "no-pgaudit"] {
        ensure!(before.contains(expected), "{expected}: {before:?}");
    }

    // The pg_hba.conf entries that the agent writes on a standby cluster must cause no `hba-` finding. The audit reads
    // the file, so the server needs no reload.
    let agent_entries = [
        "replication site",
        "all site",
        "all pgctl_upgrade",
        "postgres site",
    ]
    .map(|entry| format!("host {entry} all scram-sha-256\n"))
    .concat();
    let file = server.data_dir().join("pg_hba.conf");
    let original = std::fs::read(&file)?;
    std::fs::write(&file, &agent_entries)?;
    let ids_with_agent_entries = finding_ids("audit", &server)?;
    ensure!(
        !ids_with_agent_entries.iter().any(|id| id.starts_with("hba-")),
        "{ids_with_agent_entries:?}"
    );
    // `pgctl audit` recognizes the agent's fallback entry by a comment at this position. Without the comment, it
    // reports an ordinary catch-all entry. Both hold with and without an entry for the role that runs schema changes.
    let rejects = "local closed all reject\nhost closed all all reject\n";
    for (comment, rollout_role_entry, expected) in [
        ("# fallback\n", "", "hba-fallback"),
        ("# fallback\n", "local all owner peer\n", "hba-fallback"),
        ("", "", "hba-everywhere"),
        ("", "local all owner peer\n", "hba-everywhere"),
    ] {
        std::fs::write(
            &file,
            format!("{agent_entries}{comment}{rejects}{rollout_role_entry}host all all all scram-sha-256\n"),
        )?;
        let mut ids = finding_ids("audit", &server)?;
        ids.retain(|id| id.starts_with("hba-"));
        ensure!(
            ids == BTreeSet::from([expected.to_owned()]),
            "{expected}: {ids:?}"
        );
    }
    std::fs::write(&file, original)?;

    // Introduce a problem for each finding that is expected below.
    for statement in [
        "CREATE ROLE boss SUPERUSER LOGIN",
        "SET password_encryption = md5; CREATE ROLE old LOGIN PASSWORD 'x'",
        "CREATE FUNCTION f() RETURNS int LANGUAGE sql SECURITY DEFINER AS 'SELECT 1'",
        "GRANT CREATE ON SCHEMA public TO PUBLIC",
        "CREATE EXTENSION dblink",
        "CREATE SEQUENCE s AS smallint; SELECT setval('s', 32000)",
        "CREATE SEQUENCE capped AS integer MAXVALUE 100; SELECT setval('capped', 90)",
        "CREATE SEQUENCE widest AS bigint; SELECT setval('widest', 9000000000000000000)",
        "CREATE TABLE t WITH (autovacuum_enabled = off) AS SELECT 1 AS a FROM generate_series(1, 200000); UPDATE t SET a = 1",
        "ALTER SYSTEM SET autovacuum = off",
        "ALTER SYSTEM SET max_connections = 50",
        "SELECT pg_reload_conf()",
    ] {
        sql::query(server.address, statement)
            .await
            .with_context(|| statement.to_owned())?;
    }
    // A failed concurrent build leaves an invalid index.
    let unique = sql::query(server.address, "CREATE UNIQUE INDEX CONCURRENTLY i ON t (a)").await;
    ensure!(
        unique.is_err(),
        "the unique index build should fail on duplicate rows"
    );
    // The first entry is weak, the second is never reached, and the last is invalid.
    let hba = "host all all 10.0.0.0/8 md5\nhost all all 10.0.0.0/8 scram-sha-256\nhost all all all trust\nhost nonsense\n";
    std::fs::write(server.data_dir().join("pg_hba.conf"), hba)?;

    let after = finding_ids("audit", &server)?;
    for expected in [
        "hba-error",
        "hba-never-reached",
        "hba-weak",
        "superusers",
        "password-md5",
        "password-endless",
        "public-create",
        "definer-path",
        "extensions",
    ] {
        ensure!(
            after.contains(expected) && !before.contains(expected),
            "{expected}: {before:?}, {after:?}"
        );
    }
    let after = finding_ids("doctor", &server)?;
    for expected in [
        "invalid-index",
        "dead-rows",
        "sequence-end",
        "autovacuum-off",
        "restart-pending",
    ] {
        ensure!(after.contains(expected), "{expected}: {after:?}");
    }
    // A wider type helps neither a sequence with a deliberate limit nor a `bigint`. `mend` is the hint's released name.
    let found = findings("doctor", &server)?;
    for (sequence, expected) in [
        ("public.s ", "AS bigint NO MAXVALUE"),
        ("public.capped ", "MAXVALUE is set to 100"),
        ("public.widest ", "No larger type"),
    ] {
        let has = |finding: &Value, field: &str, text: &str| {
            finding[field].as_str().is_some_and(|it| it.contains(text))
        };
        ensure!(
            found
                .iter()
                .any(|it| has(it, "evidence", sequence) && has(it, "mend", expected)),
            "{sequence}: {found:?}"
        );
    }

    // `pgctl ping` has the exit codes of `pg_isready`.
    let address = format!("postgresql://{}/app", server.address);
    ensure!(
        pgctl(&["ping", &address])?.status.code() == Some(0),
        "ping should report that the server accepts connections"
    );
    server.host.power_off()?;
    ensure!(
        pgctl(&["ping", &address])?.status.code() == Some(2),
        "ping should report no response"
    );
    ensure!(
        pgctl(&["ping", "host"])?.status.code() == Some(3),
        "ping should reject an invalid connection string"
    );
    // `pgctl dsn parse` accepts and rejects the same connection strings as libpq.
    let parsed = pgctl(&["dsn", "parse", &address, "-o", "json"])?;
    let parsed: Value = serde_json::from_slice(&parsed.stdout)?;
    ensure!(parsed["options"]["dbname"] == "app", "{parsed}");
    ensure!(
        pgctl(&["dsn", "parse", "host"])?.status.code() == Some(2),
        "dsn parse should reject a string that libpq rejects"
    );
    Ok(())
}

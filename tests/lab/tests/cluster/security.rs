//! Tests authentication and authorization on the agents' port, and enabling them on a running cluster.
//!
//! The cluster secret gives full access. A credential gives one user a role: viewer, operator or admin. An invitation
//! lets a new node fetch the secret. `pgctl` exits with 1 if a request is refused, and with 4 if it cannot connect.

use crate::access::check_role_permissions;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, binaries, new_secret, security, sql, wait_until};
use nix::sys::signal::Signal;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Output;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Runs `pgctl` with `secret` as its credential, or with none. Returns the exit code and the combined output.
async fn pgctl_as(cluster: &mut Cluster, secret: Option<&Path>, args: &[&str]) -> Result<(i32, String)> {
    let saved_secret = std::mem::replace(&mut cluster.secret, secret.map(Path::to_owned));
    let result = cluster.pgctl(args).await;
    cluster.secret = saved_secret;
    let Output {
        status,
        stdout,
        stderr,
    } = result?;
    let output = [stdout, stderr].concat();
    Ok((
        status.code().context("an exit code")?,
        String::from_utf8_lossy(&output).into_owned(),
    ))
}

/// Grants `role` to the user "ann" for an hour, and returns the file that holds the credential.
async fn grant_credential(cluster: &Cluster, role: &str) -> Result<PathBuf> {
    let file = cluster.lab().dir().join(format!("{role}.access"));
    let credential = cluster
        .pgctl_ok(&["access", "grant", "ann", "--role", role, "--for", "1h"])
        .await?;
    std::fs::write(&file, credential)?;
    Ok(file)
}

/// Waits until `pgctl status` does or does not warn about open ports. It relies on agent reports, which can be stale.
async fn wait_for_open_ports_warning(cluster: &Cluster, expected: bool) -> Result<()> {
    wait_until(
        "the status shows the expected open ports",
        RECOVERY_TIMEOUT,
        || async {
            let status = cluster.pgctl_ok(&["status"]).await?;
            ensure!(status.contains("open ports") == expected, "{status}");
            Ok(())
        },
    )
    .await
}

/// Checks that the audit log names who made each request, and that a revocation takes effect on every node. Also runs
/// `check_invitation`. Ann must already have requested a switchover as a viewer and as an operator.
async fn check_audit_log_and_revocation(cluster: &mut Cluster, viewer: &Path) -> Result<()> {
    cluster
        .pgctl_ok(&["config", "set", "failover_pause_ms=29000"])
        .await?;
    let log = cluster.pgctl_ok(&["audit", "log"]).await?;
    // In the audit log, "taken" means that the request was accepted.
    for expected in [
        "ann (viewer) from 127.0.0.1: Switchover: permission denied: Switchover requires role \"operator\"",
        "ann (operator) from 127.0.0.1: Switchover: taken",
        "ChangeSettings failover_pause_ms: 30000 -> 29000: taken",
    ] {
        ensure!(log.contains(expected), "{expected:?} is not in {log}");
    }
    // After the revocation, Ann's role is no longer listed, and every node rejects her credential.
    cluster.pgctl_ok(&["access", "revoke", "ann"]).await?;
    let list = cluster.pgctl_ok(&["access", "list"]).await?;
    ensure!(list.contains("ann") && !list.contains("operator"), "{list}");
    for node in ["n1", "n2", "n3"] {
        let peer = cluster.node(node).peer_address().to_string();
        wait_until("the credential is rejected", RECOVERY_TIMEOUT, || async {
            let credential = viewer.to_str().context("a path")?;
            let result = cluster
                .pgctl(&["--secret-file", credential, "-e", &peer, "list"])
                .await?;
            let output = String::from_utf8_lossy(&result.stderr).into_owned();
            ensure!(
                result.status.code() == Some(1) && output.contains("was revoked"),
                "{node}: {output}"
            );
            Ok(())
        })
        .await?;
    }
    // Revoking a name that has no credential succeeds with a notice.
    let secret = cluster.secret.clone();
    let (code, output) = pgctl_as(cluster, secret.as_deref(), &["access", "revoke", "bert"]).await?;
    ensure!(code == 0 && output.contains("no current credential"), "{output}");
    check_invitation(cluster).await?;
    // A credential that is granted after the revocation works.
    let again = grant_credential(cluster, "viewer").await?;
    let (code, output) = pgctl_as(cluster, Some(&again), &["list"]).await?;
    ensure!(code == 0, "{output}");
    Ok(())
}

/// Checks that the servers get certificates automatically, and that standbys and clients verify them.
async fn check_server_certificates(cluster: &Cluster) -> Result<()> {
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let address = cluster.node(&primary).pg_address()?;
    let encrypted = "SELECT count(*) FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) WHERE ssl";
    wait_until("standbys stream encrypted", RECOVERY_TIMEOUT, || async {
        let found = sql::value(address, encrypted).await?;
        ensure!(found == "2", "{found} of 2");
        Ok(())
    })
    .await?;
    // `pgctl dsn --tls` writes the CA certificate to this file, and prints a connection string that refers to it.
    let ca_file = cluster.lab().dir().join("servers.crt");
    let ca_path = ca_file.to_str().context("a path")?;
    let dsn = cluster
        .pgctl_ok(&[
            "dsn", "--tls", ca_path, "--user", "postgres", "--dbname", "postgres",
        ])
        .await?;
    ensure!(dsn.contains("sslmode=verify-full"), "{dsn}");
    let psql = binaries::newest_postgres()?.join("psql");
    let run_psql = |dsn: &str| {
        let result = std::process::Command::new(&psql)
            .args([
                dsn.trim(),
                "-XAtc",
                "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()",
            ])
            .output();
        result.map(|result| {
            String::from_utf8_lossy(&[result.stdout, result.stderr].concat())
                .trim()
                .to_owned()
        })
    };
    let output = run_psql(&dsn)?;
    ensure!(output == "t", "psql: {output}");
    // pgctl's own client accepts the same connection string. Both clients reject another cluster's certificates.
    cluster
        .pgctl_ok(&["doctor", dsn.trim(), "--threshold", "danger"])
        .await?;
    // The lab's own entry, "host all all all trust", is the only one that the audit reports.
    let audit = cluster.pgctl(&["audit", dsn.trim(), "-o", "json"]).await?;
    let audit = String::from_utf8_lossy(&audit.stdout);
    for (id, count) in [
        ("hba-everywhere", 1),
        ("hba-unencrypted", 1),
        ("password-endless", 0),
    ] {
        ensure!(audit.matches(id).count() == count, "{id}: {audit}");
    }
    // Replace the CA certificate with that of another cluster.
    let other = new_secret(cluster.lab(), "stranger")?;
    std::fs::write(&ca_file, trust::server_ca_pem(&other)?)?;
    let output = run_psql(&dsn)?;
    ensure!(output.contains("certificate verify failed"), "psql: {output}");
    let refused = cluster
        .pgctl(&["doctor", dsn.trim(), "--threshold", "danger"])
        .await?;
    ensure!(
        !refused.status.success(),
        "pgctl accepted an untrusted certificate"
    );
    Ok(())
}

/// Checks that an invitation can fetch the secret exactly once, and grants nothing else.
async fn check_invitation(cluster: &mut Cluster) -> Result<()> {
    let invitation = cluster.lab().dir().join("n4.invitation");
    std::fs::write(&invitation, cluster.pgctl_ok(&["access", "invite", "n4"]).await?)?;
    let path = invitation.to_str().context("a path")?;
    let (code, output) = pgctl_as(cluster, Some(&invitation), &["list"]).await?;
    ensure!(
        code == 1 && output.contains("requires role \"viewer\""),
        "{output}"
    );
    let secret = std::fs::read_to_string(cluster.secret.as_ref().context("the cluster has no secret")?)?;
    let fetched = cluster.pgctl_ok(&["secret", "fetch", path]).await?;
    ensure!(
        fetched.trim() == secret.trim(),
        "the fetched secret differs from the cluster's"
    );
    let again = cluster.pgctl(&["secret", "fetch", path]).await?;
    let output = String::from_utf8_lossy(&again.stderr).into_owned();
    ensure!(
        !again.status.success() && output.contains("already been used"),
        "{output}"
    );
    // `pgctl init --token-uses 2` issues a credential with such a name.
    let token = cluster
        .pgctl_ok(&["access", "invite", "any-node-0000002a-x2"])
        .await?;
    std::fs::write(&invitation, token)?;
    for is_accepted in [true, true, false] {
        assert_eq!(
            cluster.pgctl(&["secret", "fetch", path]).await?.status.success(),
            is_accepted
        );
    }
    Ok(())
}

/// Opens 1,000 connections that send nothing or only the start of a TLS handshake.
async fn open_idle_connections(cluster: &Cluster) -> Result<Vec<TcpStream>> {
    let mut connections = Vec::new();
    for number in 0..1_000 {
        let node = &cluster.nodes()[number % cluster.nodes().len()];
        let mut stream = TcpStream::connect(node.peer_address()).await?;
        if number % 2 == 0 {
            // These are the first bytes of a TLS handshake record.
            stream.write_all(&[22, 3, 1]).await?;
        }
        connections.push(stream);
    }
    Ok(connections)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secured_cluster_fails_over_and_enforces_roles() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "closed", |cluster| cluster.timing("default")).await?;

    let cluster = &mut fixture.cluster;
    let foreign_secret = new_secret(&lab, "other")?;
    let (viewer, operator) = (
        grant_credential(cluster, "viewer").await?,
        grant_credential(cluster, "operator").await?,
    );
    let first_primary = fixture.first_primary.clone();
    let new_primary = fixture.standbys[0].clone();
    let switchover = ["switchover", "--to", &new_primary, "--yes"];
    // Anyone can write to this directory, so an operator must not be able to make the agent run its programs.
    let untrusted = lab.dir().join("untrusted");
    std::fs::create_dir(&untrusted)?;
    std::fs::set_permissions(&untrusted, std::fs::Permissions::from_mode(0o777))?;
    for program in ["postgres", "initdb"] {
        std::fs::write(untrusted.join(program), "")?;
    }
    let bin_dir = untrusted.to_str().context("a path")?;
    let plan_with_untrusted_programs = ["upgrade", "plan", "--to", "18", "--bin-dir", bin_dir];
    let check_hba_with_included_file = ["config", "check", "postgres.hba=host all @users all reject"];
    // Each case has a credential, a command, the exit code (4: no connection, 1: refused) and a text in the output.
    for (credential, args, code, expected) in [
        (None, &["list"][..], 4, "--secret-file"),
        (None, &switchover[..], 4, "--secret-file"),
        (
            Some(&foreign_secret),
            &["list"][..],
            4,
            "different cluster secret",
        ),
        (Some(&viewer), &["list"][..], 0, first_primary.as_str()),
        (Some(&viewer), &switchover[..], 1, "requires role \"operator\""),
        (
            Some(&operator),
            &["config", "set", "sync_mode=async"][..],
            1,
            "requires role \"admin\"",
        ),
        (
            Some(&operator),
            &plan_with_untrusted_programs[..],
            1,
            "that an operator may run",
        ),
        (
            Some(&viewer),
            &check_hba_with_included_file[..],
            1,
            "includes a file requires role",
        ),
        (Some(&operator), &switchover[..], 0, new_primary.as_str()),
    ] {
        let (exit_code, output) = pgctl_as(cluster, credential.map(PathBuf::as_path), args).await?;
        ensure!(
            exit_code == code && output.contains(expected),
            "{credential:?} {args:?} exited with {exit_code}: {output}"
        );
    }
    wait_for_open_ports_warning(cluster, false).await?;
    check_server_certificates(cluster).await?;
    check_audit_log_and_revocation(cluster, &viewer).await?;
    // The rest of the test runs with rotated passwords.
    let primary = cluster
        .node(&cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?)
        .pg_address()?;
    let verifier = "SELECT rolpassword FROM pg_authid WHERE rolname = 'pgctl_replication'";
    let before = sql::value(primary, verifier).await?;
    cluster.pgctl_ok(&["access", "passwords"]).await?;
    ensure!(sql::value(primary, verifier).await? != before);

    // A failover and a rejoin must work despite the idle connections.
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(primary == new_primary, "{primary} is primary, not {new_primary}");
    let _idle = open_idle_connections(cluster).await?;
    let powered_off_at = cluster.node_mut(&primary).power_off()?;
    fixture.writable_after(powered_off_at).await?;
    fixture.cluster.node_mut(&primary).start().await?;

    let cluster = &fixture.cluster;
    // Finally, check what each role may do.
    let agent = cluster.node(&first_primary).peer_address();
    let mut credentials = Vec::new();
    for role in ["viewer", "operator", "admin"] {
        credentials.push(grant_credential(cluster, role).await?);
    }
    check_role_permissions(agent, [&credentials[0], &credentials[1], &credentials[2]]).await?;
    fixture.finish().await?;
    Ok(())
}

/// Sets each node's `[security]` section and restarts its agent, one node at a time.
async fn restart_agents_with_security(fixture: &mut Fixture, section: &toml::Table) -> Result<()> {
    for name in ["n1", "n2", "n3"] {
        let node = fixture.cluster.node_mut(name);
        node.config.security = section.clone();
        node.signal_agent(Signal::SIGTERM)?;
        wait_until("the agent has exited", RECOVERY_TIMEOUT, || async {
            ensure!(node.agent_pid().is_none(), "the agent is still running");
            Ok(())
        })
        .await?;
        fixture.cluster.node_mut(name).start().await?;
        // Wait until a failover is possible again before stopping the next agent.
        fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authentication_is_enabled_and_disabled_under_load() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "closing", |cluster| {
        cluster
            .timing("default")
            .without_secret("the test adds the secret to a running cluster")
    })
    .await?;
    wait_for_open_ports_warning(&fixture.cluster, true).await?;

    let secret = new_secret(&lab, "closing")?;
    let secured = security(&secret);
    // During the transition, agents have the secret but still accept plaintext, so that both kinds can communicate.
    let mut transitional = secured.clone();
    transitional.insert("plaintext".to_owned(), "accepted".into());
    restart_agents_with_security(&mut fixture, &transitional).await?;
    fixture.cluster.secret = Some(secret);
    restart_agents_with_security(&mut fixture, &secured).await?;
    wait_for_open_ports_warning(&fixture.cluster, false).await?;
    let (code, output) = pgctl_as(&mut fixture.cluster, None, &["list"]).await?;
    ensure!(code == 4, "{output}");

    // Disable authentication again, through the same transition.
    restart_agents_with_security(&mut fixture, &transitional).await?;
    fixture.cluster.secret = None;
    restart_agents_with_security(&mut fixture, &toml::Table::new()).await?;
    fixture.finish().await?;
    Ok(())
}

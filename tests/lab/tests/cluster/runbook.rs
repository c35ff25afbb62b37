//! Runs the commands of the major upgrade manual, `docs/upgrade.md`, in order, as a user would.
//!
//! The test takes the commands from the page's shell blocks, substitutes the lab's version and addresses, and simulates
//! `cp` and `systemctl`. A cutover switches the clients to the new version. It is possible in the phase `following`
//! with the default method, and in the phase `ready` with `--pg-upgrade`.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    ensure_replaced, new_servers, switch_writer, two_versions, use_separate_wal_dirs, wait_for_phase,
    wal_dir_counts, writable_server,
};
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, Mono, binaries, sql, verify, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;

const GUIDE: &str = include_str!("../../../../docs/upgrade.md");
/// Its shell blocks show the method `--pg-upgrade`.
const REFERENCE: &str = include_str!("../../../../docs/upgrade-reference.md");

/// Returns the commands in the page's shell blocks, in order.
fn commands(page: &'static str) -> impl Iterator<Item = &'static str> {
    let blocks = page
        .split("```sh\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    blocks
        .flat_map(str::lines)
        .map(|line| line.trim().trim_start_matches("sudo "))
        // The systemd scenario runs the command that needs another account.
        .filter(|line| !line.is_empty() && !line.starts_with("-u postgres"))
}

/// The commands from the manual of release 0.2.0, on which users may have based scripts.
const RELEASED_COMMANDS: [&str; 9] = [
    "pgctl upgrade plan --to 18",
    "pgctl upgrade start --to 18",
    "pgctl --endpoint 10.0.0.1:7433 list",
    "pgctl upgrade compare",
    "pgctl upgrade cutover",
    "pgctl upgrade rollback",
    "pgctl upgrade finish",
    "cp /var/lib/pgctl/18/node.toml /etc/pgctl/node.toml",
    "systemctl restart pgctl-agent",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_upgrade_commands_work() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut fixture = start_old_cluster(&lab, "typed").await?;
    let old_primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    sql::query(old_primary, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;

    // The clients keep their libpq host list, because the new cluster must end up at the old cluster's addresses.
    run_commands(&mut fixture, commands(GUIDE), "following").await?;
    ensure_replaced(&fixture).await?;
    let wal = wal_dir_counts(&fixture.cluster)?;
    // Each of the two data nodes has the WAL of two data directories: the old version's and the new one's.
    ensure!(wal == [2, 2], "unexpected numbers of WAL directories: {wal:?}");
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let final_primary = writable_server(&fixture.cluster.pg_addresses()).await?;
    let verdict = verify(final_primary, &fixture.writer.stop().await).await?;
    ensure!(verdict.is_clean(), "{verdict:?}");
    Ok(())
}

/// Runs the commands of the 0.2.0 manual. They leave the new cluster on its own ports, so connections to the old ports
/// must be forwarded there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_runbook_works_and_forwards_old_ports() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut fixture = start_old_cluster(&lab, "copied").await?;
    let old_servers = fixture.cluster.pg_addresses();
    let new_addresses = new_servers(&old_servers);
    let all = [old_servers.clone(), new_addresses.clone()].concat();
    let old_primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    sql::query(old_primary, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    // Replace the writer (the clients that insert rows continuously) with one that knows both clusters' servers.
    switch_writer(&mut fixture, &all).await?;

    run_commands(&mut fixture, RELEASED_COMMANDS.into_iter(), "following").await?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let final_primary = writable_server(&all).await?;
    ensure!(
        new_addresses.contains(&final_primary),
        "clients are at {final_primary}"
    );
    let list = ["--endpoint", &new_agent_endpoint(&fixture), "list"];
    wait_until(
        "the new cluster has a streaming standby",
        RECOVERY_TIMEOUT,
        || async {
            let list = fixture.cluster.pgctl_ok(&list).await?;
            ensure!(list.contains("streaming"), "{list}");
            Ok(())
        },
    )
    .await?;
    ensure!(
        writable_server(&old_servers).await? == final_primary,
        "the old ports are not forwarded"
    );
    let history = fixture.writer.stop().await;
    let verdict = verify(final_primary, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_pg_upgrade_commands_work() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut fixture = start_old_cluster(&lab, "stopped").await?;
    let old_servers = fixture.cluster.pg_addresses();
    switch_writer(
        &mut fixture,
        &[old_servers.clone(), new_servers(&old_servers)].concat(),
    )
    .await?;

    run_commands(&mut fixture, commands(REFERENCE), "ready").await?;
    // The last command was the rollback.
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    writable_server(&old_servers).await?;
    wait_until(
        "the new version's WAL directories are removed",
        RECOVERY_TIMEOUT,
        || async {
            let mut wal = wal_dir_counts(&fixture.cluster)?;
            wal.sort_unstable();
            // The counts are per data node. One node's files were shared with the new version, so its data is set aside
            // and it is reinitialized, which leaves it with two WAL directories. The other node has only its own.
            ensure!(wal == [1, 2], "{wal:?}");
            Ok(())
        },
    )
    .await
}

async fn start_old_cluster(lab: &Lab, name: &str) -> Result<Fixture> {
    let (old_bin_dir, _) = &two_versions()?;
    let mut cluster = Cluster::builder(lab, name)
        .timing("default")
        .postgres(old_bin_dir)
        .data_nodes(2)
        .witnesses(1)
        .parameter("wal_level", "logical")
        .build()?;
    use_separate_wal_dirs(lab, &mut cluster)?;
    Fixture::from_cluster(cluster).await
}

/// Runs each command and waits for its documented effect. A cutover is possible in `cutover_phase`.
async fn run_commands(
    fixture: &mut Fixture,
    lines: impl Iterator<Item = &'static str>,
    cutover_phase: &str,
) -> Result<()> {
    let (_, new_bin_dir) = &two_versions()?;
    let (new_major, bin_dir) = (
        binaries::major_version(new_bin_dir).to_string(),
        new_bin_dir.display().to_string(),
    );
    let mut command_count = 0;
    for line in lines {
        command_count += 1;
        // Replace the manual's example version and address with those of the lab.
        let args = line
            .replace("18", &new_major)
            .replace("10.0.0.1:7433", &new_agent_endpoint(fixture));
        let mut args: Vec<&str> = args.split(' ').collect();
        let program = args.remove(0);
        eprintln!("{line}");
        match (program, args.as_slice()) {
            ("pgctl", ["upgrade", subcommand, ..]) => {
                let subcommand = *subcommand;
                if ["plan", "start"].contains(&subcommand) {
                    // With Debian's packages, this option is unnecessary.
                    args.extend(["--bin-dir", &bin_dir]);
                }
                if subcommand != "plan" && subcommand != "status" && subcommand != "compare" {
                    args.push("--yes");
                }
                // The manual shows a rollback before `finish`, so the test has to cut over again.
                if subcommand == "finish" {
                    run_pgctl(fixture, &["upgrade", "cutover", "--yes"]).await?;
                    wait_for_phase(fixture, "switched").await?;
                }
                run_pgctl(fixture, &args).await?;
                match subcommand {
                    // This rollback discards the new cluster and the writes made there.
                    "rollback" if args.contains(&"--accept-data-loss") => {}
                    "start" | "rollback" => wait_for_phase(fixture, cutover_phase).await?,
                    "cutover" => wait_for_phase(fixture, "switched").await?,
                    // The other subcommands, such as `plan`, `compare` and `finish`, need no wait.
                    _ => {}
                }
            }
            ("pgctl", args) => run_pgctl(fixture, args).await?,
            // Simulate installing the new cluster's `node.toml` on every node.
            ("cp", _) => {
                for name in fixture.cluster.names() {
                    let node = fixture.cluster.node_mut(&name);
                    let state_dir = node.config.node.state_dir.clone();
                    node.config_file = Some(state_dir.join(&new_major).join("node.toml"));
                }
            }
            ("systemctl", ["restart", "pgctl-agent"]) => restart_agents(fixture).await?,
            _ => anyhow::bail!("the test cannot run this command: {line}"),
        }
    }
    ensure!(command_count > 3, "the page has only {command_count} commands");
    Ok(())
}

/// Returns the address of an agent of the new cluster. Its port is one above that of the node's old agent.
fn new_agent_endpoint(fixture: &Fixture) -> String {
    let old = fixture.cluster.nodes()[0].peer_address();
    SocketAddr::new(old.ip(), old.port() + 1).to_string()
}

async fn run_pgctl(fixture: &Fixture, args: &[&str]) -> Result<()> {
    fixture.cluster.pgctl_ok(args).await.map(drop)
}

/// Restarts the agents one at a time.
async fn restart_agents(fixture: &mut Fixture) -> Result<()> {
    for name in fixture.cluster.names() {
        let node = fixture.cluster.node_mut(&name);
        node.signal_agent(Signal::SIGTERM)?;
        if let Some(agent) = node.agent() {
            agent.wait().await?;
        }
        fixture.cluster.node_mut(&name).start().await?;
        fixture
            .writer
            .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
            .await?;
    }
    Ok(())
}

//! Tests agents that run as PID 1 of a container, without root, systemd, control groups or a configuration file.

use super::machine::{MACHINE_TIMEOUT, Machine};
use super::manual::repository;
use super::testbed::Testbed;
use anyhow::{Context, Result, ensure};
use lab::wait_until;

/// A script that imitates a container runtime. It starts the agent of node `$1` as `postgres` in new namespaces, with
/// the image's variables and those that the manual shows. `/volumes/$1` is the container's persistent volume.
const RUN_CONTAINER_SCRIPT: &str = r#"#!/bin/sh -e
exec unshare --pid --mount --ipc --fork --kill-child --mount-proc sh -ec '
  mount -t tmpfs -o ro none /sys/fs/cgroup; mount -t tmpfs -o mode=755 none /run; mount -t tmpfs none /tmp
  install -d -o postgres /volumes/$1 /run/postgresql; mount --bind /volumes/$1 /var/lib/postgresql; cd /
  set -a; . /image.env; . /$1.env
  exec setpriv --reuid postgres --regid postgres --clear-groups --bounding-set=-all pgctl-agent' - "$1"
"#;
const PGCTL: &str = "pgctl --secret-file /etc/pgctl/cluster.key -e 10.0.0.1:7432,10.0.0.2:7432,10.0.0.3:7432";

/// Returns the environment variables that the container image sets.
fn image_variables() -> Result<String> {
    let file = std::fs::read_to_string(repository().join("deploy/Containerfile"))?.replace("\\\n", "");
    let line = file.lines().find_map(|line| line.strip_prefix("ENV "));
    Ok(line.context("the image sets no variables")?.to_owned())
}

/// Returns the environment variables that the manual shows for node 1, adapted to node `number`.
fn node_variables(number: usize) -> Result<String> {
    let page = std::fs::read_to_string(repository().join("docs/containers.md"))?;
    let block = page.split("```").find_map(|block| block.strip_prefix("ini\n"));
    let lines = block.context("the manual shows no variables")?.lines();
    // Only the node's name and its advertised addresses change. For any other variable, `replacen` makes zero
    // replacements.
    let assignments = lines
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| {
            let value = match name {
                "PGCTL_NODE__NAME" => format!("n{number}"),
                _ => value.replacen(
                    "10.0.0.1",
                    &format!("10.0.0.{number}"),
                    usize::from(name.ends_with("ADVERTISE")),
                ),
            };
            format!("{name}='{value}'\n")
        });
    Ok(assignments
        .chain(["PGCTL_BOOTSTRAP__TIMING=wan".to_owned()])
        .collect())
}

fn start_container(machine: &Machine<'_>) -> Result<String> {
    machine.run(&format!(
        "systemd-run -q --collect -u container /run-container {}",
        machine.name
    ))
}

/// Returns the primary's index once both standbys are in sync. The JSON output calls the primary the `holder`.
async fn wait_for_sync_and_find_primary(machine: &Machine<'_>) -> Result<usize> {
    wait_until("two standbys are in sync", MACHINE_TIMEOUT, || async {
        let cluster: serde_json::Value =
            serde_json::from_str(&machine.run(&format!("{PGCTL} list -o json"))?)?;
        let members = cluster["members"].as_array().context("no members")?;
        let ready = members
            .iter()
            .filter(|member| member["state"] == "streaming" && member["in_sync_set"] == true);
        ensure!(cluster["writable"] == true && ready.count() == 2, "{cluster}");
        members
            .iter()
            .position(|member| member["holder"] == true)
            .context("no primary")
    })
    .await
}

/// Stops the primary's container, which must switch over and shut down cleanly. Then starts it again on a volume that
/// `fsGroup` has changed, and kills the agent and the server inside it.
async fn stop_and_crash(machines: &[Machine<'_>]) -> Result<()> {
    let primary = &machines[wait_for_sync_and_find_primary(&machines[0]).await?];
    // The kernel lease, a packet filter that blocks an expired primary, needs privileges that the container lacks.
    let log = primary.run("journalctl --no-pager -u container -o cat")?;
    ensure!(
        log.contains("kernel lease"),
        "the missing fencing layer is not reported:\n{log}"
    );

    // This shell fragment sets `$first` to the container's PID 1, as seen from outside.
    let find_pid_1 = "first=$(pgrep -P $(systemctl show -P MainPID container))";
    // Send SIGTERM to PID 1, wait for it to exit, and read the server's final state from its control file.
    let state = primary.run(&format!(
        "{find_pid_1}; kill $first; timeout 100 tail --pid $first -f /dev/null
         /usr/lib/postgresql/$(cat /volumes/*/data/PG_VERSION)/bin/pg_controldata /volumes/*/data | grep state:"
    ))?;
    ensure!(state.contains("shut down"), "{state}");
    let history = primary.run(&format!("{PGCTL} history --last 1"))?;
    ensure!(history.contains("switchover"), "{history}");
    // The container stayed until its successor accepted writes, and printed the server's log to the end.
    let cluster: serde_json::Value = serde_json::from_str(&primary.run(&format!("{PGCTL} list -o json"))?)?;
    ensure!(cluster["writable"] == true, "{cluster}");
    primary.run("journalctl --sync; journalctl -u container -o cat | grep 'database system is shut down'")?;

    // An invalid setting ends the container.
    let code = primary.run(&format!(
        "PGCTL_POSTGRES__PARAMETERS='{{work_mem=\"plenty\"}}' timeout 100 /run-container {} >/dev/null 2>&1 || echo $?",
        primary.name
    ))?;
    ensure!(code.trim() == "64", "exit code {code}");

    // This is what the kubelet does for `fsGroup`.
    primary.run("chmod -R g+rwX /volumes/*; find /volumes/* -type d -exec chmod g+s {} +")?;
    start_container(primary)?;
    // The other nodes may still show this one as it was before its stop.
    wait_until("the server runs", MACHINE_TIMEOUT, || async {
        primary.run("pg_isready -h 127.0.0.1")
    })
    .await?;
    wait_for_sync_and_find_primary(primary).await?;

    // The container outlives its agent, and reaps the children of a crashed server.
    primary.run(&format!(
        "{find_pid_1}; pkill -9 -P $first -x postgres || true; pkill -9 -P $first -xf '.*pgctl-agent'"
    ))?;
    wait_until(
        "the server runs again without zombies",
        MACHINE_TIMEOUT,
        || async { primary.run("pg_isready -h 127.0.0.1; ! ps -eo stat= | grep Z") },
    )
    .await?;
    wait_for_sync_and_find_primary(primary).await.map(drop)
}

#[tokio::test]
async fn a_container_switches_over_when_it_is_stopped() -> Result<()> {
    let Some(testbed) = Testbed::open()? else {
        return Ok(());
    };
    let mut machines = [testbed.machine(1)?, testbed.machine(2)?, testbed.machine(3)?];
    for (machine, number) in machines.iter_mut().zip(1..) {
        machine.boot().await?;
        machine.write("/run-container", RUN_CONTAINER_SCRIPT, 0o755)?;
        machine.write("/image.env", &image_variables()?, 0o644)?;
        machine.write(&format!("/n{number}.env"), &node_variables(number)?, 0o644)?;
        machine.run("install -t /usr/local/bin $BUILT/pgctl $BUILT/pgctl-agent $BUILT/pgctl-wal")?;
    }
    let secret = machines[0].run("pgctl secret new")?;
    for machine in &machines {
        machine.write("/etc/pgctl/cluster.key", &secret, 0o600)?;
        machine.run("chown postgres /etc/pgctl/cluster.key")?;
        start_container(machine)?;
    }
    let result = stop_and_crash(&machines).await;
    // Show the containers' logs if the test has failed.
    for machine in machines.iter().filter(|_| result.is_err()) {
        eprintln!(
            "{}",
            machine.run("journalctl --no-pager -u container -o cat -n 40")?
        );
    }
    result
}

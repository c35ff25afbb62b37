//! Installs three machines with the manual's commands, then tests an agent restart, an upgrade, a reboot and a power
//! cut.
//!
//! The commands come from the documentation itself: `block(file, text)` returns the code block of `file` that contains
//! `text`. The machines with indexes 0 to 2 run the nodes n1 to n3.
//!
//! In pgctl's JSON output, the field `holder` names the primary. The epoch rises with each promotion, so it
//! counts the changes of primary.

use super::machine::{MACHINE_TIMEOUT, Machine};
use super::manual::block;
use super::testbed::Testbed;
use anyhow::{Context, Result, bail, ensure};
use lab::wait_until;
use serde_json::Value;

/// The unit and sample configuration of the first release. Existing installations must keep working.
const RELEASED_UNIT: &str = include_str!("released/pgctl-agent.service");
const RELEASED_NODE: &str = include_str!("released/node.toml");

/// A script that stands in for the user's editor, and adapts the sample for n1 to the node `NUMBER`. It also makes the
/// agent accept plaintext connections, because the third node starts without the secret.
const EDITOR_SCRIPT: &str = "#!/bin/sh\nexec sed -i 's/^name = \"n1\"/name = \"nNUMBER\"/; s/^listen = \"10.0.0.1:/listen = \"10.0.0.NUMBER:/; \
                    s/^secret_file.*/&\\nplaintext = \"accepted\"/' \"$1\"\n";

fn json(machine: &Machine<'_>, command: &str) -> Result<Value> {
    serde_json::from_str(&machine.run(&format!("{command} -o json"))?).context("no JSON")
}

/// Waits until there is a writable primary with two synchronous standbys. Returns the primary's index and the epoch.
async fn wait_until_settled(machine: &Machine<'_>) -> Result<(usize, u64)> {
    wait_until(
        "there is a primary with two synchronous standbys",
        MACHINE_TIMEOUT,
        || async {
            let cluster = json(machine, "pgctl list")?;
            let members = cluster["members"].as_array().context("members")?;
            let count_in_state =
                |state: &str| members.iter().filter(|member| member["state"] == state).count();
            let in_sync = members
                .iter()
                .filter(|member| member["in_sync_set"] == true)
                .count();
            // The primary is in the state `running`, and the standbys are `streaming`.
            let ready = cluster["writable"] == true
                && count_in_state("running") == 1
                && count_in_state("streaming") == 2
                && in_sync == 2;
            ensure!(ready, "{}", machine.run("pgctl list")?);
            let holder = cluster["holder"].as_str().context("a holder")?;
            let index = members.iter().position(|member| member["name"] == holder);
            Ok((
                index.context("a member")?,
                cluster["epoch"].as_u64().context("an epoch")?,
            ))
        },
    )
    .await
}

/// Returns the PID of the machine's postmaster.
fn postmaster(machine: &Machine<'_>) -> Result<String> {
    let pid = machine.run("head -n1 /var/lib/postgresql/main/postmaster.pid")?;
    Ok(pid.trim().to_owned())
}

/// Returns the cause of the newest epoch.
fn last_cause(machine: &Machine<'_>) -> Result<String> {
    let history = json(machine, "pgctl history --last 1")?;
    Ok(history[0]["cause"].as_str().context("a cause")?.to_owned())
}

fn psql(machine: &Machine<'_>, sql: &str) -> Result<String> {
    // The first release put the sockets in a nonstandard directory.
    let socket_option = if machine.name == "n3" { "-h /run/pgctl" } else { "" };
    let output = machine.run(&format!("sudo -u postgres psql {socket_option} -XAtc \"{sql}\""))?;
    Ok(output.trim().to_owned())
}

/// Checks that the server's control group is below the unit's, so that the unit's limits apply to it.
fn ensure_server_in_unit_cgroup(machine: &Machine<'_>) -> Result<()> {
    let pid = postmaster(machine)?;
    let groups = machine.run(&format!("cat /proc/{pid}/cgroup"))?;
    // The line that starts with `0::` holds the path in the cgroup v2 hierarchy.
    let unified = groups
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .context("no group")?;
    let unit = "/system.slice/pgctl-agent.service/pgctl/main-";
    ensure!(
        unified.starts_with(unit),
        "{}: the server runs in {unified}",
        machine.name
    );
    Ok(())
}

#[tokio::test]
async fn documented_installation_survives_restart_upgrade_and_reboot() -> Result<()> {
    let Some(testbed) = Testbed::open()? else {
        return Ok(());
    };
    let mut machines = vec![testbed.machine(1)?, testbed.machine(2)?, testbed.machine(3)?];
    for machine in &mut machines {
        machine.boot().await?;
    }
    let result = run_lifecycle(&mut machines).await;
    if result.is_err() {
        for machine in &machines {
            let log = machine.run("journalctl --no-pager -u pgctl-agent | tail -n 60");
            eprintln!(
                "--- {}\n{}",
                machine.name,
                log.unwrap_or_else(|error| error.to_string())
            );
        }
    }
    result
}

async fn run_lifecycle(machines: &mut [Machine<'_>]) -> Result<()> {
    install(machines)?;
    let (primary, _) = wait_until_settled(&machines[0]).await?;
    for machine in &*machines {
        ensure_server_in_unit_cgroup(machine)?;
    }
    psql(&machines[primary], "CREATE TABLE kept (what text)")?;
    run_quick_start(machines, primary).await?;
    restart(machines).await?;
    upgrade(machines).await?;
    reboot(machines).await?;
    cut_power(machines).await?;
    log_has_priorities(machines)
}

const SECRET: &str = "/etc/pgctl/cluster.key";

/// Installs the first two machines as documented. The third gets the first release's unit and configuration, with new
/// binaries and no secret.
fn install(machines: &[Machine<'_>]) -> Result<()> {
    let commands = block("docs/installation.md", "make install")?;
    // The secret is created on the first node and copied to the others.
    let without_secret: String = commands
        .lines()
        .filter(|line| !line.contains(SECRET))
        .map(|line| format!("{line}\n"))
        .collect();
    ensure!(
        without_secret != commands,
        "docs/installation.md no longer creates a secret"
    );
    for (machine, number) in machines.iter().zip(1..) {
        let edit = EDITOR_SCRIPT.replace("NUMBER", &number.to_string());
        machine.write("/usr/local/bin/edit-node", &edit, 0o755)?;
        if number == 3 {
            machine.write("/etc/pgctl/node.toml", RELEASED_NODE, 0o640)?;
            // Swap in the first release's unit just before the documented commands reload systemd.
            let (before, after) = without_secret
                .split_once("sudo systemctl daemon-reload")
                .context("docs/installation.md no longer runs daemon-reload")?;
            machine.run(before)?;
            machine.write("/etc/systemd/system/pgctl-agent.service", RELEASED_UNIT, 0o644)?;
            machine.run(&format!("systemctl daemon-reload{after}"))?;
        } else if number == 1 {
            machine.run(&commands)?;
        } else {
            machine.write(SECRET, &machines[0].run(&format!("cat {SECRET}"))?, 0o600)?;
            machine.run(&without_secret)?;
        }
    }
    Ok(())
}

/// Runs the README's quick start commands, which must switch over to n2. `primary` is the current primary's index.
async fn run_quick_start(machines: &[Machine<'_>], primary: usize) -> Result<()> {
    if primary == 1 {
        // n2 is already the primary, so move the role away first.
        machines[0].run("pgctl switchover --to n1 --yes")?;
        wait_until_settled(&machines[0]).await?;
    }
    let output = machines[2].run_in_terminal(&block("README.md", "PGCTL_ENDPOINT")?)?;
    ensure!(output.contains("target_session_attrs=read-write"), "{output}");
    let (primary, _) = wait_until_settled(&machines[2]).await?;
    ensure!(
        primary == 1,
        "after the switchover {} is primary",
        machines[primary].name
    );
    Ok(())
}

/// Checks that restarting the primary's agent neither restarts its server nor changes the epoch.
async fn restart(machines: &[Machine<'_>]) -> Result<()> {
    let (primary, epoch) = wait_until_settled(&machines[0]).await?;
    let postmaster_pid = postmaster(&machines[primary])?;
    machines[primary].run(&block("docs/operations.md", "restart")?)?;
    let after = wait_until_settled(&machines[primary]).await?;
    ensure!(
        after == (primary, epoch),
        "an agent restart changed the primary or the epoch: {after:?}"
    );
    ensure!(
        postmaster(&machines[primary])? == postmaster_pid,
        "the server was restarted"
    );
    ensure_server_in_unit_cgroup(&machines[primary])
}

/// Upgrades the third node from the first release's installation. Its server must keep running.
async fn upgrade(machines: &[Machine<'_>]) -> Result<()> {
    let first_release_node = &machines[2];
    let postmaster_pid = postmaster(first_release_node)?;
    first_release_node.run(&block("docs/operations.md", "make install")?)?;
    wait_until_settled(first_release_node).await?;
    // Give it the secret too, then disable plaintext on all nodes, as `docs/security.md` describes.
    first_release_node.write(SECRET, &machines[0].run(&format!("cat {SECRET}"))?, 0o600)?;
    let section = format!("\n[security]\nsecret_file = \"{SECRET}\"\nplaintext = \"accepted\"\n");
    first_release_node.run(&format!(
        "printf '{section}' >> /etc/pgctl/node.toml && systemctl restart pgctl-agent"
    ))?;
    wait_until_settled(first_release_node).await?;
    for machine in machines {
        machine.run("sed -i '/^plaintext/d' /etc/pgctl/node.toml && systemctl restart pgctl-agent")?;
        wait_until_settled(machine).await?;
    }
    ensure!(
        postmaster(first_release_node)? == postmaster_pid,
        "the server was restarted"
    );
    let program = first_release_node.run("readlink /proc/$(systemctl show -P MainPID pgctl-agent)/exe")?;
    ensure!(
        program.trim() == "/usr/local/bin/pgctl-agent",
        "{program} still runs"
    );
    Ok(())
}

/// Reboots the primary's machine. It must switch over first, and rejoin without a rewind or a base backup.
async fn reboot(machines: &mut [Machine<'_>]) -> Result<()> {
    let (primary, epoch) = wait_until_settled(&machines[0]).await?;
    let other = (primary + 1) % machines.len();
    psql(
        &machines[primary],
        "INSERT INTO kept VALUES ('before the reboot')",
    )?;
    machines[primary].run("systemctl reboot")?;
    machines[primary].wait_until_off().await?;
    machines[primary].boot().await?;
    let (new_primary, new_epoch) = wait_until_settled(&machines[other]).await?;
    let cause = last_cause(&machines[other])?;
    ensure!(
        new_primary != primary && new_epoch == epoch + 1 && cause == "switchover",
        "expected one switchover, but epoch {new_epoch} has primary {} and cause {cause}",
        machines[new_primary].name
    );
    let log = machines[primary].run("journalctl --no-pager -b -u pgctl-agent -o cat")?;
    for job in ["rewind", "base backup"] {
        let needed = log.contains(&format!("job=\"{job}\""));
        ensure!(!needed, "a cleanly stopped server needed a {job}:\n{log}");
    }
    ensure!(
        psql(&machines[new_primary], "SELECT what FROM kept")? == "before the reboot",
        "the row is lost"
    );
    Ok(())
}

/// Cuts the primary's power. Another node must take over, and the old primary must rejoin as a standby.
async fn cut_power(machines: &mut [Machine<'_>]) -> Result<()> {
    let (primary, epoch) = wait_until_settled(&machines[0]).await?;
    let other = (primary + 1) % machines.len();
    machines[primary].cut_power().await?;
    wait_until("another node is primary", MACHINE_TIMEOUT, || async {
        let cluster = json(&machines[other], "pgctl list")?;
        let moved = cluster["epoch"].as_u64() > Some(epoch) && cluster["writable"] == true;
        if moved {
            Ok(())
        } else {
            bail!("{}", cluster["holder"])
        }
    })
    .await?;
    machines[primary].boot().await?;
    let (new_primary, _) = wait_until_settled(&machines[other]).await?;
    ensure!(
        new_primary != primary,
        "the node that lost power is still the primary"
    );
    ensure!(
        psql(&machines[new_primary], "SELECT count(*) FROM kept")? == "1",
        "the row is lost"
    );
    Ok(())
}

/// Checks that the journal files the agent's warnings under the priority `warning`, not `info`.
fn log_has_priorities(machines: &[Machine<'_>]) -> Result<()> {
    let mut warnings = 0;
    for machine in machines {
        let log = |priority: &str| {
            machine.run(&format!(
                "journalctl --no-pager -u pgctl-agent -o cat -p {priority}..{priority}"
            ))
        };
        let info_log = log("info")?;
        ensure!(
            !info_log.contains(" WARN ") && !info_log.contains(" ERROR "),
            "warnings or errors were logged with priority info:\n{info_log}"
        );
        warnings += log("warning")?.matches(" WARN ").count();
    }
    ensure!(warnings > 0, "no warning has the journal priority warning");
    Ok(())
}

//! Tests adopting a Debian-packaged server that is in use, by running the commands of `docs/existing-server.md`
//! verbatim.

use super::machine::{MACHINE_TIMEOUT, Machine};
use super::manual::block;
use super::testbed::Testbed;
use anyhow::{Result, ensure};
use lab::wait_until;

const PAGE: &str = "docs/existing-server.md";
const SECRET: &str = "/etc/pgctl/cluster.key";
/// Prints the major version that the distribution ships.
const VERSION: &str = "ls /usr/lib/postgresql | head -n1";
/// The virtual IP (VIP).
const VIRTUAL_IP: &str = "10.0.0.100";

/// Creates a server with typical customizations, some in an included file and some from `ALTER SYSTEM`.
const CREATE_EXISTING_SERVER: &str = "
rm -rf /etc/postgresql/* # this machine's own are not the test's
pg_createcluster $version main -- --data-checksums --locale=C.UTF-8 --encoding=UTF8 >/dev/null
echo 'wal_level = logical' > /etc/postgresql/$version/main/conf.d/changes.conf
echo 'host app app 10.0.0.0/24 scram-sha-256' >> /etc/postgresql/$version/main/pg_hba.conf
systemctl enable --now postgresql
sudo -u postgres psql -qc 'ALTER SYSTEM SET max_connections = 133'
systemctl restart postgresql
sudo -u postgres psql -qc \"CREATE ROLE app LOGIN PASSWORD 'x'\" -c 'CREATE DATABASE app OWNER app'
sudo -u postgres psql -qd app -c 'CREATE TABLE kept AS SELECT 42 AS answer' \
  -c \"SELECT pg_create_logical_replication_slot('reader', 'test_decoding')\" >/dev/null";

fn node_toml(number: u8, version: &str) -> String {
    let data = match number {
        1 => format!("/var/lib/postgresql/{version}/main"),
        _ => "/var/lib/postgresql/main".to_owned(),
    };
    format!(
        "[node]\nname = \"n{number}\"\nstate_dir = \"/var/lib/pgctl\"\n\
         [cluster]\nname = \"main\"\nmembers = [\n  {{ name = \"n1\", peer = \"10.0.0.1:7432\" }},\n  \
         {{ name = \"n2\", peer = \"10.0.0.2:7432\" }},\n]\n\
         [peer]\nlisten = \"10.0.0.{number}:7432\"\n[security]\nsecret_file = \"{SECRET}\"\n\
         [http]\nlisten = \"10.0.0.{number}:8008\"\n\
         [postgres]\ndata_dir = \"{data}\"\nbin_dir = \"/usr/lib/postgresql/{version}/bin\"\n\
         listen = \"0.0.0.0:5432\"\nadvertise = \"10.0.0.{number}:5432\"\nhba = [\"host all all 10.0.0.0/24 trust\"]\n\
         socket_dir = \"/run/postgresql\"\n[address]\nprimary = [\"{VIRTUAL_IP}/24\"]\ninterface = \"host0\"\n"
    )
}

#[tokio::test]
async fn existing_server_becomes_the_primary() -> Result<()> {
    let Some(testbed) = Testbed::open()? else {
        return Ok(());
    };
    let mut machines = [testbed.machine(1)?, testbed.machine(2)?];
    for machine in &mut machines {
        machine.boot().await?;
    }
    let [first, second] = &machines;
    let install = block("docs/installation.md", "make install")?;
    let install = install.lines().next().unwrap_or_default();
    let version = first.run(VERSION)?.trim().to_owned();
    first.run(&format!("version={version}{CREATE_EXISTING_SERVER}"))?;
    for (machine, number) in [(first, 1), (second, 2)] {
        machine.run(install)?;
        machine.write("/etc/pgctl/node.toml", &node_toml(number, &version), 0o640)?;
    }
    first.run(&format!("umask 077; pgctl secret new > {SECRET}"))?;
    second.write(SECRET, &first.run(&format!("cat {SECRET}"))?, 0o600)?;

    first.run(&block(PAGE, "--check-config")?)?;
    first.run(&block(PAGE, "disable --now postgresql")?)?;
    let start = block(PAGE, "enable --now pgctl-agent")?;
    for machine in [second, first] {
        machine.run(&format!("systemctl daemon-reload\n{start}"))?;
    }
    let result = check_adoption(first, second).await;
    if result.is_err() {
        for machine in [first, second] {
            let log = machine.run("pgctl explain; journalctl --no-pager -u pgctl-agent | tail -n 60");
            eprintln!(
                "--- {}\n{}",
                machine.name,
                log.unwrap_or_else(|error| error.to_string())
            );
        }
    }
    result
}

fn query(machine: &Machine<'_>, sql: &str) -> Result<String> {
    let output = machine.run(&format!("sudo -u postgres psql -XAtd app -c \"{sql}\""));
    output.map(|output| output.trim().to_owned())
}

async fn check_adoption(first: &Machine<'_>, second: &Machine<'_>) -> Result<()> {
    wait_until(
        "the other node streams from the adopted server",
        MACHINE_TIMEOUT,
        || async {
            let list = first.run("pgctl list")?;
            ensure!(list.contains("streaming"), "{list}");
            Ok(())
        },
    )
    .await?;
    ensure!(
        query(first, "SELECT pg_is_in_recovery()")? == "f",
        "n1 is not the primary"
    );
    for machine in [first, second] {
        for (sql, expected) in [
            ("SELECT answer FROM kept", "42"),
            ("SHOW max_connections", "133"),
            ("SHOW wal_level", "logical"),
            (
                "SELECT count(*) FROM pg_hba_file_rules WHERE user_name = '{app}' AND error IS NULL",
                "1",
            ),
        ] {
            let found = query(machine, sql)?;
            ensure!(found == expected, "{}: {sql}: {found}", machine.name);
        }
    }
    let slot = query(
        first,
        "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'",
    )?;
    ensure!(slot == "reader", "the slot is gone: {slot:?}");
    check_virtual_ip(first, second).await
}

/// Checks that the virtual IP leads to the primary, before and after a switchover.
async fn check_virtual_ip(first: &Machine<'_>, second: &Machine<'_>) -> Result<()> {
    let connect_command = format!(
        "psql -h {VIRTUAL_IP} -U postgres -XAtc 'SELECT inet_server_addr() IS NOT NULL, current_setting($$cluster_name$$)'"
    );
    let wait_for_virtual_ip = async |machine: &Machine<'_>, client: &Machine<'_>| {
        wait_until(
            "the virtual IP is on the primary's machine",
            MACHINE_TIMEOUT,
            || async {
                let addresses = machine.run("ip -brief address show dev host0")?;
                ensure!(addresses.contains(VIRTUAL_IP), "{}: {addresses}", machine.name);
                client
                    .run(&format!("PGCONNECT_TIMEOUT=2 {connect_command}"))
                    .map(drop)
            },
        )
        .await
    };
    wait_for_virtual_ip(first, second).await?;
    // Do not switch over until the standby has a copy of the logical slot.
    let read =
        "sudo -u postgres psql -Xd app -c \"SELECT pg_logical_slot_get_changes('reader', NULL, NULL)\"";
    wait_until("n2 has a copy of the slot", MACHINE_TIMEOUT, || async {
        first.run(read)?;
        let slot_count = query(
            second,
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'reader'",
        )?;
        ensure!(slot_count == "1", "{}", first.run("pgctl explain")?);
        Ok(())
    })
    .await?;
    first.run("pgctl switchover --to n2 --yes")?;
    wait_for_virtual_ip(second, first).await?;
    let old_addresses = first.run("ip -brief address show dev host0")?;
    ensure!(
        !old_addresses.contains(VIRTUAL_IP),
        "the old primary still has the virtual IP: {old_addresses}"
    );
    // A frozen agent cannot release the address, so the kernel must expire it.
    second.run("systemctl kill --signal=SIGSTOP --kill-whom=main pgctl-agent")?;
    wait_until(
        "the frozen agent's machine has lost the virtual IP",
        MACHINE_TIMEOUT,
        || async {
            let addresses = second.run("ip -brief address show dev host0")?;
            ensure!(!addresses.contains(VIRTUAL_IP), "{addresses}");
            Ok(())
        },
    )
    .await?;
    // The systemd watchdog may have killed the agent by now, which is fine too.
    let resumed = second.run("systemctl kill --signal=SIGCONT --kill-whom=main pgctl-agent");
    match resumed {
        Err(why) if !format!("{why:#}").contains("No main process to kill") => Err(why),
        _ => Ok(()),
    }
}

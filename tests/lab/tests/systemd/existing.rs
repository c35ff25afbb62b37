//! Tests adopting a Debian-packaged server that is in use, by running the commands of `docs/existing-server.md`
//! verbatim.

use super::machine::{Machine, PATIENCE};
use super::manual::block;
use super::site::Site;
use anyhow::{Result, ensure};
use lab::wait_until;

const PAGE: &str = "docs/existing-server.md";
const SECRET: &str = "/etc/pgctl/cluster.key";
/// Prints the major version that the distribution ships.
const VERSION: &str = "ls /usr/lib/postgresql | head -n1";
/// The virtual IP (VIP).
const FOLLOWS: &str = "10.0.0.100";

/// Creates a server with typical customizations, some in an included file and some from `ALTER SYSTEM`.
const IN_USE: &str = "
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

fn node_file(number: u8, version: &str) -> String {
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
         socket_dir = \"/run/postgresql\"\n[address]\nprimary = [\"{FOLLOWS}/24\"]\ninterface = \"host0\"\n"
    )
}

#[tokio::test]
async fn a_server_that_was_there_before_becomes_the_primary() -> Result<()> {
    let Some(site) = Site::open()? else { return Ok(()) };
    let mut machines = [site.machine(1)?, site.machine(2)?];
    for machine in &mut machines {
        machine.boot().await?;
    }
    let [first, second] = &machines;
    let install = block("docs/installation.md", "make install")?;
    let install = install.lines().next().unwrap_or_default();
    let version = first.run(VERSION)?.trim().to_owned();
    first.run(&format!("version={version}{IN_USE}"))?;
    for (machine, number) in [(first, 1), (second, 2)] {
        machine.run(install)?;
        machine.write("/etc/pgctl/node.toml", &node_file(number, &version), 0o640)?;
    }
    first.run(&format!("umask 077; pgctl secret new > {SECRET}"))?;
    second.write(SECRET, &first.run(&format!("cat {SECRET}"))?, 0o600)?;

    first.run(&block(PAGE, "--check-config")?)?;
    first.run(&block(PAGE, "disable --now postgresql")?)?;
    let start = block(PAGE, "enable --now pgctl-agent")?;
    for machine in [second, first] {
        machine.run(&format!("systemctl daemon-reload\n{start}"))?;
    }
    let done = taken_over(first, second).await;
    if done.is_err() {
        for machine in [first, second] {
            let log = machine.run("pgctl explain; journalctl --no-pager -u pgctl-agent | tail -n 60");
            eprintln!(
                "--- {}\n{}",
                machine.name,
                log.unwrap_or_else(|error| error.to_string())
            );
        }
    }
    done
}

fn ask(machine: &Machine<'_>, sql: &str) -> Result<String> {
    let said = machine.run(&format!("sudo -u postgres psql -XAtd app -c \"{sql}\""));
    said.map(|said| said.trim().to_owned())
}

async fn taken_over(first: &Machine<'_>, second: &Machine<'_>) -> Result<()> {
    wait_until("the other node has a copy and follows", PATIENCE, || async {
        let list = first.run("pgctl list")?;
        ensure!(list.contains("streaming"), "{list}");
        Ok(())
    })
    .await?;
    ensure!(
        ask(first, "SELECT pg_is_in_recovery()")? == "f",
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
            let found = ask(machine, sql)?;
            ensure!(found == expected, "{}: {sql}: {found}", machine.name);
        }
    }
    let slot = ask(
        first,
        "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'",
    )?;
    ensure!(slot == "reader", "the slot is gone: {slot:?}");
    is_found_by_its_address(first, second).await
}

/// Checks that the virtual IP leads to the primary, before and after a switchover.
async fn is_found_by_its_address(first: &Machine<'_>, second: &Machine<'_>) -> Result<()> {
    let who = format!(
        "psql -h {FOLLOWS} -U postgres -XAtc 'SELECT inet_server_addr() IS NOT NULL, current_setting($$cluster_name$$)'"
    );
    let is_at = async |machine: &Machine<'_>, asked: &Machine<'_>| {
        wait_until("the address is where the primary is", PATIENCE, || async {
            let has = machine.run("ip -brief address show dev host0")?;
            ensure!(has.contains(FOLLOWS), "{}: {has}", machine.name);
            asked.run(&format!("PGCONNECT_TIMEOUT=2 {who}")).map(drop)
        })
        .await
    };
    is_at(first, second).await?;
    // Do not switch over until the standby has a copy of the logical slot.
    let read =
        "sudo -u postgres psql -Xd app -c \"SELECT pg_logical_slot_get_changes('reader', NULL, NULL)\"";
    wait_until("n2 has a copy of the slot", PATIENCE, || async {
        first.run(read)?;
        let there = ask(
            second,
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'reader'",
        )?;
        ensure!(there == "1", "{}", first.run("pgctl explain")?);
        Ok(())
    })
    .await?;
    first.run("pgctl switchover --to n2 --yes")?;
    is_at(second, first).await?;
    let left = first.run("ip -brief address show dev host0")?;
    ensure!(!left.contains(FOLLOWS), "both have it: {left}");
    // A frozen agent cannot release the address, so the kernel must expire it.
    second.run("systemctl kill --signal=SIGSTOP --kill-whom=main pgctl-agent")?;
    wait_until("a frozen agent has lost it", PATIENCE, || async {
        let has = second.run("ip -brief address show dev host0")?;
        ensure!(!has.contains(FOLLOWS), "{has}");
        Ok(())
    })
    .await?;
    // The systemd watchdog may have killed the agent by now, which is fine too.
    let awake = second.run("systemctl kill --signal=SIGCONT --kill-whom=main pgctl-agent");
    match awake {
        Err(why) if !format!("{why:#}").contains("No main process to kill") => Err(why),
        _ => Ok(()),
    }
}

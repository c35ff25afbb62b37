//! Runs the files in `scenarios/` on machines that are installed as the manual describes.
//!
//! A scenario lists what an operator types on which machine, and what the terminal must show. `scenario_file` defines
//! the format. In pgctl's JSON output, `holder` is the released name for the primary.

use super::machine::{MACHINE_TIMEOUT, Machine, SHARED};
use super::manual::block;
use super::scenario_file::{Kind, Step, load};
use super::testbed::Testbed;
use anyhow::{Context, Result, bail, ensure};
use lab::binaries;
use serde_json::Value;
use std::time::{Duration, Instant};

/// Defines one test per scenario file, and `ALL`, the list of their names.
macro_rules! scenarios {
    ($($(#[$attribute:meta])* $name:ident),*) => {
        pub const ALL: &[&str] = &[$(stringify!($name)),*];
        $(
            #[tokio::test]
            $(#[$attribute])*
            async fn $name() -> Result<()> {
                run(stringify!($name)).await
            }
        )*
    };
}

scenarios!(
    #[ignore = "run by make test-ansible"]
    ansible_nodes,
    #[ignore = "run by make test-ansible"]
    ansible_settings,
    #[ignore = "run by make test-ansible"]
    ansible_updates,
    backups,
    #[ignore = "run by make test-install"]
    cargo_install,
    databases,
    departure,
    operations,
    packages,
    recovery,
    setup,
    sites,
    upgrade
);

const SECRET: &str = "/etc/pgctl/cluster.key";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A script that performs the manual's editing step. The longer lease suits a busy machine. A scenario adds its own
/// changes in `edit.sh`.
const EDITOR: &str = r#"#!/bin/sh -e
n=$(hostname)
sed -i "s/^name = \"n1\"/name = \"$n\"/; s/^listen = \"10.0.0.1:/listen = \"10.0.0.${n#n}:/
        s/^timing = .*/timing = \"wan\"/; s/^shared_buffers = .*/shared_buffers = \"32MB\"/" "$1"
if [ -e /mnt/shared/edit.sh ]; then . /mnt/shared/edit.sh; fi
"#;
/// The script behind the `sql` command that scenarios can use.
const SQL: &str = "#!/bin/sh\nexec sudo -u postgres psql -XAtqw -v ON_ERROR_STOP=1 -c \"$@\"\n";

async fn run(name: &str) -> Result<()> {
    let steps = load(name)?;
    let Some(testbed) = Testbed::open()? else {
        return Ok(());
    };
    let mut machines = (1..=5)
        .map(|number| testbed.machine(number))
        .collect::<Result<Vec<_>>>()?;
    let mut failed = Vec::new();
    for step in &steps {
        let started = Instant::now();
        let result = execute(&mut machines, step).await;
        let title = step.script.lines().next().unwrap_or_default();
        eprintln!("{} ({:.1?}) {title}", step.location, started.elapsed());
        if let Err(error) = result {
            eprintln!("FAILED {}: {error:#}", step.location);
            failed.push(&step.location);
            // Continue, to report several failures in one run, unless later steps would time out too.
            if step.kind == Kind::Action || started.elapsed() > MACHINE_TIMEOUT / 2 {
                break;
            }
        }
    }
    if !failed.is_empty() {
        for machine in &machines {
            if let Ok(log) = machine.run("journalctl --no-pager -u pgctl-agent -o cat -n 40") {
                eprintln!("--- {}\n{log}", machine.name);
            }
        }
        bail!("failed steps: {failed:?}");
    }
    Ok(())
}

async fn execute(machines: &mut [Machine<'_>], step: &Step) -> Result<()> {
    let hosts = match step.hosts.as_str() {
        "primary" => cluster(&machines[0])?["holder"]
            .as_str()
            .context("no primary")?
            .to_owned(),
        hosts => hosts.to_owned(),
    };
    for host in hosts.split(',') {
        let machine = machines.iter_mut().find(|machine| machine.name == host);
        let machine = machine.with_context(|| format!("unknown host \"{host}\""))?;
        match (step.kind, step.script.as_str()) {
            (Kind::Command | Kind::Manual, _) => run_and_check(machine, step)?,
            (Kind::Poll, _) => poll(|| run_and_check(machine, step)).await?,
            (Kind::Action, "boot") => machine.boot().await?,
            (Kind::Action, "cut-power") => machine.cut_power().await?,
            (Kind::Action, "replace") => machine.replace().await?,
            (Kind::Action, "install") => install(machine)?,
            (Kind::Action, "settle") => poll(|| check_in_sync(machine)).await?,
            (Kind::Action, "allow-long-commands") => machine.command_timeout = 10 * MACHINE_TIMEOUT,
            (Kind::Action, other) => bail!("unknown action \"{other}\""),
        }
    }
    Ok(())
}

async fn poll(attempt: impl Fn() -> Result<()>) -> Result<()> {
    lab::wait_for_rows("the step succeeds", MACHINE_TIMEOUT, || async {
        let result = attempt();
        if result.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        result
    })
    .await
}

fn run_and_check(machine: &Machine<'_>, step: &Step) -> Result<()> {
    let newest = binaries::newest_postgres()?;
    // Variables persist between the steps on a machine, as in one shell.
    let script = format!(
        "set -a; touch /variables; . /variables; SOURCE=$(pwd -P); cd {SHARED}; NEWEST_BIN_DIR='{}' PATRONI_BIN_DIR='{}'\n{}\nexport -p > /variables",
        newest.display(),
        std::env::var("PGCTL_TEST_PATRONI").unwrap_or_default(),
        step.script
    );
    let output = machine.run_in_terminal(&script)?;
    if step.kind == Kind::Manual {
        // Print the output, which is the source of the manual's examples.
        eprintln!("{output}");
    }
    for (text, expected) in &step.checks {
        let problem = if *expected { "lacks" } else { "contains" };
        ensure!(
            output.contains(text) == *expected,
            "the output {problem} {text:?}:\n{output}"
        );
    }
    Ok(())
}

/// Runs the manual installation. The first node creates the secret, and the others copy it.
fn install(machine: &Machine<'_>) -> Result<()> {
    machine.write("/usr/local/bin/edit-node", EDITOR, 0o755)?;
    machine.write("/usr/local/bin/sql", SQL, 0o755)?;
    let commands = block("docs/installation.md", "make install")?;
    let script = if machine.name == "n1" {
        format!("{commands}cp -p {SECRET} {SHARED}")
    } else {
        let create = commands.lines().find(|line| line.contains(SECRET));
        let create = create.context("the manual creates no secret")?;
        commands.replace(create, &format!("cp -p {SHARED}/cluster.key {SECRET}"))
    };
    machine.run(&script).map(drop)
}

fn cluster(machine: &Machine<'_>) -> Result<Value> {
    Ok(serde_json::from_str(&machine.run("pgctl list -o json")?)?)
}

fn check_in_sync(machine: &Machine<'_>) -> Result<()> {
    let cluster = cluster(machine)?;
    let is_ready = |member: &Value| {
        member["holder"] == true
            || member["kind"] == "witness"
            || (member["state"] == "streaming" && member["in_sync_set"] == true)
    };
    let members = cluster["members"].as_array().context("no members")?;
    ensure!(
        cluster["writable"] == true && cluster["sync"]["changing"] != true && members.iter().all(is_ready),
        "{cluster}"
    );
    Ok(())
}

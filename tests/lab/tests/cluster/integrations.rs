//! Tests the integrations: PgBouncer during a switchover, hooks, the status page, and the files from `pgctl generate`.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Haproxy, Lab, Pgbouncer, wait_until};
use nix::sys::signal::Signal;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pooled_clients_see_no_error_during_switchover() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "pooled").build()?;
    let (port, hook_log) = (lab::free_port()?, lab.dir().join("told"));
    let names: Vec<String> = cluster.names();
    for name in &names {
        let config = &mut cluster.node_mut(name).config;
        config.hooks = recording_hooks(lab.dir(), &hook_log)?;
        config.poolers = format!("pgbouncer = [\"host=127.0.0.1 port={port} user=pgctl\"]").parse()?;
    }
    let fixture = Fixture::from_cluster(cluster).await?;
    let proxy = Haproxy::in_front_of(&fixture.cluster).await?;
    let generated = fixture.cluster.pgctl_ok(&["generate", "pgbouncer"]).await?;
    let pooler = Pgbouncer::start(&lab, lab.host("pooler")?, port, proxy.read_write, &generated).await?;

    // Four clients write through PgBouncer during two switchovers. None of them may see an error.
    let clients = PooledClients::start(&pooler, 4).await?;
    for _ in 0..2 {
        fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        let before = clients.written();
        fixture.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
        wait_until("clients write again", RECOVERY_TIMEOUT, || async {
            let written = clients.written();
            ensure!(written > before + 100, "{written} rows");
            Ok(())
        })
        .await?;
    }
    clients.finish().await?;
    let events = fixture.cluster.pgctl_ok(&["events"]).await?;
    ensure!(events.contains("PgBouncer clients were paused for"), "{events}");
    check_hook_order(&fixture, &hook_log).await?;
    check_keepalived_config(&fixture).await?;
    check_prometheus_files(&fixture).await?;
    check_status_page(&fixture)?;
    fixture.finish().await?;
    Ok(())
}

/// Returns a `[hooks]` section whose program appends each event to the file `hook_log`.
fn recording_hooks(dir: &Path, hook_log: &Path) -> Result<toml::Table> {
    let program = dir.join("hook.sh");
    std::fs::write(&program, "#!/bin/sh\n(cat; echo) >> \"$1\"\n")?;
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755))?;
    let text = format!(
        "[[run]]\non = [\"before-promotion\", \"promotion\", \"before-demotion\", \"demotion\"]\ncommand = [\"{}\", \"{}\"]\n",
        program.display(),
        hook_log.display()
    );
    Ok(text.parse()?)
}

/// Checks that each node's hooks ran in the cycle of promotion and demotion, each preceded by its `before-` event.
async fn check_hook_order(fixture: &Fixture, hook_log: &Path) -> Result<()> {
    // Expect the events of the first promotion and of two switchovers.
    let text = wait_until("all hooks have run", RECOVERY_TIMEOUT, || async {
        let text = std::fs::read_to_string(hook_log)?;
        ensure!(text.lines().count() >= 10, "{text}");
        Ok(text)
    })
    .await?;
    let events: Vec<serde_json::Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    for name in [&fixture.first_primary, &fixture.standbys[0], &fixture.standbys[1]] {
        let node_events = events.iter().filter(|event| event["node"] == name.as_str());
        let node_events: Vec<&str> = node_events.filter_map(|event| event["event"].as_str()).collect();
        let expected_order = ["before-promotion", "promotion", "before-demotion", "demotion"];
        let in_order = node_events
            .iter()
            .enumerate()
            .all(|(at, event)| *event == expected_order[at % expected_order.len()]);
        ensure!(in_order, "{name} received the events {node_events:?}");
    }
    Ok(())
}

/// Returns an interface other than loopback, which keepalived rejects.
fn non_loopback_interface() -> Result<String> {
    let mut names: Vec<String> = std::fs::read_dir("/sys/class/net")?
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|name| name != "lo")
        .collect();
    names.sort();
    names
        .into_iter()
        .next()
        .context("this machine has no network interface but lo")
}

/// Validates the generated keepalived configuration with keepalived's own check.
async fn check_keepalived_config(fixture: &Fixture) -> Result<()> {
    let interface = non_loopback_interface()?;
    let keepalived = [
        "generate",
        "keepalived",
        "--address",
        "192.0.2.1/24",
        "--interface",
        &interface,
    ];
    let text = fixture.cluster.pgctl_ok(&keepalived).await?;
    let file = fixture.cluster.lab().dir().join("keepalived.conf");
    std::fs::write(&file, &text)?;
    let error_file = file.with_extension("complaints");
    let checked = Command::new("/usr/sbin/keepalived")
        .arg(format!("--config-test={}", error_file.display()))
        .arg("--use-file")
        .arg(&file)
        .status()?;
    let errors = std::fs::read_to_string(&error_file)?;
    // keepalived 2.2.7 (Debian 12) terminates its own check with `SIGTERM` if the file sets `script_user`.
    let self_terminated = checked.signal() == Some(Signal::SIGTERM as i32);
    ensure!(
        errors.is_empty() && (checked.success() || self_terminated),
        "{checked}: {errors}\n{text}"
    );
    Ok(())
}

/// Validates the generated Prometheus files with `promtool`.
async fn check_prometheus_files(fixture: &Fixture) -> Result<()> {
    for (what, kind) in [("alerts", "rules"), ("prometheus", "config")] {
        let text = fixture.cluster.pgctl_ok(&["generate", what]).await?;
        let file = fixture.cluster.lab().dir().join(format!("{what}.yml"));
        std::fs::write(&file, &text)?;
        let checked = Command::new("promtool")
            .args(["check", kind])
            .arg(&file)
            .output()?;
        ensure!(checked.status.success(), "{what}: {checked:?}\n{text}");
    }
    Ok(())
}

/// Renders the status page in a headless browser, so that its script runs.
fn check_status_page(fixture: &Fixture) -> Result<()> {
    const BROWSER: &str = "chromium-headless-shell";
    let node = fixture.cluster.node(&fixture.first_primary);
    let mut browser = Command::new(BROWSER);
    browser
        .args([
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--virtual-time-budget=3000",
            "--dump-dom",
        ])
        .arg(format!(
            "--user-data-dir={}",
            fixture.cluster.lab().dir().join("browser").display()
        ))
        .arg(format!("http://{}/ui", node.http_address()));
    let output = match browser.output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            lab::skip(BROWSER, "the status page was not rendered");
            return Ok(());
        }
        output => output?,
    };
    let page = String::from_utf8_lossy(&output.stdout);
    let names = fixture
        .cluster
        .nodes()
        .iter()
        .map(|node| format!("<td>{}</td>", node.name()));
    let lists_all_nodes = names.clone().all(|name| page.contains(&name));
    ensure!(
        lists_all_nodes
            && [" is the primary of epoch ", "<rect x=", "good\">cluster survives"]
                .iter()
                .all(|text| page.contains(text)),
        "{}: {page}\n{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Clients that write through a pooler and fail on the first error.
pub struct PooledClients {
    written: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<Result<()>>>,
}

impl PooledClients {
    #[allow(clippy::disallowed_methods, reason = "an independent client")]
    pub async fn start(pooler: &Pgbouncer, count: usize) -> Result<PooledClients> {
        lab::sql::query(
            pooler.address,
            "CREATE TABLE pooled (id bigserial PRIMARY KEY, note text)",
        )
        .await?;
        let clients = PooledClients {
            written: Arc::default(),
            stop: Arc::default(),
            tasks: Vec::new(),
        };
        let work = (0..count).map(|_| {
            let (written, stop, address) = (clients.written.clone(), clients.stop.clone(), pooler.address);
            tokio::spawn(async move {
                let (client, connection) = lab::sql::config(address).connect(tokio_postgres::NoTls).await?;
                tokio::spawn(connection);
                while !stop.load(Ordering::SeqCst) {
                    client
                        .simple_query("INSERT INTO pooled (note) VALUES ('x')")
                        .await
                        .context("a client of the pooler saw an error")?;
                    written.fetch_add(1, Ordering::SeqCst);
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                Ok(())
            })
        });
        let tasks = work.collect();
        Ok(PooledClients { tasks, ..clients })
    }

    /// Returns the number of rows written so far.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::SeqCst)
    }

    pub async fn finish(self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await??;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_demotion_hook_runs_on_restart_and_reports_failure() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = lab::Cluster::builder(&lab, "hooks").timing("default").build()?;
    for name in cluster.names() {
        cluster.node_mut(&name).config.hooks =
            "[[run]]\non = [\"demotion\"]\ncommand = [\"/bin/false\"]\n".parse()?;
    }
    cluster.start().await?;
    // A primary that loses power cannot run its demotion hook, so it must run it after the restart. The hook always
    // fails, which `pgctl explain` reports as the failing check `hooks-succeed`.
    let first = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.node_mut(&first).power_off()?;
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    cluster.node_mut(&first).start().await?;
    crate::cli_helpers::wait_for_explanation(&cluster, &first, &["hooks-succeed"], RECOVERY_TIMEOUT).await?;
    Ok(())
}

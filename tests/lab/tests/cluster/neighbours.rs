//! Tests the integrations: PgBouncer during a switchover, hooks, the status page, and the files from `pgctl generate`.

use crate::scene::{RECOVERY, Scene};
use anyhow::{Context, Result, ensure};
use lab::{Backend, Cluster, Haproxy, Lab, Pgbouncer, wait_until};
use nix::sys::signal::Signal;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_pooler_see_no_error_in_a_switchover() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "pooled").build()?;
    let (port, told) = (lab::free_port()?, lab.dir().join("told"));
    let names: Vec<String> = cluster.names();
    for name in &names {
        let config = &mut cluster.node_mut(name).config;
        config.hooks = hooks(lab.dir(), &told)?;
        config.poolers = format!("pgbouncer = [\"host=127.0.0.1 port={port} user=pgctl\"]").parse()?;
    }
    let scene = Scene::of(cluster).await?;
    let backends = scene.cluster.data_nodes().map(|node| {
        Ok(Backend {
            name: node.name().to_owned(),
            postgres: node.pg_address()?,
            http: node.http_address(),
        })
    });
    let proxy = Haproxy::start(&lab, &backends.collect::<Result<Vec<_>>>()?).await?;
    let generated = scene.cluster.pgctl_ok(&["generate", "pgbouncer"]).await?;
    let pooler = Pgbouncer::start(&lab, lab.host("pooler")?, port, proxy.read_write, &generated).await?;

    let clients = Clients::start(&pooler, 4).await?;
    for _ in 0..2 {
        scene.cluster.wait_all_in_sync(RECOVERY).await?;
        let before = clients.written();
        scene.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
        wait_until("clients write again", RECOVERY, || async {
            let written = clients.written();
            ensure!(written > before + 100, "{written} rows");
            Ok(())
        })
        .await?;
    }
    clients.end().await?;
    let events = scene.cluster.pgctl_ok(&["events"]).await?;
    ensure!(events.contains("PgBouncer clients were paused for"), "{events}");
    hooks_were_told_in_order(&scene, &told).await?;
    generated_files_are_valid(&scene).await?;
    what_monitoring_reads_is_valid(&scene).await?;
    a_browser_shows_the_cluster(&scene)?;
    scene.end().await?;
    Ok(())
}

/// Returns a `[hooks]` section whose program appends each event to the file `told`.
fn hooks(folder: &Path, told: &Path) -> Result<toml::Table> {
    let program = folder.join("hook.sh");
    std::fs::write(&program, "#!/bin/sh\n(cat; echo) >> \"$1\"\n")?;
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755))?;
    let text = format!(
        "[[run]]\non = [\"before-promotion\", \"promotion\", \"before-demotion\", \"demotion\"]\ncommand = [\"{}\", \"{}\"]\n",
        program.display(),
        told.display()
    );
    Ok(text.parse()?)
}

async fn hooks_were_told_in_order(scene: &Scene, told: &Path) -> Result<()> {
    // Expect the events of the first promotion and of two switchovers.
    let text = wait_until("all hooks have run", RECOVERY, || async {
        let text = std::fs::read_to_string(told)?;
        ensure!(text.lines().count() >= 10, "{text}");
        Ok(text)
    })
    .await?;
    let events: Vec<serde_json::Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    for name in [&scene.first, &scene.others[0], &scene.others[1]] {
        let own = events.iter().filter(|event| event["node"] == name.as_str());
        let own: Vec<&str> = own.filter_map(|event| event["event"].as_str()).collect();
        let order = ["before-promotion", "promotion", "before-demotion", "demotion"];
        let in_order = own
            .iter()
            .enumerate()
            .all(|(at, event)| *event == order[at % order.len()]);
        ensure!(in_order, "{name} received the events {own:?}");
    }
    Ok(())
}

/// Returns an interface other than loopback, which keepalived rejects.
fn a_real_interface() -> Result<String> {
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

async fn generated_files_are_valid(scene: &Scene) -> Result<()> {
    let interface = a_real_interface()?;
    let keepalived = [
        "generate",
        "keepalived",
        "--address",
        "192.0.2.1/24",
        "--interface",
        &interface,
    ];
    let text = scene.cluster.pgctl_ok(&keepalived).await?;
    let file = scene.cluster.lab().dir().join("keepalived.conf");
    std::fs::write(&file, &text)?;
    let complaints = file.with_extension("complaints");
    let checked = Command::new("/usr/sbin/keepalived")
        .arg(format!("--config-test={}", complaints.display()))
        .arg("--use-file")
        .arg(&file)
        .status()?;
    let said = std::fs::read_to_string(&complaints)?;
    // keepalived 2.2.7 (Debian 12) terminates its own check with `SIGTERM` if the file sets `script_user`.
    let ended_itself = checked.signal() == Some(Signal::SIGTERM as i32);
    ensure!(
        said.is_empty() && (checked.success() || ended_itself),
        "{checked}: {said}\n{text}"
    );
    Ok(())
}

/// Validates the generated Prometheus files with `promtool`.
async fn what_monitoring_reads_is_valid(scene: &Scene) -> Result<()> {
    for (what, kind) in [("alerts", "rules"), ("prometheus", "config")] {
        let text = scene.cluster.pgctl_ok(&["generate", what]).await?;
        let file = scene.cluster.lab().dir().join(format!("{what}.yml"));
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
fn a_browser_shows_the_cluster(scene: &Scene) -> Result<()> {
    const BROWSER: &str = "chromium-headless-shell";
    let node = scene.cluster.node(&scene.first);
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
            scene.cluster.lab().dir().join("browser").display()
        ))
        .arg(format!("http://{}/ui", node.http_address()));
    let shown = match browser.output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            lab::skip(BROWSER, "the status page was not rendered");
            return Ok(());
        }
        shown => shown?,
    };
    let page = String::from_utf8_lossy(&shown.stdout);
    let names = scene
        .cluster
        .nodes()
        .iter()
        .map(|node| format!("<td>{}</td>", node.name()));
    let all = names.clone().all(|name| page.contains(&name));
    ensure!(
        all && [
            " is the primary of epoch ",
            "<rect x=",
            "</td><td class=\"good\">survives"
        ]
        .iter()
        .all(|text| page.contains(text)),
        "{}: {page}\n{}",
        shown.status,
        String::from_utf8_lossy(&shown.stderr)
    );
    Ok(())
}

/// Clients that write through a pooler and fail on the first error.
pub struct Clients {
    written: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<Result<()>>>,
}

impl Clients {
    #[allow(clippy::disallowed_methods, reason = "an independent client")]
    pub async fn start(pooler: &Pgbouncer, count: usize) -> Result<Clients> {
        lab::sql::query(
            pooler.address,
            "CREATE TABLE pooled (id bigserial PRIMARY KEY, note text)",
        )
        .await?;
        let clients = Clients {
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
        Ok(Clients { tasks, ..clients })
    }

    /// Returns the number of rows written so far.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::SeqCst)
    }

    pub async fn end(self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await??;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missed_demotion_runs_when_the_agent_returns_and_its_failure_shows() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = lab::Cluster::builder(&lab, "hooks").timing("default").build()?;
    for name in cluster.names() {
        cluster.node_mut(&name).config.hooks =
            "[[run]]\non = [\"demotion\"]\ncommand = [\"/bin/false\"]\n".parse()?;
    }
    cluster.start().await?;
    let first = cluster.wait_all_in_sync(RECOVERY).await?;
    cluster.node_mut(&first).power_off()?;
    cluster.wait_for_primary(RECOVERY).await?;
    cluster.node_mut(&first).start().await?;
    crate::orders::wait_explained(&cluster, &first, &["hooks-succeed"], RECOVERY).await?;
    Ok(())
}

//! Tests that a node creates nothing below a volume that is not mounted, names it, and continues once it is.

use crate::cli_helpers::run_pgctl;
use crate::fixture::{RECOVERY_TIMEOUT, wait_for_value};
use crate::setup_fixture::shell;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, binaries, wait_until};
use std::fs;
use std::path::{Path, PathBuf};

const NODE: &str = "n3";

/// A disk whose content survives a power-off, and the directory at which a host mounts it.
struct Volume {
    disk: PathBuf,
    mount_point: PathBuf,
}

impl Volume {
    fn new(lab: &Lab, node: &Node, name: &str) -> Result<Volume> {
        let dir = node.host().dir();
        let (disk, mount_point) = (dir.join(format!("{name}-disk")), dir.join(name));
        lab.servers_run_as().make_dir(&disk)?;
        lab.servers_run_as().make_dir(&mount_point)?;
        Ok(Volume { disk, mount_point })
    }

    fn mount(&self, node: &Node) -> Result<()> {
        shell(
            node,
            &format!("mount --bind {:?} {:?}", self.disk, self.mount_point),
        )
        .map(drop)
    }

    fn message(&self) -> String {
        format!("volume {:?} is not mounted", self.mount_point)
    }

    /// This process is outside the host, so it sees the disk below the mount point.
    fn ensure_nothing_below(&self) -> Result<()> {
        let entries: Vec<_> = fs::read_dir(&self.mount_point)?.collect();
        ensure!(entries.is_empty(), "written below the mount point: {entries:?}");
        Ok(())
    }

    async fn wait_until_logged(&self, cluster: &Cluster) -> Result<()> {
        wait_until("the log names the volume", RECOVERY_TIMEOUT, || async {
            let log = cluster.node(NODE).log_tail(200);
            ensure!(log.contains(&self.message()), "{log}");
            Ok(())
        })
        .await?;
        self.ensure_nothing_below()
    }

    /// Returns the output of `pgctl status`.
    async fn wait_until_reported(&self, cluster: &Cluster) -> Result<String> {
        let status = wait_until("status names the volume", RECOVERY_TIMEOUT, || async {
            let status = run_pgctl(cluster, &["status"]).await?.stdout;
            let status = Vec::from_iter(status.split_whitespace()).join(" ");
            ensure!(status.contains(&self.message()), "{status}");
            Ok(status)
        })
        .await?;
        self.ensure_nothing_below().map(|()| status)
    }
}

async fn reboot(cluster: &mut Cluster, mounted: &[&Volume]) -> Result<()> {
    let node = cluster.node_mut(NODE);
    if node.host().is_on() {
        node.power_off()?;
    }
    node.power_on().await?;
    mounted.iter().try_for_each(|volume| volume.mount(node))?;
    node.start().await
}

/// Adds a row, and waits until the node has all `rows` of `goods`.
async fn ensure_rejoins(cluster: &Cluster, rows: u32) -> Result<()> {
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster
        .node(&primary)
        .sql(&format!("INSERT INTO goods VALUES ({rows})"))
        .await?;
    let expected = format!("{rows} {}", rows * (rows + 1) / 2);
    let query = "SELECT count(*) || ' ' || sum(id) FROM goods";
    wait_for_value(cluster.node(NODE).pg_address()?, query, &expected).await
}

/// Starts the cluster with the table `goods`, and with [`NODE`] as a standby.
async fn start(cluster: &mut Cluster) -> Result<()> {
    cluster.start().await?;
    if cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == NODE {
        cluster.pgctl_ok(&["switchover", "--to", "n1", "--yes"]).await?;
    }
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let goods = "CREATE TABLE goods AS SELECT generate_series(1, 1000) AS id";
    cluster.node(&primary).sql(goods).await.map(drop)
}

async fn wait_until_recorded(record: &Path, volume: &Volume) -> Result<()> {
    wait_until("the volume is recorded", RECOVERY_TIMEOUT, || async {
        ensure!(
            fs::read_to_string(record)?
                .lines()
                .any(|line| Path::new(line) == volume.mount_point)
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remembers_volumes_that_are_mounted_manually() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "manual").build()?;
    let node = cluster.node_mut(NODE);
    let (state, data, wal) = (
        Volume::new(&lab, node, "vstate")?,
        Volume::new(&lab, node, "vdata")?,
        Volume::new(&lab, node, "vwal")?,
    );
    // The link dangles while the volume is missing.
    let link = node.host().dir().join("link");
    lab.servers_run_as().make_dir(&data.disk.join("pg"))?;
    std::os::unix::fs::symlink(data.mount_point.join("pg"), &link)?;
    node.config.node.state_dir.clone_from(&state.mount_point);
    let postgres = node.config.postgres.as_mut().context("a data node")?;
    (postgres.data_dir, postgres.wal_dir) = (link.join("data"), Some(wal.mount_point.clone()));
    node.power_on().await?;
    [&state, &data, &wal]
        .iter()
        .try_for_each(|volume| volume.mount(node))?;
    start(&mut cluster).await?;
    ensure_rejoins(&cluster, 1001).await?;
    let record = state.disk.join("volumes");
    wait_until_recorded(&record, &wal).await?;

    // The volumes return one by one, while the agent keeps running.
    reboot(&mut cluster, &[]).await?;
    state.wait_until_logged(&cluster).await?;
    wait_until("the local status names the volume", RECOVERY_TIMEOUT, || async {
        let mut status = cluster.pgctl_command()?;
        let output = status
            .arg("status")
            .env("PGCTL_NODE_CONFIG", cluster.config_path(NODE))
            .output()?;
        ensure!(
            String::from_utf8_lossy(&output.stderr).contains(&state.message()),
            "{output:?}"
        );
        Ok(())
    })
    .await?;
    state.mount(cluster.node(NODE))?;
    data.wait_until_logged(&cluster).await?;
    data.wait_until_reported(&cluster).await?;
    data.mount(cluster.node(NODE))?;
    wal.wait_until_reported(&cluster).await?;
    wal.mount(cluster.node(NODE))?;
    ensure_rejoins(&cluster, 1002).await?;

    // A new, empty disk gets a copy without any confirmation, but not before the WAL volume is there.
    cluster.node_mut(NODE).power_off()?;
    fs::remove_dir_all(data.disk.join("pg"))?;
    reboot(&mut cluster, &[&state, &data]).await?;
    let status = wal.wait_until_reported(&cluster).await?;
    // The operator gives up the WAL volume, as the message describes.
    let remedy = format!("remove its line from {:?}", state.mount_point.join("volumes"));
    ensure!(status.contains(&remedy), "{status}");
    let line = format!("{}\n", wal.mount_point.display());
    fs::write(&record, fs::read_to_string(&record)?.replace(&line, ""))?;
    ensure_rejoins(&cluster, 1003).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_data_waits_for_declared_volumes() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "declared").build()?;
    let location = lab.dir().join("fast");
    lab.servers_run_as().make_dir(&location)?;
    for name in ["n1", "n2"] {
        cluster.node_mut(name).power_on().await?;
        if !crate::tablespaces::mount_tablespace_fs(cluster.node(name), &location)? {
            return Ok(());
        }
    }
    start(&mut cluster).await?;
    cluster.node_mut(NODE).power_off()?;
    let primary = cluster.node(&cluster.primary().await?);
    primary
        .sql(&format!(
            "CREATE TABLESPACE fast LOCATION '{}'",
            location.display()
        ))
        .await?;
    primary.sql("ALTER TABLE goods SET TABLESPACE fast").await?;

    // The data volume has a systemd unit, and the tablespace's volume is in `/etc/fstab`.
    let node = cluster.node_mut(NODE);
    let data = Volume::new(&lab, node, "vdata")?;
    let tablespace = Volume {
        mount_point: location,
        ..Volume::new(&lab, node, "vfast")?
    };
    let data_dir = data.mount_point.join("pg/main");
    node.config
        .postgres
        .as_mut()
        .context("a data node")?
        .data_dir
        .clone_from(&data_dir);
    node.power_on().await?;
    let dir = node.host().dir().to_owned();
    fs::write(
        dir.join("fstab"),
        format!("/dev/fast {} xfs nofail\n", tablespace.mount_point.display()),
    )?;
    let unit = data.mount_point.display().to_string()[1..]
        .replace('-', r"\x2d")
        .replace('/', "-");
    shell(
        node,
        &format!(
            "mount --bind {dir:?}/fstab /etc/fstab; mount -t tmpfs tmpfs /run; mkdir -p /run/systemd/system; \
             touch '/run/systemd/system/{unit}.mount'"
        ),
    )?;
    let pgctl = binaries::pgctl_binary("pgctl")?;
    for directories in [
        format!("--data-dir {data_dir:?} --state-dir {dir:?}/unused"),
        format!("--data-dir {dir:?}/unused --state-dir {data_dir:?}"),
    ] {
        let options = format!(
            "--no-start --address {} --config {dir:?}/etc/node.toml",
            node.host().ip()
        );
        let output = shell(node, &format!("! {pgctl:?} init {options} {directories} 2>&1"))?;
        ensure!(output.contains(&data.message()), "{output}");
    }
    node.start().await?;
    data.wait_until_reported(&cluster).await?;
    data.mount(cluster.node(NODE))?;
    tablespace.wait_until_reported(&cluster).await?;
    tablespace.mount(cluster.node(NODE))?;
    ensure_rejoins(&cluster, 1001).await
}

//! Tests that a restored copy runs no subscriptions and no jobs, until the user follows the printed instructions.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::cli_helpers::run_pgctl;
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync, start_with_goods, wait_for_value};
use crate::setup_fixture::{boot, config_file, join, set_up, shell, start_first};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, binaries, sql, wait_until};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

const ROWS: &str = "SELECT count(*) || ' ' || sum(id) FROM goods";
const RUNS_HERE: &str = "SELECT count(*) > 0 FROM runs WHERE started = pg_postmaster_start_time()";

/// A cluster that runs a job soon after each start, and subscribes to the table `goods` of another.
struct Production {
    lab: Lab,
    cluster: Cluster,
    server: SocketAddr,
    publisher: SocketAddr,
    bin_dir: PathBuf,
    repository: PathBuf,
    _publisher: Cluster,
}

impl Production {
    async fn start(major: u32) -> Result<Production> {
        let dirs = std::env::var_os("PGCTL_TEST_PG_EXTENSION_BINDIRS")
            .context("set PGCTL_TEST_PG_EXTENSION_BINDIRS to the output of scripts/extension-servers")?;
        let bin_dir = std::env::split_paths(&dirs).find(|dir| binaries::major_version(dir) == major);
        let bin_dir = bin_dir.with_context(|| format!("PostgreSQL {major} with pg_cron is missing"))?;
        let lab = Lab::with_hosts()?;
        let builder = Cluster::builder(&lab, "feed").data_nodes(1);
        let mut feed = builder.parameter("wal_level", "logical").build()?;
        let (_, publisher) = start_with_goods(&mut feed).await?;
        sql::query(publisher, "CREATE PUBLICATION goods FOR TABLE goods").await?;

        let repository = create_repository_dir(&lab)?;
        let mut cluster = Cluster::builder(&lab, "production")
            .data_nodes(1)
            .postgres(&bin_dir)
            .repository(&repository)
            .parameter("shared_preload_libraries", "pg_cron")
            .parameter("cron.use_background_workers", "on")
            .parameter("max_logical_replication_workers", "3")
            .build()?;
        let postgres = cluster.node_mut("n1").config.postgres.as_mut();
        postgres
            .context("a data node")?
            .hba
            .push("host replication postgres all trust".to_owned());
        let (_, server) = start_in_sync(&mut cluster).await?;
        // pg_cron 1.4 has no schedules below a minute.
        let schedule = if major < 17 { "@reboot" } else { "1 seconds" };
        let schema = format!(
            "CREATE EXTENSION pg_cron; CREATE TABLE goods (id int); CREATE TABLE runs (started timestamptz); \
             SELECT cron.schedule('{schedule}', 'INSERT INTO runs SELECT pg_postmaster_start_time()')"
        );
        sql::query(server, &schema).await?;
        let (host, port) = (publisher.ip(), publisher.port());
        let subscription = format!(
            "CREATE SUBSCRIPTION goods CONNECTION 'host={host} port={port} user=postgres dbname=postgres' \
             PUBLICATION goods WITH (synchronous_commit = on)"
        );
        sql::query(server, &subscription).await?;
        wait_for_value(server, "SELECT srsubstate FROM pg_subscription_rel", "r").await?;
        if major < 17 {
            sql::query(server, "ALTER SYSTEM SET max_logical_replication_workers = 2").await?;
        }
        cluster.pgctl_ok(&["backup", "create"]).await?;
        // An empty segment cannot be switched.
        sql::query(server, "SELECT txid_current()").await?;
        wait_until_archived(&cluster, "n1").await?;
        Ok(Production {
            lab,
            cluster,
            server,
            publisher,
            bin_dir,
            repository,
            _publisher: feed,
        })
    }

    /// Checks that `copy` stays idle while the publisher's slot is free and has a new row.
    async fn check_is_isolated(&self, copy: SocketAddr) -> Result<()> {
        wait_for_value(copy, "SELECT pg_is_in_recovery()", "f").await?;
        let rows = sql::value(copy, ROWS).await?;
        self.pause_subscription().await?;
        // The launchers of subscriptions and jobs start their workers at once, and the agent's heartbeat is slower.
        let pulse = sql::value(self.server, "SELECT max(at) FROM pgctl.pulse").await?;
        let later = format!("SELECT max(at) > '{pulse}'::timestamptz + '3 s' FROM pgctl.pulse");
        wait_for_value(self.server, &later, "t").await?;
        assert_eq!(sql::value(copy, ROWS).await?, rows);
        assert_eq!(sql::value(copy, RUNS_HERE).await?, "f");
        let workers = "SELECT count(*) FROM pg_stat_subscription WHERE pid IS NOT NULL";
        assert_eq!(sql::value(copy, workers).await?, "0");
        Ok(())
    }

    /// Checks that no statement in `copy` reaches the publisher's slot, which is free.
    async fn check_slot_is_safe(&self, copy: SocketAddr) -> Result<()> {
        let dropped = sql::query(copy, "DROP SUBSCRIPTION goods").await;
        let is_blocked =
            |error: &anyhow::Error| format!("{error:#}").contains("restored-copy-connects-to-no");
        ensure!(dropped.as_ref().is_err_and(is_blocked), "{dropped:?}");
        let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'goods'";
        assert_eq!(sql::value(self.publisher, slots).await?, "1");
        Ok(())
    }

    async fn pause_subscription(&self) -> Result<()> {
        sql::query(self.server, "ALTER SUBSCRIPTION goods DISABLE").await?;
        wait_for_value(
            self.publisher,
            "SELECT bool_or(active) FROM pg_replication_slots",
            "f",
        )
        .await?;
        sql::query(self.publisher, "INSERT INTO goods SELECT max(id) + 1 FROM goods")
            .await
            .map(drop)
    }

    /// Waits until `server` has all published rows, and has run the job.
    async fn check_is_production(&self, server: SocketAddr) -> Result<()> {
        wait_for_value(server, ROWS, &sql::value(self.publisher, ROWS).await?).await?;
        wait_for_value(server, RUNS_HERE, "t").await
    }

    /// Restores the backup into the data directory of `node`, and leaves its server stopped after the recovery.
    fn recover_on(&self, node: &Node) -> Result<()> {
        let pgctl = binaries::pgctl_binary("pgctl")?;
        let (config, data_dir) = (self.cluster.config_path("n1"), node.data_dir()?);
        let pg_ctl = format!(
            "runuser -u postgres -- {:?} -D {data_dir:?}",
            self.bin_dir.join("pg_ctl")
        );
        shell(
        node,
        &format!(
            "{pgctl:?} restore --config {config:?} --into {data_dir:?} --to-immediate --socket-dir {data_dir:?}
             {pg_ctl} -l {data_dir:?}/start.log start
             while [ -e {data_dir:?}/recovery.signal ]; do {pg_ctl} status; done; {pg_ctl} stop"
        ),
    )?;
        Ok(())
    }

    async fn empty_machine(&self, name: &str) -> Result<Cluster> {
        let builder = Cluster::builder(&self.lab, name)
            .data_nodes(1)
            .postgres(&self.bin_dir);
        let mut cluster = builder.timing("wan").build()?;
        boot(&mut cluster).await?;
        Ok(cluster)
    }
}

async fn restore_into_a_directory(major: u32) -> Result<()> {
    let production = Production::start(major).await?;
    let host = RestoreHost::new(&production.lab, &production.cluster, "rescue").await?;
    let restored: Value = serde_json::from_str(&host.restore(&["-o", "json"])?)?;
    ensure!(
        restored["turned_off"].as_array().map(Vec::len) == Some(3),
        "{restored}"
    );
    host.start().await?;
    production.check_is_isolated(host.address).await?;
    production.check_slot_is_safe(host.address).await?;
    // The printed statements remove the subscription from another copy, and leave production's slot.
    let other = RestoreHost::new(&production.lab, &production.cluster, "other").await?;
    other.restore(&["--to-immediate"])?;
    other.start().await?;
    wait_for_value(other.address, "SELECT pg_is_in_recovery()", "f").await?;
    let detach = "ALTER SUBSCRIPTION goods DISABLE; ALTER SUBSCRIPTION goods SET (slot_name = NONE)";
    sql::query(other.address, detach).await?;
    sql::query(other.address, "DROP SUBSCRIPTION goods").await?;
    other.stop()?;

    if major < 17 {
        // This rewrites postgresql.auto.conf.
        sql::query(host.address, "ALTER SYSTEM SET work_mem = '7MB'").await?;
    }
    let turn_on = restored["turn_on"].as_str().context("no command")?;
    host.run(
        Path::new("/bin/sh"),
        &["-c", &turn_on[turn_on.find("rm ").context("no rm")?..]],
    )?;
    host.run(
        &host.bin_dir.join("pg_ctl"),
        &["-D", &host.into.display().to_string(), "stop"],
    )?;
    host.start().await?;
    production
        .check_is_production(host.address)
        .await
        .with_context(|| host.log_tail())?;
    let settings =
        "SELECT current_setting('max_logical_replication_workers') || current_setting('archive_mode')";
    assert_eq!(
        sql::value(host.address, settings).await?,
        if major < 17 { "2off" } else { "3off" }
    );
    host.stop()
}

/// PostgreSQL 15 has pg_cron 1.4, which lacks `cron.launch_active_jobs`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_is_isolated_on_15() -> Result<()> {
    restore_into_a_directory(15).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_is_isolated_on_18() -> Result<()> {
    restore_into_a_directory(18).await
}

/// Runs the `pgctl` commands that follow each `run:` in `text`.
async fn run_printed_commands(cluster: &Cluster, text: &str) -> Result<()> {
    for (_, commands) in text
        .lines()
        .filter_map(|line| line.split_once("replaces the source, run: "))
    {
        for command in commands.split(" && ") {
            let mut words = Vec::from_iter(command.split(' ').skip(2));
            if words[0] == "restart" {
                words.push("--yes");
            }
            cluster.pgctl_ok(&words).await?;
        }
    }
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_and_an_adopted_copy_are_isolated() -> Result<()> {
    let production = Production::start(18).await?;
    let mut clone = production.empty_machine("clone").await?;
    let command = format!("init --from-repository {:?} --clone", production.repository);
    let omitted = set_up(&mut clone, "n1", &command)?["not_restored"].take();
    start_first(&mut clone).await?;
    let server = clone.node("n1").pg_address()?;
    production.check_is_isolated(server).await?;
    let reasons = omitted
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|it| it["reason"].as_str());
    run_printed_commands(&clone, &Vec::from_iter(reasons).join("\n")).await?;
    wait_for_value(server, RUNS_HERE, "t").await?;
    drop(clone);

    let mut adopted = production.empty_machine("adopted").await?;
    // The subscription is enabled at the end of the backup.
    production.recover_on(adopted.node("n1"))?;
    let log = production.lab.dir().join("init.log");
    set_up(&mut adopted, "n1", &format!("init 2>{log:?}"))?;
    start_first(&mut adopted).await?;
    let server = adopted.node("n1").pg_address()?;
    production.check_is_isolated(server).await?;
    production.check_slot_is_safe(server).await?;
    run_printed_commands(&adopted, &std::fs::read_to_string(log)?).await?;
    production.check_is_production(server).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn productions_parameters_in_node_toml_do_not_end_the_isolation() -> Result<()> {
    let production = Production::start(18).await?;
    let mut copy = Cluster::builder(&production.lab, "copy")
        .data_nodes(2)
        .witnesses(1)
        .postgres(&production.bin_dir)
        .parameter("wal_level", "logical")
        .parameter("shared_preload_libraries", "pg_cron")
        .parameter("cron.use_background_workers", "on")
        .parameter("max_logical_replication_workers", "3")
        .build()?;
    copy.node_mut("n1").power_on().await?;
    production.recover_on(copy.node("n1"))?;
    let (_, server) = start_in_sync(&mut copy).await?;
    production.check_is_isolated(server).await?;
    // Each server streams while it is a standby, and is blocked while it is the primary.
    for name in ["n2", "n1"] {
        copy.pgctl_ok(&["switchover", "--to", name, "--yes"]).await?;
        production
            .check_slot_is_safe(copy.node(name).pg_address()?)
            .await?;
        copy.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    }
    let bin_dir = production.bin_dir.display().to_string();
    let plan = run_pgctl(&copy, &["upgrade", "plan", "--to", "19", "--bin-dir", &bin_dir]).await?;
    ensure!(
        plan.stdout.contains("first disable the subscriptions goods"),
        "{plan:?}"
    );
    wait_until("the status reports the isolation", RECOVERY_TIMEOUT, || async {
        let status = run_pgctl(&copy, &["status", "-o", "json"]).await?.stdout;
        ensure!(status.contains("restored-copy"), "{status}");
        Ok(())
    })
    .await?;
    for name in ["n1", "n2"] {
        std::fs::remove_file(copy.node(name).data_dir()?.join("pgctl.copy.conf"))?;
    }
    copy.pgctl_ok(&["restart", "--in-place", "--yes"]).await?;
    production.check_is_production(server).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_seeds_a_standby_of_production_is_not_isolated() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let builder = Cluster::builder(&lab, "seeded").data_nodes(2).witnesses(1);
    let mut cluster = builder.repository(&repository).build()?;
    let (primary, _) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let name = if primary == "n1" { "n2" } else { "n1" };
    cluster.node_mut(name).power_off()?;
    cluster.node_mut(name).power_on().await?;
    let data_dir = cluster.node(name).data_dir()?.to_owned();
    std::fs::remove_dir_all(&data_dir)?;
    let (config, into) = (cluster.config_path(name), data_dir.display().to_string());
    cluster.node(name).host().output(
        &lab::OsUser::current()?,
        &binaries::pgctl_binary("pgctl")?,
        &["restore", "--config", &config, "--into", &into],
    )?;
    ensure!(data_dir.join("pgctl.copy.conf").exists());
    cluster.node_mut(name).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;

    let auto_conf = std::fs::read_to_string(data_dir.join("postgresql.auto.conf"))?;
    ensure!(
        auto_conf.contains("Written by pgctl restore"),
        "the directory was replaced"
    );
    ensure!(!auto_conf.contains("archive_command"), "{auto_conf}");
    cluster.pgctl_ok(&["switchover", "--to", name, "--yes"]).await?;
    let server = cluster.node(name).pg_address()?;
    assert_ne!(
        sql::value(server, "SHOW max_logical_replication_workers").await?,
        "0"
    );
    assert_eq!(sql::value(server, "SHOW dynamic_library_path").await?, "$libdir");
    crate::cli_helpers::wait_for_problem(&cluster, "configuration-differs", false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_can_stream_until_it_is_promoted() -> Result<()> {
    let production = Production::start(18).await?;
    let host = RestoreHost::new(&production.lab, &production.cluster, "follower").await?;
    host.restore(&[])?;
    let (ip, port) = (production.server.ip(), production.server.port());
    let script = format!(
        "cd {:?}; mv recovery.signal standby.signal; \
         echo \"primary_conninfo = 'host={ip} port={port} user=postgres'\" >>postgresql.auto.conf",
        host.into
    );
    host.run(Path::new("/bin/sh"), &["-ec", &script])?;
    host.start().await?;
    wait_for_value(
        host.address,
        "SELECT status FROM pg_stat_wal_receiver",
        "streaming",
    )
    .await
    .with_context(|| host.log_tail())?;
    sql::query(host.address, "SELECT pg_promote()").await?;
    production.pause_subscription().await?;
    production.check_slot_is_safe(host.address).await?;
    host.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_during_the_promotion_leaves_the_block() -> Result<()> {
    let production = Production::start(18).await?;
    production.pause_subscription().await?;
    for signal in ["recovery", "standby"] {
        let host = RestoreHost::new(&production.lab, &production.cluster, signal).await?;
        host.restore(&["--to-immediate"])?;
        let script = format!(
            "cd {:?}; rm recovery.signal; touch {signal}.signal
             echo \"recovery_end_command = 'kill -9 \\$PPID'\" >>postgresql.auto.conf
             ! {:?} -D . >crash.log 2>&1; grep 'terminated by signal 9' -r crash.log log -qs",
            host.into,
            host.bin_dir.join("postgres")
        );
        host.run(Path::new("/bin/sh"), &["-ec", &script])?;
        host.start().await?;
        production.check_slot_is_safe(host.address).await?;
        host.stop()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joined_node_is_blocked_and_an_override_is_reported() -> Result<()> {
    let production = Production::start(18).await?;
    let builder = Cluster::builder(&production.lab, "copy").data_nodes(2);
    let mut copy = builder.postgres(&production.bin_dir).timing("wan").build()?;
    boot(&mut copy).await?;
    production.recover_on(copy.node("n1"))?;
    let init = set_up(&mut copy, "n1", "init")?;
    start_first(&mut copy).await?;
    join(&mut copy, "n2", &init).await?;
    copy.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    copy.pgctl_ok(&["switchover", "--to", "n2", "--yes"]).await?;
    let server = copy.node("n2").pg_address()?;
    production.check_is_isolated(server).await?;
    production.check_slot_is_safe(server).await?;

    sql::query(
        server,
        "ALTER DATABASE postgres SET dynamic_library_path = '$libdir'",
    )
    .await?;
    let remedy = "ALTER ROLE ALL IN DATABASE postgres RESET dynamic_library_path";
    wait_until("the status reports the override", RECOVERY_TIMEOUT, || async {
        let status = run_pgctl(&copy, &["status", "-o", "json"]).await?.stdout;
        ensure!(status.contains(remedy), "{status}");
        Ok(())
    })
    .await?;
    sql::query(server, remedy).await?;
    production.check_slot_is_safe(server).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_a_subscription_that_was_copying_keeps_productions_slots() -> Result<()> {
    let production = Production::start(18).await?;
    let (publisher, server) = (production.publisher, production.server);
    let published = "CREATE TABLE slow AS SELECT 1 AS id; ALTER PUBLICATION goods ADD TABLE slow";
    sql::query(publisher, published).await?;
    sql::query(
        server,
        "CREATE TABLE slow (id int CHECK (pg_sleep(3600) IS NOT NULL))",
    )
    .await?;
    sql::query(server, "ALTER SUBSCRIPTION goods REFRESH PUBLICATION").await?;
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical'";
    wait_for_value(publisher, slots, "2").await?;
    wait_until_archived(&production.cluster, "n1").await?;

    let host = RestoreHost::new(&production.lab, &production.cluster, "copy").await?;
    host.restore(&[])?;
    host.start().await?;
    wait_for_value(host.address, "SELECT pg_is_in_recovery()", "f").await?;
    let copying = "SELECT count(*) FROM pg_subscription_rel WHERE srsubstate <> 'r'";
    assert_eq!(sql::value(host.address, copying).await?, "1");
    let steps = "ALTER SUBSCRIPTION goods DISABLE; ALTER SUBSCRIPTION goods SET (slot_name = NONE); \
                 SET dynamic_library_path = '$libdir'; ALTER SUBSCRIPTION goods CONNECTION 'host=/nonexistent'; \
                 DROP SUBSCRIPTION goods";
    sql::query(host.address, steps).await?;
    assert_eq!(sql::value(publisher, slots).await?, "2");
    host.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_reports_a_search_path_that_lifts_the_block() -> Result<()> {
    let production = Production::start(18).await?;
    for (parameter, is_reported) in [("search_path", false), ("dynamic_library_path", true)] {
        sql::query(
            production.server,
            &format!("ALTER ROLE postgres SET {parameter} = '$libdir'"),
        )
        .await?;
        sql::query(production.server, "VACUUM FULL pg_db_role_setting").await?;
        production.cluster.pgctl_ok(&["backup", "create"]).await?;
        let host = RestoreHost::new(&production.lab, &production.cluster, &is_reported.to_string()).await?;
        let report = host.restore(&["-o", "json"])?;
        assert_eq!(report.contains("may_reach_publishers"), is_reported, "{report}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_of_init_changes_no_file() -> Result<()> {
    let production = Production::start(18).await?;
    let mut machine = production.empty_machine("rebuilt").await?;
    let (own, dir) = (
        production.lab.dir().join("own"),
        machine.node("n1").host().dir().to_owned(),
    );
    std::fs::create_dir(&own)?;
    let list = format!(
        "find {dir:?} {own:?}; find {:?} -path '*owner*'",
        production.repository
    );
    let rebuild = format!("init --from-repository {:?}", production.repository);
    let clone = format!("{rebuild} --clone --repository {own:?}");
    let before = shell(machine.node("n1"), &list)?;

    let refused = set_up(&mut machine, "n1", &format!("{rebuild} --dry-run"));
    ensure!(refused.is_err(), "production still runs: {refused:?}");
    let plan = set_up(
        &mut machine,
        "n1",
        &format!("{rebuild} --ignore-old-addresses --yes --dry-run"),
    )?;
    assert_eq!(plan["changes"][1]["action"], "take over");
    let plan = set_up(&mut machine, "n1", &format!("{clone} --dry-run"))?;
    assert_eq!(plan["changes"].as_array().map(Vec::len), Some(1));
    assert_eq!(shell(machine.node("n1"), &list)?, before);

    let foreign = machine.node("n1").data_dir()?.with_extension("rebuild");
    std::fs::create_dir_all(foreign.join("notes"))?;
    ensure!(set_up(&mut machine, "n1", &clone).is_err());
    std::fs::remove_dir(foreign.join("notes"))?;
    set_up(&mut machine, "n1", &clone)?;
    ensure!(config_file(machine.node("n1")).exists());
    let plan = set_up(&mut machine, "n1", &format!("{clone} --dry-run"))?;
    assert_eq!(plan["changes"][0]["action"], "finish");
    Ok(())
}

/// The new timeline has archived no segment yet, so the last commits before its fork are only in its parent's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_reaches_the_fork_of_an_in_place_restore_and_spares_hard_links() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let builder = Cluster::builder(&lab, "fork")
        .data_nodes(1)
        .parameter("archive_timeout", "1h");
    let repository = create_repository_dir(&lab)?;
    let mut cluster = builder.repository(&repository).build()?;
    let (_, server) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    for statement in [
        "INSERT INTO goods VALUES (0)",
        "SELECT pg_create_restore_point('good')",
        "TRUNCATE goods",
    ] {
        sql::query(server, statement).await?;
    }
    cluster
        .pgctl_ok(&["restore", "--in-place", "--to-name", "good", "--yes"])
        .await?;
    let host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    cluster.pgctl_ok(&["restore", "--commit", "--yes"]).await?;
    let is_archived = "SELECT count(*) FROM pg_ls_archive_statusdir() \
                       WHERE name = left(pg_walfile_name(pg_current_wal_lsn()), 8) || '.history.done'";
    wait_for_value(server, is_archived, "1").await?;
    sql::query(server, "INSERT INTO goods VALUES (-1)").await?;
    let segments = sql::value(
        server,
        "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 16) || '*'",
    )
    .await?;
    cluster.node_mut("n1").power_off()?;
    let shell = |script: String| std::process::Command::new("sh").args(["-c", &script]).status();
    // The backup that follows the restore may already have switched segments.
    ensure!(
        shell(format!(
            "find {} -type f -name '{segments}' -delete",
            repository.display()
        ))?
        .success()
    );
    // The last row is restored only if the operator salvages the unarchived segments.
    for (is_salvaged, rows) in [(false, "1001 500500"), (true, "1002 500499")] {
        host.restore(&[])?;
        if is_salvaged {
            let (from, to) = (cluster.node("n1").data_dir()?.display(), host.into.display());
            ensure!(shell(format!("cp -p {from}/pg_wal/{segments} {to}/pg_wal"))?.success());
        }
        host.start().await?;
        wait_for_value(host.address, "SELECT pg_is_in_recovery()", "f").await?;
        assert_eq!(sql::value(host.address, ROWS).await?, rows);
        host.stop()?;
    }

    host.restore(&[])?;
    std::fs::hard_link(host.into.join("global/pg_filenode.map"), lab.dir().join("link"))?;
    let refused = host.restore(&["--delta", "--to-immediate"]);
    ensure!(
        refused
            .as_ref()
            .is_err_and(|it| format!("{it:#}").contains("hard link")),
        "{refused:?}"
    );
    Ok(())
}

//! Tests that nodes get the same configuration and repository, and that `pgctl status` reports a difference.

use crate::archive::create_repository_dir;
use crate::fixture::{RECOVERY_TIMEOUT, wait_for_value};
use crate::setup_fixture::{
    LOCAL_DIR, boot, edit_config, join, set_up, shell, start_first, wait_for_problems,
};
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, wait_until};
use nix::sys::signal::Signal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_copies_keys_and_files_and_status_names_a_later_difference() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "shared")
        .data_nodes(2)
        .witnesses(1)
        .timing("wan")
        .build()?;
    boot(&mut cluster).await?;
    let (key, hook, binary) = ["key", "hook", "binary"]
        .map(|name| format!("{LOCAL_DIR}/{name}"))
        .into();
    let files = format!(
        "umask 077; echo {} >{key}; printf '#!/bin/sh\\ntouch $0.ran\\n' >{hook}; chmod 750 {hook}; cp /bin/true {binary}",
        "0f".repeat(32)
    );
    shell(cluster.node("n1"), &files)?;
    let options = format!(
        "--cluster-name s{} --repository {repository:?} --repository-key-file {key}",
        lab.run_id()
    );
    let init = set_up(&mut cluster, "n1", &format!("init {options}"))?;
    let sections = format!(
        "[rollout]\nrole = 'postgres'\n[hooks]\nrun = [{{ on = ['promotion'], command = ['{hook}', '--token', 'hunter2'] }}, \
         {{ on = ['demotion'], command = ['{binary}'] }}]\n[postgres]\nparameters = {{ work_mem = '7MB' }}"
    );
    edit_config(cluster.node("n1"), "[postgres]", &sections)?;
    edit_config(
        cluster.node("n1"),
        "hba = [",
        "hba = ['host all postgres all trust', ",
    )?;
    start_first(&mut cluster).await?;

    // A binary is not copied, and an unmounted directory does not become a repository. Neither leaves a file behind.
    let error = join(&mut cluster, "n2", &init)
        .await
        .expect_err("a program is missing");
    ensure!(format!("{error:#}").contains(&binary), "{error:#}");
    let hide = format!("mount -t tmpfs tmpfs {repository:?}");
    let reveal = format!("test -z \"$(find {repository:?} -type f)\"; umount -l {repository:?}");
    shell(cluster.node("n2"), &format!("cp /bin/true {binary}; {hide}"))?;
    let error = join(&mut cluster, "n2", &init)
        .await
        .expect_err("the repository is not mounted");
    ensure!(format!("{error:#}").contains("repository.json"), "{error:#}");
    shell(cluster.node("n2"), &format!("test ! -e {key}; {reveal}"))?;

    join(&mut cluster, "n2", &init).await?;
    join(&mut cluster, "w1", &init).await?;
    ensure!(shell(cluster.node("n2"), &format!("stat -c %a {key} {hook}"))?.trim() == "600\n750");
    shell(cluster.node("w1"), &format!("test ! -e {key}"))?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    cluster.pgctl_ok(&["switchover", "--to", "n2", "--yes"]).await?;
    wait_for_value(cluster.node("n2").pg_address()?, "SHOW work_mem", "7MB").await?;
    let has_run = || async { shell(cluster.node("n2"), &format!("test -e {hook}.ran")) };
    wait_until("the copied hook has run", RECOVERY_TIMEOUT, has_run).await?;
    wait_for_problems(&cluster, &[]).await?;

    shell(cluster.node("n1"), &format!("echo true >>{hook}"))?;
    let problems = wait_for_problems(&cluster, &["configuration-differs"]).await?;
    ensure!(
        problems.contains("n1") && problems.contains("hooks.run") && !problems.contains("hunter2"),
        "{problems}"
    );
    edit_config(cluster.node("n1"), "[node]", "[node]\noverrides = ['hooks.run']")?;
    cluster.node("n1").signal_agent(Signal::SIGTERM)?;
    cluster.node_mut("n1").start().await?;
    wait_for_problems(&cluster, &[]).await?;

    // The agent disables `ALTER SYSTEM` from PostgreSQL 17 on, but its file still applies.
    let auto_conf = cluster.node("n1").data_dir()?.join("postgresql.auto.conf");
    shell(
        cluster.node("n1"),
        &format!("echo 'work_mem = 9MB' >>{auto_conf:?}"),
    )?;
    let problems = wait_for_problems(&cluster, &["configuration-differs"]).await?;
    ensure!(problems.contains("postgres.parameters.work_mem"), "{problems}");
    shell(cluster.node("n1"), &format!(": >{auto_conf:?}"))?;
    wait_for_problems(&cluster, &[]).await?;

    // An edit of `postgresql.conf` is a difference until every data node has it.
    let edit = |name: &str| {
        let conf = cluster.node(name).data_dir()?.join("postgresql.conf");
        shell(
            cluster.node(name),
            &format!("echo 'geqo_threshold = 13' >>{conf:?}"),
        )
    };
    edit("n1")?;
    let problems = wait_for_problems(&cluster, &["configuration-differs"]).await?;
    ensure!(
        problems.contains("postgres.parameters.geqo_threshold"),
        "{problems}"
    );
    edit("n2")?;
    wait_for_problems(&cluster, &[]).await?;

    // A file-level copy has the same ID, but not the primary's later writes.
    shell(
        cluster.node("n1"),
        &format!("cp -a {repository:?} {LOCAL_DIR}/copy; mount --bind {LOCAL_DIR}/copy {repository:?}"),
    )?;
    cluster
        .pgctl_ok(&["config", "set", "backup_full_every=2"])
        .await?;
    wait_for_problems(&cluster, &["repository-unusable"]).await?;
    shell(cluster.node("n1"), &format!("umount -l {repository:?}"))?;
    wait_for_problems(&cluster, &[]).await?;

    // The primary loses its mount while it archives.
    shell(cluster.node("n2"), &hide)?;
    cluster
        .node("n2")
        .sql("CREATE TABLE t (); SELECT pg_switch_wal()")
        .await?;
    wait_for_problems(&cluster, &["repository-unusable", "archiving-late"]).await?;
    shell(cluster.node("n2"), &reveal)?;
    wait_for_problems(&cluster, &[]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_refuses_the_state_of_a_former_member() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let builder = Cluster::builder(&lab, "former").data_nodes(1).witnesses(1);
    let mut cluster = builder.timing("wan").build()?;
    boot(&mut cluster).await?;
    let command = format!("init --cluster-name f{}", lab.run_id());
    let init = set_up(&mut cluster, "n1", &command)?;
    start_first(&mut cluster).await?;
    join(&mut cluster, "w1", &init).await?;
    let state_dir = cluster.node("w1").config.node.state_dir.clone();
    wait_until("the witness is a member", RECOVERY_TIMEOUT, || async {
        shell(
            cluster.node("w1"),
            &format!("test -e {state_dir:?}/identity.json"),
        )
    })
    .await?;
    wait_until("the witness is removed", RECOVERY_TIMEOUT, || {
        cluster.pgctl_ok(&["member", "remove", "w1", "--yes"])
    })
    .await?;
    cluster.node("w1").signal_agent(Signal::SIGKILL)?;

    // A node that was down during its removal has no marker.
    let command = init["join"]
        .as_str()
        .unwrap_or_default()
        .trim_start_matches("pgctl ");
    for marker in ["touch", "rm"] {
        shell(cluster.node("w1"), &format!("{marker} {state_dir:?}/removed"))?;
        let error = set_up(&mut cluster, "w1", command).expect_err("the state is obsolete");
        ensure!(format!("{error:#}").contains("state directory"), "{error:#}");
    }
    shell(cluster.node("w1"), &format!("mv {state_dir:?} {state_dir:?}.old"))?;
    set_up(&mut cluster, "w1", command).map(drop)
}

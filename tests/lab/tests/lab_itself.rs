//! Tests the lab itself with plain PostgreSQL servers and no agent: power cuts, network faults and client histories.
//! All cluster tests depend on these mechanisms.
//!
//! A `Writer` is a group of clients that insert rows into `lab_writes`. Stopping it returns its history, which `verify`
//! compares with the table. In Linux's process states, `T` means stopped and `S` sleeping.

mod plain;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use lab::{DEADLINE, Lab, Program, Target, Writer, WriterOptions, sql, verify, wait_until};
use nix::sys::signal::Signal;
use plain::PlainServer;

/// Returns whether `path` exists, or true if that cannot be determined.
fn exists(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

#[tokio::test]
async fn power_cut_kills_processes_and_keeps_acknowledged_rows() -> Result<()> {
    let lab = Lab::new()?;
    let mut node = PlainServer::new(&lab, "n1").await?;
    Writer::prepare(node.address).await?;
    let writer = Writer::start(Target::Hosts(vec![node.address]), WriterOptions::default());
    writer.wait_for_acks(50, DEADLINE).await?;

    let processes = node.host.processes();
    assert!(
        processes.len() > 5,
        "expected init, the postmaster and its children: {processes:?}"
    );
    let postmaster = node
        .host
        .postmaster_pid(&node.data_dir())
        .context("a postmaster")?;
    assert_eq!(node.server.as_ref().and_then(Program::pid), Some(postmaster));

    let power_cut_at = node.host.power_off()?;
    for process in processes {
        assert!(
            !exists(Path::new(&format!("/proc/{}", process.pid))),
            "{process:?} survived"
        );
    }
    assert!(!node.host.is_on() && node.host.processes().is_empty());
    assert!(
        exists(&node.data_dir().join("postmaster.pid")),
        "a power cut leaves the stale file behind"
    );

    node.start().await?;
    let first_ack = writer.wait_for_ack_after(power_cut_at, DEADLINE).await?;
    assert_eq!(first_ack.server, node.address);
    let history = writer.stop().await;
    // The longest time without an acknowledgment must end with `first_ack`, and must have begun before it was sent.
    let gap = history.longest_gap(power_cut_at);
    assert!(
        gap.to == first_ack.acked && gap.length() > first_ack.acked.since(first_ack.sent),
        "{gap:?} should end with {first_ack:?}"
    );
    let verdict = verify(node.address, &history).await?;
    assert!(verdict.is_clean(), "{verdict:?}");
    assert!(verdict.present >= history.acked());
    assert!(history.two_writers().is_none());
    Ok(())
}

#[tokio::test]
async fn a_row_that_vanishes_is_reported_as_lost() -> Result<()> {
    let lab = Lab::new()?;
    let node = PlainServer::new(&lab, "n1").await?;
    Writer::prepare(node.address).await?;
    let writer = Writer::start(
        Target::One(node.address),
        WriterOptions {
            clients: 1,
            ..Default::default()
        },
    );
    writer.wait_for_acks(10, DEADLINE).await?;
    let history = writer.stop().await;
    // Rows are (client, sequence number). Remove one, duplicate one, and add one from a client that does not exist.
    sql::query(node.address, "DELETE FROM lab_writes WHERE seq = 7").await?;
    sql::query(node.address, "INSERT INTO lab_writes VALUES (1, 8), (77, 1)").await?;
    let verdict = verify(node.address, &history).await?;
    assert_eq!(
        (verdict.lost, verdict.duplicates, verdict.never_sent),
        (vec![(1, 7)], vec![(1, 8)], vec![(77, 1)])
    );
    Ok(())
}

#[tokio::test]
async fn a_frozen_host_is_silent_until_thawed() -> Result<()> {
    let lab = Lab::new()?;
    let node = PlainServer::new(&lab, "n1").await?;
    Writer::prepare(node.address).await?;
    let writer = Writer::start(Target::Hosts(vec![node.address]), WriterOptions::default());
    writer.wait_for_acks(10, DEADLINE).await?;
    node.host.freeze()?;
    wait_until("every process is stopped", DEADLINE, || async {
        let processes = node.host.processes();
        let running: Vec<_> = processes
            .iter()
            .filter(|p| p.state != 'T' && p.inner_pid != 1)
            .collect();
        // Init's helper is stopped too. Only init keeps running, so that a power cut can kill it.
        if running.is_empty() {
            Ok(())
        } else {
            bail!("{running:?}")
        }
    })
    .await?;
    assert!(sql::value(node.address, "SELECT 1").await.is_err());
    node.host.thaw()?;
    let thawed = lab::Mono::now();
    writer.wait_for_ack_after(thawed, DEADLINE).await?;
    writer.stop().await;
    Ok(())
}

#[tokio::test]
async fn success_with_warning_is_not_an_acknowledgment() -> Result<()> {
    let lab = Lab::new()?;
    let node = PlainServer::new(&lab, "n1").await?;
    Writer::prepare(node.address).await?;
    // With no standby to confirm it, every commit waits until it is canceled, which then looks like success.
    sql::query(
        node.address,
        "ALTER SYSTEM SET synchronous_standby_names = 'nobody'",
    )
    .await?;
    sql::query(node.address, "SELECT pg_reload_conf()").await?;
    wait_until("the setting is in effect", DEADLINE, || async {
        match sql::value(node.address, "SHOW synchronous_standby_names")
            .await?
            .as_str()
        {
            "nobody" => Ok(()),
            other => bail!("{other}"),
        }
    })
    .await?;
    let long_timeout = WriterOptions {
        clients: 1,
        statement: DEADLINE,
        ..Default::default()
    };
    let writer = Writer::start(Target::One(node.address), long_timeout);
    wait_until("a waiting commit is canceled", DEADLINE, || async {
        let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        if sql::query(node.address, cancel).await?.is_empty() {
            bail!("no commit is waiting")
        } else {
            Ok(())
        }
    })
    .await?;
    sql::query(node.address, "ALTER SYSTEM RESET synchronous_standby_names").await?;
    sql::query(node.address, "SELECT pg_reload_conf()").await?;
    writer.wait_for_acks(1, DEADLINE).await?;
    let history = writer.stop().await;
    let warned = history.failures.keys().any(|why| why.contains("warning"));
    assert!(warned && !history.unknown.is_empty(), "{:?}", history.failures);
    Ok(())
}

#[tokio::test]
async fn signals_reach_the_program_itself() -> Result<()> {
    let lab = Lab::new()?;
    let mut host = lab.host("n1")?;
    host.power_on().await?;
    let log = lab.dir().join("sleep.log");
    let mut program = host.run(
        &lab::OsUser::current()?,
        &log,
        Path::new("/bin/sleep"),
        &["infinity"],
    )?;
    let pid = wait_until("the program is running", DEADLINE, || async {
        program.pid().context("no pid")
    })
    .await?;
    program.signal(Signal::SIGSTOP)?;
    let state = || lab::processes::ProcessInfo::read(pid).map(|process| process.state);
    wait_until("the program is stopped", DEADLINE, || async {
        (state() == Some('T'))
            .then_some(())
            .context("the program is not stopped")
    })
    .await?;
    program.signal(Signal::SIGCONT)?;
    wait_until("the program resumes", DEADLINE, || async {
        (state() == Some('S'))
            .then_some(())
            .context("the program has not resumed")
    })
    .await?;
    program.signal(Signal::SIGSTOP)?;
    // A stopped program can be killed too.
    wait_until("the program is stopped again", DEADLINE, || async {
        (state() == Some('T'))
            .then_some(())
            .context("the program is not stopped")
    })
    .await?;
    program.signal(Signal::SIGKILL)?;
    assert!(!program.wait().await?.success());
    assert!(host.is_on(), "the host outlives its programs");
    Ok(())
}

#[tokio::test]
async fn network_cuts_drop_traffic_until_healed() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let a = PlainServer::new(&lab, "a").await?;
    let b = PlainServer::new(&lab, "b").await?;
    let network = lab.network()?;
    let endpoints = || Ok::<_, anyhow::Error>((a.host.endpoint()?, b.host.endpoint()?));
    let reaches = |from: &PlainServer, to: &PlainServer| {
        let at = (to.address.ip().to_string(), to.address.port().to_string());
        let args = ["-h", &at.0, "-p", &at.1, "-t", "2"];
        from.run("pg_isready", &args).is_ok()
    };
    // First cut the two hosts off from each other, and then cut `a` off from everything.
    let (end_a, end_b) = endpoints()?;
    assert!(reaches(&a, &b) && reaches(&b, &a));

    network.cut(end_a.clone(), end_b.clone())?;
    assert!(!reaches(&a, &b) && !reaches(&b, &a));
    assert_eq!(
        sql::value(a.address, "SELECT 1").await?,
        "1",
        "clients still reach both"
    );
    assert_eq!(sql::value(b.address, "SELECT 1").await?, "1");
    network.heal()?;
    assert!(reaches(&a, &b) && reaches(&b, &a));

    network.cut(end_a.clone(), lab::NetworkEndpoint::Any)?;
    assert!(!reaches(&a, &b));
    assert!(
        sql::value(a.address, "SELECT 1").await.is_err(),
        "clients are cut off too"
    );
    assert_eq!(sql::value(b.address, "SELECT 1").await?, "1");
    network.heal()?;

    // A one-way cut drops the clients' packets to `a`. TCP fails in both directions, but UDP from `a` still arrives.
    let listener = std::net::UdpSocket::bind(("0.0.0.0", 0))?;
    listener.set_nonblocking(true)?;
    network.cut_one_way(lab::NetworkEndpoint::Clients, end_a.clone())?;
    let client_address = lab.client_address();
    let to = format!(
        "echo -n heard > /dev/udp/{client_address}/{}",
        listener.local_addr()?.port()
    );
    a.host
        .output(&lab::OsUser::current()?, Path::new("/bin/bash"), &["-c", &to])?;
    let mut buffer = [0; 16];
    let received = wait_until("a datagram from host a arrives", DEADLINE, || {
        let received = listener.recv(&mut buffer).context("nothing yet");
        async move { received }
    })
    .await?;
    assert_eq!(received, "heard".len());
    assert!(
        sql::value(a.address, "SELECT 1").await.is_err(),
        "host a must not receive the clients' packets"
    );
    network.heal()?;
    assert_eq!(sql::value(a.address, "SELECT 1").await?, "1");
    Ok(())
}

#[tokio::test]
async fn packet_loss_and_rate_limit_apply_until_healed() -> Result<()> {
    // Few enough datagrams to fit into the socket's receive buffer.
    const SENT: usize = 200;
    let lab = Lab::with_hosts()?;
    let a = PlainServer::new(&lab, "a").await?;
    let network = lab.network()?;
    let listener = std::net::UdpSocket::bind(("0.0.0.0", 0))?;
    listener.set_nonblocking(true)?;
    let to = format!(
        "/dev/udp/{}/{}",
        lab.client_address(),
        listener.local_addr()?.port()
    );
    // Sends `SENT` datagrams from the host, and returns how many arrived.
    let received = |label: &str| -> Result<usize> {
        let script = format!("for i in $(seq {SENT}); do echo -n x > {to}; done");
        let bash = Path::new("/bin/bash");
        a.host.output(&lab::OsUser::current()?, bash, &["-c", &script])?;
        let mut buffer = [0; 16];
        let mut count = 0;
        while listener.recv(&mut buffer).is_ok() {
            count += 1;
        }
        eprintln!("{label}: {count} of {SENT}");
        Ok(count)
    };
    network.drop_randomly(a.host.endpoint()?, lab::NetworkEndpoint::Any, 50)?;
    let with_loss = received("50 % loss")?;
    assert!((SENT / 4..SENT * 3 / 4).contains(&with_loss), "{with_loss}");
    network.heal()?;
    assert!(received("healed")? > SENT * 3 / 4);

    // A query of 1 MiB must time out under a rate limit. Only the traffic to a single host can be shaped.
    let large_query = format!("SELECT length('{}')", "x".repeat(1 << 20));
    let query = || tokio::time::timeout(Duration::from_secs(2), sql::value(a.address, &large_query));
    network.shape(&a.host.endpoint()?, lab::Shape::Rate { kbit: 50 })?;
    assert!(query().await.is_err(), "a megabyte takes minutes at this rate");
    network.heal()?;
    assert_eq!(sql::value(a.address, &large_query).await?, "1048576");
    assert!(
        network
            .shape(&lab::NetworkEndpoint::Any, lab::Shape::Delay { ms: 1 })
            .is_err()
    );
    Ok(())
}

#[tokio::test]
async fn host_keeps_its_addresses_across_power_cycles() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut node = PlainServer::new(&lab, "n1").await?;
    let mac_address = |node: &PlainServer| -> Result<String> {
        let user = lab::OsUser::current()?;
        let output = node
            .host
            .output(&user, Path::new("ip"), &["-o", "link", "show", "eth0"])?;
        let address = output.split("link/ether ").nth(1).context("an address")?;
        Ok(address.split(' ').next().unwrap_or_default().to_owned())
    };
    let before = mac_address(&node)?;
    node.host.power_off()?;
    assert!(sql::value(node.address, "SELECT 1").await.is_err());
    node.start().await?;
    assert_eq!(sql::value(node.address, "SELECT 1").await?, "1");
    // A new MAC address would leave the host unreachable for 30 s because of stale ARP entries.
    assert_eq!(mac_address(&node)?, before);
    Ok(())
}

#[tokio::test]
async fn dropping_the_lab_removes_everything() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let dir = lab.dir().to_owned();
    let node = PlainServer::new(&lab, "n1").await?;
    let processes = node.host.processes();
    let interface = lab.network()?.uplink().to_owned();
    assert!(exists(&PathBuf::from("/sys/class/net").join(&interface)));
    drop(node);
    drop(lab);
    assert!(!exists(&dir));
    for process in processes {
        assert!(
            !exists(Path::new(&format!("/proc/{}", process.pid))),
            "{process:?}"
        );
    }
    assert!(!exists(&PathBuf::from("/sys/class/net").join(&interface)));
    Ok(())
}

//! Tests how a real server reacts to the exit codes of `pgctl-wal`, the helper that serves as `archive_command`
//! (`push`) and `restore_command` (`get` or `get-or-stream`). The helper forwards each request to the agent, which
//! these tests replace with a fake.
//!
//! If a segment is reported as absent, recovery ends and the server becomes writable. After any other failure, recovery
//! must stop. An archive error must never stop a streaming standby. The archiver must survive a failed push and count
//! it.

use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, Host, Lab, OsUser, binaries, sql, wait_until};
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The fake agent's behavior.
#[derive(Default)]
struct FakeAgentScript {
    /// The segments and history files that it serves.
    files: BTreeMap<String, Vec<u8>>,
    /// The file names for which it returns an error.
    failing: Vec<String>,
    /// Whether a push succeeds.
    accepts_pushes: bool,
}

/// Starts a fake agent that replies to `pgctl-wal` according to `script`.
fn start_fake_agent(socket: &Path, script: Arc<Mutex<FakeAgentScript>>) -> Result<()> {
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o666))?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut request = String::new();
            if BufReader::new(&stream).read_line(&mut request).is_err() {
                continue;
            }
            let script = script.lock().expect("not poisoned");
            let fields: Vec<&str> = request.split_whitespace().collect();
            let reply = match fields.as_slice() {
                ["push", path] => {
                    let name = path.rsplit('/').next().unwrap_or_default();
                    if script.accepts_pushes && !script.failing.iter().any(|it| it == name) {
                        b"ok\n".to_vec()
                    } else {
                        b"repository main: no answer\n".to_vec()
                    }
                }
                [_, name] if script.failing.iter().any(|it| it == name) => {
                    b"repository main: no answer\n".to_vec()
                }
                [_, name] => match script.files.get(*name) {
                    Some(content) => [format!("content {}\n", content.len()).as_bytes(), content].concat(),
                    None => b"absent\n".to_vec(),
                },
                _ => b"what?\n".to_vec(),
            };
            // The client may have disconnected.
            let _ = (&stream).write_all(&reply);
        }
    });
    Ok(())
}

/// A server that no agent manages.
struct UnmanagedServer {
    host: Host,
    user: OsUser,
    bin_dir: PathBuf,
    data: PathBuf,
    address: SocketAddr,
}

impl UnmanagedServer {
    fn run(&self, program: &str, args: &[&str]) -> Result<String> {
        self.host.output(&self.user, &self.bin_dir.join(program), args)
    }

    fn configure(&self, settings: &[(&str, &str)]) -> Result<()> {
        let mut text = fs::read_to_string(self.data.join("postgresql.conf"))?;
        for (name, value) in settings {
            text.push_str(&format!("{name} = '{}'\n", value.replace('\'', "''")));
        }
        fs::write(self.data.join("postgresql.conf"), text)?;
        Ok(())
    }

    fn log(&self) -> String {
        fs::read_to_string(self.data.with_extension("log")).unwrap_or_default()
    }

    fn start(&self) -> Result<()> {
        let (data, log) = (
            self.data.display().to_string(),
            self.data.with_extension("log").display().to_string(),
        );
        self.run("pg_ctl", &["-D", &data, "-l", &log, "-W", "start"])
            .map(drop)
    }

    fn stop(&self, mode: &str) {
        // In some test cases the server has already stopped.
        let _ = self.run(
            "pg_ctl",
            &["-D", &self.data.display().to_string(), "-m", mode, "stop"],
        );
    }

    /// Removes the data directory. Retries, because a command that the server started may still be writing there.
    fn remove_data(&self) -> Result<()> {
        let started = Instant::now();
        loop {
            match fs::remove_dir_all(&self.data) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
                Err(error)
                    if error.kind() == ErrorKind::DirectoryNotEmpty && started.elapsed() < DEADLINE =>
                {
                    std::thread::sleep(Duration::from_millis(20));
                }
                removed => return Ok(removed?),
            }
        }
    }

    fn is_running(&self) -> bool {
        self.host.postmaster_pid(&self.data).is_some()
    }

    async fn value(&self, query: &str) -> Result<String> {
        sql::value(self.address, query).await
    }
}

/// A stopped server with a base backup, and a fake agent that serves its archived WAL.
struct RecoveryFixture {
    server: UnmanagedServer,
    /// The base backup of the data directory.
    copy: PathBuf,
    socket: PathBuf,
    /// The path of `pgctl-wal`.
    helper: PathBuf,
    script: Arc<Mutex<FakeAgentScript>>,
    /// The archived segments, oldest first. The last one contains the last rows.
    segments: Vec<String>,
}

const ROWS: &str = "SELECT count(*) FROM rows";

impl RecoveryFixture {
    /// Takes a base backup, then archives three segments with 1,000 rows each.
    async fn new(lab: &Lab, bin_dir: PathBuf, name: &str) -> Result<RecoveryFixture> {
        let mut host = lab.host(name)?;
        host.power_on().await?;
        let user = lab.servers_run_as().clone();
        let home = host.dir().join("home");
        user.make_dir(&home)?;
        let server = UnmanagedServer {
            address: SocketAddr::new(host.ip().into(), lab.port_for(5432)?),
            data: home.join("data"),
            host,
            user,
            bin_dir,
        };
        // Create and start a server that archives its WAL into a plain directory.
        let (data, archived) = (server.data.display().to_string(), home.join("archived"));
        server.run(
            "initdb",
            &[
                "-D",
                &data,
                "-U",
                "postgres",
                "-A",
                "trust",
                "-N",
                "--no-instructions",
            ],
        )?;
        fs::write(
            server.data.join("pg_hba.conf"),
            "local all all trust\nlocal replication all trust\nhost all all all trust\n",
        )?;
        server.user.make_dir(&archived)?;
        server.configure(&[
            ("listen_addresses", &server.address.ip().to_string()),
            ("port", &server.address.port().to_string()),
            ("unix_socket_directories", &home.display().to_string()),
            ("archive_mode", "on"),
            ("archive_command", &format!("cp %p {}/%f", archived.display())),
            ("fsync", "off"),
        ])?;
        server.start()?;
        let (address, copy) = (server.address, home.join("copy"));
        wait_until("the server answers", DEADLINE, || async {
            sql::value(address, "SELECT 1").await
        })
        .await?;
        // Take a base backup without WAL, so that recovery must fetch all of it through the helper.
        let (socket_dir, port) = (home.display().to_string(), address.port().to_string());
        let copy_text = copy.display().to_string();
        server.run(
            "pg_basebackup",
            &[
                "-U",
                "postgres",
                "-h",
                &socket_dir,
                "-p",
                &port,
                "-D",
                &copy_text,
                "-X",
                "none",
                "--no-manifest",
                "-c",
                "fast",
            ],
        )?;
        // Fill three segments, and wait until they are archived.
        sql::query(address, "CREATE TABLE rows AS SELECT 1 AS n LIMIT 0").await?;
        for _ in 0..3 {
            sql::query(
                address,
                "INSERT INTO rows SELECT g FROM generate_series(1, 1000) g",
            )
            .await?;
            sql::query(address, "SELECT pg_switch_wal()").await?;
        }
        wait_until("all segments are archived", DEADLINE, || async {
            let waiting = sql::value(
                address,
                "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'",
            )
            .await?;
            ensure!(waiting == "0", "{waiting} files await archiving");
            Ok(())
        })
        .await?;
        server.stop("fast");
        server.remove_data()?;
        // Hand the archived files to the fake agent. A segment's name has 24 characters, unlike other archived files.
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(&archived)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            files.insert(name, fs::read(entry.path())?);
        }
        let segments: Vec<String> = files.keys().filter(|name| name.len() == 24).cloned().collect();
        ensure!(segments.len() >= 3, "{segments:?}");
        let script = Arc::new(Mutex::new(FakeAgentScript {
            files,
            accepts_pushes: true,
            ..FakeAgentScript::default()
        }));
        let socket = home.join("s");
        start_fake_agent(&socket, Arc::clone(&script))?;
        Ok(RecoveryFixture {
            server,
            copy,
            socket,
            helper: binaries::pgctl_binary("pgctl-wal")?,
            script,
            segments,
        })
    }

    /// Restores the backup and starts recovery. `signal` is the name of the signal file to create, and `verb` the
    /// `pgctl-wal` subcommand for `restore_command`.
    fn recover(&self, signal: &str, verb: &str, extra_settings: &[(&str, &str)]) -> Result<()> {
        self.server.stop("immediate");
        self.server.remove_data()?;
        let _ = fs::remove_file(self.server.data.with_extension("log"));
        let (from, to) = (
            self.copy.display().to_string(),
            self.server.data.display().to_string(),
        );
        self.server
            .host
            .output(&self.server.user, Path::new("cp"), &["-a", &from, &to])?;
        let restore = format!("{} {} {verb} %f %p", self.helper.display(), self.socket.display());
        self.server
            .configure(&[("archive_mode", "off"), ("restore_command", &restore)])?;
        self.server.configure(extra_settings)?;
        fs::write(self.server.data.join(signal), "")?;
        self.server.start()
    }

    async fn expect_recovery_with_rows(&self, rows: &str) -> Result<()> {
        let reached = wait_until("recovery has ended", DEADLINE, || async {
            ensure!(
                self.server.value("SELECT pg_is_in_recovery()").await? == "f",
                "in recovery"
            );
            Ok(())
        })
        .await;
        reached.with_context(|| self.server.log())?;
        let found = self.server.value(ROWS).await?;
        ensure!(found == rows, "{found} rows: {}", self.server.log());
        Ok(())
    }

    async fn expect_fatal_stop(&self) -> Result<()> {
        let stopped = wait_until("the server has stopped", DEADLINE, || async {
            ensure!(!self.server.is_running(), "the server is still running");
            ensure!(
                self.server.log().contains("FATAL"),
                "the server has not logged a fatal error"
            );
            Ok(())
        })
        .await;
        stopped.with_context(|| self.server.log())?;
        ensure!(
            self.server.data.join("recovery.signal").exists(),
            "recovery finished instead of failing: {}",
            self.server.log()
        );
        Ok(())
    }

    /// Changes the fake agent's behavior.
    fn script(&self, change: impl FnOnce(&mut FakeAgentScript)) {
        change(&mut self.script.lock().expect("not poisoned"));
    }
}

/// Runs all cases against one PostgreSQL version. Recovery yields 3,000 rows with all segments, and 2,000 without the
/// last one.
async fn check_exit_codes(lab: &Lab, bin_dir: PathBuf, name: &str) -> Result<()> {
    let fixture = RecoveryFixture::new(lab, bin_dir, name).await?;
    let last_segment = fixture.segments[fixture.segments.len() - 1].clone();
    let middle_segment = fixture.segments[fixture.segments.len() - 2].clone();

    // All segments are served, then "absent" ends recovery.
    fixture.recover("recovery.signal", "get", &[])?;
    fixture.expect_recovery_with_rows("3000").await?;

    // An error for an existing segment stops the server. Recovery continues once the error is gone.
    fixture.script(|script| script.failing = vec![middle_segment.clone()]);
    fixture.recover("recovery.signal", "get", &[])?;
    fixture.expect_fatal_stop().await?;
    fixture.script(|script| script.failing.clear());
    fixture.server.start()?;
    fixture.expect_recovery_with_rows("3000").await?;

    // `get-or-stream` exits with 1 on an error, as other tools do during an outage. The server is then promoted and
    // loses rows. This is why `get` exits with 200.
    fixture.script(|script| script.failing = vec![last_segment.clone()]);
    fixture.recover("recovery.signal", "get-or-stream", &[])?;
    fixture.expect_recovery_with_rows("2000").await?;

    // An unreachable agent counts as an error.
    let without_agent = format!(
        "{} {} get %f %p",
        fixture.helper.display(),
        fixture.socket.with_extension("gone").display()
    );
    fixture.recover("recovery.signal", "get", &[("restore_command", &without_agent)])?;
    fixture.expect_fatal_stop().await?;

    // An invalid command line counts as an error.
    let invalid_command = format!("{} {} get %f", fixture.helper.display(), fixture.socket.display());
    fixture.recover("recovery.signal", "get", &[("restore_command", &invalid_command)])?;
    fixture.expect_fatal_stop().await?;

    // A recovery target that is not reached is fatal regardless of the exit code.
    fixture.script(|script| script.failing = vec![last_segment.clone()]);
    fixture.recover(
        "recovery.signal",
        "get-or-stream",
        &[("recovery_target_time", "2100-01-01 00:00:00+00")],
    )?;
    fixture.expect_fatal_stop().await?;

    // A standby keeps running during errors, and fetches the segment afterward.
    fixture.recover(
        "standby.signal",
        "get-or-stream",
        &[("wal_retrieve_retry_interval", "100ms")],
    )?;
    let wait_for_standby_rows = |rows: &'static str| {
        let fixture = &fixture;
        async move {
            let seen = lab::wait_for_rows("the standby has the rows", DEADLINE, || async {
                let found = fixture.server.value(ROWS).await?;
                ensure!(found == rows, "{found}");
                Ok(())
            })
            .await;
            seen.with_context(|| fixture.server.log())
        }
    };
    wait_for_standby_rows("2000").await?;
    ensure!(
        fixture.server.value("SELECT pg_is_in_recovery()").await? == "t",
        "the standby was promoted"
    );
    fixture.script(|script| script.failing.clear());
    wait_for_standby_rows("3000").await?;
    ensure!(
        fixture.server.value("SELECT pg_is_in_recovery()").await? == "t",
        "the standby was promoted"
    );

    // Exit code 200 stops a standby, which is why `get-or-stream` never returns it.
    fixture.script(|script| script.failing = vec![last_segment.clone()]);
    fixture.recover(
        "standby.signal",
        "get",
        &[("wal_retrieve_retry_interval", "100ms")],
    )?;
    let down = wait_until("the standby is down", DEADLINE, || async {
        ensure!(!fixture.server.is_running(), "the standby is still running");
        Ok(())
    })
    .await;
    down.with_context(|| fixture.server.log())?;

    check_push_exit_codes(&fixture).await?;
    fixture.server.stop("fast");
    Ok(())
}

/// Tests the exit codes of `pgctl-wal push`.
async fn check_push_exit_codes(fixture: &RecoveryFixture) -> Result<()> {
    fixture.script(|script| {
        script.failing.clear();
        script.accepts_pushes = false;
    });
    let push = format!(
        "{} {} push %p",
        fixture.helper.display(),
        fixture.socket.display()
    );
    fixture.recover(
        "recovery.signal",
        "get",
        &[("archive_mode", "on"), ("archive_command", &push)],
    )?;
    fixture.expect_recovery_with_rows("3000").await?;
    let server = &fixture.server;
    server.value("SELECT pg_switch_wal()").await?;
    wait_until("the failed push is counted", DEADLINE, || async {
        let failed: u64 = server
            .value("SELECT failed_count FROM pg_stat_archiver")
            .await?
            .parse()?;
        ensure!(failed >= 1, "not counted");
        Ok(())
    })
    .await?;
    // The same archiver process must carry on once pushes succeed.
    let archiver = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'archiver'";
    let archiver_pid = server.value(archiver).await?;
    fixture.script(|script| script.accepts_pushes = true);
    wait_until(
        "all segments are archived once pushes succeed",
        DEADLINE,
        || async {
            let waiting = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
            let waiting = server.value(waiting).await?;
            ensure!(waiting == "0", "{waiting} files await archiving");
            Ok(())
        },
    )
    .await
    .with_context(|| server.log())?;
    ensure!(
        server.value(archiver).await? == archiver_pid,
        "the archiver exited after a failed push"
    );
    // A missing helper exits with 127, which `pg_stat_archiver` does not count. This is why pgctl monitors the waiting
    // files instead.
    let count_before = server.value("SELECT failed_count FROM pg_stat_archiver").await?;
    let missing = format!(
        "{}.gone {} push %p",
        fixture.helper.display(),
        fixture.socket.display()
    );
    sql::query(
        server.address,
        &format!("ALTER SYSTEM SET archive_command = '{missing}'"),
    )
    .await?;
    server.value("SELECT pg_reload_conf()").await?;
    server.value("SELECT pg_switch_wal()").await?;
    wait_until("the archiver has logged exit code 127", DEADLINE, || async {
        ensure!(server.log().contains("127"), "exit code 127 is not in the log");
        Ok(())
    })
    .await
    .with_context(|| server.log())?;
    let count_after = server.value("SELECT failed_count FROM pg_stat_archiver").await?;
    ensure!(
        count_after == count_before,
        "failed_count changed from {count_before} to {count_after}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_reacts_to_each_exit_code_as_intended() -> Result<()> {
    let lab = Lab::new()?;
    for (index, bin_dir) in binaries::postgres_bin_dirs()?.into_iter().enumerate() {
        check_exit_codes(&lab, bin_dir.clone(), &format!("plain{index}"))
            .await
            .with_context(|| bin_dir.display().to_string())?;
    }
    Ok(())
}

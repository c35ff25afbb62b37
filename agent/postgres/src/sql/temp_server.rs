//! A temporary, empty server of the same version, for testing statements.
//!
//! It listens only on a socket in its own directory. Dropping it stops the server and removes the directory.

use crate::Instance;
use crate::configuration::hba::SUPERUSER;
use crate::sql::schema_server::login_sql_error;
use crate::sql::session::Session;
use agent_ports::{ScratchServer, SqlError, SqlRole, SqlSession};
use futures::future::BoxFuture;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The port is only part of the socket's name.
const PORT: u16 = 5432;

/// A running temporary server and its directory.
pub(crate) struct TempServer {
    /// Declared before the directory, so that the server stops before the directory is removed.
    process: Postmaster,
    _dir: ServerDir,
    socket_dir: PathBuf,
    rollout_role: Option<String>,
}

struct Postmaster(Child);

impl Drop for Postmaster {
    fn drop(&mut self) {
        // An immediate shutdown also terminates the children, and skips the checkpoint.
        let pid = i32::try_from(self.0.id()).map(nix::unistd::Pid::from_raw);
        let signaled = pid.map(|pid| nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGQUIT));
        if !matches!(signaled, Ok(Ok(()))) {
            let _ = self.0.kill();
        }
        let _ = self.0.wait();
    }
}

struct ServerDir(PathBuf);

impl Drop for ServerDir {
    fn drop(&mut self) {
        if let Err(error) = os_account::managed::remove_dir_all(&self.0) {
            tracing::warn!(folder = %self.0.display(), %error, "could not remove the scratch server's directory");
        }
    }
}

/// Initializes and starts a temporary server.
pub(crate) async fn start(instance: &Instance) -> Result<TempServer, String> {
    let dir = tokio::task::spawn_blocking({
        let instance = instance.clone();
        move || create_server_dir(&instance)
    });
    let dir = dir.await.map_err(|error| error.to_string())??;
    let data = dir.0.join("data");
    let initdb = instance.binaries().program("initdb");
    let mut command = instance.account().command(&initdb, |_| {});
    command
        .args([
            "--username",
            SUPERUSER,
            "--auth=peer",
            "--no-sync",
            "--encoding=UTF8",
            "--locale=C",
        ])
        .arg(format!("--pgdata={}", data.display()))
        .current_dir(&dir.0)
        .stdin(Stdio::null());
    let output = tokio::process::Command::from(command)
        .kill_on_drop(true)
        .output()
        .await
        .map_err(|error| format!("could not start {}: {error}", initdb.display()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!(
            "initdb failed for the scratch server ({}): {}",
            output.status,
            stderr.trim()
        ));
    }
    write_hba_files(instance, &data)?;
    let postgres = instance.binaries().program("postgres");
    let mut command = instance.account().command(&postgres, |_| {});
    command
        .arg("-D")
        .arg(&data)
        .args([
            "-F",
            "-c",
            "listen_addresses=",
            "-c",
            "autovacuum=off",
            "-c",
            "shared_buffers=16MB",
        ])
        .args([
            "-c",
            "max_connections=10",
            "-c",
            "wal_level=logical",
            "-c",
            "log_min_messages=fatal",
        ])
        .args(["-c", &format!("port={PORT}")])
        .args(["-c", &format!("unix_socket_directories={}", dir.0.display())])
        .current_dir(&dir.0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    set_parent_death_signal(&mut command);
    let process = command
        .spawn()
        .map_err(|error| format!("could not start {}: {error}", postgres.display()))?;
    let scratch = TempServer {
        process: Postmaster(process),
        socket_dir: dir.0.clone(),
        rollout_role: instance.config().rollout_role.clone(),
        _dir: dir,
    };
    scratch.wait_until_ready().await?;
    Ok(scratch)
}

/// Makes the kernel stop the server when the agent exits, because nothing else would.
///
/// The kernel treats the spawning thread as the parent. So this must run on a runtime worker, which lives as long as
/// the agent, and not on a blocking thread.
#[allow(unsafe_code, reason = "the signal is asked for between fork and exec")]
fn set_parent_death_signal(command: &mut std::process::Command) {
    // SAFETY: between fork and exec this makes one system call and allocates nothing.
    unsafe {
        // This must follow the change of user, which would reset the signal.
        command.pre_exec(|| {
            nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGQUIT).map_err(std::io::Error::from)
        });
    }
}

/// Creates a directory owned by the server's user, with a path short enough for a socket. Removes any leftover of an
/// agent that died.
fn create_server_dir(instance: &Instance) -> Result<ServerDir, String> {
    let name = format!("pgctl-scratch-{}", instance.config().port);
    let path = std::env::temp_dir().join(name);
    if path.symlink_metadata().is_ok() {
        os_account::managed::remove_dir_all(&path).map_err(|error| {
            format!(
                "could not remove existing directory \"{}\": {error}",
                path.display()
            )
        })?;
    }
    os_account::managed::create_dir(&path, 0o700)
        .map_err(|error| format!("could not create directory \"{}\": {error}", path.display()))?;
    Ok(ServerDir(path))
}

/// Writes a `pg_hba.conf` and a `pg_ident.conf` that accept only the agent, root and the server's own user.
fn write_hba_files(instance: &Instance, data: &Path) -> Result<(), String> {
    let name = &instance.account().name;
    for (file, text) in [
        ("pg_hba.conf", "local all all peer map=pgctl\n".to_owned()),
        (
            "pg_ident.conf",
            crate::configuration::hba::ident_entries(
                name,
                SUPERUSER,
                instance.config().rollout_role.as_deref(),
                &[],
            ),
        ),
    ] {
        let path = data.join(file);
        os_account::write(&path, text)
            .map_err(|error| format!("could not write {}: {error}", path.display()))?;
    }
    Ok(())
}

impl TempServer {
    async fn wait_until_ready(&self) -> Result<(), String> {
        let begun = Instant::now();
        loop {
            match self.connect(SqlRole::Agent, &[]).await {
                Ok(_) => return Ok(()),
                Err(error) if begun.elapsed() > STARTUP_TIMEOUT => {
                    return Err(format!("could not start the scratch server: {error}"));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn connect(&self, role: SqlRole, settings: &[&str]) -> Result<Session, SqlError> {
        let user = match (role, &self.rollout_role) {
            (SqlRole::Rollout, Some(user)) => user.as_str(),
            _ => SUPERUSER,
        };
        let mut target = pg_client::Target::socket(&self.socket_dir, PORT, user)
            .with("dbname", "postgres")
            .with_settings(settings);
        if role == SqlRole::Rollout {
            target = target.with_user_search_path();
        }
        let to = format!("the scratch server {}", self.process.0.id());
        Session::open(&target, to, CONNECT_TIMEOUT)
            .await
            .map_err(|error| login_sql_error(&error))
    }
}

impl ScratchServer for TempServer {
    fn open<'a>(
        &'a self,
        role: SqlRole,
        settings: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Box<dyn SqlSession>, SqlError>> {
        Box::pin(async move {
            let session = self.connect(role, settings).await?;
            Ok(Box::new(session) as Box<dyn SqlSession>)
        })
    }
}

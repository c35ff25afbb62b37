//! Starts a *scratch server*: a temporary, empty PostgreSQL server of the same version as the real one. The statements
//! of a schema change can be tried on it without touching real data.
//!
//! It listens only on a socket in its own directory. Dropping it stops the server and removes the directory.

use crate::Instance;
use crate::configuration::hba::SUPERUSER;
use crate::sql::schema_server::login_sql_error;
use crate::sql::session::Session;
use agent_ports::{ScratchServer, SqlError, SqlRole, SqlSession};
use futures::future::BoxFuture;
use pg_client::settings::{OF_USER, OLDEST_MAJOR};
use pg_temp_server::{PORT, StopPolicy, TempServer};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An error from starting the scratch server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScratchError {
    #[error("could not {action} \"{path}\": {source}")]
    Directory {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("could not {action} {path}: {source}")]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("initdb failed for the scratch server ({status}): {stderr}")]
    Initdb { status: ExitStatus, stderr: String },
    #[error("could not start the scratch server: {0}")]
    NotReady(SqlError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl ScratchError {
    fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ScratchError {
        let path = path.to_owned();
        move |source| ScratchError::File { action, path, source }
    }
}

/// A running scratch server.
pub(crate) struct EmptyServer {
    server: TempServer,
    socket_dir: PathBuf,
    /// The role that executes schema changes (rollouts), if one is configured.
    rollout_role: Option<String>,
}

/// Initializes and starts a temporary server.
pub(crate) async fn start(instance: &Instance) -> Result<EmptyServer, ScratchError> {
    // The path must be short enough for a socket.
    let dir = std::env::temp_dir().join(format!("pgctl-scratch-{}", instance.config().port));
    let server = tokio::task::spawn_blocking({
        let dir = dir.clone();
        move || create_server_dir(&dir)
    });
    let mut server = server.await??;
    let data = server.data_dir().to_owned();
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
        .current_dir(&dir)
        .stdin(Stdio::null());
    let output = tokio::process::Command::from(command)
        .kill_on_drop(true)
        .output()
        .await
        .map_err(ScratchError::file("start", &initdb))?;
    if !output.status.success() {
        return Err(ScratchError::Initdb {
            status: output.status,
            stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        });
    }
    write_hba_files(instance, &data)?;
    let postgres = instance.binaries().program("postgres");
    let mut command = instance.account().command(&postgres, |_| {});
    command
        .args(pg_temp_server::disposable().map(|(name, value)| format!("--{name}={value}")))
        .args([
            "--max_connections=10",
            "--wal_level=logical",
            "--log_min_messages=fatal",
        ])
        .args(["-c", &format!("port={PORT}")])
        .args(["-c", &format!("unix_socket_directories={}", dir.display())])
        .current_dir(&dir);
    // Nothing else would stop the server if the agent dies.
    pg_temp_server::set_parent_death_signal(&mut command);
    server
        .spawn(command, StopPolicy::Wait)
        .map_err(ScratchError::file("start", &postgres))?;
    let scratch = EmptyServer {
        server,
        socket_dir: dir,
        rollout_role: instance.config().rollout_role.clone(),
    };
    scratch.wait_until_ready().await?;
    Ok(scratch)
}

/// Creates a directory owned by the server's user, which the result removes on drop. Removes any leftover of an agent
/// that died.
fn create_server_dir(dir: &Path) -> Result<TempServer, ScratchError> {
    let failed = |action| {
        move |source| ScratchError::Directory {
            action,
            path: dir.to_owned(),
            source,
        }
    };
    if dir.symlink_metadata().is_ok() {
        os_account::managed::remove_dir_all(dir).map_err(failed("remove existing directory"))?;
    }
    os_account::managed::create_dir(dir, 0o700).map_err(failed("create directory"))?;
    Ok(TempServer::owning_dir(dir, |dir, error| {
        tracing::warn!(folder = %dir.display(), %error, "could not remove the scratch server's directory");
    }))
}

/// Writes a `pg_hba.conf` and a `pg_ident.conf` that accept only the agent, root and the server's own user.
fn write_hba_files(instance: &Instance, data: &Path) -> Result<(), ScratchError> {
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
        os_account::write(&path, text).map_err(ScratchError::file("write", &path))?;
    }
    Ok(())
}

impl EmptyServer {
    async fn wait_until_ready(&self) -> Result<(), ScratchError> {
        let begun = Instant::now();
        loop {
            match self.connect(SqlRole::Agent, &[]).await {
                Ok(_) => return Ok(()),
                Err(error) if begun.elapsed() > STARTUP_TIMEOUT => {
                    return Err(ScratchError::NotReady(error));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn connect(&self, role: SqlRole, settings: &[&str]) -> Result<Session, SqlError> {
        let user = match (role, &self.rollout_role) {
            (SqlRole::Rollout | SqlRole::RolloutReader, Some(user)) => user.as_str(),
            _ => SUPERUSER,
        };
        let mut target = pg_client::Target::socket(&self.socket_dir, PORT, user)
            .with("dbname", "postgres")
            .with_settings(settings);
        if role != SqlRole::Agent {
            target = target.keeping(OLDEST_MAJOR, &OF_USER);
        }
        let to = format!("the scratch server {}", self.server.pid().unwrap_or_default());
        Session::open(&target, to, CONNECT_TIMEOUT)
            .await
            .map_err(|error| login_sql_error(&error))
    }
}

impl ScratchServer for EmptyServer {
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

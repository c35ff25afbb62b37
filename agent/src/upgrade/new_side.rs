//! Supervises the new cluster's agent on each node during an upgrade, and cleans up after an abort.
//!
//! The new agent is this same program with its own configuration, and exits with its parent. As usual, its server keeps
//! running and the next agent adopts it.

use super::node_file::new_name;
use super::{Replaced, Upgrades, takedown};
use agent_core::cluster::{ClusterState, Transfer, Upgrade, UpgradeAct, UpgradePhase};
use agent_fencing::kernel_lease::Redirects;
use agent_ports::SqlSession;
use agent_ports::durable;
use agent_postgres::{Session, Successor, TreeKiller, find_programs, role_for_upgrades, wal_elsewhere};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot, watch};

/// How often the new agent and the upgrade's role are checked.
const LOOK: Duration = Duration::from_secs(1);
/// How long an agent or a killed server may take to exit.
const END: Duration = Duration::from_secs(15);
/// The new agent's configuration, in its state directory.
pub(super) const FILE: &str = "node.toml";
/// The file with the ID of the upgrade that owns the directories. Only what an upgrade has created is ever removed.
pub(super) const MARK: &str = "upgrade.id";
/// Environment variables that are meant for this agent only.
const OF_THIS_AGENT: [&str; 4] = [
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "RUNTIME_DIRECTORY",
    crate::container::SUPERVISED,
];

/// A request that must also reach the new agent, whose cluster may be serving clients.
pub enum NewAgentRequest {
    Reload,
    /// Switch over and stop the server, then reply. The new agent is not started again.
    ShutDown(oneshot::Sender<()>),
}

impl Upgrades {
    /// Keeps the new cluster's agent running on this node during an upgrade, and removes the files of aborted upgrades.
    ///
    /// # Errors
    ///
    /// Returns [`Replaced`] when the new agent must replace this one.
    pub async fn keep_new_side(
        self: Arc<Self>,
        mut requests: mpsc::UnboundedReceiver<NewAgentRequest>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), Replaced> {
        let mut states = self.consensus.watch();
        let mut agent: Option<Child> = None;
        let stopped = stop.clone();
        loop {
            let state = states.borrow_and_update().clone();
            let wanted = state
                .upgrade
                .as_ref()
                .filter(|upgrade| upgrade.phase != UpgradePhase::Aborting);
            let leads_back =
                |upgrade: &&Upgrade| upgrade.transfer.is_some() && upgrade.phase == UpgradePhase::RollingBack;
            let mut has_moved = false;
            let work = async {
                match wanted {
                    Some(upgrade) if leads_back(&upgrade) => {
                        end(agent.take()).await;
                        self.end_new_side(&state, upgrade).await.map(|()| false)
                    }
                    // The next upgrade may begin before this node has seen the end of the last one.
                    Some(_) if !self.given_up_here(&state).await?.is_empty() => {
                        end(agent.take()).await;
                        self.remove(&state).await.map(|_| false)
                    }
                    Some(upgrade) => {
                        self.keep(&state, upgrade, &mut agent).await?;
                        if self.is_next_to_move(&state, upgrade).await {
                            self.stop_for_move(&state, upgrade, agent.take()).await?;
                            self.record_move(upgrade).await?;
                            has_moved = true;
                        }
                        Ok(false)
                    }
                    None => {
                        end(agent.take()).await;
                        match waits_for_the_old_version(&state) {
                            true => Ok(false),
                            false => self.remove(&state).await,
                        }
                    }
                }
            };
            let done = tokio::select! {
                done = work => Some(done),
                _ = stop.wait_for(|stop| *stop) => None,
            };
            let Some(done) = done else {
                end(agent).await;
                return Ok(());
            };
            if has_moved {
                return Err(Replaced);
            }
            if let Err(why) = &done {
                tracing::warn!(why, "could not manage the new cluster's agent on this node");
            }
            let calm = done == Ok(true);
            let go_on = tokio::select! {
                changed = states.changed() => changed.is_ok(),
                () = tokio::time::sleep(LOOK), if !calm => true,
                Some(request) = requests.recv() => pass_on(request, &mut agent, stopped.clone()).await,
                () = async { drop(stop.wait_for(|stop| *stop).await) } => false,
            };
            if !go_on {
                end(agent).await;
                return Ok(());
            }
        }
    }

    /// The new agent shuts its server down as for a reboot: after a switchover, if it is the primary.
    async fn stop_for_move(
        &self,
        state: &ClusterState,
        upgrade: &Upgrade,
        agent: Option<Child>,
    ) -> Result<(), String> {
        tracing::info!("restarting this node's part of the new cluster on the old ports");
        shut_down(agent).await.map_err(|error| error.to_string())?;
        let places = self.file.places(upgrade.to);
        match places.data_dir {
            Some(data_dir) => {
                self.end_server_on(state, upgrade.to, &data_dir, &places.state_dir)
                    .await
            }
            None => Ok(()),
        }
    }

    async fn keep(
        &self,
        state: &ClusterState,
        upgrade: &Upgrade,
        agent: &mut Option<Child>,
    ) -> Result<(), String> {
        let runs = match agent {
            Some(child) => child.try_wait().map_err(|error| error.to_string())?.is_none(),
            None => false,
        };
        if !runs {
            let (room, state, wanted) = (self.file.clone(), state.clone(), upgrade.clone());
            // This accesses files and runs binaries, so it needs a blocking thread.
            let made = tokio::task::spawn_blocking(move || {
                let bin_dir = wanted.bin_dir.as_deref().map(Path::new);
                let programs = room
                    .config
                    .postgres
                    .as_ref()
                    .map(|_| find_programs(bin_dir, wanted.to));
                let programs = programs.transpose().map_err(|error| error.to_string())?;
                let text = room.for_new_side(&state, &wanted, programs.as_deref())?;
                let places = room.places(wanted.to);
                if let Some(path) = places.foreign_files().first() {
                    return Err(format!(
                        "\"{path}\" exists, but does not belong to this upgrade; move it away"
                    ));
                }
                let folder = places.state_dir;
                write(&folder, &wanted.id.0, &text)
                    .and_then(|()| room.write_beside(&state, &wanted))
                    .map_err(|error| format!("{}: {error}", folder.display()))?;
                Ok::<_, String>(folder)
            });
            let folder = made.await.map_err(|error| error.to_string())??;
            *agent = Some(start(&folder.join(FILE)).map_err(|error| error.to_string())?);
            tracing::info!(
                version = upgrade.to,
                "started the new cluster's agent on this node"
            );
        }
        if upgrade.transfer.is_none() {
            self.see_to_the_role(upgrade).await;
        }
        if upgrade.transfer.is_some() || upgrade.copies_files {
            self.clear_what_was_undone(upgrade).await?;
        }
        Ok(())
    }

    /// Cleans up after a `pg_upgrade` run that was reverted. Each node does this itself, because the current primary
    /// may be another node, which cannot see how far the run got here.
    async fn clear_what_was_undone(&self, upgrade: &Upgrade) -> Result<(), String> {
        let at_work = upgrade.copies_files && (self.writable)().is_some();
        let undone = matches!(upgrade.phase, UpgradePhase::Building | UpgradePhase::Ready) && !at_work;
        let successor = self.successor(upgrade.to);
        match (&self.server, successor) {
            (Some(server), Some(successor)) if undone && successor.is_begun() => {
                let cleared = server.clear_successor(&successor).await;
                cleared.map_err(|error| error.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Describes the target of `pg_upgrade` without its binaries, for cleanup.
    fn successor(&self, to: u32) -> Option<Successor> {
        let places = self.file.places(to);
        Some(Successor {
            major: to,
            programs: PathBuf::new(),
            data_dir: places.data_dir?,
            state_dir: places.state_dir,
            transfer: Transfer::Copy,
        })
    }

    /// Kills this node's new server, waits until this node's promise to the new cluster's lease has expired, and then
    /// reports that.
    async fn end_new_side(&self, state: &ClusterState, upgrade: &Upgrade) -> Result<(), String> {
        let me = self.consensus.node_id();
        if upgrade.ended.contains(&me) {
            return Ok(());
        }
        let places = self.file.places(upgrade.to);
        if let Some(data_dir) = places.data_dir {
            self.end_server_on(state, upgrade.to, &data_dir, &places.state_dir)
                .await?;
        }
        let promise = Duration::from_millis(state.settings.timing.promise_ms);
        tokio::time::sleep(promise + promise / 10).await;
        let act = UpgradeAct::Ended {
            id: upgrade.id.clone(),
            node: me,
        };
        let told = self.propose(None, act).await;
        told.map_err(|error| error.to_string())
    }

    async fn end_server_on(
        &self,
        state: &ClusterState,
        to: u32,
        data_dir: &Path,
        state_dir: &Path,
    ) -> Result<(), String> {
        // The state no longer records which cluster name an aborted upgrade used, so try both.
        for replaces in [false, true] {
            let (cluster, node) = (new_name(state, to, replaces), self.file.config.node.name.clone());
            let (of, state_dir) = (data_dir.to_owned(), state_dir.to_owned());
            end_server(move || TreeKiller::of(&cluster, &node, &of, &state_dir)).await?;
        }
        Ok(())
    }

    /// On the new cluster's primary, creates the upgrade's role at the start and drops it at the end.
    async fn see_to_the_role(&self, upgrade: &Upgrade) {
        let Some((folder, port)) = self.file.socket(upgrade) else {
            return;
        };
        let superuser = self
            .server
            .as_ref()
            .map_or("postgres", |server| server.superuser());
        let target = pg_client::Target::socket(folder, port, superuser)
            .with("dbname", "postgres")
            .with("application_name", "pgctl-upgrade");
        // The new server may not be running yet.
        let Ok(session) = Session::open(&target, "the new server".to_owned(), LOOK).await else {
            return;
        };
        let session: &dyn SqlSession = &session;
        let done = async {
            let standby = session.rows("SELECT pg_is_in_recovery()").await;
            let standby = standby.map_err(|error| error.message)?;
            let standby = standby.first().and_then(|row| row.first()?.as_deref()) != Some("f");
            match (standby, upgrade.phase) {
                (true, _) => Ok(()),
                (false, UpgradePhase::Finished) => takedown::role(session).await,
                (false, UpgradePhase::Building) => {
                    let made = session.rows(&role_for_upgrades(upgrade.password.expose())).await;
                    made.map(drop).map_err(|error| error.message)
                }
                (false, _) => Ok(()),
            }
        };
        if let Err(why) = done.await {
            tracing::warn!(why, "could not configure the upgrade's role on the new server");
        }
    }

    /// Returns the version and ID of each aborted upgrade that has left files on this node.
    async fn given_up_here(&self, state: &ClusterState) -> Result<Vec<(u32, String)>, String> {
        if state.upgrades_given_up.is_empty() {
            return Ok(Vec::new());
        }
        let state_dir = self.file.config.node.state_dir.clone();
        let given_up = state.upgrades_given_up.clone();
        let found = tokio::task::spawn_blocking(move || {
            let mut made = made_by_upgrades(&state_dir);
            made.retain(|(_, id)| given_up.iter().any(|given_up| given_up.0 == *id));
            made
        });
        found.await.map_err(|error| error.to_string())
    }

    /// Kills the servers and removes the files of aborted upgrades. Returns true once nothing is left.
    ///
    /// An upgrade must be explicitly recorded as aborted. Its absence from the state proves nothing, because the state
    /// may be old. The new agent's child processes may write briefly after it has exited, so removal is repeated until
    /// a pass finds nothing.
    async fn remove(&self, state: &ClusterState) -> Result<bool, String> {
        let mut clean = true;
        for (to, _) in self.given_up_here(state).await? {
            let places = self.file.places(to);
            stop_forwarding(&places.state_dir).await?;
            if let Some(data_dir) = places.data_dir {
                self.end_server_on(state, to, &data_dir, &places.state_dir)
                    .await?;
                if let (Some(server), Some(successor)) = (&self.server, self.successor(to)) {
                    server
                        .give_successor_up(&successor)
                        .await
                        .map_err(|error| error.to_string())?;
                }
                if remove_with_all_beside(&data_dir).await? {
                    clean = false;
                    continue;
                }
            }
            // Remove the state directory last, because it records that the other files must be removed.
            was_removed(
                &places.state_dir,
                tokio::fs::remove_dir_all(&places.state_dir).await,
            )?;
            tracing::info!(
                version = to,
                "removed the files of the aborted upgrade from this node"
            );
        }
        Ok(clean)
    }
}

/// Returns whether a rollback after `pg_upgrade` is still in progress. The new data directory is kept until the old
/// version serves again, because it may be the only copy.
fn waits_for_the_old_version(state: &ClusterState) -> bool {
    let upgrade = state.upgrade.as_ref();
    upgrade.is_some_and(|upgrade| upgrade.transfer.is_some() && !upgrade.ended.is_empty())
}

/// Kills all remaining processes of a server, whether or not its `postmaster.pid` still exists.
async fn end_server(killer: impl FnOnce() -> TreeKiller + Send + 'static) -> Result<(), String> {
    let ended = tokio::task::spawn_blocking(move || killer().kill(END));
    let ended = ended.await.map_err(|error| error.to_string())?;
    ended.map(drop).map_err(|error| error.to_string())
}

/// Removes redirects that were left by an agent that did not see the abort.
async fn stop_forwarding(state_dir: &Path) -> Result<(), String> {
    let table = Redirects::of(state_dir);
    let removed = tokio::task::spawn_blocking(move || table.set(&[])).await;
    let removed = removed.map_err(|error| error.to_string())?;
    removed.map_err(|error| format!("could not stop forwarding the ports: {error}"))
}

fn write(folder: &Path, id: &str, text: &str) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)?;
    let mark = folder.join(MARK);
    match std::fs::read_to_string(&mark) {
        Ok(known) if known == id => {}
        Ok(_) => {
            return Err(io::Error::other(
                "the state of an earlier upgrade still exists; the agent removes it after learning that the upgrade was aborted",
            ));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => durable::replace(&mark, id.as_bytes())?,
        Err(error) => return Err(error),
    }
    durable::replace(&folder.join(FILE), text.as_bytes())
}

fn start(file: &Path) -> io::Result<Child> {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg("--beside")
        .arg("--config")
        .arg(file)
        .stdin(Stdio::piped());
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        // Configuration overrides are already included in the new agent's file.
        if OF_THIS_AGENT.contains(&&*text) || (text.starts_with("PGCTL_") && text.contains("__")) {
            command.env_remove(&name);
        }
    }
    command.spawn()
}

/// Returns whether the new agent is still wanted.
async fn pass_on(
    request: NewAgentRequest,
    agent: &mut Option<Child>,
    mut stop: watch::Receiver<bool>,
) -> bool {
    match request {
        NewAgentRequest::Reload => {
            if let Some(pid) = agent.as_ref().and_then(Child::id) {
                // The agent may have just exited.
                let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGHUP);
            }
            true
        }
        NewAgentRequest::ShutDown(done) => {
            if let Err(error) = shut_down(agent.take()).await {
                tracing::warn!(%error, "could not wait for the new cluster's agent");
            }
            let _ = done.send(());
            drop(stop.wait_for(|stop| *stop).await);
            false
        }
    }
}

/// Asks the agent to stop its server, after a switchover if it is the primary. There is no timeout, because a shutdown
/// checkpoint can take arbitrarily long.
async fn shut_down(agent: Option<Child>) -> io::Result<()> {
    let Some(mut agent) = agent else { return Ok(()) };
    if let Some(mut input) = agent.stdin.take() {
        drop(input.write_all(b"stop").await);
    }
    agent.wait().await.map(drop)
}

/// Stops the agent by closing its standard input, and kills it after a timeout.
async fn end(agent: Option<Child>) {
    let Some(mut agent) = agent else { return };
    drop(agent.stdin.take());
    if tokio::time::timeout(END, agent.wait()).await.is_err() {
        // If its server is a primary, the guard fences it.
        let _ = agent.kill().await;
    }
}

/// Returns the major version and owning upgrade ID of each new state directory in `state_dir`.
fn made_by_upgrades(state_dir: &Path) -> Vec<(u32, String)> {
    let entries = std::fs::read_dir(state_dir).into_iter().flatten().flatten();
    let read = |entry: std::fs::DirEntry| {
        let id = std::fs::read_to_string(entry.path().join(MARK)).ok()?;
        Some((entry.file_name().to_str()?.parse().ok()?, id))
    };
    entries.filter_map(read).collect()
}

/// Removes the data directory and its siblings named `NAME.*`. Returns whether anything was removed.
async fn remove_with_all_beside(data_dir: &Path) -> Result<bool, String> {
    let told = |error: io::Error| format!("{}: {error}", data_dir.display());
    let name = format!("{}.", data_dir.file_name().unwrap_or_default().to_string_lossy());
    let mut beside = match tokio::fs::read_dir(data_dir.parent().unwrap_or(data_dir)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        beside => beside.map_err(told)?,
    };
    let mut removed = false;
    while let Some(entry) = beside.next_entry().await.map_err(told)? {
        if entry.file_name().to_string_lossy().starts_with(&name) {
            removed |= remove(&entry.path()).await?;
        }
    }
    Ok(remove(data_dir).await? | removed)
}

/// Removes a file or directory, including a data directory's external `pg_wal`. Returns whether it existed.
async fn remove(path: &Path) -> Result<bool, String> {
    if let Some(wal) = wal_elsewhere(path) {
        Box::pin(remove(&wal)).await?;
    }
    let target = path.to_owned();
    let removing = tokio::task::spawn_blocking(move || match target.symlink_metadata() {
        Ok(found) if found.is_dir() => os_account::managed::remove_dir_all(&target),
        Ok(_) => os_account::managed::remove_file(&target),
        Err(error) => Err(error),
    });
    was_removed(path, removing.await.map_err(|error| error.to_string())?)
}

fn was_removed(path: &Path, removed: io::Result<()>) -> Result<bool, String> {
    match removed {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

//! The file operations of an in-place restore on this node.
//!
//! Invariant: a marker file exists in the state directory from before the old data directory is renamed until it is
//! moved back or the restored server is promoted. While the marker exists, the server starts only with its recovery
//! target.

use super::marks::Marks;
use super::node::{Node, on_disk};
use super::perform::{PerformError, note, server_of};
use agent_core::cluster::{Command, RestoreAct, RestoreTarget};
use agent_core::decide::node::RestoredData;
use agent_core::ids::RequestId;
use agent_ports::durable;
use agent_ports::sealed::{self, Sealed};
use agent_ports::{OpenOrder, Restores};
use agent_postgres::{PgError, Recovery, StopMode};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long the server may take to stop before the restore replaces its data.
const STOP: Duration = Duration::from_secs(30);

/// The contents of the marker file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RestoredMark {
    data: RestoredData,
    /// The location of the old data directory, or `None` if there was none.
    aside: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "AsideCondition::is_sound")]
    aside_condition: AsideCondition,
    /// The serialized recovery plan, which defines the WAL that the server may fetch once the data is ready.
    order: String,
    /// The settings that pause the server at its recovery target.
    settings: Vec<(String, String)>,
}

/// The state of the data directory that was set aside. It is reinstated if that directory is moved back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct AsideCondition {
    broken: bool,
    needs_wal: bool,
}

impl AsideCondition {
    fn is_sound(&self) -> bool {
        *self == AsideCondition::default()
    }
}

/// The location of the marker file.
#[derive(Debug, Clone)]
pub(super) struct RestoredFile {
    path: PathBuf,
}

impl RestoredFile {
    pub(super) fn new(state_dir: &Path) -> RestoredFile {
        RestoredFile {
            path: state_dir.join("restored-in-place.json"),
        }
    }

    /// Reads the marker, if there is one. After an error, it is unknown whether the data directory holds restored data.
    pub(super) fn load(&self) -> Result<Option<RestoredMark>, String> {
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(format!(
                    "could not read file \"{}\": {error}",
                    self.path.display()
                ));
            }
        };
        let Sealed::Whole(text) = sealed::open(&bytes) else {
            return Err(format!("file \"{}\" is corrupt", self.path.display()));
        };
        serde_json::from_str(text)
            .map(Some)
            .map_err(|error| error.to_string())
    }

    fn store(&self, mark: &RestoredMark) -> io::Result<()> {
        durable::replace(&self.path, sealed::seal(&serde_json::to_string(mark)?).as_bytes())
    }

    fn remove(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let folder = self.path.parent().unwrap_or(Path::new("/"));
        fs::File::open(folder)?.sync_all()
    }
}

impl RestoredMark {
    pub(super) fn data(&self) -> &RestoredData {
        &self.data
    }

    fn open_order(&self) -> OpenOrder {
        OpenOrder {
            order: self.order.clone(),
            aside_wal: self.aside.as_ref().map(|aside| aside.join("pg_wal")),
            round: self.data.round,
        }
    }
}

async fn set_restored(node: &Node, mark: Option<RestoredMark>) -> io::Result<()> {
    let (file, written) = (node.desk().restored_file.clone(), mark.clone());
    on_disk(move || match &written {
        Some(mark) => file.store(mark),
        None => file.remove(),
    })
    .await?;
    let mut desk = node.desk();
    desk.memory.restored = mark.as_ref().map(|mark| mark.data.clone());
    desk.restored = mark;
    Ok(())
}

/// Returns the recovery target that the server must start with, if its data is restored and not yet promoted.
pub(super) fn recovery(node: &Node) -> Option<Recovery> {
    let desk = node.desk();
    let mark = desk.restored.as_ref().filter(|mark| mark.data.ready)?;
    Some(Recovery {
        settings: mark.settings.clone(),
    })
}

/// Returns whether a pledge may include the server's position. Restored data counts only while its restore is being
/// committed.
pub(super) fn may_tell_position(node: &Node) -> bool {
    let state = node.consensus.state();
    let desk = node.desk();
    desk.memory
        .restored
        .as_ref()
        .is_none_or(|restored| restored.may_report_position(&state))
}

/// Resumes supplying WAL to the restored server after an agent restart.
pub(crate) fn take_up(node: &Node, restores: &dyn Restores) {
    let order = {
        let desk = node.desk();
        desk.restored
            .as_ref()
            .filter(|mark| mark.data.ready)
            .map(RestoredMark::open_order)
    };
    if order.is_some()
        && let Err(error) = restores.recover_by(order)
    {
        tracing::error!(
            error,
            "cannot supply WAL to the restored server; run \"pgctl restore\" with --abort or --step"
        );
    }
}

fn recover_by(node: &Node, order: Option<OpenOrder>) -> Result<(), PerformError> {
    match node.restores.get() {
        Some(restores) => restores.recover_by(order).map_err(PerformError::Restore),
        None => Ok(()),
    }
}

pub(super) async fn restore(
    node: Arc<Node>,
    id: RequestId,
    round: u32,
    target: RestoreTarget,
    goes_on: bool,
) -> Result<(), PerformError> {
    let outcome = try_restore(&node, &id, round, target, goes_on).await;
    if let Err(error) = &outcome {
        let act = RestoreAct::Trouble {
            id,
            round,
            why: format!("node \"{}\": {error}", node.consensus.state().name_of(node.id())),
        };
        let command = Command::Restore {
            request: None,
            act: Box::new(act),
            at: agent_ports::wall_time::stamp(),
        };
        // This report is only for operators, and the next attempt sends it again.
        if let Err(error) = node.consensus.propose(command, Duration::from_secs(5)).await {
            tracing::warn!(%error, "could not report the restore failure to the cluster");
        }
    }
    outcome
}

async fn try_restore(
    node: &Arc<Node>,
    id: &RequestId,
    round: u32,
    mut target: RestoreTarget,
    goes_on: bool,
) -> Result<(), PerformError> {
    let server = server_of(node)?;
    let missing = |what: &str| PerformError::Restore(format!("{what} is missing"));
    let restores = node.restores.get().ok_or_else(|| missing("a repository"))?;
    let system_id = node
        .consensus
        .state()
        .system_id
        .ok_or_else(|| missing("the cluster's system identifier"))?;
    let major = server.instance.version_num() / 10_000;
    server.instance.check_movable()?;
    let mut hands = server.hands.lock().await;
    hands.conf = None;
    server.instance.stop(StopMode::Immediate, STOP).await?;
    server.instance.wait_exit(STOP).await?;
    let before = node.desk().restored.clone().filter(|mark| mark.data.id == *id);
    if let (true, Some(mark)) = (goes_on, &before) {
        // Keep the same backup. A plan from a newer one would omit WAL that this server still needs.
        target.backup = Some(mark.data.backup.clone());
    }
    let planned = restores
        .plan(system_id, major, target)
        .await
        .map_err(PerformError::Restore)?;
    let aside = match &before {
        Some(mark) => mark.aside.clone(),
        None => server
            .instance
            .has_data()
            .then(|| server.instance.place_before_restore()),
    };
    let marks = node.desk().marked();
    let current = AsideCondition {
        broken: marks.broken,
        needs_wal: marks.rewound,
    };
    let mut mark = RestoredMark {
        data: RestoredData {
            id: id.clone(),
            round,
            ready: false,
            backup: planned.backup.clone(),
        },
        aside,
        aside_condition: before.as_ref().map_or(current, |mark| mark.aside_condition),
        order: planned.order,
        settings: planned.settings,
    };
    if !goes_on {
        set_restored(node, Some(mark.clone())).await?;
        node.mark(None, false).await?;
        recover_by(node, None)?;
        let (instance, place) = (server.instance.clone(), mark.aside.clone());
        blocking(move || match place {
            Some(place) => instance.make_way_for_restore(&place),
            None => instance.remove_restored(),
        })
        .await?;
        let backup = planned.backup.clone();
        server
            .instance
            .take_restored(|place| async move { restores.restore(system_id, backup, place).await })
            .await?;
    }
    mark.data.ready = true;
    recover_by(node, Some(mark.open_order()))?;
    set_restored(node, Some(mark)).await?;
    Ok(())
}

async fn blocking(work: impl FnOnce() -> Result<(), PgError> + Send + 'static) -> Result<(), PerformError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| PerformError::Restore(error.to_string()))??;
    Ok(())
}

/// Replaces the restored data directory with the old one.
pub(super) async fn put_back(node: Arc<Node>, id: RequestId) -> Result<(), PerformError> {
    let server = server_of(&node)?;
    let mut hands = server.hands.lock().await;
    hands.conf = None;
    let Some(mark) = node.desk().restored.clone().filter(|mark| mark.data.id == id) else {
        return Ok(());
    };
    recover_by(&node, None)?;
    let (instance, place) = (server.instance.clone(), mark.aside.clone());
    blocking(move || match place {
        Some(place) => instance.put_back(&place),
        None => instance.remove_restored(),
    })
    .await?;
    if !mark.aside_condition.is_sound() {
        node.keep(|marks| Marks {
            broken: mark.aside_condition.broken,
            rewound: mark.aside_condition.needs_wal,
            ..marks
        })
        .await?;
    }
    set_restored(&node, None).await?;
    note(
        &node,
        "old-data-back",
        "the data directory from before the restore is back in place".to_owned(),
    );
    Ok(())
}

/// Makes the restored data the cluster's data by removing the marker.
pub(super) async fn keep(node: &Arc<Node>) -> Result<(), PerformError> {
    let Some(mark) = node.desk().restored.clone() else {
        return Ok(());
    };
    recover_by(node, None)?;
    set_restored(node, None).await?;
    if let Some(aside) = &mark.aside {
        note(
            node,
            "restored-data-kept",
            format!(
                "the data directory from before the restore is in {}; delete it when you no longer need it",
                aside.display()
            ),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_is_read_as_it_was_written_and_damage_is_no_absence() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = RestoredFile::new(dir.path());
        assert_eq!(file.load(), Ok(None));
        let mark = RestoredMark {
            data: RestoredData {
                id: RequestId("r".to_owned()),
                round: 2,
                ready: true,
                backup: "b".to_owned(),
            },
            aside: Some(PathBuf::from("/data.before")),
            aside_condition: AsideCondition {
                broken: false,
                needs_wal: true,
            },
            order: "{}".to_owned(),
            settings: vec![("recovery_target_lsn".to_owned(), "0/10".to_owned())],
        };
        file.store(&mark).expect("written");
        assert_eq!(file.load(), Ok(Some(mark)));
        let mut bytes = fs::read(&file.path).expect("there");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&file.path, bytes).expect("damaged");
        assert!(file.load().is_err());
        file.remove().expect("removed");
        file.remove().expect("and again");
        assert_eq!(file.load(), Ok(None));
    }
}

//! Checks the place of the new data directory, `DATA_DIR-VERSION`, on every data node.
//!
//! It must be on the volume of the old one. The operator chose that volume for the data, and the agents measure its free
//! space.

use crate::Upgrades;
use crate::agents::connect;
use crate::error::AgentError;
use crate::new_cluster::node_file::NodeFile;
use crate::plan::findings::{Severity, check_result};
use agent_core::catalog::{Entry, plan};
use agent_core::cluster::ClusterState;
use futures::future::join_all;
use proto::upgrade::upgrade_client::UpgradeClient;
use proto::upgrade::{Check, PlanRequest};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long another node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Why the new data directory might not be on the volume of the old one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("\"{}\" is a symbolic link to another volume; set \"data_dir\" to its target, \"{}\"", link.display(), target.display())]
    Link { link: PathBuf, target: PathBuf },
    #[error("\"{}\" is a mount point; move its files to \"{}\", with the same owner and mode, and set \"data_dir\" to that", mount.display(), mount.join("pgdata").display())]
    MountPoint { mount: PathBuf },
    #[error("\"{}\" is on another volume than the data directory; unmount or remove it", path.display())]
    Prepared { path: PathBuf },
    #[error("could not access \"{}\": {source}", path.display())]
    Access { path: PathBuf, source: io::Error },
}

/// Fails unless `new` and the directories that are staged next to it will be on the volume of `old`.
fn require_same_volume(old: &Path, new: &Path) -> Result<(), VolumeError> {
    let volume = parent_device(new)?;
    // A node that has no data yet creates it on the parent's volume too.
    if is_outside(old, volume)? {
        let target = old.canonicalize().map_err(|error| access_error(old, error))?;
        let is_mount_point = device(&target)? != parent_device(&target)?;
        return Err(match is_mount_point {
            true => VolumeError::MountPoint { mount: target },
            false => VolumeError::Link {
                link: old.to_owned(),
                target,
            },
        });
    }
    if is_outside(new, volume)? {
        return Err(VolumeError::Prepared { path: new.to_owned() });
    }
    Ok(())
}

/// Whether `path` exists on another device than `volume`.
fn is_outside(path: &Path, volume: Option<u64>) -> Result<bool, VolumeError> {
    let found = device(path)?;
    Ok(found.is_some() && found != volume)
}

/// Returns the ID of the device that contains `path`, or `None` if the path does not exist.
fn device(path: &Path) -> Result<Option<u64>, VolumeError> {
    match std::fs::metadata(path) {
        Ok(metadata) => Ok(Some(metadata.dev())),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => Ok(None),
        Err(error) => Err(access_error(path, error)),
    }
}

fn parent_device(path: &Path) -> Result<Option<u64>, VolumeError> {
    device(path.parent().unwrap_or(path))
}

fn access_error(path: &Path, source: io::Error) -> VolumeError {
    let path = path.to_owned();
    VolumeError::Access { path, source }
}

impl NodeFile {
    /// Fails if this node would create the data directory of version `to` on another volume than the present one.
    pub(crate) fn check_volume(&self, to: u32) -> Result<(), VolumeError> {
        match (&self.config.postgres, self.paths(to).data_dir) {
            (Some(postgres), Some(new)) => require_same_volume(&postgres.data_dir, &new),
            _ => Ok(()),
        }
    }
}

/// The checks of one node, by its name, or why it gave none.
type Answer = (String, Result<Vec<Check>, AgentError>);

impl Upgrades {
    /// Checks this node's directories for version `to`.
    pub(crate) async fn check_own_directories(&self, to: u32) -> Vec<Check> {
        let file = self.file.clone();
        let inspect = move || {
            let volume = file.check_volume(to).err().map(|error| error.to_string());
            (file.paths(to).foreign_files(), Vec::from_iter(volume))
        };
        let found = tokio::task::spawn_blocking(inspect).await;
        let (files, volume) =
            found.unwrap_or_else(|error| (vec![error.to_string()], vec![error.to_string()]));
        vec![
            check_result(plan::DATA_DIRECTORY, Severity::Block, files),
            check_result(plan::DATA_VOLUME, Severity::Block, volume),
        ]
    }

    /// Checks the directories of every data node.
    pub(crate) async fn check_directories(&self, state: &ClusterState, to: u32) -> [Check; 2] {
        let answers = join_all(state.data_members().map(|(id, member)| async move {
            let checks = match id == self.consensus.node_id() {
                true => Ok(self.check_own_directories(to).await),
                false => self.ask_for_directories(&member.peer, to).await,
            };
            (member.name.clone(), checks)
        }));
        let answers = answers.await;
        [plan::DATA_DIRECTORY, plan::DATA_VOLUME].map(|entry| merge(entry, &answers))
    }

    async fn ask_for_directories(&self, agent: &str, to: u32) -> Result<Vec<Check>, AgentError> {
        let mut client = UpgradeClient::new(connect(self, agent).await?);
        let request = PlanRequest {
            to,
            directories_only: true,
            ..PlanRequest::default()
        };
        let agent = agent.to_owned();
        match tokio::time::timeout(TIMEOUT, client.plan(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner().checks),
            Ok(Err(status)) => Err(AgentError::Failed {
                agent,
                detail: status.message().to_owned(),
            }),
            Err(_) => Err(AgentError::Timeout { agent }),
        }
    }
}

/// Combines the nodes' results of the check `entry`. A node without one only causes a warning, because an upgrade can
/// start while a node is down, and each agent repeats the checks before it creates anything.
fn merge(entry: &Entry, answers: &[Answer]) -> Check {
    let (mut found, mut severity) = (Vec::new(), Severity::Warn);
    for (node, checks) in answers {
        match checks.as_ref().map(|all| all.iter().find(|it| it.id == entry.id)) {
            Ok(Some(check)) if check.found.is_empty() => {}
            Ok(Some(check)) => {
                severity = Severity::Block;
                found.extend(check.found.iter().map(|line| format!("{node}: {line}")));
            }
            Ok(None) => found.push(format!("{node}: not checked, because its agent is outdated")),
            Err(error) => found.push(format!("{node}: not checked: {error}")),
        }
    }
    check_result(entry, severity, found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn only_the_data_volume_is_accepted() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        std::fs::create_dir(path("data")).expect("writable");
        // `/proc` is a mount point everywhere.
        for (target, name) in [
            (path("data"), "near"),
            ("/proc/sys".into(), "far"),
            ("/proc".into(), "mount"),
            (path("missing"), "dangling"),
        ] {
            symlink(target, path(name)).expect("writable");
        }
        let check = |old: &str, new: &str| require_same_volume(&path(old), &path(new));
        for old in ["data", "near", "missing"] {
            assert!(check(old, "new").is_ok(), "{old}");
        }
        assert!(
            matches!(check("far", "new"), Err(VolumeError::Link { target, .. }) if target == Path::new("/proc/sys"))
        );
        assert!(
            matches!(check("mount", "new"), Err(VolumeError::MountPoint { mount }) if mount == Path::new("/proc"))
        );
        assert!(matches!(check("data", "far"), Err(VolumeError::Prepared { .. })));
        assert!(matches!(
            check("dangling", "new"),
            Err(VolumeError::Access { .. })
        ));
    }

    #[test]
    fn a_node_without_a_result_does_not_pass() {
        let result = |found: &[&str]| {
            let found = found.iter().map(ToString::to_string).collect();
            Ok(vec![check_result(plan::DATA_VOLUME, Severity::Block, found)])
        };
        let verdict = |other| {
            let answers = [("n1".to_owned(), result(&[])), ("n2".to_owned(), other)];
            merge(plan::DATA_VOLUME, &answers).verdict
        };
        assert_eq!(verdict(result(&[])), "pass");
        assert_eq!(verdict(result(&["is a mount point"])), "block");
        assert_eq!(verdict(Ok(Vec::new())), "warn");
        let agent = "n2:7432".to_owned();
        assert_eq!(verdict(Err(AgentError::Timeout { agent })), "warn");
    }
}

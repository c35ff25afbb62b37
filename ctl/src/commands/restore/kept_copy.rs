//! Finds the recovered copies that earlier runs of `pgctl restore --scratch` have kept, because their load failed.
//!
//! A copy has a record once its recovery has ended. The command that uses a copy locks its directory.

use super::planning::PreparedPlan;
use super::request::Target;
use crate::failure::Failure;
use nix::fcntl::{Flock, FlockArg};
use pg_formats::{Lsn, TimelineId};
use repository::{IncarnationKey, RecoveryTarget};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const PREFIX: &str = "pgctl-scratch-";
const RECORD_FILE: &str = "recovered.json";

/// The state that a restore asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Wanted {
    /// A temporary server does not flush its files, so they are valid only until the machine restarts.
    boot: Option<String>,
    /// The archive: a cluster name and system identifier.
    incarnation: String,
    timeline: TimelineId,
    /// Everything else that determines the recovered rows.
    target: String,
    /// The position before which recovery stops, if the request names it.
    before: Option<Lsn>,
}

impl Wanted {
    pub(super) fn new(incarnation: &IncarnationKey, target: &Target, planned: &PreparedPlan) -> Wanted {
        let plan = &planned.plan;
        // Some targets mean different points as the archive grows, so add what the plan has resolved them to. `reach`
        // is the last segment to replay, and `target_at` is the position of the target.
        let depends_on = match target.point {
            RecoveryTarget::Latest => plan.reach.clone(),
            RecoveryTarget::Immediate | RecoveryTarget::Name(_) => {
                format!("{} {:?}", plan.backup, plan.target_at)
            }
            RecoveryTarget::Time(_) | RecoveryTarget::Lsn(_) | RecoveryTarget::Xid(_) => String::new(),
        };
        Wanted {
            boot: limits::read_to_string("/proc/sys/kernel/random/boot_id").ok(),
            incarnation: incarnation.to_string(),
            timeline: plan.timeline,
            target: format!("{target:?} {depends_on}"),
            before: match target.point {
                RecoveryTarget::Lsn(lsn) if target.exclusive => Some(lsn),
                _ => None,
            },
        }
    }
}

/// The state that a copy has reached.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    wanted: Wanted,
    /// The end of the last replayed record.
    pub end: Lsn,
}

impl Record {
    /// Returns whether the copy has the wanted rows: it has the same target, or ends exactly where recovery is to stop.
    pub(super) fn satisfies(&self, wanted: &Wanted) -> bool {
        let own = &self.wanted;
        let is_same_history = (&own.incarnation, own.timeline) == (&wanted.incarnation, wanted.timeline);
        let is_same_boot = own.boot.is_some() && own.boot == wanted.boot;
        let is_at_target = own.target == wanted.target || wanted.before == Some(self.end);
        is_same_boot && is_same_history && is_at_target
    }
}

/// The directory of a copy, which no other command uses.
pub(super) struct LockedDir {
    pub path: PathBuf,
    _lock: Flock<File>,
}

impl LockedDir {
    pub(super) fn lock(path: &Path) -> std::io::Result<LockedDir> {
        let lock = Flock::lock(File::open(path)?, FlockArg::LockExclusiveNonblock);
        Ok(LockedDir {
            path: path.to_owned(),
            _lock: lock.map_err(|(_, errno)| errno)?,
        })
    }

    /// Records that the copy has been recovered up to `end`.
    pub(super) fn record(&self, wanted: Wanted, end: Lsn) -> Result<Record, Failure> {
        let (record, path) = (Record { wanted, end }, self.path.join(RECORD_FILE));
        os_account::write(&path, serde_json::json!(record).to_string()).map_err(|error| {
            Failure::local(format!("could not write file \"{}\": {error}", path.display()))
        })?;
        Ok(record)
    }
}

/// Returns a path for a new copy. Process IDs would repeat in containers that share the directory.
pub(super) fn new_path(parent: &Path) -> PathBuf {
    parent.join(format!("{PREFIX}{:08x}", rand::random::<u32>()))
}

/// Locks the unused copies of the wanted incarnation in `parent`.
pub(super) fn find(parent: &Path, wanted: &Wanted) -> Vec<(LockedDir, Record)> {
    let Ok(entries) = std::fs::read_dir(parent) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter(is_own_copy)
        .filter_map(|entry| lock_if_usable(&entry.path(), wanted))
        .collect()
}

/// In a shared directory, another user could have made the entry, so it must also be private.
fn is_own_copy(entry: &std::fs::DirEntry) -> bool {
    let is_private =
        |it: std::fs::Metadata| it.is_dir() && it.uid() == os_account::uid() && it.mode() & 0o077 == 0;
    entry.file_name().to_string_lossy().starts_with(PREFIX) && entry.metadata().is_ok_and(is_private)
}

/// Returns `None` if the copy is in use, has not finished its recovery, or is of another incarnation.
fn lock_if_usable(path: &Path, wanted: &Wanted) -> Option<(LockedDir, Record)> {
    let dir = LockedDir::lock(path).ok()?;
    let json = os_account::read(dir.path.join(RECORD_FILE)).ok()?;
    let record: Record = serde_json::from_slice(&json).ok()?;
    let is_usable = record.wanted.incarnation == wanted.incarnation && !pg_temp_server::is_running(&dir.path);
    is_usable.then_some((dir, record))
}

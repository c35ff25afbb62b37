//! Reads the part of an observation that comes from the data directory.
//!
//! An *observation* is the snapshot of the local server that the agent polls, and bases its decisions on.

use super::{phase, unchanged};
use crate::data_directory::control_file::ControlData;
use crate::data_directory::data_dir::DataDirCondition;
use crate::data_directory::data_id::{self, DataIdentity};
use crate::replication::logical_slots::{consumer_slots, is_unusable_table_slot};
use crate::wal::timeline_marks;
use crate::{Instance, Observer};
use agent_core::timeline_mark::TimelineMarks;
use agent_core::view::WalReset;
use pg_formats::lock_file::PostmasterStatus;
use std::path::Path;
use std::time::Instant;

/// The part of an observation that comes from the disk.
#[derive(Clone, Default)]
pub(super) struct DiskObservation {
    /// Set if the disk did not respond, so that this repeats an earlier observation.
    pub(super) age_ms: Option<u64>,
    /// A hash of the metadata of a running server's main files before they were read, to detect later changes.
    pub(super) stamps: Option<u64>,
    pub(super) control: Option<ControlData>,
    /// The condition of the data directory, if no server is running.
    pub(super) condition: Option<DataDirCondition>,
    /// How the last server exited, if that was unexpected.
    pub(super) unexpected_exit: Option<String>,
    /// The ID that pgctl stores in the data directory, and whether the data is marked as diverged, which means that it
    /// must be rewound or replaced.
    pub(super) data_identity: DataIdentity,
    /// Whether the directory is a backup that no server has recovered yet.
    pub(super) unrecovered: bool,
    /// Set if `pg_resetwal` has been run on the directory.
    pub(super) wal_reset: Option<WalReset>,
    /// Whether the server may have acknowledged commits outside the agent's control.
    pub(super) has_outside_writes: bool,
    /// Whether a tool other than pgctl set the directory up as a standby.
    pub(super) external_standby: bool,
    /// The names of the replication slots on disk. `None` if they could not be listed.
    pub(super) slot_names: Option<Vec<String>>,
    /// The logical slots with which consumers could continue here, and whether each has `failover` set.
    pub(super) consumer_slots: std::collections::BTreeMap<String, bool>,
    /// The status in the running server's `postmaster.pid`.
    pub(super) postmaster_status: Option<PostmasterStatus>,
    /// Whether the files of the running server were deleted.
    pub(super) files_deleted: bool,
    /// The values that were set with `ALTER SYSTEM`, if a server is running.
    pub(super) alter_system: std::collections::BTreeMap<String, String>,
    /// The comments in the history files that identify the promotion for which each timeline was reserved.
    pub(super) timeline_marks: Option<TimelineMarks>,
}

impl Observer<'_> {
    /// Reads the data directory. If the disk does not respond, repeats what the directory last contained.
    pub(super) async fn observe_disk(self) -> DiskObservation {
        let started = Instant::now();
        let instance = self.instance.clone();
        let postmaster = self.instance.process().pid();
        let observed = self.with_disk_timeout(move || read(&instance, postmaster)).await;
        let mut last = self.memory.last_disk.lock();
        if let Some(observed) = observed {
            *last = Some((started, observed.clone()));
            return observed;
        }
        let age_ms = last
            .as_ref()
            .map(|(at, _)| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX));
        let last = last.clone().map(|(_, disk)| disk).unwrap_or_default();
        DiskObservation {
            age_ms,
            control: last.control,
            data_identity: last.data_identity,
            unrecovered: last.unrecovered,
            has_outside_writes: last.has_outside_writes,
            slot_names: last.slot_names,
            consumer_slots: last.consumer_slots,
            alter_system: last.alter_system,
            // An external standby cannot be ruled out, so the node must not be promoted at bootstrap.
            external_standby: true,
            ..DiskObservation::default()
        }
    }
}

/// Reads the data directory of `instance`. `postmaster` is the process ID of its server, if one is running. Blocks.
fn read(instance: &Instance, postmaster: Option<i32>) -> DiskObservation {
    let data_dir = &instance.config().data_dir;
    let stamps = postmaster.map(|_| unchanged::file_stamps(data_dir));
    // Read the status first, so that the control file is at least as new.
    let postmaster_status = postmaster.and_then(|pid| phase::read_status(data_dir, pid));
    let control = instance.data_directory().control_data().ok().flatten();
    let timeline_marks = control
        .and_then(|it| timeline_marks::read(data_dir, it.file.timeline, it.file.newest_timeline()).ok());
    let external_standby = crate::server::adopt::is_external_standby(data_dir);
    let mut slot_names = crate::replication::logical_slots::slot_names(data_dir);
    if let Some(names) = &mut slot_names {
        names.retain(|name| !crate::replication::external_slots::is_builtin(name));
        names.retain(|name| !is_unusable_table_slot(data_dir, name));
    }
    let consumer_slots = consumer_slots(data_dir, instance.major(), control.as_ref());
    let wal_reset = control.and_then(|it| instance.memory().resets.observe(data_dir, &it));
    let stopped = control.as_ref().filter(|_| postmaster.is_none());
    let has_outside_writes = instance.data_directory().has_outside_writes(stopped);
    let common = DiskObservation {
        stamps,
        control,
        has_outside_writes,
        wal_reset,
        external_standby,
        slot_names,
        consumer_slots,
        postmaster_status,
        timeline_marks,
        ..DiskObservation::default()
    };
    match postmaster {
        Some(pid) => with_running_server(instance, pid, common),
        None => with_stopped_server(instance, common),
    }
}

/// Adds the facts about the running postmaster `pid`. Its data directory gets an ID if it has none.
fn with_running_server(instance: &Instance, pid: i32, common: DiskObservation) -> DiskObservation {
    let has_control_file = common.control.is_some();
    DiskObservation {
        data_identity: identity_of_running_server(&instance.config().data_dir, has_control_file),
        alter_system: instance.user_settings().alter_system_values(),
        files_deleted: !has_control_file && phase::files_are_deleted(pid),
        ..common
    }
}

/// Adds the facts about a data directory without a running server.
fn with_stopped_server(instance: &Instance, common: DiskObservation) -> DiskObservation {
    let data_dir = &instance.config().data_dir;
    let unexpected_exit = instance.process().last_unexpected_exit().map(|how| {
        let (output, log) = instance.server_logs().log_tail();
        format!("{how}; the last lines of {}: {output}", log.display())
    });
    DiskObservation {
        condition: Some(instance.observer().condition()),
        unexpected_exit,
        data_identity: data_id::read(data_dir),
        unrecovered: data_id::is_unrecovered(data_dir),
        ..common
    }
}

/// Returns the identity of a running server's data directory, and assigns one if it has none. Nothing is written to a
/// directory without a control file: it may have been emptied, and must stay empty to be replaced by a new copy.
fn identity_of_running_server(data_dir: &Path, has_control_file: bool) -> DataIdentity {
    if !has_control_file {
        return data_id::read(data_dir);
    }
    data_id::ensure(data_dir).unwrap_or_else(|error| {
        tracing::warn!(
            %error,
            "could not write the identity marker of the data directory; the node does not count as in sync"
        );
        data_id::read(data_dir)
    })
}

//! Determines single facts about the data directory: its condition, its ID and its timelines. Also marks it as
//! *diverged*, which means that its history is not the cluster's.
//!
//! `with_disk_timeout` keeps a hung disk from blocking the caller.

use super::PLEDGE_QUERY_TIMEOUT;
use crate::data_directory::data_dir::{DataDirCondition, inspect};
use crate::data_directory::{data_id, rewind};
use crate::wal::timeline_marks;
use crate::{Observer, PgError};
use agent_core::ids::DataId;
use agent_core::timeline_mark::TimelineMarks;
use pg_formats::TimelineId;
use std::sync::Arc;
use std::time::Duration;

/// How long a disk access may take.
const DISK_TIMEOUT: Duration = Duration::from_millis(300);

impl Observer<'_> {
    /// Returns whether the data directory is absent, usable, left inconsistent by a rewind, or otherwise unusable.
    pub(crate) fn condition(self) -> DataDirCondition {
        if let Err(error) = self.instance.data_directory().require_volumes() {
            return DataDirCondition::Unusable(error.to_string());
        }
        if let Some(why) = self.instance.config_files().foreign_server_reason() {
            return DataDirCondition::Unusable(why);
        }
        let condition = inspect(
            &self.config.data_dir,
            self.instance.account(),
            self.instance.binaries(),
        );
        match rewind::interrupted_rewind(&self.config.state_dir) {
            Some(why) if condition != DataDirCondition::Absent => DataDirCondition::HalfRewound(why),
            _ => condition,
        }
    }

    /// Returns the data directory's ID. `None` if it is missing, has no ID or has diverged, or if the disk does not
    /// respond.
    pub async fn data_id(self) -> Option<DataId> {
        let instance = self.instance.clone();
        let data_identity = self
            .with_disk_timeout(move || data_id::read(&instance.config().data_dir))
            .await;
        data_identity
            .filter(|data_identity| data_identity.diverged.is_none())?
            .id
    }

    /// Marks the data directory as diverged until it is rewound or replaced. Returns whether it had no such mark.
    pub async fn mark_diverged(self, why: &str) -> Result<bool, PgError> {
        let instance = self.instance.clone();
        let why = why.to_owned();
        let task = tokio::task::spawn_blocking(move || {
            let data_dir = &instance.config().data_dir;
            instance
                .wal_files()
                .record_diverged_timeline(data_id::newest_timeline(data_dir));
            instance.data_directory().mark_writes_of_manual_promotion()?;
            // The operator may start a copy of this directory.
            if instance.process().pid().is_none() {
                crate::configuration::consumer_block::remove_consumer_block(data_dir)?;
            }
            data_id::mark_diverged(data_dir, &why)
        });
        task.await.map_err(|error| PgError::Process {
            action: "mark the data directory".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Returns the highest timeline that this node has or had, whichever server created it.
    pub async fn newest_timeline(self) -> Option<TimelineId> {
        let instance = self.instance.clone();
        let from_disk = self
            .with_disk_timeout(move || data_id::newest_timeline(&instance.config().data_dir))
            .await;
        from_disk
            .flatten()
            .max(self.instance.wal_files().diverged_timeline())
    }

    /// Returns the marks of the timelines from `from` on, or `None` if they cannot be read in time. A *mark* is a
    /// comment in a history file that identifies the promotion for which the cluster reserved the timeline.
    pub async fn timeline_marks(self, from: TimelineId, reached: TimelineId) -> Option<TimelineMarks> {
        let read = self
            .instance
            .run_blocking(move |instance| timeline_marks::read(instance.data_dir(), from, reached));
        tokio::time::timeout(PLEDGE_QUERY_TIMEOUT, read).await.ok()?.ok()
    }

    /// Runs `work` on a blocking thread. Returns `None` if it takes too long.
    pub(crate) async fn with_disk_timeout<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = Arc::clone(&self.memory.disk);
        let access = async move {
            let permit = permit.lock_owned().await;
            let task = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                work()
            });
            task.await.ok()
        };
        tokio::time::timeout(DISK_TIMEOUT, access).await.ok().flatten()
    }
}

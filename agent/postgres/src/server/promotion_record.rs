//! Stores what an agent that starts during a promotion cannot observe.
//!
//! The record applies to one run of the server, and is removed before each start. So it needs no fsync.

use super::promote::PROMOTE_SIGNAL;
use crate::data_directory::durable_file;
use crate::{PgError, Promotion};
use agent_core::cluster::SlotPlan;
use pg_formats::TimelineId;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;

/// Backups omit a file with this prefix.
pub(crate) const FILE: &str = "pgsql_tmp.pgctl-promotion";
const SQL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct PromotionRecord {
    timeline: TimelineId,
    slots: Option<SlotPlan>,
    /// The server's timeline when the history files were prepared. PostgreSQL may be reading them from then on.
    pub reserved_from: Option<TimelineId>,
}

impl PromotionRecord {
    /// Returns the record of the promotion to `timeline`, which is empty if that has not begun.
    pub(super) fn read(data_dir: &Path, timeline: TimelineId) -> Result<PromotionRecord, PgError> {
        let path = data_dir.join(FILE);
        match os_account::read(&path).and_then(|json| Ok(serde_json::from_slice::<PromotionRecord>(&json)?)) {
            Ok(record) if record.timeline == timeline => Ok(record),
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(PgError::file("read", &path)(error))
            }
            _ => Ok(PromotionRecord {
                timeline,
                ..PromotionRecord::default()
            }),
        }
    }

    pub(super) fn write(&self, data_dir: &Path) -> Result<(), PgError> {
        durable_file::replace_unsynced(&data_dir.join(FILE), &serde_json::json!(self).to_string(), 0o600)
            .map(drop)
    }

    /// Also removes a request that PostgreSQL has not consumed.
    pub(super) fn remove(data_dir: &Path) -> Result<(), PgError> {
        for path in [PROMOTE_SIGNAL, FILE].map(|name| data_dir.join(name)) {
            if path.exists() {
                os_account::remove_file(&path).map_err(PgError::file("remove", &path))?;
            }
        }
        Ok(())
    }
}

impl Promotion<'_> {
    /// Returns the stored plan for the slots, and whether the promotion to `timeline` was requested or has ended.
    ///
    /// # Errors
    /// Fails if the server or the data directory does not respond.
    pub async fn stored_progress(self, timeline: TimelineId) -> Result<(Option<SlotPlan>, bool), PgError> {
        let read = self
            .instance
            .run_blocking(move |it| PromotionRecord::read(it.data_dir(), timeline));
        let record = read.await?;
        let has_begun = record.reserved_from.is_some()
            || !self.instance.observer().query_status(SQL_TIMEOUT).await?.standby;
        Ok((record.slots, has_begun))
    }

    /// Begins the record of the promotion to `timeline`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn store_slot_plan(self, timeline: TimelineId, plan: SlotPlan) -> Result<(), PgError> {
        let record = PromotionRecord {
            timeline,
            slots: Some(plan),
            reserved_from: None,
        };
        self.instance
            .run_blocking(move |it| record.write(it.data_dir()))
            .await
    }

    /// Ends the record.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub async fn remove_stored_progress(self) -> Result<(), PgError> {
        self.instance
            .run_blocking(|it| PromotionRecord::remove(it.data_dir()))
            .await
    }
}

//! Creates the copies of logical slots on a standby of version 16, which decodes but does not synchronize slots.
//!
//! A new slot begins at the standby's current position. It is listed as incomplete until the consumer has passed that.

use super::plan::LogicalSlot;
use super::{ACTION, SQL_TIMEOUT, ownership};
use crate::configuration::conf_text::sql_literal;
use crate::sql::session::NO_TIMEOUT;
use crate::{Instance, LogicalSlots, PgError};
use std::path::Path;

/// Identifies the sessions that create copies.
pub(super) const CREATION_PREFIX: &str = "/* pgctl slot copy */";

impl LogicalSlots<'_> {
    /// Marks the copies `complete` as usable, and starts background tasks that create copies of `slots`. Returns the
    /// first error of the tasks that have ended since the last call.
    ///
    /// `resets` is the value of `CopyState::resets` from when `slots` were listed. If it has changed, the server has
    /// stopped following that primary, and no task is started.
    pub(super) async fn create_copies(
        self,
        slots: Vec<LogicalSlot>,
        complete: Vec<String>,
        resets: u64,
    ) -> Result<(), PgError> {
        let result = self.collect_finished_creations();
        let is_creating = !self.state().creations.is_empty();
        let new: Vec<String> = slots.iter().map(|slot| slot.name.clone()).collect();
        let record = self.instance.run_blocking(move |instance| {
            update_incomplete_list(instance.data_dir(), &complete, new, is_creating)
        });
        record.await?;
        let mut state = self.state();
        if state.resets == resets {
            for slot in slots {
                state.creations.spawn(create(self.instance.clone(), slot));
            }
        }
        result
    }

    /// Removes the tasks that have ended, and returns their first error.
    fn collect_finished_creations(self) -> Result<(), PgError> {
        let mut result = Ok(());
        while let Some(ended) = self.state().creations.try_join_next() {
            result = result.and(ended.unwrap_or(Ok(())));
        }
        result
    }
}

/// Takes the `complete` copies off the list of incomplete ones, and adds the `new` ones. Names without a slot are removed
/// too, unless a task `is_creating` a slot that may not exist yet.
fn update_incomplete_list(
    data_dir: &Path,
    complete: &[String],
    new: Vec<String>,
    is_creating: bool,
) -> Result<(), PgError> {
    for name in complete {
        ownership::mark_as_copy(data_dir, name)?;
    }
    let mut listed = ownership::incomplete(data_dir)?.unwrap_or_default();
    listed.retain(|name| !complete.contains(name));
    if let Some(existing) = super::slot_names(data_dir)
        && !is_creating
    {
        listed.retain(|name| existing.contains(name));
    }
    listed.extend(new);
    ownership::set_incomplete(data_dir, &listed)
}

/// Creates a copy of `slot`. That takes until the transactions that are running on the primary have ended.
async fn create(instance: Instance, slot: LogicalSlot) -> Result<(), PgError> {
    let session = instance
        .sessions()
        .session_in(&slot.database, SQL_TIMEOUT)
        .await?;
    let sql = format!(
        "{CREATION_PREFIX} SELECT pg_create_logical_replication_slot({}, {}, false, {}) WHERE pg_is_in_recovery()",
        sql_literal(&slot.name),
        sql_literal(&slot.plugin),
        slot.two_phase
    );
    session.execute(ACTION, &sql, NO_TIMEOUT).await
}

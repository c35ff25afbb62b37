//! Determines the server settings that a standby's logical replication slots need.
//!
//! A slot on a standby is either a consumer's own, or a *copy* of a slot on the primary. A standby is *excluded* if it
//! gets no copies, for example because it is delayed.

use super::ownership::{self, StoredSlot};
use super::plan::{Method, Origin};
use super::{CopyState, is_delayed};
use crate::{LogicalSlots, PgError, ServerConf};

/// The server settings that the slots need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SlotSettings {
    /// `hot_standby_feedback`, so that the primary keeps the catalog rows that decoding requires.
    pub feedback: bool,
    /// `sync_replication_slots`; `None` leaves it to the operator.
    pub synchronize: Option<bool>,
}

impl LogicalSlots<'_> {
    /// Returns the settings that the slots need under `conf`.
    pub(crate) fn settings(self, conf: &ServerConf) -> SlotSettings {
        let slots = ownership::on_disk(&self.config.data_dir, self.method());
        let postmaster = self.instance.process().pid();
        let state = self.state();
        SlotSettings {
            feedback: needs_feedback(&state, &slots, conf),
            synchronize: match self.method() {
                Method::Native => sync_worker_setting(&state, &slots, conf, postmaster),
                Method::Sql | Method::Files => None,
            },
        }
    }

    /// Records that the configuration for `conf` is about to be written.
    pub(crate) fn record_written_settings(self, conf: &ServerConf) {
        let settings = self.settings(conf);
        self.state().written = Some(settings);
    }

    /// Returns whether the slots of a standby need other settings than those that were written last.
    ///
    /// # Errors
    /// Fails if the data directory does not respond.
    pub async fn need_other_settings(self) -> Result<bool, PgError> {
        let wanted = self.instance.run_blocking(|instance| {
            let conf = instance
                .conf_state()
                .last_conf()
                .filter(|conf| conf.upstream.is_some());
            Ok(conf.map(|conf| instance.logical_slots().settings(&conf)))
        });
        Ok(wanted
            .await?
            .is_some_and(|wanted| self.state().written != Some(wanted)))
    }
}

/// Returns whether the standby has a consumer's own slot, or copies that it keeps up to date.
fn needs_feedback(state: &CopyState, slots: &[StoredSlot], conf: &ServerConf) -> bool {
    let has_own_slots = slots.iter().any(|slot| slot.origin == Origin::Own);
    let has_copies = state.is_copying || slots.iter().any(|slot| slot.origin != Origin::Own);
    let maintains_copies = !state.is_excluded && !is_delayed(conf);
    has_own_slots || (has_copies && maintains_copies)
}

/// Returns whether PostgreSQL's slot synchronization worker must run, or `None` to leave that to the operator.
fn sync_worker_setting(
    state: &CopyState,
    slots: &[StoredSlot],
    conf: &ServerConf,
    postmaster: Option<i32>,
) -> Option<bool> {
    if is_delayed(conf) {
        return Some(false);
    }
    if !follows_primary(conf) {
        return None;
    }
    // A former primary's slots stop the worker for 10 s. The first comparison with the primary's slots drops them.
    let has_former_primary_slots = slots.iter().any(|slot| slot.failover && !slot.synced);
    let is_compared = postmaster.is_some() && state.compared_postmaster == postmaster;
    if has_former_primary_slots && !is_compared {
        return Some(false);
    }
    let is_needed = state.is_copying || slots.iter().any(|slot| slot.synced);
    (is_needed && !state.is_excluded).then_some(true)
}

/// Returns whether the server streams through a slot from a member of its own cluster, which is not a standby cluster.
fn follows_primary(conf: &ServerConf) -> bool {
    conf.slot.is_some()
        && !conf.standby_cluster
        && conf.upstream.as_ref().is_some_and(|upstream| !upstream.outside)
}

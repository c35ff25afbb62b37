//! Copies logical slots to a standby before version 16, which cannot create them.
//!
//! PostgreSQL reads slot files only at startup. So a standby first *stages* a slot: it fetches the slot's files from the
//! primary. It *installs* them before its next start, but only if it has the slot's WAL itself.
//!
//! The *redo position* is where the standby's next recovery begins. It replays everything after that position, so only
//! a slot that begins earlier depends on old WAL segments.

mod at_start;
mod slot_files;

use super::plan::LogicalSlot;
use super::{ACTION, SQL_TIMEOUT, catalog_horizon};
use crate::data_directory::data_id;
use crate::sql::session::Session;
use crate::wal::wal_files::{parse_segment_name, pg_wal_dir};
use crate::{LogicalSlots, PgError};
use agent_core::ids::DataId;
use agent_core::view::SlotObstacle;
use pg_formats::Lsn;
use slot_files::SlotFiles;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a slot must have existed before a standby restarts to copy it.
const MIN_SLOT_AGE: Duration = Duration::from_secs(8);
/// The delays before a copy that was lost is made again. The last one repeats. Each attempt restarts the standby.
const RETRY_DELAYS: [Duration; 4] = [
    Duration::from_secs(20),
    Duration::from_secs(120),
    Duration::from_secs(600),
    Duration::from_secs(3_600),
];

/// The progress of the copies.
#[derive(Default)]
pub(super) struct FileCopies {
    /// Since when each of the primary's slots has had no local copy.
    missing_since: BTreeMap<String, Instant>,
    /// The slots that begin before what the standby can decode.
    too_old: BTreeSet<String>,
    /// The slots to install at the next start.
    staged: BTreeMap<String, SlotFiles>,
    /// The last installed copy of each slot.
    installed: BTreeMap<String, SlotCopy>,
}

impl FileCopies {
    pub fn has_staged(&self) -> bool {
        !self.staged.is_empty()
    }

    pub fn without_staged(self) -> FileCopies {
        FileCopies {
            installed: self.installed,
            ..FileCopies::default()
        }
    }

    /// Keeps those of the `missing` slots that are due for a copy, and discards the staged files of all others.
    fn retain_due(&mut self, missing: &mut Vec<LogicalSlot>, data_dir_id: Option<DataId>, now: Instant) {
        self.missing_since
            .retain(|name, _| missing.iter().any(|slot| slot.name == *name));
        missing.retain(|slot| {
            let missing_since = *self.missing_since.entry(slot.name.clone()).or_insert(now);
            let last_copy = self.installed.get(&slot.name);
            now - missing_since >= MIN_SLOT_AGE
                && last_copy.is_none_or(|copy| copy.may_repeat(data_dir_id, now))
        });
        self.staged
            .retain(|name, _| missing.iter().any(|slot| slot.name == *name));
    }

    /// Says why the `missing` slots have not been copied yet.
    pub fn explain(&self, mut missing: BTreeMap<String, SlotObstacle>) -> BTreeMap<String, SlotObstacle> {
        for (name, why) in missing
            .iter_mut()
            .filter(|(_, why)| **why == SlotObstacle::NotCopied)
        {
            if self.staged.contains_key(name) {
                *why = SlotObstacle::NeedsRestart;
            } else if self.too_old.contains(name) {
                *why = SlotObstacle::ConsumerIsBehind;
            }
        }
        missing
    }
}

/// A slot copy that was written to `pg_replslot`.
struct SlotCopy {
    /// When the copy was installed.
    at: Instant,
    /// The ID of the data directory that received the copy. A data directory loses its slots when it is rewound or
    /// reinitialized.
    data: Option<DataId>,
    /// How many earlier copies in that directory were lost.
    failures: usize,
}

impl SlotCopy {
    /// Describes a copy installed at `at`. If the `previous` copy was installed in the same data directory within twice
    /// the longest retry delay, it counts as lost, which lengthens the next delay.
    fn after(previous: Option<&SlotCopy>, data_dir_id: Option<DataId>, at: Instant) -> SlotCopy {
        let longest_delay = RETRY_DELAYS[RETRY_DELAYS.len() - 1];
        let lost_copy =
            previous.filter(|previous| previous.data == data_dir_id && at - previous.at < 2 * longest_delay);
        SlotCopy {
            at,
            data: data_dir_id,
            failures: lost_copy.map_or(0, |previous| previous.failures + 1),
        }
    }

    /// Whether the slot may be copied again: the data directory was replaced, or the retry delay has passed.
    fn may_repeat(&self, data_dir_id: Option<DataId>, now: Instant) -> bool {
        self.data != data_dir_id || now - self.at >= RETRY_DELAYS[self.failures.min(RETRY_DELAYS.len() - 1)]
    }
}

impl LogicalSlots<'_> {
    /// On a running standby, stages the `missing` slots that are old enough and are not waiting for a retry delay.
    pub(super) async fn stage_due_slots(
        self,
        primary: &Session,
        mut missing: Vec<LogicalSlot>,
    ) -> Result<(), PgError> {
        let (data_dir_id, now) = (data_id::read(&self.config.data_dir).id, Instant::now());
        {
            let state = &mut *self.state();
            // The retry delay applies to a slot, not to a later one with the same name.
            state
                .files
                .installed
                .retain(|name, _| state.last_seen.contains_key(name));
            state.files.retain_due(&mut missing, data_dir_id, now);
        }
        if missing.is_empty() {
            return Ok(());
        }
        // The standby's redo position can still move, but only as far as the primary's.
        let sql = "SELECT redo_lsn FROM pg_control_checkpoint()";
        let redo: Lsn = primary.value(ACTION, sql, SQL_TIMEOUT).await?;
        self.stage(primary, &missing, redo).await
    }

    /// Stages those of `slots` that the standby can decode after a recovery from `redo`.
    async fn stage(self, primary: &Session, slots: &[LogicalSlot], redo: Lsn) -> Result<(), PgError> {
        for slot in slots {
            let confirmed = slot.confirmed_lsn.unwrap_or_default();
            let Some(files) = SlotFiles::fetch(primary, &slot.name, confirmed, redo).await? else {
                continue;
            };
            let is_decodable = self.can_decode(primary, files.restart_lsn, redo).await?;
            let copies = &mut self.state().files;
            if is_decodable {
                copies.too_old.remove(&slot.name);
                copies.staged.insert(slot.name.clone(), files);
            } else {
                copies.too_old.insert(slot.name.clone());
                copies.staged.remove(&slot.name);
            }
        }
        Ok(())
    }

    /// Returns whether a standby that recovers from `redo` can decode from `start`. For an earlier `start`, it needs
    /// the WAL in between, and no system catalog may have been rewritten since.
    async fn can_decode(self, primary: &Session, start: Lsn, redo: Lsn) -> Result<bool, PgError> {
        if start >= redo {
            return Ok(true);
        }
        if !self.has_wal(start, redo)? {
            return Ok(false);
        }
        Ok(!catalog_horizon::was_rewritten_since(primary, start).await?)
    }

    /// Returns whether `pg_wal` has the segments from that of `start` up to, but not including, that of `redo`.
    pub(super) fn has_wal(self, start: Lsn, redo: Lsn) -> Result<bool, PgError> {
        let size = self.instance.data_directory().existing_control()?.segment_size;
        let dir = pg_wal_dir(&self.config.data_dir);
        let entries = std::fs::read_dir(&dir).map_err(PgError::file("read", &dir))?;
        let number = |entry: std::fs::DirEntry| {
            let (_, segment_start) = parse_segment_name(entry.file_name().to_str()?, size)?;
            Some(segment_start.0 / size)
        };
        let present: BTreeSet<u64> = entries.flatten().filter_map(number).collect();
        Ok((start.0 / size..redo.0 / size).all(|number| present.contains(&number)))
    }

    /// Writes the staged slots to the data directory, before a server start.
    pub(crate) fn install_staged_slots(self) -> Result<(), PgError> {
        let staged = std::mem::take(&mut self.state().files.staged);
        let data_dir = self.config.data_dir.as_path();
        let redo = self.instance.data_directory().existing_control()?.file.redo;
        let data_dir_id = data_id::read(data_dir).id;
        for (name, files) in staged {
            // An incomplete copy would count as protection, and fail or decode wrongly after a promotion.
            // The files no longer suffice if recovery now begins later than was assumed when they were fetched.
            let files_suffice = redo <= files.redo.max(files.restart_lsn);
            let is_complete = files_suffice && self.has_wal(files.restart_lsn, redo)?;
            if is_complete {
                files.install(data_dir, &name)?;
                tracing::info!(
                    slot = name,
                    "starting the server with a copy of the primary's logical replication slot"
                );
            } else {
                tracing::warn!(
                    slot = name,
                    "starting the server without a copy of the logical replication slot, because a restartpoint may \
                     have removed files that it needs; it will be copied again"
                );
            }
            let mut state = self.state();
            if is_complete {
                state.missing.remove(&name);
            }
            state.last_seen.insert(name.clone(), Instant::now());
            let installed = SlotCopy::after(state.files.installed.get(&name), data_dir_id, Instant::now());
            state.files.installed.insert(name, installed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_back_off_until_the_data_directory_changes() {
        let (mut now, data) = (Instant::now(), Some(DataId(1)));
        let mut installed = SlotCopy::after(None, data, now);
        for delay in RETRY_DELAYS.into_iter().chain([RETRY_DELAYS[3]]) {
            assert!(!installed.may_repeat(data, now + delay / 2));
            assert!(installed.may_repeat(Some(DataId(2)), now));
            now += delay;
            assert!(installed.may_repeat(data, now));
            installed = SlotCopy::after(Some(&installed), data, now);
        }
        assert_eq!(
            SlotCopy::after(Some(&installed), Some(DataId(2)), now).failures,
            0
        );
    }
}

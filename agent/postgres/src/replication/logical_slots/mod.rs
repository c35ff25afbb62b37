//! Keeps copies of the primary's logical slots on standbys, so that consumers keep their position after a failover.
//!
//! PostgreSQL reads slot files only at startup. So a standby gets the state file of the primary's slot before its next
//! start, and the copy is then advanced to follow the consumer. A standby with such a copy needs
//! `hot_standby_feedback`, or the primary would remove catalog rows that decoding requires.
//!
//! From version 17 on, PostgreSQL synchronizes `failover` slots itself if `sync_replication_slots` is on. But it does
//! not persist a copy until the consumer advances, and a former primary's own slots block it.

mod at_start;
mod plan;
mod state_file;
mod wal_gap;

use crate::configuration::conf_text::sql_literal;
use crate::configuration::owned_settings::KEEPS_LOGICAL_SLOTS;
use crate::data_directory::data_mark;
use crate::sql::session::Session;
use crate::{Instance, PgError, data_directory::durable_file, wal::wal_files};
use agent_core::ids::DataId;
use agent_core::pg::Lsn;
use agent_core::view::{MissingSlots, Upstream};
use plan::{Slot, plan};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub(crate) use state_file::{any_logical, is_copy, slot_names};

const DOING: &str = "synchronize the logical replication slots";
const WITHIN: Duration = Duration::from_secs(5);
/// How often the slots are compared with the primary's.
const EVERY: Duration = Duration::from_secs(4);
/// How long a slot must have existed before a standby restarts to copy it.
const LASTS: Duration = Duration::from_secs(8);
/// The delays before a copy that was lost is made again. The last one repeats. Each attempt restarts the standby.
const AGAIN: [Duration; 4] = [
    Duration::from_secs(20),
    Duration::from_secs(120),
    Duration::from_secs(600),
    Duration::from_secs(3_600),
];
/// The first major version in which a standby can have logical slots of its own.
const DECODES_ON_STANDBYS: u32 = 16;
/// Advancing a copy can be slow, because the server reads all WAL in between.
const ADVANCES_WITHIN: Duration = Duration::from_secs(300);

/// Marks a slot as a copy, to be dropped when the primary's slot is.
pub(crate) fn mark_as_copy(data_dir: &Path, name: &str) -> Result<(), PgError> {
    let mark = state_file::folder(data_dir).join(name).join(state_file::MARK);
    durable_file::replace(&mark, "", 0o600).map(drop)
}

#[derive(Default)]
pub(crate) struct Copies(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    asked: Option<Instant>,
    /// The postmaster whose slots were last compared with the primary's.
    compared: Option<i32>,
    /// The primary that was last queried, and every slot name that it has had since.
    known: (Option<Upstream>, BTreeSet<String>),
    /// Since when each of the primary's slots has had no local copy.
    missing: BTreeMap<String, Instant>,
    /// The slot state files to install at the next start.
    staged: BTreeMap<String, Vec<u8>>,
    /// The last installed copy of each slot.
    placed: BTreeMap<String, Placed>,
}

/// An installed copy of a slot.
struct Placed {
    at: Instant,
    /// The data directory that received it. A rewind or a new copy of the directory loses its slots.
    data: Option<DataId>,
    /// How many earlier copies in that directory were lost.
    failures: usize,
}

impl Placed {
    fn after(previous: Option<&Placed>, data: Option<DataId>, at: Instant) -> Placed {
        let longest = AGAIN[AGAIN.len() - 1];
        let failed = previous.filter(|previous| previous.data == data && at - previous.at < 2 * longest);
        Placed {
            at,
            data,
            failures: failed.map_or(0, |previous| previous.failures + 1),
        }
    }

    fn may_repeat(&self, data: Option<DataId>, now: Instant) -> bool {
        self.data != data || now - self.at >= AGAIN[self.failures.min(AGAIN.len() - 1)]
    }
}

impl Copies {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Discards what was learned from the primary, once the server no longer follows it.
    pub(crate) fn forget(&self) {
        let mut inner = self.lock();
        let placed = std::mem::take(&mut inner.placed);
        *inner = Inner {
            placed,
            ..Inner::default()
        };
    }

    pub(crate) fn missing(&self, postmaster: Option<i32>) -> MissingSlots {
        let inner = self.lock();
        MissingSlots {
            names: inner.missing.keys().cloned().collect(),
            at_start: !inner.staged.is_empty(),
            unchecked: inner.compared != postmaster,
        }
    }
}

/// The standby's settings that concern slots.
struct Terms {
    /// Whether `sync_replication_slots` is on.
    by_server: bool,
    /// `max_replication_slots`. With more slots, the server refuses to start.
    most: usize,
}

impl Instance {
    /// On a standby of `primary`, advances or drops the copies of its logical slots, and stages the missing ones for
    /// the next start.
    pub async fn keep_logical_slots(&self, primary: &Upstream) -> Result<(), PgError> {
        {
            let mut inner = self.copies().lock();
            if inner.asked.is_some_and(|asked| asked.elapsed() < EVERY) {
                return Ok(());
            }
            inner.asked = Some(Instant::now());
        }
        let postmaster = self.process().pid();
        let session = self.session(&[], WITHIN).await?;
        let Some(terms) = terms(&session).await? else {
            self.copies().forget();
            self.copies().lock().compared = postmaster;
            return Ok(());
        };
        let source = self.open_source(primary).await?;
        let own = self.logical_slots(&session).await?;
        let theirs = self.logical_slots(&source).await?;
        let found = {
            let mut inner = self.copies().lock();
            if inner.known.0.as_ref() != Some(primary) {
                inner.known = (Some(primary.clone()), BTreeSet::new());
            }
            inner.known.1.extend(theirs.iter().map(|slot| slot.name.clone()));
            // The retry delay applies to a slot, not to a later one with the same name.
            inner
                .placed
                .retain(|name, _| theirs.iter().any(|slot| slot.name == *name));
            // The primary may have dropped a slot while this node was down. A leftover copy would hold back vacuum
            // forever.
            let data_dir = &self.config().data_dir;
            let copies = own.iter().filter(|slot| {
                self.major() < DECODES_ON_STANDBYS || state_file::is_copy(data_dir, &slot.name)
            });
            inner.known.1.extend(copies.map(|slot| slot.name.clone()));
            let found = plan(&own, &theirs, terms.by_server, &inner.known.1);
            let missing = found.missing.iter().map(|slot| slot.name.clone());
            let since = |name: String| {
                // A slot whose copy was invalidated has existed for long enough.
                let had_copy = own.iter().any(|copy| copy.name == name);
                let since = inner.missing.get(&name).copied();
                let since = since.or_else(|| {
                    Instant::now()
                        .checked_sub(LASTS)
                        .filter(|_| had_copy && found.remove.contains(&name))
                });
                (name, since.unwrap_or_else(Instant::now))
            };
            inner.missing = missing.map(since).collect();
            inner.compared = postmaster;
            found
        };
        for name in &found.remove {
            tracing::info!(
                slot = name,
                "the logical replication slot was dropped or re-created on the primary"
            );
            let drop = format!("SELECT pg_drop_replication_slot({})", sql_literal(name));
            session.execute(DOING, &drop, WITHIN).await?;
        }
        let room = terms.most.saturating_sub(own.len());
        self.stage(&source, &found.missing, terms.by_server, room).await?;
        for slot in &found.advance {
            self.advance(slot).await?;
        }
        Ok(())
    }

    /// Drops the copies of slots that are not in `names`, the primary's slots `age` ago. Call this before a promotion.
    ///
    /// The periodic comparison may not have noticed yet that they were dropped, and on a primary they would retain WAL
    /// forever.
    pub async fn drop_slot_copies_except(&self, names: &[String], age: Duration) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        // Older versions have no logical slots of their own on a standby.
        let all_are_copies = self.major() < DECODES_ON_STANDBYS;
        // A copy that was made after the list may be of a newer slot.
        let is_newer = |name: &String| {
            self.copies()
                .lock()
                .placed
                .get(name)
                .is_some_and(|placed| placed.at.elapsed() <= age)
        };
        let deleted: Vec<String> = slot_names(data_dir)
            .iter()
            .flatten()
            .filter(|name| !name.starts_with(crate::SLOT_PREFIX) && !names.contains(name) && !is_newer(name))
            .filter(|name| all_are_copies || is_copy(data_dir, name))
            .map(|name| sql_literal(name))
            .collect();
        if deleted.is_empty() {
            return Ok(());
        }
        let sql = format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
             WHERE slot_type = 'logical' AND NOT active AND slot_name IN ({})",
            deleted.join(", ")
        );
        self.control_rows(DOING, &sql, WITHIN).await.map(drop)
    }

    async fn logical_slots(&self, session: &Session) -> Result<Vec<Slot>, PgError> {
        let kept = match self.major() >= KEEPS_LOGICAL_SLOTS {
            true => "failover, synced",
            false => "false, false",
        };
        let sql = format!(
            "SELECT slot_name, database, restart_lsn, confirmed_flush_lsn, active, temporary, \
             coalesce(wal_status = 'lost', false), {kept} FROM pg_replication_slots \
             WHERE slot_type = 'logical' AND confirmed_flush_lsn IS NOT NULL"
        );
        let rows = session.rows(DOING, &sql, WITHIN).await?;
        Ok(rows.into_iter().filter_map(slot_of).collect())
    }

    /// Stages the missing slots that have existed for long enough.
    async fn stage(
        &self,
        source: &Session,
        missing: &[Slot],
        by_server: bool,
        room: usize,
    ) -> Result<(), PgError> {
        let data = data_mark::read(&self.config().data_dir).id;
        let lasting = {
            let inner = self.copies().lock();
            let lasts = |slot: &&Slot| {
                let since = inner.missing.get(&slot.name);
                // PostgreSQL persists its own copy as soon as the active consumer passes the copy's start.
                let read = by_server && slot.failover && slot.active;
                let placed = inner.placed.get(&slot.name);
                !read
                    && since.is_some_and(|since| since.elapsed() >= LASTS)
                    && placed.is_none_or(|placed| placed.may_repeat(data, Instant::now()))
            };
            missing.iter().filter(lasts).cloned().collect::<Vec<_>>()
        };
        self.stage_files(source, lasting, by_server, room, self.oldest_wal()?)
            .await
    }

    /// Stages the state files of at most `room` slots whose WAL is not older than `here`.
    async fn stage_files(
        &self,
        source: &Session,
        slots: Vec<Slot>,
        by_server: bool,
        room: usize,
        here: Option<Lsn>,
    ) -> Result<(), PgError> {
        let mut staged = BTreeMap::new();
        for slot in slots {
            if here.is_none_or(|oldest| slot.restart < oldest) {
                tracing::debug!(
                    slot = slot.name,
                    "cannot copy the logical replication slot until its consumer advances: this standby \
                     lacks the required WAL"
                );
                continue;
            }
            if staged.len() >= room {
                tracing::warn!(
                    slot = slot.name,
                    "cannot copy the logical replication slot to this standby: all slots are in use; \
                     increase max_replication_slots"
                );
                continue;
            }
            let path = sql_literal(&format!("pg_replslot/{}/state", slot.name));
            let sql = format!("SELECT encode(pg_read_binary_file({path}, 0, 65536, false), 'hex')");
            let text = source.text(DOING, &sql, WITHIN).await?.unwrap_or_default();
            let file = from_hex(&text);
            let file = match by_server && slot.failover {
                true => file.and_then(state_file::synced),
                false => file,
            };
            match file {
                Some(file) => drop(staged.insert(slot.name, file)),
                None => tracing::warn!(
                    slot = slot.name,
                    "the state file of the logical replication slot has an unexpected format"
                ),
            }
        }
        self.copies().lock().staged = staged;
        Ok(())
    }

    /// Returns the start of the oldest segment in `pg_wal`, if there is one.
    fn oldest_wal(&self) -> Result<Option<Lsn>, PgError> {
        let segment_size = self.existing_control()?.segment_size;
        let folder = wal_files::folder(&self.config().data_dir);
        let files = std::fs::read_dir(&folder).map_err(PgError::file("read", &folder))?;
        let begins = files.flatten().filter_map(|file| {
            let name = file.file_name();
            Some(wal_files::parse_segment_name(name.to_str()?, segment_size)?.1)
        });
        Ok(begins.min())
    }

    /// Advances a copy to the position that the consumer has confirmed on the primary.
    async fn advance(&self, slot: &Slot) -> Result<(), PgError> {
        // Up to version 15, this works only from the slot's own database.
        let session = self.session_in(&slot.database, WITHIN).await?;
        let sql = format!(
            "SELECT pg_replication_slot_advance(slot_name, least('{}', pg_last_wal_replay_lsn())) \
             FROM pg_replication_slots WHERE slot_name = {} AND confirmed_flush_lsn < pg_last_wal_replay_lsn()",
            slot.confirmed,
            sql_literal(&slot.name)
        );
        session.execute(DOING, &sql, ADVANCES_WITHIN).await
    }

    /// Writes the staged slots to `pg_replslot`, before a server start.
    pub(crate) fn place_logical_slots(&self) -> Result<(), PgError> {
        let staged = std::mem::take(&mut self.copies().lock().staged);
        let folder = state_file::folder(&self.config().data_dir);
        let data = data_mark::read(&self.config().data_dir).id;
        for (name, file) in staged {
            let slot = folder.join(&name);
            if !slot.exists() {
                // Another server supplied the name, so root must not create the directory.
                os_account::scope(|| os_account::managed::create_dir(&slot, 0o700))
                    .map_err(PgError::file("create", &slot))?;
                durable_file::sync_parent(&slot)?;
            }
            mark_as_copy(&self.config().data_dir, &name)?;
            durable_file::replace(&slot.join("state"), file, 0o600)?;
            tracing::info!(
                slot = name,
                "starting the server with a copy of the primary's logical replication slot"
            );
            let mut inner = self.copies().lock();
            inner.missing.remove(&name);
            let placed = Placed::after(inner.placed.get(&name), data, Instant::now());
            inner.placed.insert(name, placed);
        }
        Ok(())
    }
}

/// Returns `None` on a primary, and unless `wal_level` is `logical`.
async fn terms(session: &Session) -> Result<Option<Terms>, PgError> {
    let sql = "SELECT current_setting('max_replication_slots'), coalesce(current_setting('sync_replication_slots', true), 'off') \
               WHERE current_setting('wal_level') = 'logical' AND pg_is_in_recovery()";
    let rows = session.rows(DOING, sql, WITHIN).await?;
    Ok(rows.first().map(|row| {
        let column = |at: usize| row.get(at).and_then(Option::as_deref).unwrap_or_default();
        Terms {
            most: column(0).parse().unwrap_or_default(),
            by_server: column(1) == "on",
        }
    }))
}

fn slot_of(row: Vec<Option<String>>) -> Option<Slot> {
    let text = |at: usize| row.get(at)?.clone();
    let lsn = |at: usize| text(at)?.parse::<Lsn>().ok();
    let is = |at: usize| text(at).as_deref() == Some("t");
    Some(Slot {
        name: text(0)?,
        database: text(1)?,
        // An invalidated slot has no `restart_lsn`.
        restart: lsn(2).unwrap_or_default(),
        confirmed: lsn(3)?,
        active: is(4),
        temporary: is(5),
        lost: is(6),
        failover: is(7),
        synced: is(8),
    })
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes().chunks(2);
    digits
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_slow_down_but_a_replaced_data_directory_gets_its_copy_immediately() {
        let (mut now, data) = (Instant::now(), Some(DataId(1)));
        let mut placed = Placed::after(None, data, now);
        for delay in AGAIN.into_iter().chain([AGAIN[3]]) {
            assert!(!placed.may_repeat(data, now + delay / 2));
            assert!(placed.may_repeat(Some(DataId(2)), now));
            now += delay;
            assert!(placed.may_repeat(data, now));
            placed = Placed::after(Some(&placed), data, now);
        }
        assert_eq!(Placed::after(Some(&placed), Some(DataId(2)), now).failures, 0);
    }
}

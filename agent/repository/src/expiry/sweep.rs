//! Marks expired backups, and deletes those that are due.

use super::seen::Seen;
use super::{Deleted, Expiry, Going, PutOff, Tombstone};
use crate::catalogue::backups;
use crate::envelope::Kind;
use crate::error::Error;
use crate::keys::is_key_of;
use crate::layout::Line;
use crate::marks::{pins, proofs};
use crate::repository::Repository;
use crate::retention::{Facts, Policy, decide};
use crate::store::Created;
use futures::StreamExt;
use std::time::Duration;
use tokio::time::Instant;

/// The number of objects deleted concurrently.
const AT_ONCE: usize = 8;
/// The maximum duration of the final check before a deletion. If it takes longer, the backup is left to the next run.
const LOOK_HOLDS: Duration = Duration::from_secs(60);
/// A deletion that began this long ago counts as abandoned.
const ABANDONED_MS: i64 = 3_600_000;

pub(super) struct Sweeper<'a> {
    pub repository: &'a Repository,
    pub line: &'a Line,
    pub policy: &'a Policy,
    pub now_ms: i64,
    pub deleted: Deleted,
    pub put_off: Vec<PutOff>,
    /// Called with the number of objects deleted so far.
    pub tell: &'a (dyn Fn(u64) + Sync),
}

impl Sweeper<'_> {
    /// Finishes deleting the backups whose metadata is already gone, and removes stale deletion markers of retained
    /// backups.
    pub(super) async fn finish_what_was_broken_off(
        &mut self,
        seen: &Seen,
        rescued: &[String],
    ) -> Result<(), Error> {
        for (id, since) in &seen.begun {
            if !seen.backups.iter().any(|entry| entry.id == *id) {
                // The backup's writer may be about to write the metadata. It then checks for our marker, and deletes
                // the metadata again.
                self.delete_rest(id).await?;
            } else if rescued.contains(id) && since.saturating_add(ABANDONED_MS) < self.now_ms {
                self.repository.delete(&self.line.sweep(id)).await?;
            }
        }
        Ok(())
    }

    /// Marks the expired backups, and unmarks the others.
    pub(super) async fn mark(&self, seen: &Seen, expiry: &Expiry) -> Result<(), Error> {
        for going in expiry.going.iter().filter(|going| going.marked_ms.is_none()) {
            let stone = Tombstone {
                backup: going.backup.clone(),
                marked_ms: self.now_ms,
                due_ms: going.due_ms,
            };
            let key = self.line.tombstone(&going.backup);
            self.repository
                .create_json(key, Kind::Mark, &going.backup, &stone)
                .await?;
        }
        for id in &expiry.rescued {
            self.repository.delete(&self.line.tombstone(id)).await?;
        }
        // A marker without a backup is the leftover of an interrupted run.
        for id in seen.tombstones.keys() {
            let there = seen.unfinished.contains_key(id) || seen.backups.iter().any(|entry| entry.id == *id);
            if !there {
                self.repository.delete(&self.line.tombstone(id)).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn sweep_backups(&mut self, seen: &Seen, going: &[Going]) -> Result<(), Error> {
        // Delete the newest first, so that an incremental backup is deleted before its parent.
        let now_ms = self.now_ms;
        for going in going.iter().rev().filter(|going| going.due_ms <= now_ms) {
            self.sweep(seen, going).await?;
        }
        Ok(())
    }

    async fn sweep(&mut self, seen: &Seen, going: &Going) -> Result<(), Error> {
        let (id, mark) = (&going.backup, self.line.sweep(&going.backup));
        let looked = Instant::now();
        let stone = Tombstone {
            backup: id.clone(),
            marked_ms: self.now_ms,
            due_ms: going.due_ms,
        };
        let made = self
            .repository
            .create_json(mark.clone(), Kind::Mark, id, &stone)
            .await?;
        let kept_by = self.kept_by(seen, going).await?;
        let took = looked.elapsed();
        let put_off = kept_by.map(str::to_owned).or_else(|| {
            (took > LOOK_HOLDS).then(|| {
                format!(
                    "checking whether the backup is still needed took {} s (limit: {} s): the storage is \
                     slow or holds very many pins and drill results; the next run will retry",
                    took.as_secs(),
                    LOOK_HOLDS.as_secs()
                )
            })
        });
        if let Some(why) = put_off {
            self.put_off.push(PutOff {
                backup: id.clone(),
                why,
            });
            if made == Created::Made {
                self.repository.delete(&mark).await?;
            }
            return Ok(());
        }
        if going.finished {
            self.repository.delete(&self.line.backup(id)).await?;
            self.deleted.objects += 1;
        }
        self.delete_rest(id).await?;
        self.deleted.backups.push(id.clone());
        Ok(())
    }

    /// Returns the reason to keep a backup after all, if any. Evaluates the policy again with the current pins, drill
    /// results and backups, which may include new incremental backups based on it.
    async fn kept_by(&self, seen: &Seen, going: &Going) -> Result<Option<&'static str>, Error> {
        let now_there = backups(self.repository, self.line).await?;
        if !going.finished {
            let finished = now_there.iter().any(|entry| entry.id == going.backup);
            return Ok(finished.then_some("the backup has since finished"));
        }
        if now_there
            .iter()
            .any(|entry| entry.parent.as_deref() == Some(going.backup.as_str()))
        {
            return Ok(Some("an incremental backup depends on the backup"));
        }
        let (pins, proofs) = (
            pins(self.repository, self.line).await?,
            proofs(self.repository, self.line).await?,
        );
        let verdict = decide(
            self.policy,
            &Facts {
                backups: &now_there,
                successors: &seen.successors,
                inventory: &seen.inventory,
                pins: &pins,
                proofs: &proofs,
                busy: &seen.busy,
                now_ms: self.now_ms,
            },
        );
        let expired = verdict.expired.iter().any(|it| it.backup == going.backup);
        // If a concurrent run has deleted the metadata, the remaining objects must still be deleted.
        let gone = !now_there.iter().any(|entry| entry.id == going.backup);
        Ok((!expired && !gone).then_some("the backup is now pinned or retained by the policy"))
    }

    /// Deletes the remains of a backup whose metadata is gone: its content, data keys and expired pins, and finally its
    /// markers.
    async fn delete_rest(&mut self, id: &str) -> Result<(), Error> {
        let mut keys = Vec::new();
        for listed in self.repository.list(&self.line.backup_folder(id)).await? {
            // If metadata has appeared meanwhile, its writer deletes it again.
            if listed.key != self.line.backup(id) {
                self.deleted.stored_bytes += listed.bytes;
                keys.push(listed.key);
            }
        }
        for listed in self.repository.list(&self.line.keys()).await? {
            if is_key_of(&listed.key, id) {
                keys.push(listed.key);
            }
        }
        let pins = self.repository.list(&self.line.pin(id, "")).await?;
        keys.extend(pins.into_iter().map(|listed| listed.key));
        self.delete_all(keys).await?;
        self.repository.delete(&self.line.tombstone(id)).await?;
        self.repository.delete(&self.line.sweep(id)).await
    }

    pub(super) async fn delete_all(&mut self, keys: Vec<String>) -> Result<(), Error> {
        let repository = self.repository;
        let deletes = keys
            .into_iter()
            .map(|key| async move { repository.delete(&key).await });
        let mut deletes = futures::stream::iter(deletes).buffer_unordered(AT_ONCE);
        while let Some(deleted) = deletes.next().await {
            deleted?;
            self.deleted.objects += 1;
            (self.tell)(self.deleted.objects);
        }
        Ok(())
    }
}

//! Reads the state of an incarnation that retention decisions are based on.

use super::{GIVEN_UP_MS, Tombstone};
use crate::catalogue::{Catalogue, backups};
use crate::error::Error;
use crate::inventory::{Inventory, inventory};
use crate::layout::Line;
use crate::listing::Unlisted;
use crate::marks::{Pin, Proof, pins, proofs};
use crate::repository::Repository;
use crate::retention::{Facts, Policy, Verdict, Window, decide, windows};
use std::collections::{BTreeMap, BTreeSet};

/// The backups, WAL, pins and markers of an incarnation at one time.
pub(super) struct Seen {
    /// See [`Facts::successors`].
    pub successors: Vec<Catalogue>,
    pub backups: Vec<Catalogue>,
    /// The archived WAL, without the directories in which every segment is needed.
    pub inventory: Inventory,
    pub unlisted: Unlisted,
    pub pins: Vec<Pin>,
    pub proofs: Vec<Proof>,
    /// The IDs of backups that are in progress.
    pub busy: Vec<String>,
    pub tombstones: BTreeMap<String, Tombstone>,
    /// Maps each backup whose deletion has begun to the start time, by the store's clock.
    pub begun: BTreeMap<String, i64>,
    /// The backups that have objects but no metadata, by ID.
    pub unfinished: BTreeMap<String, Unfinished>,
}

#[derive(Default)]
pub(super) struct Unfinished {
    pub stored_bytes: u64,
    pub newest_ms: i64,
}

impl Seen {
    /// Reads the repository, and applies `policy`.
    pub(super) async fn judge(
        repository: &Repository,
        line: &Line,
        busy: &[String],
        policy: &Policy,
        now_ms: i64,
    ) -> Result<(Seen, Verdict), Error> {
        let mut seen = Seen::look(repository, line, busy).await?;
        let needed = seen.verdict(policy, now_ms).needed;
        seen.unlisted
            .list_outside(repository, line, &needed, &mut seen.inventory)
            .await?;
        let verdict = seen.verdict(policy, now_ms);
        Ok((seen, verdict))
    }

    async fn look(repository: &Repository, line: &Line, busy: &[String]) -> Result<Seen, Error> {
        let ids = repository.store.folders(&line.backups()).await?;
        let backups = backups(repository, line).await?;
        let mut unfinished: BTreeMap<String, Unfinished> = BTreeMap::new();
        for id in ids
            .iter()
            .filter(|id| !backups.iter().any(|entry| entry.id == **id))
        {
            for listed in repository.list(&format!("{}/{id}", line.backups())).await? {
                let one = unfinished.entry(id.clone()).or_default();
                one.stored_bytes += listed.bytes;
                one.newest_ms = one.newest_ms.max(listed.modified_ms);
            }
        }
        let tombstones: Vec<(String, Tombstone)> = repository.read_all(&line.tombstones()).await?;
        let mut begun = BTreeMap::new();
        for listed in repository.list(&line.sweeps()).await? {
            let id = listed.key.rsplit('/').next().unwrap_or_default();
            begun.insert(id.to_owned(), listed.modified_ms);
        }
        let (inventory, unlisted) = Unlisted::outline(repository, line, &backups).await?;
        let successors = crate::succession::later_backups(repository, line, &inventory).await?;
        Ok(Seen {
            inventory,
            unlisted,
            pins: pins(repository, line).await?,
            proofs: proofs(repository, line).await?,
            busy: busy.to_vec(),
            successors,
            tombstones: tombstones
                .into_iter()
                .map(|(_, stone)| (stone.backup.clone(), stone))
                .collect(),
            begun,
            unfinished,
            backups,
        })
    }

    fn verdict(&self, policy: &Policy, now_ms: i64) -> Verdict {
        decide(
            policy,
            &Facts {
                backups: &self.backups,
                successors: &self.successors,
                inventory: &self.inventory,
                pins: &self.pins,
                proofs: &self.proofs,
                busy: &self.busy,
                now_ms,
            },
        )
    }

    /// Returns the restore windows before and after the decision is executed. Gaps can be anywhere, so this lists all
    /// WAL.
    pub(super) async fn windows(
        &self,
        repository: &Repository,
        line: &Line,
        verdict: &Verdict,
    ) -> Result<(Vec<Window>, Vec<Window>), Error> {
        let mut inventory = inventory(repository, line).await?;
        let before = windows(&self.backups, &inventory);
        for doomed in &verdict.wal {
            for number in doomed.span.first..=doomed.span.last {
                inventory.forget(doomed.span.timeline, number);
            }
        }
        let goes: BTreeSet<&str> = verdict.expired.iter().map(|it| it.backup.as_str()).collect();
        let kept = self
            .backups
            .iter()
            .filter(|entry| !goes.contains(entry.id.as_str()));
        let kept: Vec<Catalogue> = kept.cloned().collect();
        Ok((before, windows(&kept, &inventory)))
    }

    /// Returns the abandoned backups, with the stored size of their leftovers.
    pub(super) fn given_up(&self, now_ms: i64) -> impl Iterator<Item = (&String, u64)> {
        let since = now_ms.saturating_sub(GIVEN_UP_MS);
        let given_up = self
            .unfinished
            .iter()
            .filter(move |(id, one)| one.newest_ms < since && !self.busy.contains(id));
        given_up.map(|(id, one)| (id, one.stored_bytes))
    }

    /// Returns the marked backups that are no longer expired.
    pub(super) fn rescued(&self, verdict: &Verdict, now_ms: i64) -> Vec<String> {
        let given_up: BTreeSet<&String> = self.given_up(now_ms).map(|(id, _)| id).collect();
        let goes = |id: &String| {
            given_up.contains(id) || verdict.expired.iter().any(|expired| expired.backup == *id)
        };
        let known = |id: &String| {
            self.unfinished.contains_key(id) || self.backups.iter().any(|entry| entry.id == *id)
        };
        let rescued = self.tombstones.keys().filter(|id| known(id) && !goes(id));
        rescued.cloned().collect()
    }
}

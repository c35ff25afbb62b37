//! Restores a backup for a standby that has no data directory.

use super::Archive;
use agent_core::cluster::RestoreTarget;
use agent_core::decide::node::BackupSight;
use agent_core::pg::SystemId;
use agent_ports::{OpenOrder, PlaceTablespace, PlannedRestore, RestorePlace, Restores};
use futures::future::{BoxFuture, FutureExt};
use repository::{
    Catalogue, Destination, Error, Line, Placed, Repository, Seed, Unpacked, backups, chain, inventory_for,
    restore, unreliable,
};
use std::time::{Duration, Instant};

/// How long a restore that has made progress waits for an unavailable store.
const OUTAGE: Duration = Duration::from_secs(300);
const RETRY_AFTER: Duration = Duration::from_secs(10);

impl Archive {
    async fn newest_complete(&self, of: SystemId, major: u32) -> Result<Option<Catalogue>, String> {
        let line = Line::new(&self.config.cluster, of);
        let (usable, trouble) = self.doors.usable(&line).await;
        let mut trouble = trouble.map(|error| error.to_string());
        for opened in usable {
            match complete(&opened.plain, &line, major).await {
                Ok(Some(entry)) => return Ok(Some(entry)),
                Ok(None) => {}
                Err(error) => trouble = Some(error),
            }
        }
        trouble.map_or(Ok(None), Err)
    }

    async fn restore_backup(&self, of: SystemId, id: &str, place: RestorePlace) -> Result<(), String> {
        let RestorePlace {
            into,
            place_tablespace,
            previous,
        } = place;
        let seed = previous.map(|(data_dir, suffix)| Seed { data_dir, suffix });
        let line = Line::new(&self.config.cluster, of);
        let (usable, trouble) = self.doors.usable(&line).await;
        let mut trouble = trouble.map_or_else(
            || "backup not found in any repository".to_owned(),
            |error| error.to_string(),
        );
        for opened in usable {
            let entries = backups(&opened.plain, &line)
                .await
                .map_err(|error| error.to_string())?;
            let Some(entry) = entries.into_iter().find(|entry| entry.id == id) else {
                continue;
            };
            let places = places(&entry, &place_tablespace)?;
            let destination = Destination {
                into: &into,
                places: &places,
                delta: false,
                seed: seed.clone(),
            };
            match restore_patiently(&opened.plain, &entry, destination).await {
                Ok(done) => {
                    tracing::info!(
                        backup = id,
                        files = done.files,
                        bytes = done.bytes,
                        reused = done.kept,
                        "restored backup"
                    );
                    return Ok(());
                }
                Err(error) => {
                    tracing::warn!(backup = id, %error, "could not restore backup; trying the next repository");
                    trouble = error.to_string();
                    // The leftovers may be the cause, so the next attempt starts over.
                    if matches!(error, Error::Refused { .. } | Error::File { .. }) {
                        empty(&into).map_err(|error| format!("{}: {error}", into.display()))?;
                    }
                }
            }
        }
        Err(trouble)
    }
}

/// Restores a backup, and resumes after a store outage if some progress has been made.
async fn restore_patiently(
    repository: &Repository,
    entry: &Catalogue,
    destination: Destination<'_>,
) -> Result<Unpacked, Error> {
    let (mut furthest, mut advanced) = (0, None);
    loop {
        let mut done = 0;
        let result = restore(
            repository,
            entry,
            destination.clone(),
            |bytes| done += bytes,
            |_| Ok(()),
        )
        .await;
        if done > furthest {
            (furthest, advanced) = (done, Some(Instant::now()));
        }
        match result {
            Err(error) if error.is_outage() && advanced.is_some_and(|at| at.elapsed() < OUTAGE) => {
                tracing::warn!(%error, "could not read the backup; retrying");
                tokio::time::sleep(RETRY_AFTER).await;
            }
            result => return result,
        }
    }
}

fn empty(directory: &std::path::Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            os_account::remove_dir_all(path)?;
        } else {
            os_account::remove_file(path)?;
        }
    }
    Ok(())
}

fn places(entry: &Catalogue, place_tablespace: &PlaceTablespace) -> Result<Vec<Placed>, String> {
    let spaces = entry.tablespaces.iter();
    let placed = spaces.map(|space| {
        Ok(Placed {
            oid: space.oid,
            from: space.location.clone(),
            to: place_tablespace(&space.location)?,
            bytes: space.bytes,
        })
    });
    placed.collect()
}

fn can_seed_standby(entry: &Catalogue, entries: &[Catalogue], major: u32) -> bool {
    entry.server_version / 10_000 == major
        && !entry.damaged_pages
        && chain(entries, &entry.id).is_some()
        && unreliable(entries, &entry.id).is_none()
}

/// Returns the newest eligible backup that has all its WAL, preferring the cluster's current timeline history.
async fn complete(repository: &Repository, line: &Line, major: u32) -> Result<Option<Catalogue>, String> {
    let entries = backups(repository, line)
        .await
        .map_err(|error| error.to_string())?;
    let fit = |entry: &&Catalogue| can_seed_standby(entry, &entries, major);
    let mut candidates: Vec<&Catalogue> = entries.iter().rev().filter(fit).collect();
    let Some(newest) = candidates.first() else {
        return Ok(None);
    };
    let failed = |error: repository::Error| error.to_string();
    let mut there = inventory_for(repository, line, newest).await.map_err(failed)?;
    let timeline = there.newest_timeline();
    candidates.sort_by_key(|entry| timeline.is_some_and(|newest| !entry.reaches(&there, newest)));
    for entry in candidates {
        if !entry.lacks(&there).is_empty() {
            there
                .add_segments_of(repository, line, entry)
                .await
                .map_err(failed)?;
        }
        if entry.lacks(&there).is_empty() {
            return Ok(Some(entry.clone()));
        }
    }
    Ok(None)
}

impl Restores for Archive {
    fn newest(&self, of: SystemId, major: u32) -> BoxFuture<'_, Result<Option<BackupSight>, String>> {
        async move {
            let newest = self.newest_complete(of, major).await?;
            Ok(newest.map(|entry| BackupSight {
                id: entry.id.clone(),
                timeline: entry.timeline,
                start: entry.start,
                stop: entry.stop,
                bytes: entry.source_bytes(),
            }))
        }
        .boxed()
    }

    fn restore(&self, of: SystemId, id: String, place: RestorePlace) -> BoxFuture<'_, Result<(), String>> {
        async move { self.restore_backup(of, &id, place).await }.boxed()
    }

    fn plan(
        &self,
        of: SystemId,
        major: u32,
        target: RestoreTarget,
    ) -> BoxFuture<'_, Result<PlannedRestore, String>> {
        let target = super::in_place::Requested {
            target,
            microseconds: 0,
        };
        async move { Ok(self.plan_in_place(of, Some(major), &target).await?.planned) }.boxed()
    }

    fn recover_by(&self, order: Option<OpenOrder>) -> Result<(), String> {
        self.recover_in_place(order)
    }
}

#[cfg(test)]
mod tests {
    use super::super::increments::tests::chain_from_summaries;
    use super::*;

    #[test]
    fn a_chain_from_wal_summaries_seeds_no_standby() {
        let entries = chain_from_summaries();
        let eligible: Vec<bool> = entries
            .iter()
            .map(|entry| can_seed_standby(entry, &entries, 18))
            .collect();
        assert_eq!(eligible, [true, false, false]);
    }
}

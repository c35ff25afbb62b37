//! Records which incarnation replaced another in a major upgrade, so that one retention policy covers both.

use crate::catalogue::{Catalogue, chain, readable_backups};
use crate::envelope::Kind;
use crate::error::Error;
use crate::inventory::Inventory;
use crate::layout::Line;
use crate::listing::inventory_for;
use crate::repository::Repository;
use serde::{Deserialize, Serialize};

/// The old servers can archive for a moment after the upgrade has finished.
const LAST_WRITES_MS: i64 = 600_000;

#[derive(Serialize, Deserialize)]
struct Successor {
    cluster: String,
    incarnation: String,
    at_ms: i64,
}

/// Records that `new` has permanently replaced `old`. Repeating it changes nothing.
///
/// # Errors
/// The store does not accept the record.
pub async fn supersede(repository: &Repository, old: &Line, new: &Line, at_ms: i64) -> Result<(), Error> {
    let successor = Successor {
        cluster: new.cluster().to_owned(),
        incarnation: new.incarnation().to_owned(),
        at_ms,
    };
    repository
        .create_json(old.successor(), Kind::Mark, "successor", &successor)
        .await
        .map(drop)
}

/// The incarnations that replaced `line`, oldest first.
async fn successors(repository: &Repository, line: &Line) -> Result<Vec<Line>, Error> {
    let mut found: Vec<Line> = Vec::new();
    loop {
        let key = found.last().unwrap_or(line).successor();
        let next = match repository.read_json::<Successor>(&key).await {
            Ok(next) => Line::of_parts(&next.cluster, &next.incarnation),
            Err(error) if error.is_missing() => return Ok(found),
            Err(error) => return Err(error),
        };
        if next == *line || found.contains(&next) {
            return Err(repository.damaged(&key, "incarnation is its own successor"));
        }
        found.push(next);
    }
}

/// The incarnations of the same cluster name that `line` has replaced.
///
/// # Errors
/// The store does not answer, or a record is damaged.
pub async fn predecessors(repository: &Repository, line: &Line) -> Result<Vec<Line>, Error> {
    let mut found = Vec::new();
    for other in repository.lines(line.cluster()).await? {
        if other != *line && successors(repository, &other).await?.contains(line) {
            found.push(other);
        }
    }
    Ok(found)
}

/// The complete, intact backups of the successors of `line`. There are none if `line` was restored and is in use again.
pub(crate) async fn later_backups(
    repository: &Repository,
    line: &Line,
    wal: &Inventory,
) -> Result<Vec<Catalogue>, Error> {
    let mut found = Vec::new();
    let ended_ms = match repository.read_json::<Successor>(&line.successor()).await {
        Ok(successor) => successor.at_ms.saturating_add(LAST_WRITES_MS),
        Err(error) if error.is_missing() => return Ok(found),
        Err(error) => return Err(error),
    };
    if wal.written_ms.values().any(|written| *written > ended_ms) {
        return Ok(found);
    }
    for successor in successors(repository, line).await? {
        let (entries, _) = readable_backups(repository, &successor).await?;
        for entry in entries
            .iter()
            .filter(|entry| !entry.damaged_pages && chain(&entries, &entry.id).is_some())
        {
            if entry
                .lacks(&inventory_for(repository, &successor, entry).await?)
                .is_empty()
            {
                found.push(entry.clone());
            }
        }
    }
    Ok(found)
}

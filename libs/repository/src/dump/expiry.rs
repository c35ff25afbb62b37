//! Deletes old scheduled dumps, and those that were never finished.
//!
//! A dump consists of parts (the objects with its content), its metadata, which is written last, and, in an encrypted
//! repository, the data key that encrypts them.

use super::{Dump, dumps};
use crate::error::Error;
use crate::format::key_owners::KeyOwner;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::ListedObject;
use std::collections::{BTreeMap, BTreeSet};

/// Deletes old dumps among those whose IDs begin with `prefix`, and returns the number deleted.
///
/// A run is one execution of the dump schedule, which writes one dump per database. The finished dumps of the newest
/// `keep` complete runs are kept. An unfinished dump is deleted if it was last written before `abandoned_before_ms`.
///
/// # Errors
///
/// Fails if listing or deleting fails. The next call resumes.
pub async fn expire_dumps(
    repository: &Repository,
    incarnation: &IncarnationKey,
    prefix: &str,
    keep: usize,
    abandoned_before_ms: i64,
) -> Result<u64, Error> {
    let finished = dumps(repository, incarnation).await?;
    let kept_runs = newest_runs(&finished, prefix, keep);
    let objects = repository.list(&incarnation.dumps()).await?;
    let data_keys = repository.list(&incarnation.keys()).await?;
    let mut expired = BTreeSet::new();
    for (id, written_ms) in last_write_times(incarnation, &objects, prefix) {
        let is_finished = finished.iter().any(|dump| dump.id == id);
        let is_expired = if is_finished {
            !kept_runs.contains(&run_of(&id))
        } else {
            written_ms < abandoned_before_ms
        };
        if is_expired {
            expired.insert(id);
        }
    }
    // Delete the metadata first, so that a partly deleted dump is never listed. Delete the data key before the parts,
    // because a retry finds the dump by its parts.
    for id in &expired {
        repository.delete(&incarnation.dump(id)).await?;
        let unneeded = repository.unneeded_data_keys(incarnation, &data_keys, id, Some(KeyOwner::Dump));
        for path in unneeded.await? {
            repository.delete(&path).await?;
        }
    }
    for object in &objects {
        if dump_id(incarnation, &object.key).is_some_and(|id| expired.contains(id)) {
            repository.delete(&object.key).await?;
        }
    }
    Ok(expired.len() as u64)
}

/// An ID such as `dump-3-2-shop-0` belongs to the run `dump-3-2`: the prefix, the due time and the attempt number.
fn run_of(id: &str) -> String {
    id.splitn(4, '-').take(3).collect::<Vec<_>>().join("-")
}

/// The finished dumps of one execution of the dump schedule.
struct Run<'a> {
    id: String,
    databases: BTreeSet<&'a str>,
}

/// Groups the dumps whose IDs begin with `prefix` by run.
fn runs_newest_first<'a>(oldest_first: &'a [Dump], prefix: &str) -> Vec<Run<'a>> {
    let mut runs: Vec<Run<'a>> = Vec::new();
    for dump in oldest_first.iter().rev() {
        if !dump.id.starts_with(prefix) {
            continue;
        }
        let id = run_of(&dump.id);
        if let Some(run) = runs.iter_mut().find(|run| run.id == id) {
            run.databases.insert(dump.database.as_str());
        } else {
            let databases = BTreeSet::from([dump.database.as_str()]);
            runs.push(Run { id, databases });
        }
    }
    runs
}

/// Returns the IDs of the newest runs, back to the `count`th complete one. A run is complete if it has every database
/// of the newest. A run that has failed midway must not displace a complete one.
fn newest_runs(oldest_first: &[Dump], prefix: &str, count: usize) -> Vec<String> {
    let runs = runs_newest_first(oldest_first, prefix);
    let Some(newest) = runs.first() else {
        return Vec::new();
    };
    let mut kept = Vec::new();
    let mut complete_runs = 0;
    for run in &runs {
        if complete_runs == count {
            break;
        }
        kept.push(run.id.clone());
        if run.databases.is_superset(&newest.databases) {
            complete_runs += 1;
        }
    }
    kept
}

/// Returns when each dump was last written, by ID. Unfinished dumps have no metadata, so this uses the object listing.
fn last_write_times(
    incarnation: &IncarnationKey,
    objects: &[ListedObject],
    prefix: &str,
) -> BTreeMap<String, i64> {
    let mut times: BTreeMap<String, i64> = BTreeMap::new();
    for object in objects {
        if let Some(id) = dump_id(incarnation, &object.key).filter(|id| id.starts_with(prefix)) {
            let written_ms = times.entry(id.to_owned()).or_insert(i64::MIN);
            *written_ms = (*written_ms).max(object.modified_ms);
        }
    }
    times
}

/// Returns the ID of the dump that the object `key` belongs to.
fn dump_id<'a>(incarnation: &IncarnationKey, key: &'a str) -> Option<&'a str> {
    let directory = format!("{}/", incarnation.dumps());
    key.strip_prefix(directory.as_str())?.split('/').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_that_has_failed_midway_displaces_no_complete_one() {
        let incarnation = IncarnationKey::new("demo", pg_formats::SystemId(1));
        let dumps = ["1-1-a", "1-1-b", "2-1-a", "2-1-b", "3-1-a", "3-2-a", "3-2-b"].map(|name| Dump {
            database: name[4..].to_owned(),
            ..Dump::new(&format!("dump-{name}-0"), &incarnation)
        });
        assert_eq!(newest_runs(&dumps, "dump-", 1), ["dump-3-2"]);
        assert_eq!(
            newest_runs(&dumps, "dump-", 2),
            ["dump-3-2", "dump-3-1", "dump-2-1"]
        );
    }
}

//! Copies an incarnation between repositories. Each object that the destination lacks is read, verified, and written
//! under the destination's own encryption keys.
//!
//! Objects are copied in this order:
//! * History files and the records of expired and discarded WAL, so that gaps can be distinguished from intentional
//!   deletions.
//! * For each full backup, newest first: the WAL since its start, the backup, then its incremental backups. The newest
//!   backup thus becomes restorable first.
//! * Within a backup: the content, the pins, then the metadata. A partial copy thus never counts as a backup, and
//!   retention never sees a backup without its pins.
//!
//! An interrupted copy can be repeated, and skips the objects already copied. Data keys, retention markers, quarantined
//! objects and ownership records are specific to each repository and are not copied.

use crate::catalogue::{Catalogue, readable_backups};
use crate::dump::Dump;
use crate::envelope::Kind;
use crate::error::Error;
use crate::layout::Line;
use crate::repository::Repository;
use crate::store::Listed;
use crate::take_up::enter;
use crate::wal_name::Segment;
use futures::StreamExt;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The number of objects copied concurrently. Each is held in memory.
const AT_ONCE: usize = 4;

/// The result of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Copied {
    /// The number of objects copied. Includes parts of unfinished copies that already existed.
    pub objects: u64,
    /// Their stored size in the source repository.
    pub stored_bytes: u64,
    pub backups: Vec<String>,
    pub dumps: Vec<String>,
    pub left_out: Vec<LeftOut>,
}

/// An object that was not copied because it is missing or damaged in the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LeftOut {
    pub key: String,
    pub why: String,
}

/// Copies the objects of an incarnation that `to` lacks. Calls `progress` with the bytes done and the total, as stored
/// in `from`.
///
/// # Errors
/// Fails if either repository is unavailable or a write is rejected. Calling it again resumes the copy.
pub async fn copy(
    from: &Repository,
    to: &Repository,
    line: &Line,
    progress: impl FnMut(u64, u64),
) -> Result<Copied, Error> {
    if from.id() == to.id() {
        return Err(Error::Refused {
            name: format!("cannot copy from \"{}\" to \"{}\"", from.name(), to.name()),
            why: "source and destination are the same repository".to_owned(),
        });
    }
    let source = from.list(&line.to_string()).await?;
    has_the_key(from, line, &source).await?;
    let there: BTreeSet<String> = to
        .list(&line.to_string())
        .await?
        .into_iter()
        .map(|listed| listed.key)
        .collect();
    let (mut backups, damaged) = readable_backups(from, line).await?;
    backups.retain(|entry| !there.contains(&line.backup(&entry.id)));
    let mut copied = Copied::default();
    copied.left_out.extend(damaged.iter().map(|error| LeftOut {
        key: line.backups(),
        why: error.to_string(),
    }));
    let dumps = dumps_to_copy(from, line, &source, &there, &mut copied).await?;
    let lacking: Vec<&Listed> = source
        .iter()
        .filter(|listed| !there.contains(&listed.key))
        .collect();
    let steps = in_order(line, &lacking, &backups, &dumps);
    let sizes: BTreeMap<&str, u64> = source
        .iter()
        .map(|listed| (listed.key.as_str(), listed.bytes))
        .collect();
    let mut copying = Copying {
        way: Way {
            from,
            to,
            there: &there,
        },
        line,
        all: steps
            .iter()
            .flat_map(|step| step.keys(line))
            .map(|key| sizes.get(key.as_str()).unwrap_or(&0))
            .sum(),
        sizes,
        progress,
        copied,
    };
    copying.run(&steps).await?;
    Ok(copying.copied)
}

/// Fails early if the source's repository key is missing or wrong.
async fn has_the_key(from: &Repository, line: &Line, source: &[Listed]) -> Result<(), Error> {
    let folder = format!("{}/", line.keys());
    let key = source
        .iter()
        .rev()
        .find_map(|listed| listed.key.strip_prefix(&folder));
    match key {
        Some(name) => match from.data_key(&line.key(name), name).await {
            Err(error @ Error::Key { .. }) => Err(error),
            _ => Ok(()),
        },
        None => Ok(()),
    }
}

async fn dumps_to_copy(
    from: &Repository,
    line: &Line,
    source: &[Listed],
    there: &BTreeSet<String>,
    copied: &mut Copied,
) -> Result<Vec<Dump>, Error> {
    let folder = format!("{}/", line.dumps());
    let mut dumps = Vec::new();
    for listed in source {
        let is_entry = listed.key.starts_with(&folder) && listed.key.ends_with("/dump");
        if is_entry && !there.contains(&listed.key) {
            match from.read_json::<Dump>(&listed.key).await {
                Ok(dump) => dumps.push(dump),
                Err(error) if is_about_one(&error) => copied.leave_out(&listed.key, &error),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(dumps)
}

/// One step of a copy. Steps run sequentially.
#[derive(Debug)]
enum Step<'a> {
    /// Objects that are independent of each other.
    Objects(Vec<&'a Listed>),
    Backup(&'a Catalogue),
    Dump(&'a Dump),
}

impl Step<'_> {
    fn keys(&self, line: &Line) -> Vec<String> {
        match self {
            Step::Objects(objects) => objects.iter().map(|listed| listed.key.clone()).collect(),
            Step::Backup(entry) => {
                let mut keys: Vec<String> = entry.objects(line).into_iter().map(|(key, _)| key).collect();
                keys.extend(entry.blocks.is_none().then(|| line.manifest(&entry.id)));
                keys
            }
            Step::Dump(dump) => (0..dump.parts.len())
                .map(|number| line.dump_part(&dump.id, number))
                .collect(),
        }
    }
}

fn in_order<'a>(
    line: &Line,
    lacking: &[&'a Listed],
    backups: &'a [Catalogue],
    dumps: &'a [Dump],
) -> Vec<Step<'a>> {
    let below = |folder: String| {
        let folder = format!("{folder}/");
        let found = lacking
            .iter()
            .filter(move |listed| listed.key.starts_with(&folder));
        found.copied().collect::<Vec<&'a Listed>>()
    };
    let first = [
        line.histories(),
        line.labels(),
        line.partials(),
        line.expired(),
        line.given_up(),
        line.drills(),
    ];
    let mut steps = vec![Step::Objects(first.into_iter().flat_map(below).collect())];
    let mut wal = below(line.wal());
    for chain in newest_first(backups) {
        let Some(full) = chain.first() else { continue };
        let bytes = full.segment_bytes.max(1);
        let begin = Segment::numbered(full.timeline, full.start.0 / bytes, bytes).to_string();
        let (since, before) = wal
            .into_iter()
            .partition(|listed| place(&listed.key) >= place(&begin));
        wal = before;
        steps.push(Step::Objects(since));
        steps.extend(chain.into_iter().map(Step::Backup));
    }
    wal.extend(below(line.all_diverged()));
    steps.push(Step::Objects(wal));
    steps.extend(dumps.iter().map(Step::Dump));
    steps
}

/// Returns a segment's name without its timeline, which sorts by WAL position.
fn place(key: &str) -> &str {
    let name = key.rsplit('/').next().unwrap_or_default();
    name.get(8..).unwrap_or_default()
}

/// Groups each full backup with its incremental backups, newest chain first. Within a chain, the oldest backup comes
/// first, because each depends on its predecessors.
fn newest_first(backups: &[Catalogue]) -> Vec<Vec<&Catalogue>> {
    let mut chains: BTreeMap<(i64, &str), Vec<&Catalogue>> = BTreeMap::new();
    for entry in backups {
        let mut first = entry;
        for _ in backups {
            let parent = first.parent.as_deref();
            match backups.iter().find(|other| Some(other.id.as_str()) == parent) {
                Some(parent) => first = parent,
                None => break,
            }
        }
        let chain = chains.entry((first.ended_ms, &first.id)).or_default();
        chain.push(entry);
    }
    chains.into_values().rev().collect()
}

/// Returns whether an error affects only one object, so that the copy can continue.
fn is_about_one(error: &Error) -> bool {
    // A missing object was deleted by retention after the listing.
    matches!(
        error,
        Error::Damaged { .. } | Error::Key { .. } | Error::Missing { .. }
    )
}

impl Copied {
    fn leave_out(&mut self, key: &str, why: impl ToString) {
        self.left_out.push(LeftOut {
            key: key.to_owned(),
            why: why.to_string(),
        });
    }
}

#[derive(Clone, Copy)]
struct Way<'a> {
    from: &'a Repository,
    to: &'a Repository,
    /// The keys that the destination had when the copy began.
    there: &'a BTreeSet<String>,
}

impl Way<'_> {
    /// Copies one object and verifies that it was stored. If `expected` is given, the content must have that hash.
    async fn bring(self, writer: &Repository, key: &str, expected: Option<&str>) -> Result<(), Error> {
        let is_there = self.there.contains(key);
        if is_there
            && let Some(expected) = expected
            && writer
                .header(key)
                .await
                .is_ok_and(|header| header.hash == expected)
        {
            return Ok(());
        }
        let (header, content) = self.from.read(key).await?;
        if expected.is_some_and(|expected| header.hash != expected) {
            return Err(self.from.damaged(key, "hash does not match the backup metadata"));
        }
        let writer = match header.kind {
            // Markers and pins are never encrypted.
            Kind::Mark | Kind::Pin => self.to,
            _ => writer,
        };
        let (kind, name, hash) = (header.kind, header.name, header.hash);
        if is_there {
            // Overwriting is safe: the backup has no metadata in the destination, so no reader has used this object.
            writer
                .put_in_place(key, kind, &name, header.about, content)
                .await?;
        } else {
            let known = Some(hash.clone());
            writer
                .create_hashed(key.to_owned(), kind, &name, header.about, content, known)
                .await?;
        }
        match writer.header(key).await {
            Ok(there) if there.hash == hash => Ok(()),
            Ok(_) => {
                let why = format!(
                    "content differs from repository \"{}\"; determine which copy is correct",
                    self.from.name()
                );
                Err(self.to.damaged(key, why))
            }
            Err(error) if error.is_missing() => Err(self.to.forgetful(key)),
            Err(error) => Err(error),
        }
    }
}

struct Copying<'a, P> {
    way: Way<'a>,
    line: &'a Line,
    /// The stored size of every object in the source.
    sizes: BTreeMap<&'a str, u64>,
    all: u64,
    progress: P,
    copied: Copied,
}

impl<P: FnMut(u64, u64)> Copying<'_, P> {
    async fn run(&mut self, steps: &[Step<'_>]) -> Result<(), Error> {
        let objects = |step: &Step<'_>| matches!(step, Step::Objects(objects) if !objects.is_empty());
        let for_wal = match steps.iter().any(objects) {
            true => self.way.to.for_wal(self.line).await?,
            false => self.way.to.clone(),
        };
        for step in steps {
            match step {
                Step::Objects(objects) => self.objects(&for_wal, objects).await?,
                Step::Backup(entry) => self.backup(entry).await?,
                Step::Dump(dump) => self.dump(dump).await?,
            }
        }
        Ok(())
    }

    fn tell(&mut self, key: &str) {
        self.copied.objects += 1;
        self.copied.stored_bytes += self.sizes.get(key).unwrap_or(&0);
        (self.progress)(self.copied.stored_bytes, self.all);
    }

    async fn objects(&mut self, writer: &Repository, objects: &[&Listed]) -> Result<(), Error> {
        let way = self.way;
        let keys: Vec<String> = objects.iter().map(|listed| listed.key.clone()).collect();
        let each = keys.into_iter().map(|key| async move {
            let brought = way.bring(writer, &key, None).await;
            (key, brought)
        });
        let mut each = futures::stream::iter(each).buffer_unordered(AT_ONCE);
        while let Some((key, brought)) = each.next().await {
            match brought {
                Ok(()) => self.tell(&key),
                Err(error) if error.is_missing() => {}
                Err(error) if is_about_one(&error) => self.copied.leave_out(&key, error),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn backup(&mut self, entry: &Catalogue) -> Result<(), Error> {
        let (way, line, id) = (self.way, self.line, &entry.id);
        let key = line.backup(id);
        if let Some(parent) = &entry.parent
            && !way.there.contains(&line.backup(parent))
            && !self.copied.backups.contains(parent)
        {
            let why = format!("parent backup \"{parent}\" is missing");
            self.copied.leave_out(&key, why);
            return Ok(());
        }
        let writer = way.to.encrypting(line, id).await?;
        let mut content = entry.objects(line);
        // Older pgctl versions stored the manifest only inside the archive.
        if entry.blocks.is_none() && self.sizes.contains_key(line.manifest(id).as_str()) {
            content.push((line.manifest(id), entry.manifest_hash.clone()));
        }
        if !self.content(&writer, &key, content).await? {
            return Ok(());
        }
        let folder = line.pin(id, "");
        let pins: Vec<String> = self
            .sizes
            .keys()
            .filter(|key| key.starts_with(&folder))
            .map(|key| (*key).to_owned())
            .collect();
        for pin in pins {
            match way.bring(&writer, &pin, None).await {
                // The pin was removed meanwhile.
                Err(error) if error.is_missing() => {}
                brought => brought?,
            }
        }
        if enter(&writer, line, entry).await? {
            self.copied.backups.push(id.clone());
        } else {
            self.copied.leave_out(
                &key,
                "retention is deleting the remains of an earlier copy; repeat the copy",
            );
        }
        Ok(())
    }

    async fn dump(&mut self, dump: &Dump) -> Result<(), Error> {
        let (way, line, id) = (self.way, self.line, &dump.id);
        let key = line.dump(id);
        let writer = way.to.encrypting(line, id).await?;
        let content = parts(&dump.parts, |number| line.dump_part(id, number));
        if self.content(&writer, &key, content).await? {
            way.bring(&writer, &key, None).await?;
            self.copied.dumps.push(id.clone());
        }
        Ok(())
    }

    /// Copies the content objects of a backup or dump, given as keys with hashes. Returns `false` if the source lacks
    /// an intact copy of any of them.
    async fn content(
        &mut self,
        writer: &Repository,
        of: &str,
        content: Vec<(String, String)>,
    ) -> Result<bool, Error> {
        let way = self.way;
        let each = content.into_iter().map(|(key, hash)| async move {
            let brought = way.bring(writer, &key, Some(&hash)).await;
            (key, brought)
        });
        let mut each = futures::stream::iter(each).buffer_unordered(AT_ONCE);
        while let Some((key, brought)) = each.next().await {
            match brought {
                Ok(()) => self.tell(&key),
                Err(error) if is_about_one(&error) => {
                    self.copied.leave_out(of, error);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

fn parts(parts: &[crate::catalogue::Part], key: impl Fn(usize) -> String) -> Vec<(String, String)> {
    let numbered = parts.iter().enumerate();
    numbered
        .map(|(number, part)| (key(number), part.hash.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::tests::entry;
    use crate::inventory::tests::MIB;

    #[test]
    fn the_newest_backup_comes_first_with_all_wal_since_and_an_increment_after_what_it_is_one_of() {
        let line = Line::of_parts("demo", "1");
        let of = |name: &str| Listed {
            key: line.segment_key(name),
            bytes: 1,
            modified_ms: 0,
        };
        let history = Listed {
            key: line.history(agent_core::pg::TimelineId(2)),
            ..of("")
        };
        let names = [
            "000000010000000000000002",
            "000000010000000000000005",
            "000000020000000000000009",
        ];
        let [old, middle, new] = names.map(of);
        let mut increment = entry("b2", 1, 9 * MIB, 10 * MIB, 300);
        increment.parent = Some("b1".to_owned());
        let backups = [
            entry("b0", 1, 3 * MIB, 4 * MIB, 100),
            entry("b1", 1, 7 * MIB, 8 * MIB, 200),
            increment,
        ];
        let steps = in_order(&line, &[&old, &middle, &new, &history], &backups, &[]);
        let shown: Vec<String> = steps
            .iter()
            .map(|step| match step {
                Step::Objects(objects) => {
                    let names = objects
                        .iter()
                        .map(|listed| listed.key.rsplit('/').next().unwrap_or_default());
                    names.collect::<Vec<_>>().join(" ")
                }
                Step::Backup(entry) => entry.id.clone(),
                Step::Dump(dump) => dump.id.clone(),
            })
            .collect();
        assert_eq!(
            shown,
            ["00000002.history", names[2], "b1", "b2", names[1], "b0", names[0]]
        );
    }
}

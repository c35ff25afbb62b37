//! Finds the damage in the data that a backup has copied: invalid pages, and files that the server must have but lacks.
//!
//! Files come and go during a backup, and WAL replay repeats that. So a file counts as lost only if the system catalogs
//! required it both before and after the copy.
//!
//! A large relation is stored in the files `N`, `N.1`, `N.2` and so on. The catalogs name only `N`, but every file that
//! precedes a nonempty one must be full.

use agent_ports::{BackupSource, BackupStopped, PortError, RequiredFiles};
use pg_formats::page::{PAGE_SIZE, PAGES_PER_FILE, PageCheck};
use pg_formats::relation_file;
use repository::{CopiedFiles, DamagedPage};
use std::collections::BTreeMap;
use std::path::Path;

const MAX_FINDINGS: usize = 20;
const FULL_FILE_BYTES: u64 = PAGES_PER_FILE as u64 * PAGE_SIZE as u64;

/// A file that the backup must contain.
struct ExpectedFile<'a> {
    /// The relation's first file, which the catalogs name.
    first_file: &'a str,
    path: String,
    min_bytes: u64,
    /// The following file of the relation, if its contents prove that this one was full.
    next_file: Option<&'a str>,
}

/// An expected file that the backup lacks, or has only in part. Concurrent changes may still explain that.
#[derive(Debug, PartialEq, Eq)]
struct Suspect<'a> {
    first_file: &'a str,
    path: String,
    /// The size in the backup, or `None` if the file is missing.
    bytes: Option<u64>,
    next_file: Option<&'a str>,
}

impl Suspect<'_> {
    /// Returns false if the relation was dropped, has grown or was truncated since `before` was read.
    fn is_confirmed(&self, data_dir: &Path, before: &RequiredFiles, after: &RequiredFiles) -> bool {
        if after.min_bytes.get(self.first_file) != before.min_bytes.get(self.first_file) {
            return false;
        }
        let Some(next) = self.next_file else { return true };
        let size = |path: &str| {
            os_account::scope(|| data_dir.join(path).metadata())
                .ok()
                .map(|it| it.len())
        };
        let next_has_data = || size(next).is_some_and(|bytes| bytes > 0);
        // The next file is checked twice, because the server can truncate or extend the relation in between.
        next_has_data() && size(&self.path) == self.bytes && next_has_data()
    }

    fn into_finding(self) -> Finding {
        let Suspect { path, bytes, .. } = self;
        let state = if bytes.is_some() { "too short" } else { "missing" };
        Finding {
            text: format!("file \"{path}\" is {state}"),
            path,
        }
    }
}

/// Damage in the file at `path`.
struct Finding {
    path: String,
    text: String,
}

/// Returns the files that are missing or too short, given the `sizes` of the copied files.
fn suspects<'a>(
    required: &'a RequiredFiles,
    sizes: &BTreeMap<&'a str, u64>,
    check: PageCheck,
) -> Vec<Suspect<'a>> {
    let mut expected = Vec::new();
    for (path, min_bytes) in &required.min_bytes {
        expected.push(ExpectedFile {
            first_file: path.as_str(),
            path: path.clone(),
            min_bytes: *min_bytes,
            next_file: None,
        });
    }
    // `PageCheck::None` means that pages or files have a nondefault size, so the size of a full file is unknown.
    if check != PageCheck::None {
        let nonempty = sizes.iter().filter(|(_, bytes)| **bytes > 0);
        expected.extend(nonempty.filter_map(|(&path, _)| file_before(path, required)));
    }

    let mut found = Vec::new();
    for file in expected {
        let bytes = sizes.get(file.path.as_str()).copied();
        if bytes.is_none_or(|bytes| bytes < file.min_bytes) {
            found.push(Suspect {
                first_file: file.first_file,
                path: file.path,
                bytes,
                next_file: file.next_file,
            });
        }
    }
    found
}

/// Returns the file that precedes `next` in its relation. Returns `None` for a relation's first file, and for a
/// relation that the catalogs do not list.
fn file_before<'a>(next: &'a str, required: &'a RequiredFiles) -> Option<ExpectedFile<'a>> {
    let number = relation_file::parse(next)?.segment.checked_sub(1)?;
    let (without_number, _) = next.rsplit_once('.')?;
    let (first, _) = required.min_bytes.get_key_value(without_number)?;
    let path = if number == 0 {
        first.clone()
    } else {
        format!("{first}.{number}")
    };
    Some(ExpectedFile {
        first_file: first.as_str(),
        path,
        min_bytes: FULL_FILE_BYTES,
        next_file: Some(next),
    })
}

/// Describes the damage, with the names of the relations. `check` is how thoroughly the copy has verified pages.
///
/// `required` was read from the catalogs after the start of the backup and before the copy. If a file seems lost, the
/// catalogs are read again, and the errors of that reading are added to `required.damaged` and `required.unchecked`.
pub(crate) async fn find(
    source: &dyn BackupSource,
    data_dir: &Path,
    required: &mut RequiredFiles,
    copied: &CopiedFiles,
    check: PageCheck,
    stopped: &BackupStopped,
) -> Result<Vec<String>, PortError> {
    let mut suspects = suspects(required, &copied.sizes().collect(), check);
    let mut required_after_copy = RequiredFiles::default();
    if !suspects.is_empty() {
        required_after_copy = source.required_files().await?;
        suspects.retain(|it| it.is_confirmed(data_dir, required, &required_after_copy));
    }
    let mut findings = Vec::from_iter(suspects.into_iter().map(Suspect::into_finding));
    // If checksums were turned off meanwhile, an incorrect one means nothing.
    let check_is_still_valid = stopped.page_check >= check;
    if check_is_still_valid {
        findings.extend(copied.damaged_pages.iter().map(invalid_page));
    }
    findings.extend(page_after_wal_end(copied, stopped));
    append_new(&mut required.damaged, required_after_copy.damaged);
    append_new(&mut required.unchecked, required_after_copy.unchecked);

    let mut described = required.damaged.clone();
    for Finding { path, text } in findings.into_iter().take(MAX_FINDINGS) {
        described.push(match source.relation_of(&path).await {
            Some(relation) => format!("{relation}: {text}"),
            None => text,
        });
    }
    Ok(described)
}

fn invalid_page(DamagedPage { path, block }: &DamagedPage) -> Finding {
    Finding {
        path: path.clone(),
        text: format!("invalid page in file \"{path}\", block {block}"),
    }
}

/// Reports the page with the highest LSN if the backup's WAL does not reach that far.
fn page_after_wal_end(copied: &CopiedFiles, stopped: &BackupStopped) -> Option<Finding> {
    let (lsn, DamagedPage { path, block }) = copied.newest_page.as_ref()?;
    let wal_end = stopped.wal.last().map(|(_, wal)| wal.end);
    wal_end.is_none_or(|end| *lsn > end).then(|| Finding {
        path: path.clone(),
        text: format!("block {block} of file \"{path}\" has LSN {lsn}, which is after the end of the WAL"),
    })
}

fn append_new(known: &mut Vec<String>, mut later: Vec<String>) {
    later.retain(|it| !known.contains(it));
    known.extend(later);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_required_file_and_every_file_before_a_used_one_must_be_complete() {
        let required = RequiredFiles {
            min_bytes: [("base/5/10".to_owned(), 0), ("base/5/20".to_owned(), 1)].into(),
            ..RequiredFiles::default()
        };
        let suspected = |changes: &[(&'static str, Option<u64>)]| {
            let mut sizes = BTreeMap::from([("base/5/10", 0), ("base/5/20", 8192)]);
            for (path, bytes) in changes {
                sizes.remove(path);
                sizes.extend(bytes.map(|bytes| (*path, bytes)));
            }
            Vec::from_iter(
                suspects(&required, &sizes, PageCheck::Header)
                    .into_iter()
                    .map(|it| it.path),
            )
        };
        let full = Some(FULL_FILE_BYTES);
        assert!(suspected(&[]).is_empty(), "a table can be empty");
        assert_eq!(suspected(&[("base/5/10", None)]), ["base/5/10"]);
        assert_eq!(suspected(&[("base/5/20", Some(0))]), ["base/5/20"]);
        assert_eq!(suspected(&[("base/5/10.1", Some(8192))]), ["base/5/10"]);
        assert_eq!(
            suspected(&[("base/5/10", full), ("base/5/10.2", Some(8192))]),
            ["base/5/10.1"]
        );
        assert!(suspected(&[("base/5/10", full), ("base/5/10.1", Some(8192))]).is_empty());
        assert!(
            suspected(&[("base/5/10.1", Some(0))]).is_empty(),
            "truncation leaves empty files"
        );
        assert!(
            suspected(&[("base/5/30.1", Some(8192))]).is_empty(),
            "a crash leaves orphaned files"
        );
    }
}

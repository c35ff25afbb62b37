//! Recognizes the files of relations by their paths.

/// A file with the pages of a relation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelationFile {
    /// The file's number within its fork, from 0. A fork has one file per gigabyte.
    pub segment: u32,
    pub is_main_fork: bool,
}

/// Parses a path relative to the data directory. Returns `None` unless it names a relation file.
#[must_use]
pub fn parse(path: &str) -> Option<RelationFile> {
    let (directory, name) = path.rsplit_once('/')?;
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let has_relations = match directory.split('/').collect::<Vec<_>>().as_slice() {
        ["global"] => true,
        ["base", database] => is_number(database),
        ["pg_tblspc", tablespace, _, database] => is_number(tablespace) && is_number(database),
        _ => false,
    };
    let (stem, segment) = match name.split_once('.') {
        Some((stem, segment)) => (stem, segment.parse().ok()?),
        None => (name, 0),
    };
    let (filenode, is_main_fork) = match stem.split_once('_') {
        Some((filenode, "fsm" | "vm" | "init")) => (filenode, false),
        Some(_) => return None,
        None => (stem, true),
    };
    (has_relations && is_number(filenode)).then_some(RelationFile {
        segment,
        is_main_fork,
    })
}

//! Reads what `ddl::migrate::flyway` needs to judge a directory, for `migrate`, `apply` and `plan`.

use crate::failure::Failure;
use ddl::migrate::History;
use ddl::migrate::flyway::{self, Refusal, Script};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        Failure::Refused {
            id: "migration-flyway".to_owned(),
            message: refusal.to_string(),
            hint: refusal.difference.hint().to_owned(),
        }
    }
}

/// Reads the script configuration file that Flyway would use for the file at `path`.
pub fn script<'a>(path: &'a str, text: &'a str, is_pending: bool) -> Result<Script<'a>, Failure> {
    let file = format!("{path}.conf");
    let configuration = (is_pending && Path::new(&file).exists()).then(|| limits::read_to_string(&file));
    Ok(Script {
        path,
        text,
        configuration: configuration
            .transpose()
            .map_err(|error| Failure::usage(format!("{file}: {error}")))?,
        is_pending,
    })
}

/// Checks `directory`, whose scripts these are.
pub fn check_directory(directory: &Path, scripts: &[Script], history: &History) -> Result<(), Failure> {
    let mut unread = Vec::new();
    if scripts.iter().any(|script| flyway::is_migration(script.path)) {
        list(directory, &mut BTreeSet::new(), &mut unread)
            .map_err(|error| Failure::usage(format!("{}: {error}", directory.display())))?;
    }
    // A link can lead to a file that pgctl reads under another path.
    let real = |path: &str| Path::new(path).canonicalize().ok();
    let read: BTreeSet<PathBuf> = scripts.iter().filter_map(|script| real(script.path)).collect();
    unread.retain(|path| real(path).is_none_or(|path| !read.contains(&path)));
    Ok(flyway::check_directory(scripts, &unread, history)?)
}

/// Lists the files below `directory` as Flyway does: it follows links, and skips hidden names.
fn list(directory: &Path, visited: &mut BTreeSet<PathBuf>, files: &mut Vec<String>) -> io::Result<()> {
    if !visited.insert(directory.canonicalize()?) {
        return Ok(());
    }
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        match entry.path() {
            _ if entry.file_name().as_encoded_bytes().starts_with(b".") => {}
            path if path.is_dir() => list(&path, visited, files)?,
            path => files.push(path.display().to_string()),
        }
    }
    Ok(())
}

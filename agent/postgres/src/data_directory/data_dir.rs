//! Checks whether the agent can use the data directory, and explains how to fix it if not.

use crate::data_directory::control_file;
use crate::processes::account::Account;
use crate::processes::binaries::{Binaries, data_version};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The error for an operation that needs data when there is none.
pub const NO_DATA: &str =
    "the directory is not initialized; run initdb or take a base backup from a member first";

/// The condition of a data directory without a running server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDirCondition {
    /// The directory does not exist or is empty.
    Absent,
    /// A server can be started on it.
    Usable,
    /// An interrupted rewind has left the directory inconsistent. It can only be set aside (renamed) and replaced.
    HalfRewound(String),
    /// The directory must not be touched until an operator has fixed the problem.
    Unusable(String),
}

/// Checks the directory's owner, mode, version and control file.
pub fn inspect(data_dir: &Path, account: &Account, binaries: &Binaries) -> DataDirCondition {
    let metadata = match std::fs::metadata(data_dir) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return inspect_missing(data_dir),
        Err(error) => {
            return DataDirCondition::Unusable(format!(
                "could not access directory \"{}\": {error}",
                data_dir.display()
            ));
        }
    };
    let path = data_dir.display();
    if !metadata.is_dir() {
        return DataDirCondition::Unusable(format!("\"{path}\" is not a directory; move it away"));
    }
    match std::fs::read_dir(data_dir) {
        Ok(mut entries) => {
            if entries.next().is_none() {
                return DataDirCondition::Absent;
            }
        }
        Err(error) => {
            return DataDirCondition::Unusable(format!("could not read directory \"{path}\": {error}"));
        }
    }
    let problem = version_problem(data_dir, binaries)
        .or_else(|| permission_problem(data_dir, &metadata, account))
        .or_else(|| inaccessible_ancestor(data_dir, account));
    if let Some(why) = problem {
        return DataDirCondition::Unusable(why);
    }
    match control_file::read(data_dir) {
        Ok(Some(_)) => DataDirCondition::Usable,
        Ok(None) => DataDirCondition::Unusable(format!(
            "directory \"{path}\" has no control file (global/pg_control), possibly after an \
             interrupted copy; move it away, or run \"pgctl reinit\", to reinitialize the node"
        )),
        Err(error) => DataDirCondition::Unusable(error.to_string()),
    }
}

/// A missing data directory is absent, unless a dangling symbolic link suggests that a volume is not mounted.
fn inspect_missing(data_dir: &Path) -> DataDirCondition {
    // A link that leads to no other volume may lead below a mount point. If it is the data directory itself, a
    // new one would be built next to the link.
    let is_suspect = |link: &&Path| {
        *link == data_dir || !mounts::are_on_different_volumes(link, link.parent().unwrap_or(link))
    };
    match dangling_link(data_dir).filter(is_suspect) {
        None => DataDirCondition::Absent,
        Some(link) => DataDirCondition::Unusable(format!(
            "the target of symbolic link \"{}\" does not exist; check that its volume is mounted, \
             or create directory \"{}\"",
            link.display(),
            mounts::resolve_links(link).display()
        )),
    }
}

/// Describes why `binaries` cannot run the directory, if they cannot.
fn version_problem(data_dir: &Path, binaries: &Binaries) -> Option<String> {
    let path = data_dir.display();
    let Some(major) = data_version(data_dir) else {
        return Some(format!(
            "directory \"{path}\" is not empty and has no PG_VERSION, so it is not a PostgreSQL data \
             directory; move its contents away or change \"data_dir\""
        ));
    };
    if major != binaries.major() {
        return Some(format!(
            "directory \"{path}\" was initialized by PostgreSQL {major}, but the binaries in \"{}\" \
             are version {}; set \"bin_dir\" to the PostgreSQL {major} binaries",
            binaries.dir().display(),
            binaries.major()
        ));
    }
    None
}

/// Describes why PostgreSQL would reject the directory's owner or mode, if it would.
fn permission_problem(data_dir: &Path, metadata: &Metadata, account: &Account) -> Option<String> {
    let path = data_dir.display();
    if metadata.uid() != account.uid.as_raw() {
        return Some(format!(
            "directory \"{path}\" is owned by user ID {}, but the server runs as \"{name}\"; run: \
             chown -R {name}: {}",
            metadata.uid(),
            pg_quote::shell_word(&path.to_string()),
            name = account.name
        ));
    }
    // PostgreSQL permits neither write access for the group nor any access for others.
    if metadata.mode() & 0o027 != 0 {
        return Some(format!(
            "directory \"{path}\" has mode {:o}, which is too permissive for PostgreSQL; run: chmod \
             0700 {}",
            metadata.mode() & 0o7777,
            pg_quote::shell_word(&path.to_string())
        ));
    }
    None
}

/// Returns the symbolic link in `path` whose target does not exist, if there is one.
pub fn dangling_link(path: &Path) -> Option<&Path> {
    path.ancestors().find(|it| it.is_symlink() && !it.exists())
}

/// Returns an error message if the server's user cannot traverse one of the ancestors of `path`.
pub fn inaccessible_ancestor(path: &Path, account: &Account) -> Option<String> {
    path.ancestors().skip(1).find_map(|dir| {
        let metadata = std::fs::metadata(dir).ok()?;
        (!account.may_enter(&metadata, false)).then(|| {
            format!(
                "the server's user \"{}\" has no search permission on directory \"{shown}\"; run: chmod \
                 o+x {shown}",
                account.name,
                shown = dir.display()
            )
        })
    })
}

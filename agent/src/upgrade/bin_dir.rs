//! Restricts an operator's `upgrade plan --bin-dir` to binaries that root or the server's account installed.

use crate::refusal::refuse;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use tonic::{Code, Status};

/// The programs that a plan runs.
const PROGRAMS: [&str; 2] = ["postgres", "initdb"];

/// Returns `directory` without symbolic links, so that the caller cannot redirect it after the check.
pub(super) async fn require_trusted(directory: String, account: (u32, u32)) -> Result<String, Status> {
    let path = directory.clone();
    let checked =
        tokio::task::spawn_blocking(move || os_account::scope(|| resolve(Path::new(&path), account)));
    match checked.await {
        Ok(Ok(Some(resolved))) => Ok(resolved),
        // One message for every cause, so that it does not reveal which paths exist.
        _ => Err(refuse(
            Code::PermissionDenied,
            "not-allowed",
            format!("directory {directory:?} has no PostgreSQL binaries that an operator may run"),
            "Specify binaries that only root or the server's account can modify, or use a credential with role \"admin\".",
        )),
    }
}

fn resolve(directory: &Path, account: (u32, u32)) -> io::Result<Option<String>> {
    let directory = directory.canonicalize()?;
    let mut paths = vec![directory.clone()];
    for program in PROGRAMS {
        paths.push(directory.join(program).canonicalize()?);
    }
    for (depth, path) in paths.iter().flat_map(|path| path.ancestors().enumerate()) {
        let found = path.symlink_metadata()?;
        if !is_protected((found.uid(), found.gid()), found.mode(), depth > 0, account) {
            return Ok(None);
        }
    }
    Ok(directory.to_str().map(str::to_owned))
}

fn is_protected(owner: (u32, u32), mode: u32, is_ancestor: bool, account: (u32, u32)) -> bool {
    let others_write = if [0, account.1].contains(&owner.1) {
        0o002
    } else {
        0o022
    };
    let sticky = is_ancestor && mode & 0o1000 != 0;
    [0, account.0].contains(&owner.0) && (sticky || mode & others_write == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binaries_that_other_users_can_modify_are_not_trusted() {
        let account = (26, 26);
        assert!(is_protected((0, 0), 0o755, false, account));
        assert!(is_protected(account, 0o775, false, account));
        assert!(is_protected((0, 0), 0o1777, true, account));
        assert!(!is_protected((0, 0), 0o1777, false, account));
        assert!(!is_protected((0, 100), 0o775, true, account));
        assert!(!is_protected((1000, 0), 0o755, true, account));
    }
}

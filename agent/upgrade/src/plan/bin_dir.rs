//! Restricts an operator's `upgrade plan --bin-dir` to binaries that root or the server's account installed.

use agent_ports::grpc_error::refuse;
use std::io;
use std::path::Path;
use tonic::{Code, Status};

/// The programs that a plan runs.
const PROGRAMS: [&str; 2] = ["postgres", "initdb"];

/// Checks that the binaries in `directory` are trusted. Returns its path without symbolic links, so that the caller
/// cannot redirect it after the check. `account` is the server's user and group ID.
pub(crate) async fn require_trusted(directory: String, account: (u32, u32)) -> Result<String, Status> {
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
    let programs = PROGRAMS.map(|program| directory.join(program));
    for path in std::iter::once(&directory).chain(&programs) {
        if !os_account::is_protected(path, account)? {
            return Ok(None);
        }
    }
    Ok(directory.to_str().map(str::to_owned))
}

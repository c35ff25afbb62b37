//! What this user can show the agents: the cluster's secret, or an access that was granted.

use crate::context;
use crate::failure::Failure;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trust::{Credentials, Trust, TrustError, Who};

/// Where the secret is where nobody says anything else.
const USUAL_FILE: &str = "/etc/pgctl/cluster.key";

/// The file that was named, or that the context names, or the usual one; whether somebody named it.
pub fn file(given: Option<&Path>, cluster: Option<&str>) -> (PathBuf, bool) {
    // What is wrong with a context is told where the agents are looked for in it.
    let of_context = || context::load(cluster).ok()??.secret_file;
    let of_agent = || std::env::var_os("PGCTL_SECURITY__SECRET_FILE").map(PathBuf::from);
    match given.map(Path::to_owned).or_else(of_context).or_else(of_agent) {
        Some(named) => (named, true),
        None => (USUAL_FILE.into(), false),
    }
}

/// What the agents are shown. The usual file need not be there, or readable: the cluster may have no secret.
///
/// # Errors
/// A file that was named cannot be used, or the usual one is damaged.
pub fn trust(given: Option<&Path>, cluster: Option<&str>, plaintext: bool) -> Result<Trust, Failure> {
    let (file, named) = file(given, cluster);
    let missing = |error: &TrustError| match error {
        TrustError::Unreadable { error, .. } => {
            matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
        }
        _ => false,
    };
    let credentials = match Credentials::open(&file, Who::Admin(user())) {
        Ok(credentials) => Some(Arc::new(credentials)),
        Err(error) if !named && missing(&error) => None,
        Err(error) => return Err(Failure::usage(error.to_string())),
    };
    Ok(Trust {
        credentials,
        plaintext,
    })
}

/// Who types, for the agents' log: whoever may read the secret could say anything here.
fn user() -> String {
    let name = |variable| std::env::var(variable).ok().filter(|name| !name.is_empty());
    name("SUDO_USER")
        .or_else(|| name("USER"))
        .unwrap_or_else(|| "root".to_owned())
}

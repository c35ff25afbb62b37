//! Locates and loads the user's credentials: the cluster secret or an issued credential.

use crate::context;
use crate::failure::Failure;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trust::{Credentials, Principal, Trust, TrustError};

const DEFAULT_SECRET_FILE: &str = "/etc/pgctl/cluster.key";

/// Returns the secret file, and whether it was configured explicitly. The option takes precedence over the context, the
/// agent's environment variable and the default.
pub fn secret_file_path(given: Option<&Path>, cluster: Option<&str>) -> (PathBuf, bool) {
    // An invalid context file is reported later, when the endpoints are read from it.
    let from_context = || context::load(cluster).ok()??.secret_file;
    let from_agent_env = || std::env::var_os("PGCTL_SECURITY__SECRET_FILE").map(PathBuf::from);
    match given
        .map(Path::to_owned)
        .or_else(from_context)
        .or_else(from_agent_env)
    {
        Some(explicit) => (explicit, true),
        None => (DEFAULT_SECRET_FILE.into(), false),
    }
}

/// Loads the credentials to present to the agents. The default file may be missing or unreadable, because the cluster
/// may have no secret.
///
/// # Errors
/// Fails if an explicitly configured file is unusable, or if the default file is damaged.
pub fn trust(given: Option<&Path>, cluster: Option<&str>, plaintext: bool) -> Result<Trust, Failure> {
    let (file, explicit) = secret_file_path(given, cluster);
    let missing = |error: &TrustError| match error {
        TrustError::Unreadable { error, .. } => {
            matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
        }
        _ => false,
    };
    let credentials = match Credentials::open(&file, Principal::Admin(user())) {
        Ok(credentials) => Some(Arc::new(credentials)),
        Err(error) if !explicit && missing(&error) => None,
        Err(error) => return Err(Failure::usage(error.to_string())),
    };
    Ok(Trust {
        credentials,
        plaintext,
    })
}

/// Returns the user name for the agents' audit log. It is not verified: anyone who can read the secret can claim any
/// name.
fn user() -> String {
    let name = |variable| std::env::var(variable).ok().filter(|name| !name.is_empty());
    name("SUDO_USER")
        .or_else(|| name("USER"))
        .unwrap_or_else(|| "root".to_owned())
}

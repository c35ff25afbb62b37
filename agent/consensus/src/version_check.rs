//! Reports that the cluster has moved to a feature level (protocol version) or format that this agent does not support.
//!
//! Such an agent cannot follow the log, and would base its decisions on outdated state. It therefore exits with a
//! message that names the version to install.

use agent_core::cluster::FEATURE_LEVEL;
use agent_ports::durable;
use std::io;
use std::path::Path;

/// The error for data that only newer agents understand.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{found}, which this agent (pgctl {OWN_VERSION}, feature level {FEATURE_LEVEL}) does not support; install {}, \
     then restart the agent",
    required_version(version.as_deref())
)]
pub struct TooOld {
    /// A description of the unsupported data.
    found: String,
    /// The version of an agent that understands it, if known.
    version: Option<String>,
}

const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

fn required_version(version: Option<&str>) -> String {
    match version {
        Some(OWN_VERSION) => format!("the newer build of pgctl {OWN_VERSION} that the other nodes run"),
        Some(version) => format!("pgctl {version} or newer"),
        None => "the version that the other nodes run (see \"pgctl version\")".to_owned(),
    }
}

impl TooOld {
    /// The agent's exit code for this error. Restarting the same version cannot help.
    pub const EXIT_CODE: u8 = 76;

    pub(super) fn new(found: impl Into<String>) -> TooOld {
        TooOld {
            found: found.into(),
            version: None,
        }
    }

    /// Sets the version of an agent that understands the data. It is empty for agents of feature level 0, which do not
    /// report theirs.
    #[must_use]
    pub(super) fn understood_by(self, version: &str) -> TooOld {
        TooOld {
            version: (!version.is_empty()).then(|| version.to_owned()),
            ..self
        }
    }
}

/// The file with the version of the agent that last used the state directory.
const VERSION_FILE: &str = "agent-version";

/// Records that this agent's version understands the content of the state directory.
pub(super) fn record_version(state_dir: &Path) -> io::Result<()> {
    if last_version(state_dir) == OWN_VERSION {
        return Ok(());
    }
    durable::replace(&state_dir.join(VERSION_FILE), OWN_VERSION.as_bytes())
}

/// Returns the recorded version, or an empty string if there is none.
pub(super) fn last_version(state_dir: &Path) -> String {
    let recorded = std::fs::read(state_dir.join(VERSION_FILE)).ok();
    recorded
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .filter(|version| version.len() <= 40 && version.chars().all(|c| c.is_ascii_graphic()))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_names_version_to_install() {
        let found = || TooOld::new("feature level 9");
        let message = found().understood_by("7.1.0").to_string();
        assert!(
            message.contains("feature level 9") && message.contains("install pgctl 7.1.0 or newer"),
            "{message}"
        );
        assert!(found().understood_by("").to_string().contains("pgctl version"));
        assert!(
            found()
                .understood_by(OWN_VERSION)
                .to_string()
                .contains("newer build")
        );
    }

    #[test]
    fn records_last_agent_version() {
        let dir = tempfile::tempdir().expect("temp dir");
        assert_eq!(last_version(dir.path()), "");
        record_version(dir.path()).expect("written");
        assert_eq!(last_version(dir.path()), OWN_VERSION);
        std::fs::write(dir.path().join(VERSION_FILE), b"\xff\n").expect("written");
        assert_eq!(last_version(dir.path()), "");
    }
}

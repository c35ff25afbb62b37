//! Reports that the cluster has moved to a feature level or format that this agent does not support.
//!
//! Such an agent cannot follow the log, and would decide on outdated state. It therefore exits with a message that
//! names the version to install.

use super::store;
use agent_core::cluster::FEATURE_LEVEL;
use agent_ports::durable;
use std::io;
use std::path::Path;

/// The error for data that only newer agents understand.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{found}, which this agent (pgctl {OWN}, feature level {FEATURE_LEVEL}) does not support; install {}, \
     then restart the agent",
    needed(version.as_deref())
)]
pub struct TooOld {
    /// A description of the unsupported data.
    found: String,
    /// The version of an agent that understands it, if known.
    version: Option<String>,
}

const OWN: &str = env!("CARGO_PKG_VERSION");

fn needed(version: Option<&str>) -> String {
    match version {
        Some(OWN) => format!("the newer build of pgctl {OWN} that the other nodes run"),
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
const LAST_AGENT: &str = "agent-version";

/// Records that this agent's version understands the content of the state directory.
pub(super) fn note_version(state_dir: &Path) -> io::Result<()> {
    if last_version(state_dir) == OWN {
        return Ok(());
    }
    durable::replace(&state_dir.join(LAST_AGENT), OWN.as_bytes())
}

/// Returns the recorded version, or an empty string if there is none.
pub(super) fn last_version(state_dir: &Path) -> String {
    let noted = store::read_file(state_dir, LAST_AGENT).ok().flatten();
    noted
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .filter(|version| version.len() <= 40 && version.chars().all(|c| c.is_ascii_graphic()))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_says_what_to_install() {
        let found = || TooOld::new("feature level 9");
        let said = found().understood_by("7.1.0").to_string();
        assert!(
            said.contains("feature level 9") && said.contains("install pgctl 7.1.0 or newer"),
            "{said}"
        );
        assert!(found().understood_by("").to_string().contains("pgctl version"));
        assert!(found().understood_by(OWN).to_string().contains("newer build"));
    }

    #[test]
    fn the_last_agents_version_is_kept_beside_what_it_wrote() {
        let dir = tempfile::tempdir().expect("temp dir");
        assert_eq!(last_version(dir.path()), "");
        note_version(dir.path()).expect("written");
        assert_eq!(last_version(dir.path()), OWN);
        std::fs::write(dir.path().join(LAST_AGENT), b"\xff\n").expect("written");
        assert_eq!(last_version(dir.path()), "");
    }
}

//! This node's identity: its cluster and its node ID. The identity file is written once.

use super::store::{self, OpenError};
use agent_core::cluster::Member;
use agent_core::ids::NodeId;
use agent_ports::durable;
use agent_ports::sealed::{self, Sealed};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// The name of the identity file in the state directory.
pub const IDENTITY_FILE: &str = "identity.json";

/// A node's identity within its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The file's format version.
    pub format: u32,
    /// The cluster's UUID.
    pub cluster_id: String,
    pub node_id: NodeId,
    pub name: String,
    /// The initial members by node ID, or empty on a node that joined later. The first Raft leader creates the first
    /// entry of the replicated state from it.
    #[serde(default)]
    pub founding_members: BTreeMap<NodeId, Member>,
    /// Whether this node chose the cluster's UUID and assigns the others their identities.
    #[serde(default)]
    pub founder: bool,
}

pub(super) const FORMAT: u32 = 2;
/// The last format whose files carry no checksum.
const UNSEALED_FORMAT: u32 = 1;

/// The reason why an identity could not be assigned.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("this node is already node {} of cluster {}", .0.node_id, .0.cluster_id)]
    Taken(Box<Identity>),
    #[error("could not write file \"{}\": {source}; check the directory's permissions and free disk space", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Holds and persists the identity of this node, once it has one.
#[derive(Debug)]
pub struct IdentityCard {
    directory: PathBuf,
    /// Held while the file is written, so that of two concurrent assignments one is rejected.
    writing: Mutex<()>,
    known: watch::Sender<Option<Arc<Identity>>>,
}

impl IdentityCard {
    /// Loads the identity file, if it exists. `name` is the node's configured name.
    ///
    /// # Errors
    /// Fails if the file is damaged, has a newer format, or belongs to a node with another name.
    pub(super) fn open(directory: &Path, name: &str) -> Result<IdentityCard, OpenError> {
        let path = || directory.join(IDENTITY_FILE).display().to_string();
        let bytes = store::read_file(directory, IDENTITY_FILE).map_err(|source| OpenError::Io {
            what: "could not read",
            path: path(),
            source,
        })?;
        let known = match bytes {
            None => None,
            Some(bytes) => {
                let identity = read(&bytes).map_err(|why| OpenError::Damaged {
                    path: path(),
                    offset: 0,
                    why,
                })?;
                if identity.format > FORMAT {
                    return Err(OpenError::Newer {
                        path: path(),
                        found: u8::try_from(identity.format).unwrap_or(u8::MAX),
                        known: u8::try_from(FORMAT).unwrap_or(u8::MAX),
                    });
                }
                if identity.name != name {
                    return Err(OpenError::OtherNode {
                        path: path(),
                        found: identity.name,
                        configured: name.to_owned(),
                    });
                }
                Some(Arc::new(identity))
            }
        };
        Ok(IdentityCard {
            directory: directory.to_owned(),
            writing: Mutex::new(()),
            known: watch::channel(known).0,
        })
    }

    #[must_use]
    pub fn get(&self) -> Option<Arc<Identity>> {
        self.known.borrow().clone()
    }

    /// Returns a channel that changes when this node gets its identity.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<Arc<Identity>>> {
        self.known.subscribe()
    }

    /// Durably stores `identity`. Repeating the same assignment succeeds.
    ///
    /// # Errors
    /// Fails if this node already has another identity, or if the file cannot be written, which leaves it without one.
    pub async fn take(&self, identity: Identity) -> Result<(), IdentityError> {
        let _writing = self.writing.lock().await;
        if let Some(known) = self.get() {
            let same = (&known.cluster_id, known.node_id) == (&identity.cluster_id, identity.node_id);
            return if same {
                Ok(())
            } else {
                Err(IdentityError::Taken(Box::new((*known).clone())))
            };
        }
        let contents = sealed::seal(&String::from_utf8_lossy(&super::wire::to_json(&identity)));
        let path = self.directory.join(IDENTITY_FILE);
        tokio::task::spawn_blocking(move || durable::replace(&path, contents.as_bytes()))
            .await
            .unwrap_or_else(|error| Err(io::Error::other(error)))
            .map_err(|source| IdentityError::Io {
                path: self.directory.join(IDENTITY_FILE),
                source,
            })?;
        self.known.send_replace(Some(Arc::new(identity)));
        Ok(())
    }
}

/// Parses an identity file and verifies its checksum.
fn read(bytes: &[u8]) -> Result<Identity, String> {
    let (text, sealed) = match sealed::open(bytes) {
        Sealed::Whole(text) => (text.as_bytes(), true),
        Sealed::Plain(bytes) => (bytes, false),
        Sealed::Damaged => return Err("checksum mismatch".to_owned()),
    };
    let identity: Identity = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    if identity.format > UNSEALED_FORMAT && !sealed {
        return Err("checksum is missing".to_owned());
    }
    Ok(identity)
}

/// Rejects a Raft log without an identity file, which means that the identity was lost.
pub(super) fn check_against_log(
    directory: &Path,
    identity: Option<&Identity>,
    log_is_fresh: bool,
) -> Result<(), OpenError> {
    if identity.is_none() && !log_is_fresh {
        return Err(OpenError::Incomplete {
            path: directory.join(IDENTITY_FILE).display().to_string(),
            why: "identity file is missing, so the node ID under which this node voted is unknown".to_owned(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::RECOVERY;
    use proptest::prelude::*;

    fn identity(cluster: &str, node: u64) -> Identity {
        Identity {
            format: FORMAT,
            cluster_id: cluster.into(),
            node_id: NodeId(node),
            name: "n1".into(),
            founding_members: BTreeMap::new(),
            founder: false,
        }
    }

    #[tokio::test]
    async fn an_identity_is_taken_on_once_and_survives_a_restart() {
        let dir = tempfile::tempdir().expect("temp dir");
        let card = IdentityCard::open(dir.path(), "n1").expect("opens");
        assert_eq!(card.get(), None);
        card.take(identity("a", 1)).await.expect("first");
        card.take(identity("a", 1)).await.expect("the same again");
        assert!(matches!(
            card.take(identity("b", 1)).await,
            Err(IdentityError::Taken(_))
        ));
        assert!(matches!(
            card.take(identity("a", 2)).await,
            Err(IdentityError::Taken(_))
        ));
        let card = IdentityCard::open(dir.path(), "n1").expect("opens");
        assert_eq!(card.get().as_deref(), Some(&identity("a", 1)));
    }

    #[tokio::test]
    async fn another_nodes_state_directory_is_refused() {
        let dir = tempfile::tempdir().expect("temp dir");
        IdentityCard::open(dir.path(), "n1")
            .expect("opens")
            .take(identity("a", 1))
            .await
            .expect("first");
        let error = IdentityCard::open(dir.path(), "n2")
            .expect_err("refused")
            .to_string();
        assert!(error.contains("n1") && error.contains("n2"), "{error}");
    }

    #[test]
    fn a_damaged_identity_and_a_log_without_one_are_refused_with_the_way_to_recover() {
        let dir = tempfile::tempdir().expect("temp dir");
        std::fs::write(dir.path().join(IDENTITY_FILE), b"{\"format\":1,").expect("write");
        let error = IdentityCard::open(dir.path(), "n1")
            .expect_err("refused")
            .to_string();
        assert!(error.contains(RECOVERY), "{error}");
        let error = check_against_log(dir.path(), None, false)
            .expect_err("refused")
            .to_string();
        assert!(error.contains(RECOVERY), "{error}");
        assert!(check_against_log(dir.path(), None, true).is_ok());
    }

    #[test]
    fn an_identity_of_the_first_format_is_read() {
        let old = Identity {
            format: 1,
            ..identity("a", 3)
        };
        assert_eq!(read(&crate::wire::to_json(&old)), Ok(old));
    }

    #[test]
    fn a_flipped_bit_in_the_number_does_not_make_it_another_node() {
        let good = sealed::seal(&String::from_utf8_lossy(&crate::wire::to_json(&identity("a", 3))));
        for at in 0..good.len() {
            for bit in 0..8 {
                let mut bad = good.clone().into_bytes();
                bad[at] ^= 1 << bit;
                assert!(read(&bad).is_err(), "bit {bit} of byte {at}");
            }
        }
    }

    proptest! {
        #[test]
        fn a_damaged_identity_is_the_one_that_was_written_or_an_error_with_the_way_back(
            found in mangled::bytes(
                sealed::seal(&String::from_utf8_lossy(&crate::wire::to_json(&identity("c-1", 3)))).as_bytes(),
            ),
        ) {
            let dir = tempfile::tempdir().expect("temp dir");
            std::fs::write(dir.path().join(IDENTITY_FILE), &found).expect("write");
            match IdentityCard::open(dir.path(), "n1") {
                Ok(card) => prop_assert!(card.get().is_some_and(|found| *found == identity("c-1", 3))),
                Err(error) => {
                    let told = error.to_string();
                    prop_assert!(told.contains(IDENTITY_FILE) && told.contains(RECOVERY), "{}", told);
                }
            }
        }
    }
}

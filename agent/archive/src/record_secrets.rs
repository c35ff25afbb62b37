//! Decides whether the cluster record may contain the cluster secret.
//!
//! Whoever had a replaced secret could also read the repository key. So only one secret is ever stored under a key, and
//! a new secret is withheld until the key is replaced too.

use agent_core::cluster::StoredSecret;
use std::collections::BTreeSet;

/// The current key of a configured repository.
pub(crate) enum RepositoryKey {
    /// The repository could not be opened.
    Unknown,
    Unencrypted,
    Id(String),
}

/// Identifies the set of secrets in a secret file.
pub(crate) fn fingerprint(file: &str) -> String {
    let secrets = file
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let secrets = String::from_iter(BTreeSet::from_iter(secrets));
    blake3::hash(secrets.as_bytes()).to_hex().to_string()
}

/// Returns whether a repository may still use a key under which another secret than that with `fingerprint` was stored.
pub(crate) fn forbids_secret(stored: &StoredSecret, key: &RepositoryKey, fingerprint: &str) -> bool {
    let may_have_same_key = match key {
        RepositoryKey::Unknown => true,
        RepositoryKey::Unencrypted => false,
        RepositoryKey::Id(id) => *id == stored.key,
    };
    may_have_same_key && stored.fingerprint != fingerprint
}

/// Returns the only secret that may be stored under `key`, which is the first one that was.
pub(crate) fn secret_to_announce(
    previous: Option<&StoredSecret>,
    key: String,
    fingerprint: Option<&str>,
) -> Option<StoredSecret> {
    match previous {
        Some(previous) if previous.key == key => Some(previous.clone()),
        _ => Some(StoredSecret {
            key,
            fingerprint: fingerprint?.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(key: &str, fingerprint: &str) -> StoredSecret {
        StoredSecret {
            key: key.to_owned(),
            fingerprint: fingerprint.to_owned(),
        }
    }

    #[test]
    fn a_new_secret_is_withheld_until_the_key_is_known_to_be_replaced() {
        for (key, is_withheld) in [
            (RepositoryKey::Id("k1".to_owned()), true),
            (RepositoryKey::Unknown, true),
            (RepositoryKey::Id("k2".to_owned()), false),
            (RepositoryKey::Unencrypted, false),
        ] {
            assert_eq!(forbids_secret(&stored("k1", "old"), &key, "new"), is_withheld);
            assert!(!forbids_secret(&stored("k1", "old"), &key, "old"));
        }
    }

    #[test]
    fn a_key_keeps_its_first_secret() {
        let first = stored("k1", "old");
        let announced = |key: &str, fingerprint: Option<&str>| {
            secret_to_announce(Some(&first), key.to_owned(), fingerprint)
        };
        assert_eq!(announced("k1", Some("new")), Some(first.clone()));
        assert_eq!(announced("k1", None), Some(first.clone()));
        assert_eq!(announced("k2", Some("new")), Some(stored("k2", "new")));
        assert_eq!(announced("k2", None), None);
    }
}

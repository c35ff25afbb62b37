//! Checks, for `pgctl init` and `pgctl join`, that a new node has the key of each encrypted backup repository.
//!
//! An `IncarnationKey` is not an encryption key: it identifies a cluster's archive by name and system identifier.

use super::{absolute, setup_error};
use crate::failure::Failure;
use crate::output::escape_control;
use repository::{Error, IncarnationKey, KeyProblem, Repository, RepositoryConfig, Secret};
use std::path::{Path, PathBuf};

pub(super) const OPTION: &str = "--repository-key-file";

/// The absolute path of a file that contains a valid key.
pub(super) fn key_file(path: &Path) -> Result<PathBuf, Failure> {
    let why = match limits::read_to_string(path) {
        Ok(text) if Secret::parse(&text).is_some() => return absolute(path),
        Ok(_) => "expected 64 hexadecimal digits".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(setup_error(
        format!(
            "could not read the repository key from \"{}\": {why}",
            path.display()
        ),
        "Copy the file from a node that has it. Only for a new repository, create it with \"openssl rand -hex 32\".",
    ))
}

/// Fails if a repository would reject this node's encryption key. An unavailable repository is not an error, because
/// the agent waits for it.
pub(super) async fn check(
    repositories: &[RepositoryConfig],
    incarnation: &IncarnationKey,
) -> Result<(), Failure> {
    for config in repositories {
        let name = &config.name;
        let checked = async { Repository::open(config).await?.check_key(incarnation).await };
        let message = match checked.await {
            // The first agent initializes a new repository.
            Ok(()) | Err(Error::WrongRepository { .. }) => continue,
            Err(Error::KeyRejected { problem, .. }) => match problem {
                KeyProblem::Missing => {
                    format!("repository \"{name}\" is encrypted, but this node has no key")
                }
                KeyProblem::Different { current, configured } => {
                    format!(
                        "repository \"{name}\" is encrypted with key {current}, but this node has key {configured}"
                    )
                }
            },
            Err(error) => {
                eprintln!(
                    "could not check the encryption key: {}",
                    escape_control(&error.to_string())
                );
                continue;
            }
        };
        return Err(setup_error(
            message,
            &format!(
                "Copy the key file from a node that has it, and specify it with {OPTION}, or as key_file in an \
                 existing node.toml."
            ),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_needs_the_current_key_of_an_initialized_repository() {
        let directory = tempfile::tempdir().expect("could not create a temporary directory");
        let keyless = RepositoryConfig::directory("main", directory.path());
        let with_key = |digits: &str| {
            let path = directory.path().join(digits);
            std::fs::write(&path, digits.repeat(32)).expect("could not write the key file");
            key_file(&path).map(|path| RepositoryConfig {
                key_file: Some(path),
                ..keyless.clone()
            })
        };
        assert!(with_key("no").is_err());
        let (current, wrong) = (
            with_key("0f").expect("the key file should be valid"),
            with_key("1f").expect("the other key file should be valid"),
        );
        let incarnation = IncarnationKey::from_parts("main", "7");
        let accepts =
            async |config: &RepositoryConfig| check(std::slice::from_ref(config), &incarnation).await.is_ok();
        // A repository that is not initialized accepts a node without a key.
        assert!(accepts(&keyless).await);
        let repository = Repository::open_to_write(&current, None)
            .await
            .expect("could not open the repository");
        repository
            .with_wal_data_key(&incarnation)
            .await
            .expect("could not record the key in the repository");
        assert!(accepts(&current).await && !accepts(&keyless).await && !accepts(&wrong).await);
    }
}

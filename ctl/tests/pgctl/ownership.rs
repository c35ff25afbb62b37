//! Tests that only the cluster that owns an archive can change it. The commands run on a node of the owner, on another
//! cluster's node, and on a host without a cluster.

use crate::agent::*;
use repository::{Dump, DumpWriter, IncarnationKey, Owner, Repository, RepositoryConfig};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// A temporary directory with repositories, keys and configuration files.
pub struct Site(tempfile::TempDir);

impl Site {
    /// Creates two encrypted repositories, each with a dump for every `(cluster name, system identifier, owner's
    /// cluster ID)`.
    pub fn new(clusters: &[(&str, &str, &str)]) -> Site {
        let site = Site(tempfile::tempdir().expect("could not create a directory"));
        fs::write(site.path("old.key"), "0f".repeat(32)).expect("could not write the data");
        fs::write(site.path("new.key"), "1f".repeat(32)).expect("could not write the key file");
        let runtime = tokio::runtime::Runtime::new().expect("could not start the async runtime");
        for name in ["near", "far"] {
            let directory = site.path("repositories").join(name);
            fs::create_dir_all(&directory).expect("could not create a directory");
            let config = RepositoryConfig {
                key_file: Some(site.path("old.key")),
                ..RepositoryConfig::directory(name, directory)
            };
            runtime.block_on(async {
                let shared = Repository::open_to_write(&config, None)
                    .await
                    .expect("could not open the repository");
                for (cluster, incarnation, id) in clusters {
                    let incarnation_key = IncarnationKey::from_parts(cluster, incarnation);
                    let owner = Owner {
                        cluster_id: (*id).to_owned(),
                        at_ms: 1,
                    };
                    let owned = [shared
                        .owned_by(&incarnation_key, &owner)
                        .await
                        .expect("could not claim the archive")];
                    let writer =
                        DumpWriter::begin(&owned, &incarnation_key, Dump::new("d", &incarnation_key)).await;
                    let mut writer = writer.expect("could not begin the dump");
                    writer.write(b"rows").await.expect("could not write the data");
                    writer.finish(1).await.expect("could not finish the dump");
                }
            });
        }
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes a configuration file for the cluster name "main" with the key file `key`. `id` is the node's cluster ID,
    /// or `None` for a file that describes no node.
    pub fn file(&self, id: Option<&str>, key: &str) -> PathBuf {
        let mut text = "[cluster]\nname = \"main\"\n".to_owned();
        if let Some(id) = id {
            let state = self.path(id);
            fs::create_dir_all(&state).expect("could not create a directory");
            let identity = format!("sealed\n{{\"format\":2,\"cluster_id\":\"{id}\"}}\n00000000\n");
            fs::write(state.join("identity.json"), identity).expect("could not write the data");
            text += &format!("[node]\nstate_dir = {state:?}\n");
        }
        for name in ["near", "far"] {
            let (path, key) = (self.path("repositories").join(name), self.path(key));
            text += &format!(
                "[[archive.repositories]]\nname = \"{name}\"\npath = {path:?}\nkey_file = {key:?}\n"
            );
        }
        let file = self.path(&format!("{}-{key}.toml", id.unwrap_or("none")));
        fs::write(&file, text).expect("could not write the data");
        file
    }

    /// Returns the arguments that rotate the key from `old.key` to the configured one.
    pub fn rekey(&self) -> String {
        format!("repo rekey --old-key-file {}", self.path("old.key").display())
    }

    /// Returns the contents of every file in the repositories.
    pub fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let (mut directories, mut found) = (vec![self.path("repositories")], BTreeMap::new());
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).expect("could not list the directory") {
                let path = entry.expect("could not read the directory entry").path();
                if path.is_dir() {
                    directories.push(path);
                } else {
                    found.insert(path.clone(), fs::read(path).expect("could not read the file"));
                }
            }
        }
        found
    }
}

/// Runs `pgctl` with the space-separated `arguments` and `--config file`, on a machine whose own `node.toml` is `node`.
fn run_on(node: &Path, file: &Path, arguments: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_pgctl"))
        .args(arguments.split(' '))
        .args(["-o", "json", "--config"])
        .arg(file)
        .env_clear()
        .env("PGCTL_ENDPOINT", unused_address().to_string())
        .env("PGCTL_NODE_CONFIG", node)
        .output()
        .expect("could not run pgctl")
}

/// Asserts that the command succeeds on the machine that `file` describes.
#[track_caller]
fn succeeds(file: &Path, arguments: &str) {
    let output = run_on(file, file, arguments);
    assert_eq!(code(&output), 0, "{arguments}: {}{}", out(&output), err(&output));
}

/// Asserts that the command fails with `not-owner` when it runs with `--config file` on the machine `node`.
#[track_caller]
fn is_refused(node: &Path, file: &Path, arguments: &str) {
    let output = run_on(node, file, arguments);
    let printed = out(&output) + &err(&output);
    assert!(
        code(&output) == 1 && printed.contains("id: not-owner"),
        "{arguments}: {printed}"
    );
}

const EXPIRE: &str = "backup expire --last 1 --grace 0s";
/// Commands that modify a repository.
const CHANGES: [&str; 3] = [EXPIRE, "backup verify --repair", "repo copy --from far --to near"];

#[test]
fn a_clone_changes_nothing_until_it_takes_over() {
    let site = Site::new(&[("main", "7", "production")]);
    let [production, staging, workstation] =
        [Some("production"), Some("staging"), None].map(|id| site.file(id, "old.key"));
    // The staging clone can read production's archive but not change it, even with a file that describes no node.
    let before = site.contents();
    for arguments in CHANGES
        .into_iter()
        .chain(["backup pin b", "backup unpin b", "backup delete b --yes"])
    {
        is_refused(&staging, &staging, arguments);
        is_refused(&staging, &workstation, arguments);
    }
    is_refused(&staging, &site.file(Some("staging"), "new.key"), &site.rekey());
    succeeds(&staging, "backup verify");
    succeeds(&staging, &format!("{EXPIRE} --preview"));
    assert!(site.contents() == before);

    // The owner may change it, and so may a host without a cluster.
    for arguments in CHANGES {
        succeeds(&production, arguments);
        succeeds(&workstation, arguments);
    }
    // After staging takes over only "near", neither cluster may change both repositories at once.
    succeeds(&staging, "repo take-over --by staging --yes --repository near");
    succeeds(&staging, &format!("{EXPIRE} --repository near"));
    is_refused(&staging, &staging, EXPIRE);
    is_refused(&production, &production, EXPIRE);

    // Only the owner may assign a new ID to a repository that has lost its `repository.json`.
    fs::remove_file(site.path("repositories/far/repository.json")).expect("could not remove repository.json");
    is_refused(&staging, &staging, "repo adopt --repository far");
    succeeds(&production, "repo adopt --repository far");
}

#[test]
fn an_unknown_local_cluster_is_not_taken_for_none() {
    let site = Site::new(&[("main", "7", "production")]);
    let file = site.file(Some("staging"), "old.key");
    // A node whose cluster ID is unreadable is refused.
    fs::write(site.path("staging/identity.json"), "").expect("could not truncate the file");
    is_refused(&file, &file, EXPIRE);

    // Without a state directory, the host counts as having no cluster.
    fs::remove_dir_all(site.path("staging")).expect("could not remove the state directory");
    succeeds(&file, EXPIRE);
    // A node that has a data directory but no cluster ID is refused too.
    fs::create_dir_all(site.path("data/global")).expect("could not create a directory");
    fs::write(site.path("data/global/pg_control"), 7_u64.to_ne_bytes()).expect("could not write the data");
    let text = fs::read_to_string(&file).expect("could not read the file");
    fs::write(
        &file,
        format!("{text}[postgres]\ndata_dir = {:?}\n", site.path("data")),
    )
    .expect("could not write the configuration file");
    is_refused(&file, &file, EXPIRE);
}

#[test]
fn a_key_rotation_leaves_other_clusters_readable() {
    let site = Site::new(&[
        ("main", "7", "production"),
        ("main", "8", "twin"),
        ("shop", "9", "shop"),
    ]);
    let (old, new) = (
        site.file(None, "old.key"),
        site.file(Some("production"), "new.key"),
    );
    // Production rotates its key. Only its own archive (system identifier 7) then needs the new key.
    succeeds(&new, &site.rekey());
    succeeds(&new, "backup verify --incarnation 7");
    succeeds(&old, "backup verify --incarnation 8");
    succeeds(&old, "backup verify --cluster shop");
    assert_eq!(code(&run_on(&old, &old, "backup verify --incarnation 7")), 1);
}

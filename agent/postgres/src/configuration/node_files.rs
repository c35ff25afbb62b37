//! Files in the data directory that belong to the node rather than to the database: configuration, includes,
//! certificates and keys.
//!
//! A rewind or a new copy would replace them with those of the source server. So they are saved in the state directory
//! before the data directory is rewound or moved, and written back before its replacement can be started. The saved
//! copy therefore survives an interruption at any point.
//!
//! `collect` finds the files. `NodeFiles` is the result, which is stored as JSON. `os_account::scope` runs a closure
//! with the file permissions of the server's OS user.

mod collect;
mod handle;

pub(crate) use collect::referenced_paths;
pub(crate) use handle::Handle;

use crate::data_directory::durable_file;
use crate::{DataDirectory, PgError};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{fs, io};

const SAVED_FILE: &str = "node-files.json";

/// What was found at one saved path.
#[derive(Serialize, Deserialize)]
enum Entry {
    Directory,
    File(Vec<u8>),
    Link(PathBuf),
    /// An optional include that this node does not have. If the copy from the source server has that file, it is
    /// removed so that it does not take effect here.
    Absent,
}

/// The saved files of a node. Paths are relative to the data directory, and a directory sorts before its contents.
#[derive(Default, Serialize, Deserialize)]
struct NodeFiles {
    entries: BTreeMap<PathBuf, Entry>,
    /// The targets of `include_dir` directives. On restore, `.conf` files in them that were not saved are removed.
    include_dirs: BTreeSet<PathBuf>,
}

/// Whether `include_dir` reads a file with this name.
fn is_included(name: &str) -> bool {
    name.ends_with(".conf") && !name.starts_with('.')
}

fn list_matching(directory: &Path, wanted: fn(&str) -> bool) -> Result<Vec<String>, PgError> {
    let mut names = Vec::new();
    if directory.is_dir() {
        let entries = match fs::read_dir(directory) {
            // The server cannot use this directory either.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(names),
            entries => entries.map_err(PgError::file("list", directory))?,
        };
        for entry in entries {
            let name = entry.map_err(PgError::file("list", directory))?.file_name();
            names.extend(name.into_string().ok().filter(|name| wanted(name)));
        }
    }
    Ok(names)
}

/// Removes a file, link or directory without following links.
fn remove(path: &Path) -> Result<(), PgError> {
    if path.is_dir() {
        return fs::remove_dir_all(path).map_err(PgError::file("remove", path));
    }
    durable_file::remove(path)
}

impl NodeFiles {
    /// Recreates the saved entries below `root`, replacing the files that came from the source server.
    fn write(&self, root: &Path) -> Result<(), PgError> {
        for (name, entry) in &self.entries {
            let parent = Handle::open(root, name.parent().unwrap_or(name))?;
            let (Some(parent), Some(file_name)) = (&parent, name.file_name()) else {
                continue;
            };
            let path = parent.path().join(file_name);
            // Remove whatever is at the path, unless it is a real directory and a directory was saved.
            let is_existing_directory =
                matches!(entry, Entry::Directory) && path.is_dir() && !path.is_symlink();
            if !is_existing_directory {
                remove(&path)?;
            }
            match entry {
                Entry::Absent => continue,
                Entry::Directory => durable_file::ensure_dir(&path, 0o700)?,
                Entry::File(content) => {
                    durable_file::replace(&path, content, 0o600)?;
                }
                Entry::Link(target) => {
                    std::os::unix::fs::symlink(target, &path).map_err(PgError::file("create", &path))?;
                }
            }
            durable_file::sync_parent(&path)?;
        }
        // Remove the source server's additional `.conf` files, which `include_dir` would otherwise read.
        for directory in &self.include_dirs {
            let Some(handle) = Handle::open(root, directory)? else {
                continue;
            };
            for file in list_matching(&handle.path(), is_included)? {
                if !self.entries.contains_key(&directory.join(&file)) {
                    remove(&handle.path().join(file))?;
                }
            }
        }
        Ok(())
    }
}

impl DataDirectory<'_> {
    /// Saves the node's files from `root`, which is the data directory or the location that it was moved to.
    pub(crate) fn save_node_files(self, root: &Path) -> Result<(), PgError> {
        // After an interrupted rewind, the directory may contain the source's files.
        if self.instance.rewinder().half_rewound() || !root.exists() {
            return Ok(());
        }
        let path = self.config.state_dir.join(SAVED_FILE);
        crate::configuration::hba_repair::restore_ownership(root);
        let files = os_account::scope(|| Ok(NodeFiles::collect(self.config.data_dir.as_path(), root)))
            .map_err(PgError::file("read", root))??;
        let text = serde_json::to_string(&files)
            .map_err(io::Error::from)
            .map_err(PgError::file("write", &path))?;
        let temporary = path.with_extension("new");
        durable_file::write_private(&temporary, &text)?;
        fs::rename(&temporary, &path).map_err(PgError::file("rename", &temporary))?;
        durable_file::sync_parent(&path)
    }

    /// Writes the saved files, if any, into a directory that cannot be started yet.
    pub(crate) fn restore_node_files(self, root: &Path) -> Result<(), PgError> {
        let path = self.config.state_dir.join(SAVED_FILE);
        let read = || -> io::Result<NodeFiles> { Ok(serde_json::from_slice(&fs::read(&path)?)?) };
        match read() {
            Ok(files) => {
                os_account::scope(|| Ok(files.write(root))).map_err(PgError::file("write to", root))?
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(PgError::file("read", &path)(error)),
        }
    }

    /// Deletes the saved copy once the data directory contains the node's files again.
    pub(crate) fn discard_saved_node_files(self) -> Result<(), PgError> {
        if self.instance.rewinder().half_rewound() {
            return Ok(());
        }
        durable_file::remove_private(&self.config.state_dir.join(SAVED_FILE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(root: &Path, name: &str, content: impl AsRef<[u8]>) {
        let path = root.join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("directories");
        fs::write(path, content).expect("a file");
    }

    #[test]
    fn sni_certificates_belong_to_the_node() {
        let dir = tempfile::tempdir().expect("a directory");
        put(
            dir.path(),
            "pg_hosts.conf",
            "db.example db.crt \"db 1.key\" # old.crt",
        );
        for name in ["db.crt", "db 1.key", "old.crt"] {
            put(dir.path(), name, "");
        }
        let files = NodeFiles::collect(dir.path(), dir.path()).expect("readable");
        assert!(
            files
                .entries
                .keys()
                .eq(["db 1.key", "db.crt", "pg_hosts.conf"].map(Path::new))
        );
    }

    #[test]
    fn nothing_is_removed_through_a_symbolic_link() {
        let dir = tempfile::tempdir().expect("a directory");
        let [data, other] = ["data", "other"].map(|name| dir.path().join(name));
        put(
            &data,
            "postgresql.conf",
            "include_dir 'd'\ninclude_if_exists 'd/a.conf'\n",
        );
        put(&other, "a.conf", "");
        let files = NodeFiles::collect(&data, &data).expect("collected");
        std::os::unix::fs::symlink(&other, data.join("d")).expect("a link");
        files.write(&data).expect("written");
        assert!(other.join("a.conf").exists());
    }

    #[test]
    fn referenced_files_replace_those_of_the_source() {
        let dir = tempfile::tempdir().expect("a directory");
        let [data, old, new] = ["data", "old", "new"].map(|name| dir.path().join(name));
        // `old` is the data directory after it was moved from `data`. Its files refer to each other in every supported
        // way, including a cycle, and the main file is not valid UTF-8.
        let main = b"# caf\xe9\ninclude_dir 'conf.d'\ninclude_if_exists 'local.conf'\ninclude 'pgctl.conf'\n";
        put(&old, "postgresql.conf", main);
        put(
            &old,
            "conf.d/a.conf",
            "ssl_crl_dir = 'crl'\ninclude '../postgresql.conf'\n",
        );
        put(
            &old,
            "pgctl.conf",
            format!("ssl_ca_file = '{}/tls/ca'\n", data.display()),
        );
        put(
            &old,
            "pg_hba.conf",
            "host all a,@admins all reject\ninclude \"more hba\"\n",
        );
        std::os::unix::fs::symlink("tls/key", old.join("server.key")).expect("a link");
        let own = [
            "server.crt",
            "tls/key",
            "tls/ca",
            "crl/0a.r0",
            "admins",
            "more hba",
        ];
        for name in own {
            put(&old, name, "own");
        }
        // A database file must not be saved. `new` is the fresh copy from the source server.
        put(&old, "base/1", "own");
        for name in [
            "server.crt",
            "server.key",
            "local.conf",
            "conf.d/b.conf",
            "base/1",
        ] {
            put(&new, name, "source");
        }

        let files = NodeFiles::collect(&data, &old).expect("collected");
        files.write(&new).expect("written");

        let read = |name: &str| fs::read(new.join(name)).expect(name);
        for name in own {
            assert_eq!(read(name), b"own", "{name}");
        }
        assert_eq!(read("postgresql.conf"), main);
        assert_eq!(read("base/1"), b"source");
        assert!(new.join("server.key").is_symlink());
        for name in ["local.conf", "conf.d/b.conf", "pgctl.conf"] {
            assert!(!new.join(name).exists(), "{name}");
        }
    }
}

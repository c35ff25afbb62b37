//! Files in the data directory that belong to the node rather than to the database: configuration, includes,
//! certificates and keys.
//!
//! A rewind or a new copy would replace them with those of the source server. So they are saved in the state directory
//! before the data directory is rewound or moved, and written back before its replacement can be started. The saved
//! copy therefore survives an interruption at any point.
//!
//! `Collector` finds the files: it starts with `STANDARD_FILES` and follows their references. `NodeFiles` is the
//! result, which is stored as JSON. `os_account::scope` runs a closure with the file permissions of the server's OS
//! user.

use crate::configuration::conf_text::parse_setting;
use crate::{DataDirectory, PgError, data_directory::durable_file};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

const SAVED_FILE: &str = "node-files.json";
/// The agent writes files with this prefix at every start.
const GENERATED_PREFIX: &str = "pgctl.";
/// The longest chain of symbolic links that is followed.
const MAX_LINKS: u8 = 16;

const STANDARD_FILES: [(&str, Syntax); 9] = [
    ("postgresql.conf", Syntax::Settings),
    ("postgresql.auto.conf", Syntax::Settings),
    ("pg_hba.conf", Syntax::Authentication),
    ("pg_ident.conf", Syntax::Authentication),
    ("pg_hosts.conf", Syntax::Hosts),
    ("server.crt", Syntax::Opaque),
    ("server.key", Syntax::Opaque),
    ("root.crt", Syntax::Opaque),
    ("root.crl", Syntax::Opaque),
];

/// The format of a file, which determines how its references to other files are found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    /// The format of `postgresql.conf`.
    Settings,
    /// The format of `pg_hba.conf` and `pg_ident.conf`.
    Authentication,
    /// The format of `pg_hosts.conf`, which names certificates for SNI from PostgreSQL 19 on.
    Hosts,
    /// A file that is not parsed, such as a certificate.
    Opaque,
}

/// What the collector does about a referenced file that does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Ignore,
    /// Record [`Entry::Absent`], as for `include_if_exists`.
    RecordAbsence,
}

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

/// An open file or directory that is accessed by descriptor instead of by name. The agent may be root, and the server's
/// OS user could replace any name with a symbolic link.
pub(crate) struct Handle(fs::File);

impl Handle {
    /// Opens `name` below `root`. Returns `None` if it is missing, or if its path leads through a symbolic link.
    pub(crate) fn open(root: &Path, name: &Path) -> Result<Option<Handle>, PgError> {
        let open = || -> io::Result<Option<Handle>> {
            let path = root.canonicalize()?.join(name);
            let file = fs::OpenOptions::new()
                .read(true)
                .custom_flags(libc::O_PATH)
                .open(&path)?;
            // The kernel reports the real path of the descriptor. It differs from `path` if a link was followed.
            let handle = Handle(file);
            Ok((fs::read_link(handle.path())? == path).then_some(handle))
        };
        match open() {
            Ok(handle) => Ok(handle),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(PgError::file("open", &root.join(name))(error)),
        }
    }

    /// A path that refers to the same object until the handle is dropped.
    pub(crate) fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }
}

/// Finds the node's files by following the references in its configuration.
struct Collector<'a> {
    /// The location that absolute paths in settings refer to.
    data_dir: &'a Path,
    /// The current location, which differs once the directory was moved aside.
    root: &'a Path,
    visited: BTreeSet<PathBuf>,
    files: NodeFiles,
}

impl Collector<'_> {
    /// Records the directories and symbolic links that lead to `path`. Returns its actual location, and its relative
    /// name if that is inside the data directory.
    fn resolve(&mut self, path: &Path, links_left: u8) -> (PathBuf, Option<PathBuf>) {
        let normalized = normalize(path);
        let Ok(relative) = normalized.strip_prefix(normalize(self.data_dir)) else {
            return (normalized, None);
        };
        let mut name = PathBuf::new();
        let mut components = relative.components();
        while let Some(component) = components.next() {
            let parent = self.data_dir.join(&name);
            name.push(component);
            let actual = self.root.join(&name);
            // Record the link, then resolve its target followed by the remaining components.
            if let Ok(target) = fs::read_link(&actual) {
                let next = parent.join(&target).join(components.as_path());
                self.files.entries.insert(name, Entry::Link(target));
                return match links_left.checked_sub(1) {
                    Some(left) => self.resolve(&next, left),
                    None => (actual, None),
                };
            }
            if actual.is_dir() {
                self.files.entries.insert(name.clone(), Entry::Directory);
            }
        }
        (self.root.join(&name), Some(name))
    }

    /// Records the file at `path` and, recursively, the files that it refers to.
    fn add(&mut self, path: &Path, syntax: Syntax, if_missing: IfMissing) -> Result<(), PgError> {
        let (actual, name) = self.resolve(path, MAX_LINKS);
        if !self.visited.insert(actual.clone()) {
            return Ok(());
        }
        // A file that is generated or outside the data directory is not saved. Its references are still followed.
        let saved_name = name.filter(|name| !name.to_string_lossy().starts_with(GENERATED_PREFIX));
        if !actual.is_file() {
            if let Some(name) = saved_name
                && if_missing == IfMissing::RecordAbsence
                && !actual.exists()
            {
                self.files.entries.insert(name, Entry::Absent);
            }
            return Ok(());
        }
        let Some(content) = self.read(&actual, saved_name.as_deref())? else {
            return Ok(());
        };
        if syntax != Syntax::Opaque {
            let directory = path.parent().unwrap_or(path);
            for line in String::from_utf8_lossy(&content).lines() {
                for (key, value) in references(line, syntax) {
                    self.follow(directory, &key, &value, syntax)?;
                }
            }
        }
        if let Some(name) = saved_name {
            self.files.entries.insert(name, Entry::File(content));
        }
        Ok(())
    }

    /// Reads the file at `actual`. Returns `None` if it is unreadable, but not needed.
    fn read(&self, actual: &Path, saved_name: Option<&Path>) -> Result<Option<Vec<u8>>, PgError> {
        let Some(name) = saved_name else {
            // A file outside the data directory is not replaced, so an error does not matter.
            return Ok(fs::read(actual).ok());
        };
        let content = match Handle::open(self.root, name)? {
            Some(file) => fs::read(file.path()),
            None => Err(io::Error::other("the file was replaced concurrently")),
        };
        match content {
            Ok(content) => Ok(Some(content)),
            // The server cannot use this file either.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
            Err(error) => Err(PgError::file("read", actual)(error)),
        }
    }

    /// Adds the files that the directive or setting `key` refers to. Includes are relative to `directory`, which
    /// contains the including file. Settings are relative to the data directory.
    fn follow(&mut self, directory: &Path, key: &str, value: &str, syntax: Syntax) -> Result<(), PgError> {
        let (included, configured) = (directory.join(value), self.data_dir.join(value));
        match key {
            _ if value.is_empty() => {}
            "include" => self.add(&included, syntax, IfMissing::Ignore)?,
            "include_if_exists" => self.add(&included, syntax, IfMissing::RecordAbsence)?,
            "include_dir" => {
                let (actual, name) = self.resolve(&included, MAX_LINKS);
                self.files.include_dirs.extend(name);
                self.visited.insert(actual.clone());
                for file in list_matching(&actual, is_included)? {
                    self.add(&included.join(file), syntax, IfMissing::Ignore)?;
                }
            }
            "ssl_crl_dir" => {
                let (actual, _) = self.resolve(&configured, MAX_LINKS);
                self.visited.insert(actual.clone());
                for file in list_matching(&actual, is_hashed_crl)? {
                    self.add(&configured.join(file), Syntax::Opaque, IfMissing::Ignore)?;
                }
            }
            "hosts_file" => self.add(&configured, Syntax::Hosts, IfMissing::Ignore)?,
            "hba_file" | "ident_file" => self.add(&configured, Syntax::Authentication, IfMissing::Ignore)?,
            "ssl_cert_file" | "ssl_key_file" | "ssl_ca_file" | "ssl_crl_file" | "ssl_dh_params_file" => {
                self.add(&configured, Syntax::Opaque, IfMissing::Ignore)?;
            }
            "krb_server_keyfile" => {
                let keytab = self.data_dir.join(value.trim_start_matches("FILE:"));
                self.add(&keytab, Syntax::Opaque, IfMissing::Ignore)?;
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns the files and directories that the configuration in `data_dir` consists of or refers to, including those
/// that are missing or unreadable.
pub(crate) fn referenced_paths(data_dir: &Path) -> Vec<PathBuf> {
    let mut collector = Collector {
        data_dir,
        root: data_dir,
        visited: BTreeSet::new(),
        files: NodeFiles::default(),
    };
    for (name, syntax) in STANDARD_FILES {
        // A file that cannot be read has been recorded as visited.
        let _ = os_account::scope(|| Ok(collector.add(&data_dir.join(name), syntax, IfMissing::Ignore)));
    }
    let entries = collector.files.entries.iter();
    let links = entries.filter(|(_, entry)| matches!(entry, Entry::Link(_)));
    let links = links.map(|(name, _)| data_dir.join(name));
    links.chain(collector.visited).collect()
}

/// The directives and settings on one line. An `@file` in an authentication file counts as an include.
fn references(line: &str, syntax: Syntax) -> Vec<(String, String)> {
    if syntax == Syntax::Settings {
        return parse_setting(line).into_iter().collect();
    }
    let line = line.split('#').next().unwrap_or_default().trim();
    let pair = |key: &str, value: &str| (key.to_owned(), value.trim().trim_matches('"').to_owned());
    match line.split_once(char::is_whitespace) {
        Some((key, value)) if key.starts_with("include") => vec![pair(key, value)],
        // Any field may be a file. Those that name no existing file are ignored later.
        Some((_, fields)) if syntax == Syntax::Hosts => {
            let quoted = fields.split('"').skip(1).step_by(2);
            let plain = fields.split('"').step_by(2).flat_map(str::split_whitespace);
            quoted
                .chain(plain)
                .map(|file| pair("ssl_cert_file", file))
                .collect()
        }
        _ => line
            .split([' ', '\t', ','])
            .filter_map(|word| word.strip_prefix('@'))
            .map(|file| pair("include", file))
            .collect(),
    }
}

/// Resolves `..` components without accessing the file system.
fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            normalized.pop();
        } else {
            normalized.push(component);
        }
    }
    normalized
}

/// Whether `include_dir` reads a file with this name.
fn is_included(name: &str) -> bool {
    name.ends_with(".conf") && !name.starts_with('.')
}

/// OpenSSL looks up CRLs under names such as `9bb9e3c3.r0`.
fn is_hashed_crl(name: &str) -> bool {
    name.rsplit_once(".r")
        .is_some_and(|(_, number)| number.parse::<u32>().is_ok())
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
    /// Reads the node's files from `root`, the current location of the data directory configured as `data_dir`.
    fn collect(data_dir: &Path, root: &Path) -> Result<NodeFiles, PgError> {
        let mut collector = Collector {
            data_dir,
            root,
            visited: BTreeSet::new(),
            files: NodeFiles::default(),
        };
        for (name, syntax) in STANDARD_FILES {
            collector.add(&data_dir.join(name), syntax, IfMissing::Ignore)?;
        }
        // The new data directory has its own links to WAL and tablespaces.
        let is_storage = |name: &PathBuf| name.starts_with("pg_wal") || name.starts_with("pg_tblspc");
        collector.files.entries.retain(|name, _| !is_storage(name));
        Ok(collector.files)
    }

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

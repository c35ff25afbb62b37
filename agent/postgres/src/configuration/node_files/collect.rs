//! Finds the files that a server's configuration consists of: includes, authentication files, certificates and keys.
//!
//! The `Collector` starts with `STANDARD_FILES`, and follows their references. It keeps the contents of the files
//! inside the data directory in a `NodeFiles`, so that they can be written back after a rewind or a new copy.
//! `os_account::scope` runs a closure with the file permissions of the server's OS user.

use super::{Entry, Handle, NodeFiles, is_included, list_matching};
use crate::PgError;
use crate::configuration::conf_text::parse_setting;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

/// The agent writes files with these prefixes at every start.
const GENERATED_PREFIXES: [&str; 2] = ["pgctl.", "pgsql_tmp.pgctl"];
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

/// Where a path leads, after following symbolic links in the data directory.
struct Resolved {
    actual: PathBuf,
    /// The path relative to the data directory. `None` if it is outside, or behind too many links.
    name: Option<PathBuf>,
}

impl NodeFiles {
    /// Reads the node's files from `root`, the current location of the data directory configured as `data_dir`.
    pub(super) fn collect(data_dir: &Path, root: &Path) -> Result<NodeFiles, PgError> {
        let mut collector = Collector::new(data_dir, root);
        for (name, syntax) in STANDARD_FILES {
            collector.add(&data_dir.join(name), syntax, IfMissing::Ignore)?;
        }
        // The new data directory has its own links to WAL and tablespaces.
        let is_storage = |name: &PathBuf| name.starts_with("pg_wal") || name.starts_with("pg_tblspc");
        collector.files.entries.retain(|name, _| !is_storage(name));
        Ok(collector.files)
    }
}

/// Returns the files and directories that the configuration in `data_dir` consists of or refers to, including those
/// that are missing or unreadable.
pub(crate) fn referenced_paths(data_dir: &Path) -> Vec<PathBuf> {
    let mut collector = Collector::new(data_dir, data_dir);
    for (name, syntax) in STANDARD_FILES {
        // A file that cannot be read has been recorded as visited.
        let _ = os_account::scope(|| Ok(collector.add(&data_dir.join(name), syntax, IfMissing::Ignore)));
    }
    let entries = collector.files.entries.iter();
    let links = entries.filter(|(_, entry)| matches!(entry, Entry::Link(_)));
    let links = links.map(|(name, _)| data_dir.join(name));
    links.chain(collector.visited).collect()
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

impl<'a> Collector<'a> {
    fn new(data_dir: &'a Path, root: &'a Path) -> Collector<'a> {
        Collector {
            data_dir,
            root,
            visited: BTreeSet::new(),
            files: NodeFiles::default(),
        }
    }

    /// Finds where `path` really is, and records the directories and symbolic links that lead to it.
    fn resolve(&mut self, path: &Path, links_left: u8) -> Resolved {
        let normalized = normalize(path);
        let Ok(relative) = normalized.strip_prefix(normalize(self.data_dir)) else {
            return Resolved {
                actual: normalized,
                name: None,
            };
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
                    None => Resolved { actual, name: None },
                };
            }
            if actual.is_dir() {
                self.files.entries.insert(name.clone(), Entry::Directory);
            }
        }
        Resolved {
            actual: self.root.join(&name),
            name: Some(name),
        }
    }

    /// Records the file at `path` and, recursively, the files that it refers to.
    fn add(&mut self, path: &Path, syntax: Syntax, if_missing: IfMissing) -> Result<(), PgError> {
        let Resolved { actual, name } = self.resolve(path, MAX_LINKS);
        if !self.visited.insert(actual.clone()) {
            return Ok(());
        }
        // A file that is generated or outside the data directory is not saved. Its references are still followed.
        let is_generated = |name: &str| GENERATED_PREFIXES.iter().any(|it| name.starts_with(it));
        let saved_name = name.filter(|name| !is_generated(&name.to_string_lossy()));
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
                let Resolved { actual, name } = self.resolve(&included, MAX_LINKS);
                self.files.include_dirs.extend(name);
                self.visited.insert(actual.clone());
                for file in list_matching(&actual, is_included)? {
                    self.add(&included.join(file), syntax, IfMissing::Ignore)?;
                }
            }
            "ssl_crl_dir" => {
                let Resolved { actual, .. } = self.resolve(&configured, MAX_LINKS);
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

/// OpenSSL looks up CRLs under names such as `9bb9e3c3.r0`.
fn is_hashed_crl(name: &str) -> bool {
    name.rsplit_once(".r")
        .is_some_and(|(_, number)| number.parse::<u32>().is_ok())
}

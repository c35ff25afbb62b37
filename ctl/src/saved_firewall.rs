//! Finds pgctl's nftables tables in the firewall configuration that this machine loads at boot, for `pgctl doctor`. The
//! agent creates these tables itself, and a saved copy can make the firewall fail to load.

use crate::checks::HostFinding;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The files of `nftables.service` on Debian and on Red Hat.
const FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];
/// The directory in which `nft` searches for a relative include path.
const INCLUDE_DIR: &str = "/etc";

#[derive(Default)]
struct Scan {
    visited: BTreeSet<PathBuf>,
    tables: Vec<HostFinding>,
    unreadable: Vec<HostFinding>,
}

/// One finding for each saved table.
pub fn saved_tables() -> Vec<HostFinding> {
    Scan::of(&FILES.map(Path::new)).tables
}

/// One finding for each file that could not be searched.
pub fn unreadable_files() -> Vec<HostFinding> {
    Scan::of(&FILES.map(Path::new)).unreadable
}

impl Scan {
    fn of(files: &[&Path]) -> Scan {
        let mut scan = Scan::default();
        for file in files {
            scan.visit(file);
        }
        scan
    }

    /// Searches `path`, and records any error other than a missing file.
    fn visit(&mut self, path: &Path) {
        match self.search(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => self.unreadable.push(HostFinding {
                evidence: format!(
                    "could not search \"{}\" for pgctl's nftables tables: {error}",
                    path.display()
                ),
                hint: "Run pgctl doctor as root, or check that the file has no table named pgctl_*."
                    .to_owned(),
            }),
            _ => {}
        }
    }

    /// Reads the file at `path`, or each matching file if its name contains a `*`.
    fn search(&mut self, path: &Path) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if let Some(((prefix, suffix), directory)) = name.split_once('*').zip(path.parent()) {
            for entry in directory.read_dir()? {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                if name.starts_with(prefix) && name.ends_with(suffix) && !name.starts_with('.') {
                    self.read(&entry.path())?;
                }
            }
            return Ok(());
        }
        self.read(path)
    }

    /// Records pgctl's tables in one file and follows its includes. Each file is read only once.
    fn read(&mut self, path: &Path) -> io::Result<()> {
        if !self.visited.insert(path.canonicalize()?) {
            return Ok(());
        }
        for line in String::from_utf8_lossy(&limits::read(path)?).lines() {
            let words: Vec<&str> = line
                .split([' ', '\t', '{', ';'])
                .filter(|it| !it.is_empty())
                .collect();
            match words[..] {
                ["table", "inet", table, ..] | ["add", "table", "inet", table, ..]
                    if table.starts_with("pgctl_") =>
                {
                    self.tables.push(HostFinding {
                        evidence: format!(
                            "\"{}\" contains pgctl's nftables table \"{table}\", so the firewall may fail to load",
                            path.display()
                        ),
                        hint: "Delete the table from the file. The agent creates its own tables (docs/fencing.md)."
                            .to_owned(),
                    });
                }
                ["include", ..] => {
                    if let Some(included) = line.split('"').nth(1) {
                        self.visit(&Path::new(INCLUDE_DIR).join(included));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn tables_are_found_in_the_file_and_its_includes() {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        let path = |name: &str| dir.path().join(name);
        let main = format!(
            "flush ruleset\n# table inet pgctl_commented {{\ntable inet filter {{\n}}\n\
             table inet pgctl_5432_0a0b0c0d {{ # progname pgctl-agent\n}}\ninclude \"{}\"\ninclude \"{}\"\n",
            path("*.nft").display(),
            path("main.conf").display()
        );
        fs::write(path("main.conf"), main).expect("could not write main.conf");
        fs::write(path("saved.nft"), "table inet pgctl_forward_0a0b0c0d{\n}\n")
            .expect("could not write saved.nft");
        fs::write(path("saved.bak"), "table inet pgctl_unused {\n}\n").expect("could not write saved.bak");
        let scan = Scan::of(&[&path("main.conf"), &path("absent")]);
        let tables: Vec<_> = scan
            .tables
            .iter()
            .map(|it| it.evidence.split('"').nth(3))
            .collect();
        assert_eq!(
            tables,
            [Some("pgctl_5432_0a0b0c0d"), Some("pgctl_forward_0a0b0c0d")]
        );
        assert!(scan.unreadable.is_empty());
    }

    #[test]
    fn an_unreadable_file_is_reported() {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        assert_eq!(Scan::of(&[dir.path()]).unreadable.len(), 1);
    }
}

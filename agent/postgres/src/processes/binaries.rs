//! Locates the installed PostgreSQL binaries and reads their version. Unless `bin_dir` is configured, the usual package
//! directories and `PATH` are searched.

use crate::PgError;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// The supported major versions.
pub const SUPPORTED_MAJORS: std::ops::RangeInclusive<u32> = pg_formats::SUPPORTED_VERSIONS;

/// Where distributions install the binaries, as `ROOT/<major version>/LEAF`.
const INSTALL_ROOTS: [(&str, &str); 3] = [
    ("/usr/lib/postgresql", "bin"),
    ("/usr/lib64/pgsql", "bin"),
    ("/opt/pgsql", "bin"),
];

/// One installation of the PostgreSQL binaries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binaries {
    dir: PathBuf,
    version_num: u32,
}

impl Binaries {
    /// Uses `dir` if it is given. Otherwise finds the newest installation that matches the data directory's version, or
    /// the newest of all if there is no data.
    pub fn find(dir: Option<&Path>, data_dir: &Path) -> Result<Binaries, PgError> {
        let data_major = data_version(data_dir);
        let candidates = dir.map_or_else(candidates, |dir| vec![dir.to_owned()]);
        let mut installations: Vec<Binaries> = candidates
            .iter()
            .filter_map(|dir| Binaries::inspect(dir))
            .collect();
        let is_supported = |binaries: &Binaries| SUPPORTED_MAJORS.contains(&binaries.major());
        if let Some(only) = installations
            .first()
            .filter(|_| !installations.iter().any(is_supported))
        {
            return Err(PgError::UnsupportedVersion {
                bin_dir: only.dir.clone(),
                major: only.major(),
            });
        }
        installations.retain(is_supported);
        installations.sort_by_key(|binaries| binaries.version_num);
        let matching = installations
            .iter()
            .rfind(|binaries| data_major.is_none_or(|major| major == binaries.major()));
        match (matching, installations.last(), data_major) {
            (Some(binaries), _, _) => Ok(binaries.clone()),
            (None, Some(other), Some(data)) => Err(PgError::WrongVersion {
                data_dir: data_dir.to_owned(),
                data,
                bin_dir: other.dir.clone(),
                programs: other.major(),
            }),
            (None, _, _) => {
                let searched: Vec<String> = candidates.iter().map(|dir| dir.display().to_string()).collect();
                Err(PgError::NoBinaries {
                    searched: searched.join(", "),
                })
            }
        }
    }

    /// Runs `postgres --version` in `dir`. Returns `None` if that fails.
    pub(crate) fn inspect(dir: &Path) -> Option<Binaries> {
        let output = os_account::command(&dir.join("postgres"), |_| {})
            .arg("--version")
            .stdin(Stdio::null())
            .output()
            .ok()?;
        let version_num = parse_version(&String::from_utf8_lossy(&output.stdout))?;
        Some(Binaries {
            dir: dir.to_owned(),
            version_num,
        })
    }

    /// Fails unless each of `programs` runs and has this major version. A package may have changed since the start.
    pub(crate) fn require_intact(&self, programs: &[&str]) -> Result<(), PgError> {
        for name in programs {
            let path = self.program(name);
            let mut command = os_account::command(&path, |_| {});
            let output = command.arg("--version").stdin(Stdio::null()).output();
            let text = output.map(|it| String::from_utf8_lossy(&it.stdout).replacen(name, "postgres", 1));
            if text.ok().and_then(|it| parse_version(&it)).map(|it| it / 10_000) != Some(self.major()) {
                return Err(PgError::Setting {
                    name: "bin_dir".to_owned(),
                    why: format!(
                        "program \"{}\" does not run or is not version {major}; install the server and client \
                         packages of PostgreSQL {major}",
                        path.display(),
                        major = self.major()
                    ),
                });
            }
        }
        Ok(())
    }

    /// Returns the path of the binary `name`.
    pub fn program(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// `server_version_num`, such as 150018.
    pub fn version_num(&self) -> u32 {
        self.version_num
    }

    /// The major version, such as 15.
    pub fn major(&self) -> u32 {
        self.version_num / 10_000
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Returns the binary directory of a major version: `dir` if it is given, or else the newest installation.
///
/// # Errors
///
/// Fails if there is none, or if `dir` has another version.
pub fn find_binaries(dir: Option<&Path>, major: u32) -> Result<PathBuf, PgError> {
    let searched = dir.map_or_else(candidates, |dir| vec![dir.to_owned()]);
    let found = searched.iter().filter_map(|dir| Binaries::inspect(dir));
    let newest = found
        .filter(|found| found.major() == major)
        .max_by_key(|found| found.version_num);
    newest.map(|found| found.dir).ok_or_else(|| {
        let searched: Vec<String> = searched.iter().map(|dir| dir.display().to_string()).collect();
        PgError::NoBinaries {
            searched: format!("{} for version {major}", searched.join(", ")),
        }
    })
}

/// Reads a data directory's major version from `PG_VERSION`.
pub(crate) fn data_version(data_dir: &Path) -> Option<u32> {
    os_account::managed::read_to_string(data_dir.join("PG_VERSION"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Returns every well-known or `PATH` directory that contains a `postgres` binary.
fn candidates() -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for (root, leaf) in INSTALL_ROOTS {
        let versions = std::fs::read_dir(root).into_iter().flatten().flatten();
        dirs.extend(versions.map(|version| version.path().join(leaf)));
    }
    let usr = std::fs::read_dir("/usr").into_iter().flatten().flatten();
    let packaged = usr.filter(|entry| entry.file_name().to_string_lossy().starts_with("pgsql-"));
    dirs.extend(packaged.map(|entry| entry.path().join("bin")));
    dirs.push(PathBuf::from("/usr/local/pgsql/bin"));
    if let Some(path) = std::env::var_os("PATH") {
        dirs.extend(std::env::split_paths(&path).filter_map(|dir| real_bin_dir(&dir)));
    }
    dirs.retain(|dir| dir.join("postgres").is_file());
    dirs.sort();
    dirs.dedup();
    dirs
}

/// Resolves symbolic links to the `postgres` in `dir`. Often only some binaries are linked into `/usr/local/bin`.
fn real_bin_dir(dir: &Path) -> Option<PathBuf> {
    let program = dir.join("postgres").canonicalize().ok()?;
    program.parent().map(Path::to_owned)
}

/// Parses `postgres (PostgreSQL) 15.18 (Debian 15.18-1)`. A prerelease such as `19rc1` has minor version 0.
pub(crate) fn parse_version(output: &str) -> Option<u32> {
    let number = output
        .strip_prefix("postgres (PostgreSQL) ")?
        .split_whitespace()
        .next()?;
    let digits = |text: &str| -> Option<u32> {
        let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        text[..end].parse().ok()
    };
    let (major, minor) = number.split_once('.').unwrap_or((number, "0"));
    Some(digits(major)? * 10_000 + digits(minor)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_version_output() {
        assert_eq!(
            parse_version("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)\n"),
            Some(150_018)
        );
        assert_eq!(parse_version("postgres (PostgreSQL) 18.6\n"), Some(180_006));
        assert_eq!(parse_version("postgres (PostgreSQL) 19rc1\n"), Some(190_000));
        assert_eq!(parse_version("bash: postgres: not found"), None);
    }

    #[test]
    fn resolves_symlink_to_the_real_bin_dir() {
        let [bin_dir, links] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let real = bin_dir.path().canonicalize().expect("the directory exists");
        std::fs::write(real.join("postgres"), "").expect("writable");
        std::os::unix::fs::symlink(real.join("postgres"), links.path().join("postgres")).expect("a link");
        assert_eq!(real_bin_dir(links.path()), Some(real));
        assert_eq!(real_bin_dir(Path::new("/nowhere")), None);
    }

    #[test]
    fn error_lists_the_searched_directories() {
        let empty = tempfile::tempdir().expect("a directory");
        let error = Binaries::find(Some(empty.path()), Path::new("/nowhere"))
            .expect_err("an empty directory has no binaries");
        assert!(
            error.to_string().contains(&empty.path().display().to_string()),
            "{error}"
        );
    }
}

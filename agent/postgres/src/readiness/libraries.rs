//! Checks that the PostgreSQL binaries run, and that libraries could be loaded into them.
//!
//! A library is tested by running `postgres --version` with it in `LD_PRELOAD`. The dynamic loader then resolves its
//! dependencies and symbols as it would in the server, but `_PG_init` does not run.

use super::Settings;
use super::programs::{NotRun, run_program, server_command};
use crate::Instance;
use crate::processes::binaries::parse_version;
use agent_core::readiness::{Problem, ServerProfile, Verdict};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// The programs that a start, a rewind and a new copy need.
const PROGRAMS: [&str; 3] = ["postgres", "pg_rewind", "pg_basebackup"];
/// The parameters that list libraries.
const LIBRARY_PARAMETERS: [&str; 5] = [
    "shared_preload_libraries",
    "session_preload_libraries",
    "local_preload_libraries",
    "archive_library",
    "oauth_validator_libraries",
];
const LOADER_CACHE: &str = "/etc/ld.so.cache";
const INSTALL_LIBRARY: &str = "Install the library's package for this PostgreSQL version on this node.";

/// A library that the server needs.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Library {
    name: String,
    /// Completes "which ..." in messages.
    needed_by: String,
    /// Whether the postmaster loads it, so that other libraries may use its symbols.
    is_preloaded: bool,
}

impl Library {
    /// Returns the libraries that a standby with these `settings` needs.
    pub(super) fn configured(settings: &Settings) -> Vec<Library> {
        let receiver = Library {
            name: "$libdir/libpqwalreceiver".to_owned(),
            needed_by: "replication needs".to_owned(),
            is_preloaded: false,
        };
        let archives = settings.get("archive_mode").is_some_and(|mode| mode != "off");
        let parameters = LIBRARY_PARAMETERS
            .iter()
            .filter(|name| archives || **name != "archive_library");
        let listed = parameters.flat_map(|parameter| Library::listed_in(settings, parameter));
        listed.chain([receiver]).collect()
    }

    /// Returns the libraries that each new session loads.
    pub(super) fn of_sessions(settings: &Settings) -> Vec<Library> {
        let of_sessions = |parameter| Library::listed_in(settings, parameter);
        [
            of_sessions("session_preload_libraries"),
            of_sessions("local_preload_libraries"),
        ]
        .concat()
    }

    pub(super) fn of_primary(primary: &ServerProfile) -> Vec<Library> {
        Library::in_use(&primary.preloaded, &primary.libraries)
    }

    /// Returns the libraries that a primary has `preloaded`, and those that it loads `on_demand`.
    pub(super) fn in_use(preloaded: &[String], on_demand: &[String]) -> Vec<Library> {
        let library = |name: &String, is_preloaded| Library {
            name: name.clone(),
            needed_by: "the primary uses".to_owned(),
            is_preloaded,
        };
        let preloaded = preloaded.iter().map(|name| library(name, true));
        preloaded
            .chain(on_demand.iter().map(|name| library(name, false)))
            .collect()
    }

    fn listed_in(settings: &Settings, parameter: &str) -> Vec<Library> {
        Library::listed(parameter, settings.get(parameter).unwrap_or_default())
    }

    /// Returns the libraries in `list`, a value of `parameter`.
    pub(super) fn listed(parameter: &str, list: &str) -> Vec<Library> {
        let library = |name: String| Library {
            name: match parameter == "local_preload_libraries" && !name.contains('/') {
                true => format!("$libdir/plugins/{name}"),
                false => name,
            },
            needed_by: format!("\"{parameter}\" lists"),
            is_preloaded: parameter == "shared_preload_libraries",
        };
        split_list(list).into_iter().map(library).collect()
    }

    fn failed(&self, why: &str) -> Problem {
        let cause = format!(
            "could not load library \"{}\", which {}: {why}",
            self.name, self.needed_by
        );
        Problem::failed(cause, INSTALL_LIBRARY)
    }
}

/// Splits a list of file names at the commas outside double quotes.
pub(super) fn split_list(list: &str) -> Vec<String> {
    let mut is_quoted = false;
    let names = list.split(|c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let names = names.map(|name| name.trim().trim_matches('"').to_owned());
    names.filter(|name| !name.is_empty()).collect()
}

/// Finds libraries as the server does, and tests them.
pub(super) struct Loader {
    pub instance: Instance,
    library_dir: String,
    search_path: String,
}

impl Loader {
    pub(super) fn new(instance: &Instance, library_dir: &Path, settings: &Settings) -> Loader {
        Loader {
            instance: instance.clone(),
            library_dir: library_dir.display().to_string(),
            search_path: settings
                .get("dynamic_library_path")
                .unwrap_or("$libdir")
                .to_owned(),
        }
    }

    /// Returns the files whose change could affect the result of [`Loader::check`].
    pub(super) fn paths(&self, libraries: &[Library]) -> Vec<PathBuf> {
        let found: Vec<PathBuf> = libraries
            .iter()
            .filter_map(|library| self.find(library).ok())
            .collect();
        let mut paths = dependencies(&mut self.command(&found));
        paths.extend(
            libraries
                .iter()
                .flat_map(|library| self.candidates(&library.name)),
        );
        paths
    }

    /// Checks that each library exists, was built for this major version, and can be loaded.
    pub(super) fn check(&self, libraries: &[Library]) -> Verdict {
        let files: Vec<PathBuf> = libraries
            .iter()
            .map(|library| self.find(library))
            .collect::<Result<_, _>>()?;
        for (library, file) in libraries.iter().zip(&files) {
            // A file above the size limit is left to the dynamic loader.
            let built_for = os_account::read(file)
                .ok()
                .and_then(|content| magic_version(&content));
            if let Some(major) = built_for.filter(|major| *major != self.instance.major()) {
                return Err(library.failed(&format!(
                    "\"{}\" was built for PostgreSQL {major}",
                    file.display()
                )));
            }
        }
        if files.is_empty() || self.load_error(&files)?.is_none() {
            return Ok(());
        }
        if self.load_error(&[])?.is_some() {
            return Err(Problem::unknown("the PostgreSQL binaries do not run"));
        }
        self.blame_library(libraries, files)
    }

    /// Loads `files` one by one, and fails for the first that cannot be loaded. The preloaded libraries stay loaded,
    /// because later ones may use their symbols.
    fn blame_library(&self, libraries: &[Library], files: Vec<PathBuf>) -> Verdict {
        let mut loaded = Vec::new();
        for (library, file) in libraries.iter().zip(files) {
            loaded.push(file);
            if let Some(why) = self.load_error(&loaded)? {
                return Err(library.failed(&why));
            }
            if !library.is_preloaded {
                loaded.pop();
            }
        }
        Ok(())
    }

    /// Returns the paths at which the server searches for `name`, in order.
    fn candidates(&self, name: &str) -> Vec<PathBuf> {
        let expand = |path: &str| {
            let in_library_dir = path
                .strip_prefix("$libdir")
                .map(|rest| format!("{}{rest}", self.library_dir));
            self.instance
                .data_dir()
                .join(in_library_dir.as_deref().unwrap_or(path))
        };
        // From version 18 on, the libraries of extensions are also searched for in `dynamic_library_path`.
        let searched = name
            .strip_prefix("$libdir/")
            .filter(|_| self.instance.major() >= 18)
            .unwrap_or(name);
        let mut candidates = Vec::new();
        for suffix in ["", ".so"] {
            if !searched.contains('/') {
                let dirs = self.search_path.split(':');
                candidates.extend(dirs.map(|dir| expand(&format!("{dir}/{searched}{suffix}"))));
            }
            if name.contains('/') {
                candidates.push(expand(&format!("{name}{suffix}")));
            }
        }
        candidates
    }

    fn find(&self, library: &Library) -> Result<PathBuf, Problem> {
        let candidates = self.candidates(&library.name);
        let found = os_account::scope(|| Ok(candidates.iter().find(|path| path.is_file())));
        let Some(file) = found.map_err(|error| Problem::unknown(error.to_string()))? else {
            let expected = candidates
                .iter()
                .filter(|path| path.extension().is_some_and(|it| it == "so"));
            let expected: Vec<String> = expected.map(|path| format!("\"{}\"", path.display())).collect();
            return Err(library.failed(&format!(
                "the server's account finds no file {}",
                expected.join(" or ")
            )));
        };
        match os_account::open(file) {
            Ok(_) => Ok(file.clone()),
            Err(error) => {
                Err(library.failed(&format!("could not open file \"{}\": {error}", file.display())))
            }
        }
    }

    /// Returns the dynamic loader's error, if it cannot load all `files`.
    fn load_error(&self, files: &[PathBuf]) -> Result<Option<String>, Problem> {
        let output = run_program(self.command(files).env("LD_BIND_NOW", "1"))?;
        // The loader only warns about a file that it cannot preload.
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_ignored = files.iter().any(|file| errors.contains(&*file.to_string_lossy()));
        Ok((is_ignored || !output.status.success()).then(|| describe_failure(&output)))
    }

    fn command(&self, files: &[PathBuf]) -> Command {
        // These characters separate the entries, and cannot be escaped.
        let files: Vec<&str> = files
            .iter()
            .filter_map(|file| file.to_str())
            .filter(|file| !file.contains([' ', ':']))
            .collect();
        let mut command = version_command(&self.instance, "postgres");
        command.env("LD_PRELOAD", files.join(":"));
        command
    }
}

/// Returns the major version in a library's magic block. That block has the version times 100, followed by
/// `FUNC_MAX_ARGS`, `INDEX_MAX_KEYS` and `NAMEDATALEN`. `None` if no block with their default values is found.
fn magic_version(library: &[u8]) -> Option<u32> {
    // Search for four aligned 32-bit words, of which the last three are those defaults.
    let limits = [100_u32, 32, 64].map(u32::to_ne_bytes).concat();
    let blocks = library
        .windows(16)
        .step_by(4)
        .filter(|block| block[4..] == limits);
    let mut versions = blocks.filter_map(|block| Some(u32::from_ne_bytes(*block.first_chunk()?)));
    versions
        .find(|version| version % 100 == 0 && (1_000..10_000).contains(version))
        .map(|version| version / 100)
}

fn version_command(instance: &Instance, program: &str) -> Command {
    let mut command = server_command(instance, program);
    command.arg("--version");
    command
}

/// Returns the shared objects that `command` loads, from lines such as `libz.so.1 => /lib/libz.so.1 (0x7f00)`.
fn dependencies(command: &mut Command) -> Vec<PathBuf> {
    let output = run_program(command.env("LD_TRACE_LOADED_OBJECTS", "1"));
    let listing = output.map(|output| output.stdout).unwrap_or_default();
    let listing = String::from_utf8_lossy(&listing);
    let files = listing
        .lines()
        .filter_map(|line| Some(line.split_once(" => ")?.1.rsplit_once(" (")?.0));
    files.chain([LOADER_CACHE]).map(PathBuf::from).collect()
}

fn describe_failure(output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    errors
        .lines()
        .next()
        .map_or_else(|| output.status.to_string(), str::to_owned)
}

/// Returns the files whose change could affect the result of [`check_binaries`].
pub(super) fn binary_paths(instance: &Instance) -> Vec<PathBuf> {
    let mut paths = dependencies(&mut version_command(instance, "postgres"));
    paths.extend(PROGRAMS.map(|name| instance.binaries().program(name)));
    paths
}

pub(super) fn check_binaries(instance: &Instance) -> Verdict {
    let major = instance.major();
    for name in PROGRAMS {
        let path = instance.binaries().program(name);
        let failed = |why: String| {
            Problem::failed(
                format!("could not run \"{}\": {why}", path.display()),
                format!("Reinstall the packages of PostgreSQL {major}, and check their file permissions."),
            )
        };
        let output = match run_program(&mut version_command(instance, name)) {
            Ok(output) => output,
            Err(NotRun::Spawn(error)) => return Err(failed(error.to_string())),
            Err(other) => return Err(other.into()),
        };
        if !output.status.success() {
            return Err(failed(describe_failure(&output)));
        }
        let text = String::from_utf8_lossy(&output.stdout).replacen(name, "postgres", 1);
        match parse_version(&text).map(|version| version / 10_000) {
            Some(found) if found == major => {}
            Some(found) => return Err(failed(format!("its major version is {found}, not {major}"))),
            None => return Err(failed("it reports no PostgreSQL version".to_owned())),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_may_have_quoted_names() {
        assert_eq!(split_list(" a, \"b,c\" ,$libdir/d"), ["a", "b,c", "$libdir/d"]);
        assert!(split_list("").is_empty());
    }

    #[test]
    fn the_magic_block_names_the_major_version() {
        let library = [7_u32, 56, 1_500, 100, 32, 64, 1].map(u32::to_ne_bytes).concat();
        assert_eq!(magic_version(&library), Some(15));
        assert_eq!(magic_version(&library[12..]), None);
    }
}

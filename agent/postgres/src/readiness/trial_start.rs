//! Has PostgreSQL judge the real configuration and TLS files, by beginning a start in a temporary data directory.
//!
//! That directory has only a version file and a control file. From version 15 on, `postgres -C shared_memory_size`
//! checks the settings, loads the TLS files and exits. Earlier versions continue until they miss a subdirectory.
//!
//! Invariant: the trial has no socket, and loads no library, whose initialization could affect the running server.
//!
//! Settings are *withheld* if the operator wants them, but the agent has left them out of the files because a start has
//! failed with them. The trial includes them.

use super::Settings;
use super::programs::{run_program, server_command};
use crate::configuration::conf_text::quote_setting;
use crate::configuration::config_errors::parse_problems;
use crate::data_directory::control_file;
use crate::scratch_dir::ScratchDir;
use crate::{Instance, PgError};
use agent_core::readiness::{Problem, Verdict};
use std::path::{Path, PathBuf};
use std::process::Command;
use units::Size;

/// The first major version that can report `shared_memory_size` without starting.
const MEMORY_SIZE_VERSION: u32 = 15;
/// The error with which a trial on an earlier version ends once it has accepted the files.
const END_OF_TRIAL: &str = "could not open directory \"pg_notify\"";
/// The configuration file that adds the withheld settings to the real one.
const WITHHELD_FILE: &str = "withheld.conf";
/// The parameters that name TLS files, with their defaults.
const TLS_FILES: [(&str, Option<&str>); 6] = [
    ("ssl_cert_file", Some("server.crt")),
    ("ssl_key_file", Some("server.key")),
    ("ssl_ca_file", None),
    ("ssl_crl_file", None),
    ("ssl_crl_dir", None),
    ("ssl_dh_params_file", None),
];
const OVERRIDES: [&str; 9] = [
    "listen_addresses=",
    "unix_socket_directories=",
    "shared_preload_libraries=",
    "wal_consistency_checking=",
    "lc_messages=C",
    "log_line_prefix=",
    "log_destination=stderr",
    "log_min_messages=log",
    "log_error_verbosity=default",
];
const TLS_REMEDY: &str = "Install a matching key and certificate that the server's account can read, with mode 0600 \
    for the key, and run \"pgctl reload\".";

/// The outcome of a trial whose settings were accepted.
#[derive(Debug, Clone)]
pub(super) struct Trial {
    pub tls: Verdict,
    /// The size of the shared memory, without the needs of libraries. `None` if this version does not report it.
    memory_bytes: Option<u64>,
}

/// Whether a run of `postgres` loads the TLS files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tls {
    On,
    Off,
}

/// How one run of `postgres` ended.
enum Attempt {
    Accepted { memory_bytes: Option<u64> },
    Rejected(String),
}

/// Fails if PostgreSQL rejects the settings.
pub(super) fn run(instance: &Instance, settings: &Settings) -> Result<Trial, Problem> {
    // Either volume may be full.
    let dir = prepare(instance, settings, &std::env::temp_dir())
        .or_else(|_| prepare(instance, settings, &instance.config().socket_dir))
        .map_err(|error| Problem::unknown(error.to_string()))?;
    let mut tls = Ok(());
    if settings.is_on("ssl") && settings.get("ssl_passphrase_command").is_some() {
        // That command may prompt an operator, so the key is not decrypted.
        tls =
            tls_files(instance.data_dir(), settings).try_for_each(|(name, path)| check_readable(name, &path));
    } else if settings.is_on("ssl") {
        match attempt(instance, &dir.0, settings, Tls::On)? {
            Attempt::Accepted { memory_bytes } => return Ok(Trial { tls, memory_bytes }),
            Attempt::Rejected(why) => tls = Err(Problem::failed(why, TLS_REMEDY)),
        }
    }
    // If the files are accepted without TLS, that was the cause.
    match attempt(instance, &dir.0, settings, Tls::Off)? {
        Attempt::Accepted { memory_bytes } => Ok(Trial { tls, memory_bytes }),
        Attempt::Rejected(why) => Err(Problem::failed(
            why,
            "Correct the configuration, and run \"pgctl reload\".",
        )),
    }
}

/// Creates the temporary data directory below `parent`.
fn prepare(instance: &Instance, settings: &Settings, parent: &Path) -> Result<ScratchDir, PgError> {
    let (dir, data_dir) = (ScratchDir::create_in(parent)?, instance.data_dir());
    let fill = || {
        os_account::create_dir_all(dir.0.join("global"))?;
        // Versions before 15 use this directory if `dynamic_shared_memory_type` is `mmap`.
        os_account::create_dir_all(dir.0.join("pg_dynshmem"))?;
        os_account::write(dir.0.join("PG_VERSION"), format!("{}\n", instance.major()))?;
        os_account::symlink(
            data_dir.join("postgresql.auto.conf"),
            dir.0.join("postgresql.auto.conf"),
        )?;
        let main_file = data_dir.join("postgresql.conf").display().to_string();
        let withheld = settings
            .withheld
            .iter()
            .map(|(name, value)| (name.as_str(), value));
        let lines = [("include", &main_file)].into_iter().chain(withheld);
        let lines = lines.map(|(name, value)| format!("{name} = {}\n", quote_setting(value)));
        os_account::write(dir.0.join(WITHHELD_FILE), lines.collect::<String>())?;
        let control = os_account::managed::read(control_file::path_in(data_dir))?;
        os_account::write(control_file::path_in(&dir.0), control)
    };
    fill().map_err(PgError::file("copy the control file to", &dir.0))?;
    // The server may have been writing the control file.
    control_file::read(&dir.0)?;
    Ok(dir)
}

fn attempt(instance: &Instance, dir: &Path, settings: &Settings, tls: Tls) -> Result<Attempt, Problem> {
    let output = run_program(&mut command(instance, dir, settings, tls))?;
    let data_dir = instance.data_dir().display().to_string();
    let log = String::from_utf8_lossy(&output.stderr).replace(&dir.display().to_string(), &data_dir);
    if output.status.success() || (instance.major() < MEMORY_SIZE_VERSION && log.contains(END_OF_TRIAL)) {
        let megabytes = String::from_utf8_lossy(&output.stdout).trim().parse::<u64>().ok();
        let memory_bytes = megabytes.map(|megabytes| megabytes << 20);
        return Ok(Attempt::Accepted { memory_bytes });
    }
    // PostgreSQL exits with 1 after an error. Any other end says nothing about the files.
    match output.status.code() {
        Some(1) => Ok(Attempt::Rejected(describe_errors(&log, settings))),
        _ => Err(Problem::unknown(format!(
            "\"postgres\" ended with {}",
            output.status
        ))),
    }
}

fn command(instance: &Instance, dir: &Path, settings: &Settings, tls: Tls) -> Command {
    let data_dir = instance.data_dir();
    let mut command = server_command(instance, "postgres");
    let mut options: Vec<String> = OVERRIDES.map(str::to_owned).into();
    if instance.major() >= MEMORY_SIZE_VERSION {
        command.args(["-C", "shared_memory_size"]);
    } else {
        // These versions allocate their shared memory before the trial ends.
        options.extend(["shared_buffers=1MB", "wal_buffers=32kB", "huge_pages=off"].map(str::to_owned));
    }
    options.push(format!("data_directory={}", dir.display()));
    let config_file = match settings.withheld.is_empty() {
        true => data_dir.join("postgresql.conf"),
        false => dir.join(WITHHELD_FILE),
    };
    options.push(format!("config_file={}", config_file.display()));
    if tls == Tls::On {
        // Without a command, OpenSSL would ask the terminal for the passphrase of an encrypted key.
        options.push("ssl_passphrase_command=false".to_owned());
        options
            .extend(tls_files(data_dir, settings).map(|(name, path)| format!("{name}={}", path.display())));
    } else {
        options.push("ssl=off".to_owned());
    }
    command.arg("-D").arg(dir);
    command.args(options.iter().flat_map(|option| ["-c", option.as_str()]));
    command
}

/// Returns each parameter that names a TLS file, with the absolute path.
fn tls_files(data_dir: &Path, settings: &Settings) -> impl Iterator<Item = (&'static str, PathBuf)> {
    let file = move |(name, default)| Some((name, data_dir.join(settings.get(name).or(default)?)));
    TLS_FILES.into_iter().filter_map(file)
}

fn check_readable(name: &str, path: &Path) -> Verdict {
    os_account::open(path).map(drop).map_err(|error| {
        Problem::failed(
            format!("could not open {name} \"{}\": {error}", path.display()),
            TLS_REMEDY,
        )
    })
}

/// Summarizes the errors in the output of a trial, without secrets.
fn describe_errors(log: &str, settings: &Settings) -> String {
    let is_routine = |line: &&str| {
        line.contains("skipping missing configuration file") || line.ends_with("database system is shut down")
    };
    let lines: Vec<&str> = log.lines().filter(|line| !is_routine(line)).collect();
    let problems = parse_problems(&lines.join("\n"));
    let located = problems.iter().map(|problem| {
        let name = problem
            .setting
            .as_deref()
            .unwrap_or_default()
            .to_ascii_lowercase();
        let message = redact::setting_error(&name, settings.get(&name).unwrap_or_default(), &problem.message);
        match &problem.location {
            Some((file, line)) => format!("{message} in file \"{}\" line {line}", file.display()),
            None => message,
        }
    });
    // A fatal error follows the errors in single settings, or is the only message.
    let fatal = lines
        .iter()
        .filter(|line| problems.is_empty() || line.starts_with("FATAL:"));
    let fatal = fatal.map(|line| redact::text(line.split_once(": ").map_or(*line, |(_, text)| text.trim())));
    located
        .take(3)
        .chain(fatal.take(3))
        .collect::<Vec<_>>()
        .join("; ")
}

/// Checks the validity period of the server's certificate. PostgreSQL ignores it, but clients do not.
pub(super) fn check_certificate(data_dir: &Path, settings: &Settings) -> Verdict {
    let path = data_dir.join(settings.get("ssl_cert_file").unwrap_or("server.crt"));
    // The trial reports an unreadable file.
    let Some(pem) = os_account::read(&path).ok().filter(|_| settings.is_on("ssl")) else {
        return Ok(());
    };
    trust::check_validity(&pem, agent_ports::wall_time::stamp().0).map_err(|why| {
        Problem::failed(
            format!("server certificate \"{}\" {why}", path.display()),
            "Renew the certificate or correct the clock, and run \"pgctl reload\".",
        )
    })
}

impl Trial {
    /// Checks that the machine could provide the shared memory at all.
    pub(super) fn check_memory(&self, settings: &Settings) -> Verdict {
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        check_memory(self.memory_bytes, settings.is_on("huge_pages"), &meminfo)
    }
}

fn check_memory(needed: Option<u64>, huge_pages: bool, meminfo: &str) -> Verdict {
    let bytes = |key: &str| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(key))?;
        Some(value.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    };
    let (available, what) = match huge_pages {
        true => (bytes("Hugetlb:"), "huge pages"),
        false => (
            bytes("MemTotal:")
                .zip(bytes("SwapTotal:"))
                .map(|(ram, swap)| ram + swap),
            "memory",
        ),
    };
    // If the needed size is unknown, only a machine without any such memory fails.
    let minimum = needed.unwrap_or(1);
    match available.filter(|available| *available < minimum) {
        None => Ok(()),
        Some(available) => Err(Problem::failed(
            format!(
                "the machine has {} of {what}, too little for the server's shared memory{}",
                Size(available),
                needed
                    .map(|needed| format!(" ({})", Size(needed)))
                    .unwrap_or_default()
            ),
            format!("Provide more {what}, or change \"shared_buffers\" or \"huge_pages\"."),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_memory_must_fit() {
        let meminfo = "MemTotal: 1048576 kB\nSwapTotal: 0 kB\nHugetlb: 0 kB\n";
        assert!(check_memory(Some(1 << 29), false, meminfo).is_ok());
        assert!(check_memory(Some(1 << 31), false, meminfo).is_err());
        assert!(check_memory(None, false, meminfo).is_ok());
        assert!(check_memory(None, true, meminfo).is_err());
    }

    #[test]
    fn routine_messages_are_not_errors() {
        let log = "LOG:  skipping missing configuration file \"/d/a.conf\"\n\
            FATAL:  private key file \"/k\" has group or world access\n\
            LOG:  database system is shut down\n";
        let described = describe_errors(log, &Settings::default());
        assert_eq!(described, "private key file \"/k\" has group or world access");
    }
}

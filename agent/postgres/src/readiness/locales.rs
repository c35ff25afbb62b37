//! Checks that locales of the operating system are installed. A standby replays a database whose locale it lacks, but
//! rejects every connection to it.
//!
//! The C library caches locales for the life of a process, so each is tested in a new `postgres` process. That process
//! reads no configuration file, and exits before it examines a data directory.

use super::programs::{run_program, server_command};
use crate::Instance;
use agent_core::readiness::{Problem, Verdict};

/// The files that change when a locale is installed or removed.
pub(super) const PATHS: [&str; 2] = ["/usr/lib/locale", "/usr/lib/locale/locale-archive"];

pub(super) fn check(instance: &Instance, locale: &str) -> Verdict {
    if matches!(locale, "C" | "POSIX") {
        return Ok(());
    }
    let mut command = server_command(instance, "postgres");
    command.args(["-C", "lc_time", "-D", "/", "-c", "config_file=/dev/null", "-c"]);
    let status = run_program(command.arg(format!("lc_time={locale}")))?.status;
    match status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(Problem::failed(
            format!("locale \"{locale}\", which a database or a collation uses, is not installed"),
            "Install the locale on this node with \"locale-gen\" or a language pack, and restart the server.",
        )),
        _ => Err(Problem::unknown(format!("\"postgres\" ended with {status}"))),
    }
}

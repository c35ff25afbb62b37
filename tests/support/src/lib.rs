//! Code shared by all tests: rules for skips and retries, polling, seeded random numbers, an S3 server, and a disk that
//! can lose power.
//!
//! The feature `tokio` adds polling for async tests.

mod poll;
mod rng;
mod s3_server;
mod volatile_disk;

pub use poll::wait_until;
#[cfg(feature = "tokio")]
pub use poll::{eventually, wait_until_async};
pub use rng::Rng;
pub use s3_server::S3Server;
pub use volatile_disk::{VolatileDisk, across_power_loss};

use std::fmt::Display;
use std::io::Write;
use std::path::Path;
use std::{env, fs, thread};

const EXCUSES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.config/excused-skips.txt");

/// Reports that the current test omits checks because `prerequisite` is missing. `scripts/run-tests` lists every report
/// in its summary.
///
/// # Panics
/// Panics if `CI` is set and `.config/excused-skips.txt` does not list the prerequisite.
pub fn skip(prerequisite: &str, reason: impl Display) {
    let line = format!("{}: missing \"{prerequisite}\": {reason}", test_name());
    eprintln!("skipped {line}");
    if let Some(log) = env::var_os("PGCTL_TEST_SKIP_LOG") {
        append(Path::new(&log), &line);
    }
    if env::var_os("CI").is_some_and(|value| !value.is_empty()) {
        let excuses = fs::read_to_string(EXCUSES).expect("the list of excused skips is readable");
        assert!(
            is_excused(&excuses, prerequisite),
            "{line}\nInstall the prerequisite, or add it to .config/excused-skips.txt."
        );
    }
}

/// Returns `present`, after calling [`skip`] if it is false.
#[must_use]
pub fn require(prerequisite: &str, present: bool, reason: impl Display) -> bool {
    if !present {
        skip(prerequisite, reason);
    }
    present
}

/// Reports that the test has failed with a timeout, the only failure that `scripts/run-tests` retries.
pub fn record_timeout(what: impl Display) {
    log_failure("timeout", what);
}

/// Records evidence of wrong data or a second writer, so that the test is not retried even if it ends with a timeout.
/// A test that expects the loss, and therefore passes, is not affected.
pub fn forbid_retry(evidence: impl Display) {
    log_failure("violation", evidence);
}

/// Writes a line for `is_timeout` in `tests/runner/results.py`.
fn log_failure(kind: &str, text: impl Display) {
    if let Some(log) = env::var_os("PGCTL_TEST_FAILURE_LOG") {
        let binary = env::var("NEXTEST_BINARY_ID").unwrap_or_else(|_| "unnamed".to_owned());
        append(
            Path::new(&log),
            &format!("{kind} {binary} {} {text}", test_name()),
        );
    }
}

fn test_name() -> String {
    env::var("NEXTEST_TEST_NAME").unwrap_or_else(|_| thread::current().name().unwrap_or("unnamed").to_owned())
}

fn is_excused(excuses: &str, prerequisite: &str) -> bool {
    let mut entries = excuses.lines().filter_map(|line| line.split_once(':'));
    entries.any(|(name, reason)| name == prerequisite && !reason.trim().is_empty())
}

/// Appends a line with a single write, so that lines of concurrent tests do not interleave.
fn append(path: &Path, line: &str) {
    let line = line.replace('\n', " ") + "\n";
    let file = fs::OpenOptions::new().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(line.as_bytes()))
        .unwrap_or_else(|error| panic!("could not write file \"{}\": {error}", path.display()));
}

/// Makes the first record of a synthetic WAL segment a valid `XLOG_SWITCH`, so that readers ignore the rest.
pub fn end_wal_segment(segment: &mut [u8]) {
    // In the page header, clear `xlp_rem_len` and set the WAL block size. The first record follows at byte 40.
    segment[16..24].fill(0);
    segment[36..40].copy_from_slice(&8192_u32.to_le_bytes());
    // Derive the record's transaction ID from the rest of the segment, so that segments with different contents also
    // differ in the part that readers look at.
    let xid = crc32c::crc32c(&segment[64..]);
    let record = &mut segment[40..64];
    record.fill(0);
    // Set the record's length (`xl_tot_len`) and its type (`xl_info`), which is `XLOG_SWITCH`.
    (record[0], record[16]) = (24, 0x40);
    record[4..8].copy_from_slice(&xid.to_le_bytes());
    let checksum = crc32c::crc32c(&record[..20]);
    record[20..].copy_from_slice(&checksum.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Runs `child` in a new process, and returns whether it passed.
    fn child_passes(variables: &[(&str, &str)]) -> bool {
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--ignored", "--exact", "tests::child"]).env_clear();
        child
            .envs(variables.iter().copied())
            .output()
            .unwrap()
            .status
            .success()
    }

    #[test]
    #[ignore = "a process that other tests start"]
    fn child() {
        if let Ok(prerequisite) = env::var("MISSING") {
            skip(&prerequisite, "absent");
        }
    }

    #[test]
    fn a_skip_fails_in_ci_unless_excused() {
        assert!(child_passes(&[("MISSING", "root")]));
        assert!(!child_passes(&[("MISSING", "root"), ("CI", "true")]));
        assert!(child_passes(&[("MISSING", "watchdog"), ("CI", "true")]));
    }

    #[test]
    fn an_excuse_needs_the_exact_name_and_a_reason() {
        for excuses in ["root:", "# root: why", "rootless: why"] {
            assert!(!is_excused(excuses, "root"), "{excuses}");
        }
    }

    #[test]
    fn nextest_sets_the_variables_that_identify_a_test() {
        for name in ["NEXTEST_BINARY_ID", "NEXTEST_TEST_NAME"] {
            assert_eq!(
                env::var_os(name).is_some(),
                env::var_os("NEXTEST").is_some(),
                "{name}"
            );
        }
    }
}

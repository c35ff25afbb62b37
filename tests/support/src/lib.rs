//! Code shared by all tests: rules for skips and retries, polling, and seeded random numbers.
//!
//! The feature `tokio` adds polling for async tests.

mod poll;
mod rng;

pub use poll::wait_until;
#[cfg(feature = "tokio")]
pub use poll::{eventually, wait_until_async};
pub use rng::Rng;

use std::fmt::Display;
use std::io::Write;
use std::path::{Path, PathBuf};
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

/// Records evidence of a lost commit or a second writer. If this attempt of the test fails, the retry fails too.
/// A test that expects the loss, and therefore passes, is not affected.
pub fn forbid_retry(evidence: impl Display) {
    if let Some(marker) = marker(0) {
        append(&marker, &evidence.to_string());
    }
}

/// Fails a retry that `forbid_retry` has ruled out. Every `Lab` (the integration tests' environment) calls this when it
/// is created.
///
/// # Panics
/// Panics if the previous attempt of this test called `forbid_retry`.
pub fn reject_forbidden_retry() {
    if let Some(evidence) = marker(1).and_then(|marker| fs::read_to_string(marker).ok()) {
        forbid_retry(&evidence);
        panic!("cannot retry a test after a safety violation: {evidence}");
    }
}

/// Returns the marker file for an attempt of this test. Only nextest retries, so there is none under `cargo test`.
fn marker(attempts_ago: u32) -> Option<PathBuf> {
    let run = env::var("NEXTEST_RUN_ID").ok()?;
    let attempt: u32 = env::var("NEXTEST_ATTEMPT").ok()?.parse().ok()?;
    let name = format!("pgctl-no-retry-{run}-{}-{}", attempt - attempts_ago, test_name());
    Some(env::temp_dir().join(name))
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
        reject_forbidden_retry();
        if let Ok(prerequisite) = env::var("MISSING") {
            skip(&prerequisite, "absent");
        }
        if let Ok(evidence) = env::var("EVIDENCE") {
            forbid_retry(evidence);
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
    fn a_retry_fails_only_after_a_safety_violation() {
        let dir = env::temp_dir().join(format!("pgctl-retry-test-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let (tmp, run) = (("TMPDIR", dir.to_str().unwrap()), ("NEXTEST_RUN_ID", "run"));
        let retry = [tmp, run, ("NEXTEST_ATTEMPT", "2")];
        assert!(child_passes(&retry));
        assert!(child_passes(&[
            tmp,
            run,
            ("NEXTEST_ATTEMPT", "1"),
            ("EVIDENCE", "lost")
        ]));
        assert!(!child_passes(&retry));
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn nextest_sets_the_variables_that_identify_an_attempt() {
        assert_eq!(marker(0).is_some(), env::var_os("NEXTEST").is_some());
    }
}

//! Uses strace to check that archiving flushes a segment before giving it its final name, and flushes the directory
//! before reporting success.

use pg_formats::{SystemId, TimelineId};
use repository::{IncarnationKey, Repository, RepositoryConfig, Segment, WalFileContent, WalName, WalSource};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The environment variable that passes the working directory to the traced process.
const DIR_VARIABLE: &str = "PGCTL_FLUSHES_IN";
const SYSTEM: SystemId = SystemId(77);
const MIB: u64 = 1 << 20;

fn segment() -> WalFileContent {
    let name = Segment::numbered(TimelineId(1), 5, MIB);
    let mut content = vec![7; 1 << 20];
    // The long page header: magic number, flags, timeline, page address, system identifier and segment size.
    content[0..2].copy_from_slice(&0xD110_u16.to_le_bytes());
    content[2..4].copy_from_slice(&2_u16.to_le_bytes());
    content[4..8].copy_from_slice(&1_u32.to_le_bytes());
    content[8..16].copy_from_slice(&(5 * MIB).to_le_bytes());
    content[24..32].copy_from_slice(&SYSTEM.0.to_le_bytes());
    content[32..36].copy_from_slice(&(1_u32 << 20).to_le_bytes());
    WalFileContent::check(WalName::Segment(name), SYSTEM, content).expect("the segment should be valid")
}

/// The process that runs under strace. It archives one segment, and then creates the file `answered` to show success.
#[tokio::test]
#[ignore = "a process that another test starts"]
async fn process_that_archives() {
    let dir = PathBuf::from(
        std::env::var(DIR_VARIABLE).expect("the parent test should set the directory variable"),
    );
    let config = RepositoryConfig::directory("main", dir.join("repository"));
    let repository = Repository::open_to_write(&config, None)
        .await
        .expect("open the repository");
    let source = WalSource {
        incarnation: IncarnationKey::new("demo", SYSTEM),
        node: "n1".to_owned(),
        epoch: 1,
        now: String::new(),
        diverged: false,
    };
    repository
        .put_wal(&segment(), &source)
        .await
        .expect("archive the segment");
    std::fs::write(dir.join("answered"), "").expect("write the success marker");
}

/// Returns whether strace is installed and may trace a process.
fn can_trace() -> bool {
    let probe = Command::new("strace").args(["-f", "-y", "true"]).output();
    probe.is_ok_and(|probe| probe.status.success())
}

/// Runs `test`, which must pass, and returns its system calls, one per line.
fn traced_calls(test: &str, dir: &Path) -> Vec<String> {
    let out = dir.join("calls");
    let output = Command::new("strace")
        .args([
            "-f",
            "-y",
            "-e",
            "trace=fsync,fdatasync,syncfs,link,linkat,rename,renameat,renameat2",
            "-o",
        ])
        .arg(&out)
        .arg(std::env::current_exe().expect("locate the test executable"))
        .args(["--exact", test, "--ignored"])
        .env(DIR_VARIABLE, dir)
        .output()
        .expect("run strace");
    assert!(output.status.success(), "the traced test failed: {output:?}");
    let text = std::fs::read_to_string(out).expect("read the trace");
    text.lines().map(str::to_owned).collect()
}

#[test]
fn segment_and_directory_are_flushed_before_success() {
    if !test_support::require("strace", can_trace(), "could not run strace") {
        return;
    }
    let dir = tempfile::tempdir().expect("create a directory");
    std::fs::create_dir(dir.path().join("repository")).expect("create the repository directory");
    let calls = traced_calls("flushing::process_that_archives", dir.path());
    assert!(dir.path().join("answered").exists(), "{calls:#?}");
    let name = "000000010000000000000005";
    let find = |predicate: &dyn Fn(&str) -> bool| calls.iter().position(|call| predicate(call));
    let flush = |call: &str| call.contains(" fsync(") || call.contains(" fdatasync(");
    let named_at =
        find(&|call: &str| (call.contains(" link") || call.contains(" rename")) && call.contains(name));
    let named_at =
        named_at.unwrap_or_else(|| panic!("the segment was never given its final name: {calls:#?}"));
    let content_flushed_at = find(&|call: &str| flush(call) && call.contains(name));
    assert!(
        content_flushed_at.is_some_and(|at| at < named_at),
        "the content was not flushed before the file got its final name: {calls:#?}"
    );
    // Find the flush of the directory itself.
    let dir = calls
        .iter()
        .skip(named_at)
        .position(|call| flush(call) && call.contains("/wal/00000001/00000000>"));
    assert!(
        dir.is_some(),
        "the directory was not flushed after the file got its final name: {calls:#?}"
    );
}

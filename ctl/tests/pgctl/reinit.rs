//! Tests `pgctl reinit` against an agent that predates the check of a copy.

use crate::agent::{Script, cluster, code, err, pgctl, scripted};

#[test]
fn a_dry_run_never_reaches_an_older_agent_as_a_request() {
    let running = scripted(Script::default());
    let script = || running.agent.script.lock().expect("the script lock is poisoned");
    script().cluster = cluster();
    script().cluster.members[1].peer = running.address.to_string();
    let dry_run = pgctl(
        &[running.address],
        &["reinit", "n2", "--dry-run", "--yes", "-o", "json"],
    );
    assert_eq!(code(&dry_run), 1);
    assert!(
        err(&dry_run).contains("id: check-unavailable"),
        "{}",
        err(&dry_run)
    );
    assert!(script().requests.is_empty());

    let real = pgctl(&[running.address], &["reinit", "n2", "--yes", "--no-wait"]);
    assert_eq!(code(&real), 0, "{}", err(&real));
    assert!(
        err(&real).contains("too old") && err(&real).contains("demo"),
        "{}",
        err(&real)
    );
    assert_eq!(script().requests.len(), 1);
}

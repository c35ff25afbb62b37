//! Tests which scheduled times count as missed, and are recorded as skipped.

use super::*;

#[test]
fn a_time_before_the_cluster_existed_is_not_a_missed_run() {
    let mut state = scheduled(|_| ());
    state.jobs.since.clear();
    for (created, is_missed) in [(after(7 * HOUR), false), (WallTime(DUE.0 - HOUR), true)] {
        state.history[0].granted_at = created;
        let commands = proposed_commands(&view_at(&state, reports(), after(8 * HOUR)));
        assert_eq!(matches!(&commands[..], [JobCommand::Skip { .. }]), is_missed);
    }
}

#[test]
fn ignores_runs_due_before_schedule_was_set() {
    let mut state = scheduled(|_| ());
    // The schedule was set one millisecond after this run was due.
    state.jobs.since.insert(JobKind::Backup, after(1));
    assert!(proposed_commands(&view_at(&state, reports(), after(MINUTE))).is_empty());
    assert_eq!(
        expect_claim(&view_at(&state, reports(), after(24 * HOUR))).due,
        after(24 * HOUR)
    );
}

#[test]
fn start_respects_jitter_and_window() {
    let state = scheduled(|settings| settings.backup_jitter_minutes = 30);
    let begins =
        |minute: u64| !proposed_commands(&view_at(&state, reports(), after(minute * MINUTE))).is_empty();
    assert!(begins(30), "the jitter is at most 30 minutes");
    let first = (0..=30).find(|minute| begins(*minute)).expect("the job starts");
    assert!((first..=30).all(begins), "the job must stay due");
    let narrow = scheduled(|settings| settings.backup_window_minutes = 10);
    let late = proposed_commands(&view_at(&narrow, reports(), after(10 * MINUTE)));
    assert!(
        matches!(&late[..], [JobCommand::Skip { due: DUE, .. }]),
        "{late:?}"
    );
}

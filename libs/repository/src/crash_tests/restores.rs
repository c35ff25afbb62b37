//! Crash tests for restoring into an empty directory and for delta restores, which reuse an existing data directory.
//!
//! `crash_at_each_call` aborts the restore at one store call after another, and checks the directory after each crash.

use super::*;
use crate::test_support::backup::restore_delta;
use parking_lot::Mutex;

#[tokio::test]
async fn crashed_restore_is_unstartable_and_can_be_repeated() {
    // The content is large enough for more than one part.
    let content = vec![7; 17 << 20];
    let base = Fixture::new().await;
    let backup = back_up(&base.open().await, "b1", 1_000, &content)
        .await
        .expect("take the backup");
    // Restore from the unencrypted repository, then from the encrypted one.
    for repository_index in [0, 1] {
        for is_delta in [false, true] {
            // Each run gets a new temporary directory, which `operation` and `check` share.
            let dir: Mutex<TempDir> = Mutex::new(fast_temp_dir());
            let into = || {
                let dir = dir.lock();
                dir.path().join("data")
            };
            // The restore that is crashed. `&[]` means no tablespace mappings, and `|_| {}` ignores the progress.
            let operation = async |repositories: &[Repository]| {
                *dir.lock() = fast_temp_dir();
                let into = into();
                fs::create_dir_all(into.join("global")).expect("create the destination");
                let source = &repositories[repository_index];
                if is_delta {
                    // A delta restore starts from an old data directory, whose control file is recognizable by the byte
                    // 9.
                    let mut control = vec![9; 512];
                    control[..8].copy_from_slice(&SYSTEM.0.to_le_bytes());
                    fs::write(into.join("global/pg_control"), control).expect("write an old control file");
                    return restore_delta(source, &backup, &into, &[], |_| {}, write_recovery_signal)
                        .await
                        .map(drop);
                }
                fs::remove_dir(into.join("global")).expect("remove the directory");
                restore_into(source, &backup, &into, &[], |_| {}, write_recovery_signal)
                    .await
                    .map(drop)
            };
            // After a crash, the destination must be empty, complete, or repairable by another restore.
            let check = async |case: &str, fixture: &Fixture| {
                let into = into();
                let has_files = into.exists()
                    && fs::read_dir(&into)
                        .expect("list the destination")
                        .next()
                        .is_some();
                if !has_files {
                    return;
                }
                let has_old_control_file = fs::read(into.join("global/pg_control"))
                    .is_ok_and(|control| control.get(100) == Some(&9));
                if !has_old_control_file && is_startable(case, &into, &content) {
                    return;
                }
                // The restore was interrupted, so running it again must complete it.
                let repositories = fixture.open().await;
                let plain_restore = restore_into(
                    &repositories[repository_index],
                    &backup,
                    &into,
                    &[],
                    |_| {},
                    write_recovery_signal,
                )
                .await;
                assert_eq!(
                    plain_restore.is_err(),
                    has_old_control_file,
                    "{case}: a plain restore must resume an interrupted restore, but refuse an old data directory: {plain_restore:?}"
                );
                if has_old_control_file {
                    let again = restore_delta(
                        &repositories[repository_index],
                        &backup,
                        &into,
                        &[],
                        |_| {},
                        write_recovery_signal,
                    )
                    .await;
                    assert!(again.is_ok(), "{case}: {again:?}");
                }
                assert!(is_startable(case, &into, &content), "{case}");
            };
            let calls_between_crashes = 1;
            let crashes = base
                .crash_at_each_call(calls_between_crashes, operation, check)
                .await;
            assert!(crashes >= 4, "only {crashes} crash points");
        }
    }
}

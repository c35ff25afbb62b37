//! Crash tests for restoring into an empty directory and for delta restores.

use super::*;
use crate::unpack::restore_over;
use std::sync::Mutex;

#[tokio::test]
async fn a_restore_that_is_broken_off_leaves_nothing_that_starts_and_may_be_begun_again() {
    // More than one part.
    let content = vec![7; 17 << 20];
    let base = World::new().await;
    let made = back_up(&base.open().await, "b1", 1_000, &content)
        .await
        .expect("is made");
    for place in [0, 1] {
        for is_over in [false, true] {
            let folder: Mutex<TempDir> = Mutex::new(quick_folder());
            let into = || {
                let folder = folder.lock().expect("no panic");
                folder.path().join("data")
            };
            let life = async |repositories: &[Repository]| {
                *folder.lock().expect("no panic") = quick_folder();
                let into = into();
                fs::create_dir_all(into.join("global")).expect("folders");
                let source = &repositories[place];
                if is_over {
                    let mut control = vec![9; 512];
                    control[..8].copy_from_slice(&SYSTEM.0.to_le_bytes());
                    fs::write(into.join("global/pg_control"), control).expect("an older one");
                    return restore_over(source, &made, &into, &[], |_| {}, ready)
                        .await
                        .map(drop);
                }
                fs::remove_dir(into.join("global")).expect("gone");
                restore_into(source, &made, &into, &[], |_| {}, ready)
                    .await
                    .map(drop)
            };
            let after = async |what: &str, world: &World| {
                let into = into();
                let begun = into.exists() && fs::read_dir(&into).expect("lists").next().is_some();
                if !begun {
                    return;
                }
                let old = fs::read(into.join("global/pg_control"))
                    .is_ok_and(|control| control.get(100) == Some(&9));
                if !old && starts(what, &into, &content) {
                    return;
                }
                let repositories = world.open().await;
                let blind = restore_into(&repositories[place], &made, &into, &[], |_| {}, ready).await;
                assert_eq!(
                    blind.is_err(),
                    old,
                    "{what}: only an interrupted restore continues: {blind:?}"
                );
                if old {
                    let again = restore_over(&repositories[place], &made, &into, &[], |_| {}, ready).await;
                    assert!(again.is_ok(), "{what}: {again:?}");
                }
                assert!(starts(what, &into, &content), "{what}");
            };
            let deaths = base.die_everywhere(1, life, after).await;
            assert!(deaths >= 4, "only {deaths} crash points");
        }
    }
}

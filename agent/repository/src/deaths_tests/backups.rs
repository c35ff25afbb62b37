//! Crash tests for writing a backup to two repositories, and for finishing a backup whose metadata reached only one.

use super::*;
use crate::expiry::expire;
use crate::retention::{Age, Policy};
use crate::take_up::take_up;

const DAY: i64 = 86_400_000;

/// Returns a time `days` after the current time of the store's clock.
#[expect(clippy::disallowed_methods, reason = "the store in memory goes by it")]
fn later(days: i64) -> i64 {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .expect("after 1970");
    i64::try_from(now.as_millis()).expect("fits") + days * DAY
}

/// Runs retention so that only the newest backup remains, without leftovers of interrupted ones.
async fn clear(repositories: &[Repository]) {
    let policy = Policy {
        last: Some(1),
        grace: Age { ms: 0 },
        ..Policy::default()
    };
    for repository in repositories {
        // The first run evaluates WAL without the backups that it has just deleted. The second has nothing to do.
        for days in [3, 6] {
            expire(repository, &line(), &policy, later(days), &[], false)
                .await
                .expect("runs");
        }
    }
}

/// Crashes a backup of `content` at every `stride`th store call. Returns the number of crashes.
async fn dies_in_a_backup(content: &[u8], stride: usize) -> u64 {
    let base = World::new().await;
    let clean = base.fork();
    let repositories = clean.open().await;
    back_up(&repositories, "b1", 1_000, content)
        .await
        .expect("is made");
    back_up(&repositories, "b2", 2_000, content)
        .await
        .expect("is made");
    clear(&repositories).await;
    let expected = clean.shape().await;
    let life =
        async |repositories: &[Repository]| back_up(repositories, "b1", 1_000, content).await.map(drop);
    let after = async |what: &str, world: &World| {
        let repositories = world.open().await;
        let mut seen = Vec::new();
        for repository in &repositories {
            seen.push(is_whole(what, repository, content).await);
        }
        let one = vec!["b1".to_owned()];
        let taken = take_up(&repositories, &line(), &one).await.expect("answers");
        let anywhere = seen.contains(&one);
        assert_eq!(
            taken.is_some(),
            anywhere,
            "{what}: all its content was everywhere"
        );
        for repository in &repositories {
            let now = is_whole(what, repository, content).await;
            assert_eq!(now, if anywhere { one.clone() } else { Vec::new() }, "{what}");
        }
        // Leftovers must not block the next backup, and retention must remove them.
        back_up(&repositories, "b2", 2_000, content)
            .await
            .expect("is made");
        clear(&repositories).await;
        for repository in &repositories {
            assert_eq!(is_whole(what, repository, content).await, ["b2"], "{what}");
        }
        assert_eq!(world.shape().await, expected, "{what}");
    };
    base.die_everywhere(stride, life, after).await
}

#[tokio::test]
async fn a_backup_is_whole_or_not_there_and_the_next_one_is_made() {
    let deaths = dies_in_a_backup(b"a database", 1).await;
    assert!(deaths > 40, "only {deaths} crash points");
}

#[tokio::test]
async fn a_backup_of_several_parts_is_whole_or_not_there() {
    let deaths = dies_in_a_backup(&vec![7; 17 << 20], 7).await;
    assert!(deaths > 5, "only {deaths} crash points");
}

#[tokio::test]
async fn taking_up_a_backup_may_be_broken_off_anywhere() {
    let content = b"a database";
    let base = World::new().await;
    let made = back_up(&base.open().await, "b1", 1_000, content)
        .await
        .expect("is made");
    let far = base.open().await.remove(1);
    far.delete(&line().backup(&made.id)).await.expect("is deleted");
    let ids = vec![made.id.clone()];
    let life = async |repositories: &[Repository]| {
        let taken = take_up(repositories, &line(), &ids).await?;
        assert_eq!(taken.as_ref(), Some(&made));
        Ok(())
    };
    let after = async |what: &str, world: &World| {
        let repositories = world.open().await;
        for repository in &repositories {
            is_whole(what, repository, content).await;
        }
        let taken = take_up(&repositories, &line(), &ids).await.expect("answers");
        assert_eq!(taken.as_ref(), Some(&made), "{what}");
        for repository in &repositories {
            assert_eq!(is_whole(what, repository, content).await, ids, "{what}");
        }
    };
    let deaths = base.die_everywhere(1, life, after).await;
    assert!(deaths > 15, "only {deaths} crash points");
}

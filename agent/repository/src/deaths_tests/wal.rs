//! Crash tests for WAL archiving.

use super::*;
use crate::wal::Stored;
use std::sync::Mutex;

/// Returns one WAL file of each kind, with its source. The second to last conflicts with an archived segment, and the
/// last is past a fork.
fn files() -> Vec<(WalFileContent, Source)> {
    let six = Segment::numbered(TimelineId(1), 6, MIB);
    let seven = Segment::numbered(TimelineId(1), 7, MIB);
    let beyond = Source {
        diverged: true,
        ..source("n3")
    };
    vec![
        (segment(7, 1), source("n2")),
        (
            file(WalName::History(TimelineId(2)), b"1\t0/700000\tx\n".to_vec()),
            source("n2"),
        ),
        (
            file(WalName::Partial(seven), segment_file(seven, SYSTEM.0, 2)),
            source("n2"),
        ),
        (file(WalName::Label(six, 40), b"START WAL".to_vec()), source("n2")),
        (segment(6, 2), source("n2")),
        (segment(8, 3), beyond),
    ]
}

fn differs(error: &Error) -> bool {
    matches!(error, Error::Different { .. })
}

/// Archives all files, and records the acknowledged ones in `said`.
async fn bring(
    repositories: &[Repository],
    files: &[(WalFileContent, Source)],
    said: &Mutex<Vec<(usize, usize)>>,
) -> Result<(), Error> {
    for (place, repository) in repositories.iter().enumerate() {
        let repository = repository.for_wal(&line()).await?;
        for (number, (file, source)) in files.iter().enumerate() {
            match repository.put_wal(file, source).await {
                Ok(Stored::Written(_) | Stored::Already | Stored::Mended(_)) => {
                    said.lock().expect("no panic").push((place, number));
                }
                Ok(Stored::Superseded(damage)) => panic!("an intact segment is reported: {damage}"),
                Err(error) if differs(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn what_was_said_to_be_archived_is_and_the_rest_can_be() {
    let (base, files) = (World::new().await, files());
    let clean = base.fork();
    let all = Mutex::default();
    bring(&clean.open().await, &files, &all)
        .await
        .expect("brings all");
    assert_eq!(all.lock().expect("no panic").len(), 10, "all but what differs");
    let expected = clean.shape().await;
    let said: Mutex<Vec<(usize, usize)>> = Mutex::default();
    let life = async |repositories: &[Repository]| bring(repositories, &files, &said).await;
    let after = async |what: &str, world: &World| {
        let repositories = world.open().await;
        let answered: Vec<(usize, usize)> = said.lock().expect("no panic").drain(..).collect();
        for (place, number) in answered {
            let (file, source) = &files[number];
            let there = repositories[place].has_wal(file, source).await;
            assert!(
                there.as_ref().is_ok_and(|there| *there),
                "{what}: {} is said to be archived: {there:?}",
                file.name
            );
        }
        // The server retries, possibly through another agent. No leftover may block that.
        let again = Mutex::default();
        bring(&repositories, &files, &again).await.expect("brings all");
        assert_eq!(again.lock().expect("no panic").len(), 10, "{what}");
        assert_eq!(world.shape().await, expected, "{what}");
        for repository in &repositories {
            is_whole(what, repository, b"").await;
            let kept = repository
                .get_wal(&line(), segment(6, 1).name)
                .await
                .expect("is there");
            assert_eq!(
                kept.header.hash,
                segment(6, 1).hash(),
                "{what}: it was overwritten"
            );
        }
    };
    let deaths = base.die_everywhere(1, life, after).await;
    assert!(deaths > 60, "only {deaths} crash points");
}

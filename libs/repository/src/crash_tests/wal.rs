//! Crash tests for WAL archiving.
//!
//! `crash_at_each_call` aborts archiving at one store call after another, and checks both repositories after each
//! crash. They start with segments 3 to 6. `segment(number, fill)` builds a segment that is filled with the byte
//! `fill`.

use super::*;
use crate::wal::PutOutcome;
use parking_lot::Mutex;

/// Returns one WAL file of each kind, with its source. The second to last conflicts with an archived segment, and the
/// last is past the point where the cluster left its timeline.
fn files() -> Vec<(WalFileContent, WalSource)> {
    let six = Segment::numbered(TimelineId(1), 6, MIB);
    let seven = Segment::numbered(TimelineId(1), 7, MIB);
    let diverged_source = WalSource {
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
        (segment(8, 3), diverged_source),
    ]
}

fn is_conflict(error: &Error) -> bool {
    matches!(error, Error::Conflict { .. })
}

/// Archives all files into every repository. Adds the repository index and the file index of each acknowledged write to
/// `acknowledged`.
async fn archive_all(
    repositories: &[Repository],
    files: &[(WalFileContent, WalSource)],
    acknowledged: &Mutex<Vec<(usize, usize)>>,
) -> Result<(), Error> {
    for (index, repository) in repositories.iter().enumerate() {
        let repository = repository.with_wal_data_key(&incarnation()).await?;
        for (number, (file, source)) in files.iter().enumerate() {
            match repository.put_wal(file, source).await {
                Ok(PutOutcome::Written(_) | PutOutcome::AlreadyStored | PutOutcome::Repaired(_)) => {
                    acknowledged.lock().push((index, number));
                }
                Ok(PutOutcome::Superseded(damage)) => {
                    panic!("an intact segment was reported as damaged: {damage}")
                }
                Err(error) if is_conflict(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn acknowledged_wal_survives_and_the_rest_can_be_archived() {
    let (base, files) = (Fixture::new().await, files());
    // Without a crash, each of the two repositories acknowledges five of the six files.
    let clean = base.fork();
    let all = Mutex::default();
    archive_all(&clean.open().await, &files, &all)
        .await
        .expect("archive all files");
    assert_eq!(
        all.lock().len(),
        10,
        "all files but the conflicting one must be acknowledged"
    );
    let expected = clean.normalized_keys().await;
    let acknowledged: Mutex<Vec<(usize, usize)>> = Mutex::default();
    let operation =
        async |repositories: &[Repository]| archive_all(repositories, &files, &acknowledged).await;
    let check = async |case: &str, fixture: &Fixture| {
        let repositories = fixture.open().await;
        let acknowledged_before_crash: Vec<(usize, usize)> = acknowledged.lock().drain(..).collect();
        for (index, number) in acknowledged_before_crash {
            let (file, source) = &files[number];
            let is_archived = repositories[index].has_wal(file, source).await;
            assert!(
                is_archived.as_ref().is_ok_and(|is_archived| *is_archived),
                "{case}: {} was acknowledged but is not archived: {is_archived:?}",
                file.name
            );
        }
        // The server retries, possibly through another agent. No leftover may block that.
        let again = Mutex::default();
        archive_all(&repositories, &files, &again)
            .await
            .expect("archive all files");
        assert_eq!(again.lock().len(), 10, "{case}");
        assert_eq!(fixture.normalized_keys().await, expected, "{case}");
        for repository in &repositories {
            assert_intact(case, repository, b"").await;
            let kept = repository
                .get_wal(&incarnation(), segment(6, 1).name)
                .await
                .expect("read the original segment");
            assert_eq!(
                kept.header.hash,
                segment(6, 1).hash(),
                "{case}: the conflicting segment overwrote the archived one"
            );
        }
    };
    let crashes = base.crash_at_each_call(1, operation, check).await;
    assert!(crashes > 60, "only {crashes} crash points");
}

//! Checks the invariants that must hold after a worker is killed: acknowledged writes exist, retained backups and dumps
//! are intact, and no incomplete restore is startable.
//!
//! The workers' journal shows what was acknowledged. For example, `made ID` is a finished backup, `dumped ID` a
//! finished dump, and `archived N` an archived segment. `near` and `far` are the two repositories.

use crate::test_data::{Records, Workspace, entries_for, incarnation, is_startable, segment_with};
use crate::workload::{BACKUPS_KEPT, DUMPS_KEPT, key_state, secret};
use pg_formats::TimelineId;
use repository::{
    BackupMetadata, Repository, Secret, backups, dumps, inventory, read_dump, rekey, restore_into, verify,
};
use std::collections::BTreeSet;
use std::fs;

/// Checks the workspace after a kill. With `deep`, also reads every object and restores each backup. `records` tells
/// whether the WAL segments hold valid records, and `case` labels failure messages.
pub async fn check_invariants(workspace: &Workspace, records: Records, deep: bool, case: &str) {
    // Check both directories into which the workers restore. `is_startable` asserts that a restored directory with a
    // control file is complete.
    for number in 0..2 {
        let into = workspace.restored(number);
        let id = fs::read_to_string(workspace.restored_from(number)).unwrap_or_default();
        if !id.is_empty() {
            is_startable(&into, &id);
        }
    }
    let journal = workspace.read_journal();
    // Finish an interrupted key rotation, so that one key can read the encrypted repository.
    let (key_number, is_rekey_unfinished) = key_state(&journal);
    if is_rekey_unfinished {
        let old = Secret::parse(&secret(key_number - 1)).expect("the key should parse");
        let changed = rekey(&workspace.far(key_number), &old, |_| {}).await;
        assert!(changed.is_ok(), "{case}: could not resume the rekey: {changed:?}");
        workspace.record(&format!("rekeyed {key_number}"));
    }
    if entries_for::<String>(&journal, "far").is_empty() {
        // The worker was killed before it had opened both repositories. The next one opens them.
        return;
    }
    for config in [workspace.near(), workspace.far(key_number)] {
        let repository = Repository::open(&config).await.expect("open the repository");
        let case = format!("{case}, {}", config.name);
        let stored_backups = backups(&repository, &incarnation())
            .await
            .expect("all backup metadata should be intact");
        check_acknowledged_writes(&repository, &journal, &stored_backups, records, deep, &case).await;
        check_dumps(&repository, &journal, &case).await;
        if deep {
            verify_and_restore_all(&repository, &stored_backups, records, &case).await;
        }
    }
}

/// Checks that all acknowledged writes exist, and that retention deleted only what it may.
async fn check_acknowledged_writes(
    repository: &Repository,
    journal: &[String],
    stored_backups: &[BackupMetadata],
    records: Records,
    deep: bool,
    case: &str,
) {
    let archived = inventory(repository, &incarnation())
        .await
        .expect("list the archived WAL");
    assert_eq!(archived.wal_gaps(), [], "{case}: the WAL archive has a gap");
    let ids: BTreeSet<&str> = stored_backups.iter().map(|entry| entry.id.as_str()).collect();
    let finished = entries_for::<String>(journal, "made");
    for id in finished.iter().rev().take(BACKUPS_KEPT) {
        assert!(
            ids.contains(id.as_str()),
            "{case}: backup {id} was finished and must be retained, but is missing"
        );
    }
    // A backup that is still pinned must exist, whatever its age.
    let mut pinned = BTreeSet::new();
    for journal_entry in journal {
        if let Some(id) = journal_entry.strip_prefix("pinned ") {
            pinned.insert(id);
        } else if let Some(id) = journal_entry.strip_prefix("unpinned ") {
            pinned.remove(id);
        }
    }
    for id in pinned {
        assert!(ids.contains(id), "{case}: backup {id} is pinned but missing");
    }
    for entry in stored_backups {
        assert_eq!(entry.missing_wal(&archived), [], "{case}: {} lacks WAL", entry.id);
    }
    // All WAL since the oldest retained backup must exist. Earlier WAL may be missing if retention recorded its
    // deletion.
    let kept = finished.iter().rev().take(BACKUPS_KEPT);
    let oldest_backup_start = kept
        .filter_map(|id| stored_backups.iter().find(|entry| entry.id == *id))
        .map(|entry| entry.start)
        .min();
    for number in entries_for::<u64>(journal, "archived") {
        let needed = oldest_backup_start.is_none_or(|start| number >= archived.segment_number(start));
        let is_expired = archived
            .expired
            .iter()
            .any(|span| span.contains(TimelineId(1), number));
        assert!(
            archived.has(TimelineId(1), number) || (is_expired && !needed),
            "{case}: segment {number} was archived but is missing"
        );
        if deep && !is_expired {
            let file = segment_with(number, records);
            let fetched = repository.get_wal(&incarnation(), file.name).await;
            let same = fetched.as_ref().is_ok_and(|it| it.header.hash == file.hash());
            assert!(
                same,
                "{case}: segment {number}: {:?}",
                fetched.map(|it| it.header)
            );
        }
    }
}

/// Checks that every listed dump is readable and contains its own ID, as the workers write it, and that the newest
/// acknowledged dumps exist.
async fn check_dumps(repository: &Repository, journal: &[String], case: &str) {
    let stored_dumps = dumps(repository, &incarnation())
        .await
        .expect("all dump metadata should be intact");
    for dump in &stored_dumps {
        let mut content = Vec::new();
        let read = read_dump(repository, dump, |piece| {
            content.extend_from_slice(piece);
            Ok(())
        });
        let read = read.await;
        assert!(
            read.is_ok() && content == dump.id.as_bytes(),
            "{case}: {}: {read:?}",
            dump.id
        );
    }
    // One of the retained dumps may have been finished just before a kill, without reaching the journal.
    for id in entries_for::<String>(journal, "dumped")
        .iter()
        .rev()
        .take(DUMPS_KEPT - 1)
    {
        assert!(
            stored_dumps.iter().any(|dump| dump.id == *id),
            "{case}: {id} is gone"
        );
    }
}

async fn verify_and_restore_all(
    repository: &Repository,
    stored_backups: &[BackupMetadata],
    records: Records,
    case: &str,
) {
    let verified = verify(repository, &incarnation(), None, None, |_, _| {})
        .await
        .expect("verify the repository");
    // Old fixtures have segments without valid records, and verification must report exactly that.
    let (wal_findings, others): (Vec<_>, Vec<_>) = verified
        .findings
        .into_iter()
        .partition(|it| it.why.starts_with("WAL is damaged at"));
    assert_eq!(others, [], "{case}");
    assert_eq!(
        wal_findings.is_empty(),
        records == Records::Valid,
        "{case}: {wal_findings:?}"
    );
    for entry in stored_backups {
        let dir = crate::fast_temp_dir();
        let into = dir.path().join("data");
        fs::create_dir(&into).expect("create the destination");
        let write_recovery_signal = |into: &std::path::Path| fs::write(into.join("recovery.signal"), "");
        let restored = restore_into(repository, entry, &into, &[], |_| {}, write_recovery_signal).await;
        assert!(
            restored.is_ok() && is_startable(&into, &entry.id),
            "{case}: {}: {restored:?}",
            entry.id
        );
    }
}

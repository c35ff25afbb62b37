//! The invariants that must hold after every kill.

use crate::life::{BACKUPS_KEPT, DUMPS_KEPT, key_of, secret};
use crate::material::{Records, World, line, noted, segment_with, starts};
use agent_core::pg::TimelineId;
use repository::{
    Catalogue, Repository, Secret, backups, dumps, inventory, read_dump, rekey, restore_into, verify,
};
use std::collections::BTreeSet;
use std::fs;

/// Checks the workspace after a kill. With `deep`, also reads every object and restores each backup.
pub async fn examine(world: &World, records: Records, deep: bool, what: &str) {
    for number in 0..2 {
        let into = world.restored(number);
        let id = fs::read_to_string(world.restored_from(number)).unwrap_or_default();
        if !id.is_empty() {
            starts(&into, &id);
        }
    }
    let notes = world.read_notes();
    let (key, unfinished) = key_of(&notes);
    if unfinished {
        let old = Secret::parse(&secret(key - 1)).expect("a key");
        let changed = rekey(&world.far(key), &old, |_| {}).await;
        assert!(
            changed.is_ok(),
            "{what}: could not resume the rekey: {changed:?}"
        );
        world.note(&format!("rekeyed {key}"));
    }
    if noted::<String>(&notes, "far").is_empty() {
        // The worker was killed before it had opened both repositories. The next one opens them.
        return;
    }
    for config in [world.near(), world.far(key)] {
        let repository = Repository::open(&config).await.expect("it is a repository");
        let what = format!("{what}, {}", config.name);
        let all = backups(&repository, &line()).await.expect("each entry is whole");
        keeps_its_word(&repository, &notes, &all, records, deep, &what).await;
        dumps_are_whole(&repository, &notes, &what).await;
        if deep {
            reads_whole(&repository, &all, records, &what).await;
        }
    }
}

/// Checks that all acknowledged writes exist, and that retention deleted only what it may.
async fn keeps_its_word(
    repository: &Repository,
    notes: &[String],
    all: &[Catalogue],
    records: Records,
    deep: bool,
    what: &str,
) {
    let there = inventory(repository, &line()).await.expect("lists");
    assert_eq!(there.holes(), [], "{what}: the WAL archive has a gap");
    let ids: BTreeSet<&str> = all.iter().map(|entry| entry.id.as_str()).collect();
    let made = noted::<String>(notes, "made");
    for id in made.iter().rev().take(BACKUPS_KEPT) {
        assert!(
            ids.contains(id.as_str()),
            "{what}: {id} was made, is to be kept, and is gone"
        );
    }
    let mut pinned = BTreeSet::new();
    for note in notes {
        if let Some(id) = note.strip_prefix("pinned ") {
            pinned.insert(id);
        } else if let Some(id) = note.strip_prefix("unpinned ") {
            pinned.remove(id);
        }
    }
    for id in pinned {
        assert!(ids.contains(id), "{what}: {id} is pinned and gone");
    }
    for entry in all {
        assert_eq!(entry.lacks(&there), [], "{what}: {} lacks WAL", entry.id);
    }
    // All WAL since the oldest retained backup must exist. Earlier WAL may be missing if retention recorded its
    // deletion.
    let kept = made.iter().rev().take(BACKUPS_KEPT);
    let oldest = kept
        .filter_map(|id| all.iter().find(|entry| entry.id == *id))
        .map(|entry| entry.start)
        .min();
    for number in noted::<u64>(notes, "archived") {
        let needed = oldest.is_none_or(|start| number >= there.number_of(start));
        let gone = there
            .expired
            .iter()
            .any(|span| span.contains(TimelineId(1), number));
        assert!(
            there.has(TimelineId(1), number) || (gone && !needed),
            "{what}: segment {number} was archived, and is gone"
        );
        if deep && !gone {
            let file = segment_with(number, records);
            let fetched = repository.get_wal(&line(), file.name).await;
            let same = fetched.as_ref().is_ok_and(|it| it.header.hash == file.hash());
            assert!(
                same,
                "{what}: segment {number}: {:?}",
                fetched.map(|it| it.header)
            );
        }
    }
}

async fn dumps_are_whole(repository: &Repository, notes: &[String], what: &str) {
    let all = dumps(repository, &line()).await.expect("each entry is whole");
    for dump in &all {
        let mut content = Vec::new();
        let read = read_dump(repository, dump, |piece| {
            content.extend_from_slice(piece);
            Ok(())
        });
        let read = read.await;
        assert!(
            read.is_ok() && content == dump.id.as_bytes(),
            "{what}: {}: {read:?}",
            dump.id
        );
    }
    for id in noted::<String>(notes, "dumped").iter().rev().take(DUMPS_KEPT - 1) {
        assert!(all.iter().any(|dump| dump.id == *id), "{what}: {id} is gone");
    }
}

async fn reads_whole(repository: &Repository, all: &[Catalogue], records: Records, what: &str) {
    let verified = verify(repository, &line(), None, None, |_, _| {})
        .await
        .expect("reads");
    let (noise, others): (Vec<_>, Vec<_>) = verified
        .findings
        .into_iter()
        .partition(|it| it.why.starts_with("WAL is damaged at"));
    assert_eq!(others, [], "{what}");
    assert_eq!(noise.is_empty(), records == Records::Valid, "{what}: {noise:?}");
    for entry in all {
        let folder = crate::quick_folder();
        let into = folder.path().join("data");
        fs::create_dir(&into).expect("a folder");
        let ready = |into: &std::path::Path| {
            fs::write(into.join("recovery.signal"), "").map_err(|error| error.to_string())
        };
        let restored = restore_into(repository, entry, &into, &[], |_| {}, ready).await;
        assert!(
            restored.is_ok() && starts(&into, &entry.id),
            "{what}: {}: {restored:?}",
            entry.id
        );
    }
}

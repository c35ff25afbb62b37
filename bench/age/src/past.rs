//! Fills a store with a cluster's past, in the format of `docs/repository.md`. Parts and segments contain only filler.

use anyhow::Result;
use bytes::Bytes;
use pg_formats::{Lsn, SystemId};
use repository::{IncarnationKey, Part};
use scripted_store::{ScriptedStore, Series};
use serde_json::json;
use std::sync::Arc;

pub const BUCKET: &str = "aged";
pub const SEGMENT_BYTES: u64 = 16 << 20;
pub const DAY_MS: i64 = 86_400_000;
pub const BACKUPS_PER_YEAR: u64 = 365;
const SEGMENTS_PER_YEAR: u64 = 500_000;
const TIMELINES_PER_YEAR: u64 = 24;
const SEGMENTS_PER_DIRECTORY: u64 = (1 << 32) / SEGMENT_BYTES;

pub fn incarnation() -> IncarnationKey {
    IncarnationKey::new("main", SystemId(1))
}

fn object(kind: &str, name: &str, content: &[u8], compressed: Option<&[u8]>) -> Bytes {
    let stored = compressed.unwrap_or(content);
    let header = json!({
        "kind": kind, "name": name, "bytes": content.len(), "hash": blake3::hash(content).to_string(),
        "stored": stored.len(), "codec": if compressed.is_some() { "zstd" } else { "none" },
    });
    let header = header.to_string();
    let line = format!(
        "pgctl-object 1 {:08x} {header}\n",
        crc32c::crc32c(header.as_bytes())
    );
    [line.as_bytes(), stored].concat().into()
}

fn key(relative: &str) -> String {
    format!("{BUCKET}/{}/{relative}", incarnation())
}

fn put(store: &ScriptedStore, relative: &str, object: Bytes) {
    store.change(|objects| drop(objects.insert(key(relative), object)));
}

/// Returns the first segment of a timeline.
fn first_segment(timeline: u64) -> u64 {
    1 + (timeline - 1) * SEGMENTS_PER_YEAR / TIMELINES_PER_YEAR
}

pub fn write(store: &ScriptedStore, years: u64, gib: u64, has_outlines: bool) -> Result<()> {
    write_wal(store, years)?;
    // One backup in seven is full, and the others have 2% of its size.
    let full_parts = (gib << 30) / SEGMENT_BYTES;
    let (full, incremental) = (PartList::of(full_parts)?, PartList::of(full_parts.div_ceil(50))?);
    for day in 0..years * BACKUPS_PER_YEAR {
        write_backup(
            store,
            day,
            if day % 7 == 0 { &full } else { &incremental },
            has_outlines,
        );
    }
    Ok(())
}

fn write_wal(store: &ScriptedStore, years: u64) -> Result<()> {
    let content = vec![0; usize::try_from(SEGMENT_BYTES)?];
    let segment = object(
        "segment",
        "filler",
        &content,
        Some(&zstd::bulk::compress(&content, 1)?),
    );
    let mut history = String::new();
    for timeline in 1..=years * TIMELINES_PER_YEAR {
        let (first, end) = (first_segment(timeline), first_segment(timeline + 1));
        if timeline > 1 {
            history += &format!(
                "{}\t{}\tno recovery target specified\n",
                timeline - 1,
                Lsn(first * SEGMENT_BYTES + 160)
            );
            let name = format!("{timeline:08X}.history");
            put(
                store,
                &format!("history/{name}"),
                object("history", &name, history.as_bytes(), None),
            );
        }
        for log in first / SEGMENTS_PER_DIRECTORY..end.div_ceil(SEGMENTS_PER_DIRECTORY) {
            let (start, segment) = (log * SEGMENTS_PER_DIRECTORY, segment.clone());
            let numbers = first.saturating_sub(start)..(end - start).min(SEGMENTS_PER_DIRECTORY);
            let prefix = key(&format!("wal/{timeline:08X}/{log:08X}/{timeline:08X}{log:08X}"));
            store.generate(prefix, Series::new(numbers, 8, 16, move || segment.clone()));
        }
    }
    Ok(())
}

struct PartList {
    count: u64,
    json: Arc<str>,
}

impl PartList {
    fn of(count: u64) -> Result<PartList> {
        let hash = blake3::hash(b"").to_string();
        let part = Part {
            bytes: SEGMENT_BYTES,
            hash: hash.clone(),
            index: Some(hash),
        };
        let json = serde_json::to_string_pretty(&vec![part; usize::try_from(count)?])?;
        Ok(PartList {
            count,
            json: json.into(),
        })
    }
}

fn write_backup(store: &ScriptedStore, day: u64, parts: &PartList, has_outline: bool) {
    let id = format!("day-{day:05}");
    let segment = 2 + day * SEGMENTS_PER_YEAR / BACKUPS_PER_YEAR;
    let timeline = (1..).take_while(|it| first_segment(*it) <= segment).count();
    let (start, begun_ms) = (segment * SEGMENT_BYTES + 4096, day.cast_signed() * DAY_MS);
    let metadata = json!({
        "id": id, "cluster": "main", "incarnation": "1", "system_id": SystemId(1), "node": "n1", "from_standby": false,
        "server_version": 180_000, "segment_bytes": SEGMENT_BYTES, "timeline": timeline, "start": Lsn(start),
        "stop": Lsn(start + 4096), "begun_ms": begun_ms, "ended_ms": begun_ms + 1000, "parts": [],
        "bytes": parts.count * SEGMENT_BYTES, "hash": "", "stored_bytes": parts.count * SEGMENT_BYTES / 4, "manifest_hash": "",
        "parent": (!day.is_multiple_of(7)).then(|| format!("day-{:05}", day - 1)),
        "blocks": { "files_hash": "", "packed": !day.is_multiple_of(7), "source_bytes": 0, "resumed_parts": 0 },
    });
    let (text, part_list) = (metadata.to_string(), Arc::clone(&parts.json));
    let complete = move || text.replacen("[]", &part_list, 1);
    if has_outline {
        let numbers = json!([{ "start": 0, "end": parts.count - 1 }]);
        let outline = json!({
            "metadata_hash": blake3::hash(complete().as_bytes()).to_string(),
            "parts": { "count": parts.count, "stored": numbers, "indexed": numbers },
            "metadata": metadata,
        });
        put(
            store,
            &format!("backups/{id}/outline"),
            object("manifest", &id, outline.to_string().as_bytes(), None),
        );
    }
    for name in ["manifest", "files"] {
        put(
            store,
            &format!("backups/{id}/{name}"),
            object("manifest", &id, b"", None),
        );
    }
    for (directory, kind) in [("parts", "part"), ("index", "manifest")] {
        let filler = object(kind, &id, b"", None);
        store.generate(
            key(&format!("backups/{id}/{directory}/")),
            Series::new(0..parts.count, 6, 10, move || filler.clone()),
        );
    }
    let metadata_key = key(&format!("backups/{id}/backup"));
    store.generate(
        metadata_key,
        Series::new(0..1, 0, 10, move || {
            object("backup", &id, complete().as_bytes(), None)
        }),
    );
}

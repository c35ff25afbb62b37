//! `pgctl wal holes`: lists the archived WAL ranges and the gaps between them.
//!
//! `holes` is the released name for gaps, also in the JSON output. A gap's `given_up` field gives the reason if its WAL
//! was deliberately discarded.

use crate::failure::Failure;
use crate::output::{self, Format, bytes, or_dash};
use crate::repositories::{Repositories, repository_failure};
use crate::wall_time::utc;
use repository::{BackupMetadata, Inventory, WalGap, inventory};
use serde::Serialize;

#[derive(Serialize)]
struct ArchiveSummary {
    timelines: Vec<Timeline>,
    stored_bytes: u64,
    holes: Vec<WalGap>,
}

#[derive(Serialize)]
struct Timeline {
    timeline: u32,
    first: String,
    last: String,
    segments: usize,
}

fn archived(wal_inventory: &Inventory, backups: &[BackupMetadata]) -> ArchiveSummary {
    let timelines = wal_inventory.segments.iter().filter_map(|(timeline, numbers)| {
        Some(Timeline {
            timeline: timeline.0,
            first: wal_inventory.segment_name(*timeline, numbers.first()?),
            last: wal_inventory.segment_name(*timeline, numbers.last()?),
            segments: numbers.len(),
        })
    });
    ArchiveSummary {
        timelines: timelines.collect(),
        stored_bytes: wal_inventory.stored_bytes,
        holes: wal_inventory.reportable_gaps(backups),
    }
}

pub async fn run(format: Format, repositories: &Repositories) -> Result<(), Failure> {
    let opened = repositories.open().await?;
    let wal_inventory = inventory(&opened.repository, &opened.incarnation_key)
        .await
        .map_err(repository_failure)?;
    for record in &wal_inventory.damaged_discard_records {
        eprintln!(
            "record of discarded WAL \"{record}\" is damaged, so its segments are unknown: run `pgctl backup \
         verify`"
        );
    }
    let archived = archived(&wal_inventory, &opened.backups().await?);
    match format {
        Format::Json => output::json(&archived)?,
        Format::Table => print(&archived)?,
    }
    reject_gaps(&archived)
}

fn print(archived: &ArchiveSummary) -> Result<(), Failure> {
    let rows = archived.timelines.iter().map(|range| {
        vec![
            range.timeline.to_string(),
            range.first.clone(),
            range.last.clone(),
            range.segments.to_string(),
        ]
    });
    output::table(&["TIMELINE", "FIRST", "LAST", "SEGMENTS"], rows)?;
    output::line(format!("{} stored", bytes(archived.stored_bytes)))?;
    let time = |ms: Option<i64>| or_dash(ms.and_then(|ms| u64::try_from(ms).ok()).map(utc));
    for gap in &archived.holes {
        output::line(format!(
            "MISSING {} to {} ({} segments), previous segment archived: {}, next: {}",
            gap.first,
            gap.last,
            gap.segments,
            time(gap.after_ms),
            time(gap.before_ms)
        ))?;
        if let Some(why) = &gap.given_up {
            output::line(format!("        {why}"))?;
        }
    }
    Ok(())
}

fn reject_gaps(archived: &ArchiveSummary) -> Result<(), Failure> {
    if archived.holes.is_empty() {
        Ok(())
    } else {
        let missing: u64 = archived.holes.iter().map(|gap| gap.segments).sum();
        Err(Failure::Refused {
            id: "holes".to_owned(),
            message: format!("{missing} segments are missing from the WAL archive"),
            hint: "Recovery cannot cross a gap. If `pgctl wal status` shows waiting WAL, that may still fill it. Otherwise \
                   take a new backup with `pgctl backup create`. The gap is reported until `pgctl backup expire` has \
                   removed the backups and WAL before it."
                .to_owned(),
        })
    }
}

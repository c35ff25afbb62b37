//! Reads and writes PostgreSQL's `backup_manifest`.

use pg_formats::{Lsn, SystemId, TimelineId};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The first `server_version_num` whose manifests have format 2, which adds the system identifier.
const FORMAT_2_SINCE: u32 = 170_000;

/// The WAL that a backup needs from one timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalRange {
    pub timeline: TimelineId,
    pub start: Lsn,
    pub stop: Lsn,
}

impl WalRange {
    /// Returns the range from the start on the oldest timeline to the stop on the newest, with the newest timeline.
    pub(super) fn spanning(ranges: &[WalRange]) -> Option<WalRange> {
        let start = ranges.iter().min_by_key(|range| range.timeline)?.start;
        let newest = ranges.iter().max_by_key(|range| range.timeline)?;
        Some(WalRange { start, ..*newest })
    }
}

/// PostgreSQL's `backup_manifest`, without its trailing checksum.
#[derive(Deserialize)]
pub(super) struct Manifest {
    #[serde(rename = "PostgreSQL-Backup-Manifest-Version")]
    pub version: Option<Value>,
    #[serde(rename = "System-Identifier")]
    pub system_id: Option<Value>,
    #[serde(rename = "Files")]
    pub files: Vec<ManifestFile>,
    #[serde(rename = "WAL-Ranges")]
    pub ranges: Vec<Value>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ManifestFile {
    #[serde(rename = "Path", skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(rename = "Encoded-Path", skip_serializing_if = "Option::is_none")]
    pub encoded_path: Option<String>,
    #[serde(rename = "Size")]
    pub bytes: u64,
    #[serde(rename = "Last-Modified", skip_serializing_if = "Option::is_none")]
    pub modified: Option<String>,
    #[serde(rename = "Checksum-Algorithm", skip_serializing_if = "Option::is_none")]
    pub algorithm: Option<String>,
    #[serde(rename = "Checksum", skip_serializing_if = "Option::is_none")]
    pub checksum: Option<String>,
}

impl Manifest {
    /// Builds a manifest in the format that the server's own `pg_verifybackup` expects. `wal` is in timeline order.
    pub(super) fn new(
        server_version: u32,
        system_id: SystemId,
        files: Vec<ManifestFile>,
        wal: &[WalRange],
    ) -> Manifest {
        let is_format_2 = server_version >= FORMAT_2_SINCE;
        let ranges = wal.iter().rev().map(|range| {
            let (start, stop) = (range.start.to_string(), range.stop.to_string());
            json!({"Timeline": range.timeline.0, "Start-LSN": start, "End-LSN": stop})
        });
        Manifest {
            version: Some(json!(if is_format_2 { 2 } else { 1 })),
            system_id: is_format_2.then(|| json!(system_id.0)),
            files,
            ranges: ranges.collect(),
        }
    }
}

impl ManifestFile {
    /// Describes a file. `modified` is in Unix seconds.
    pub(super) fn new(path: &str, bytes: u64, modified: i64, crc32c: u32) -> ManifestFile {
        let modified = jiff::Timestamp::from_second(modified).ok();
        ManifestFile {
            path: Some(path.to_owned()),
            encoded_path: None,
            bytes,
            modified: modified.map(|time| time.strftime("%Y-%m-%d %H:%M:%S GMT").to_string()),
            algorithm: Some("CRC32C".to_owned()),
            checksum: Some(checksum_digits(crc32c)),
        }
    }
}

/// Formats a CRC32C as PostgreSQL does, with its bytes in memory order.
pub(super) fn checksum_digits(crc32c: u32) -> String {
    format!("{:08x}", crc32c.swap_bytes())
}

/// Serializes a manifest in PostgreSQL's format. The last line has the hash of all preceding lines.
pub(super) fn serialize_manifest(manifest: &Manifest) -> serde_json::Result<String> {
    fn list(text: &mut String, name: &str, items: &[impl Serialize]) -> serde_json::Result<()> {
        text.push_str(&format!("\"{name}\": ["));
        for (number, item) in items.iter().enumerate() {
            text.push_str(if number == 0 { "\n" } else { ",\n" });
            text.push_str(&serde_json::to_string(item)?);
        }
        text.push_str("\n],\n");
        Ok(())
    }
    let mut text = String::from("{");
    let head = [
        ("PostgreSQL-Backup-Manifest-Version", &manifest.version),
        ("System-Identifier", &manifest.system_id),
    ];
    for (name, value) in head {
        if let Some(value) = value {
            text.push_str(&format!(" \"{name}\": {value},\n"));
        }
    }
    list(&mut text, "Files", &manifest.files)?;
    list(&mut text, "WAL-Ranges", &manifest.ranges)?;
    let hash = hex::encode(digest(&SHA256, text.as_bytes()));
    text.push_str(&format!("\"Manifest-Checksum\": \"{hash}\"}}\n"));
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_range_spans_all_timelines() {
        let range = |timeline, start, stop| WalRange {
            timeline: TimelineId(timeline),
            start: Lsn(start),
            stop: Lsn(stop),
        };
        assert_eq!(
            WalRange::spanning(&[range(1, 30, 40), range(2, 40, 50)]),
            Some(range(2, 30, 50))
        );
        assert_eq!(WalRange::spanning(&[]), None);
    }
}

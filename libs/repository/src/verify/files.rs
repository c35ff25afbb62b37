//! Checks the files in a base backup's archive against PostgreSQL's backup manifest.

use crate::backup::tar::Entry;
use serde::Deserialize;
use std::collections::BTreeMap;

/// Collects the size and checksum of each file as the archive is parsed.
#[derive(Debug, Default)]
pub(super) struct ManifestChecker {
    manifest: Vec<u8>,
    /// The size of the current file so far.
    length: u64,
    /// The CRC32C of the current file so far.
    sum: u32,
    /// The size and CRC32C of each finished file, by path.
    found: BTreeMap<String, (u64, u32)>,
}

#[derive(Deserialize)]
struct Manifest {
    #[serde(rename = "Files")]
    files: Vec<ManifestEntry>,
}

#[derive(Deserialize)]
struct ManifestEntry {
    #[serde(rename = "Path")]
    path: Option<String>,
    /// The path in hexadecimal, if it is not valid UTF-8.
    #[serde(rename = "Encoded-Path")]
    encoded: Option<String>,
    #[serde(rename = "Size")]
    bytes: u64,
    #[serde(rename = "Checksum-Algorithm")]
    algorithm: Option<String>,
    #[serde(rename = "Checksum")]
    sum: Option<String>,
}

impl ManifestChecker {
    /// Starts a file. `content` then receives its bytes in pieces, and `end` records the result.
    pub(super) fn begin(&mut self) {
        (self.length, self.sum) = (0, 0);
    }

    pub(super) fn content(&mut self, entry: &Entry, piece: &[u8]) {
        self.length += piece.len() as u64;
        if entry.path == "backup_manifest" {
            self.manifest.extend_from_slice(piece);
        } else {
            self.sum = crc32c::crc32c_append(self.sum, piece);
        }
    }

    pub(super) fn end(&mut self, entry: &Entry) {
        self.found.insert(entry.path.clone(), (self.length, self.sum));
    }

    /// Returns the BLAKE3 hash of the manifest.
    pub(super) fn manifest_hash(&self) -> String {
        crate::format::envelope::hash(&self.manifest)
    }

    /// Describes each difference from the manifest.
    pub(super) fn differences(&self) -> Vec<String> {
        let manifest: Manifest = match serde_json::from_slice(&self.manifest) {
            Ok(manifest) => manifest,
            Err(error) => return vec![format!("could not parse backup_manifest: {error}")],
        };
        let mut differences = Vec::new();
        for listed in &manifest.files {
            // A path that is not UTF-8 is not a relation file. The archive's hash still covers its content.
            let Some(path) = &listed.path else {
                debug_assert!(listed.encoded.is_some());
                continue;
            };
            let Some((length, sum)) = self.found.get(path) else {
                differences.push(format!("\"{path}\" is listed in the manifest but missing"));
                continue;
            };
            if *length != listed.bytes {
                differences.push(format!(
                    "\"{path}\" has size {length} in the backup but size {} in the manifest",
                    listed.bytes
                ));
            } else if listed.algorithm.as_deref() == Some("CRC32C") {
                // PostgreSQL prints the checksum's bytes in memory order.
                let actual = hex::encode(sum.to_le_bytes());
                if listed.sum.as_deref() != Some(actual.as_str()) {
                    differences.push(format!("\"{path}\" does not match its checksum in the manifest"));
                }
            }
        }
        differences
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tar::EntryKind;

    fn differences_from(manifest: &str) -> Vec<String> {
        let mut files = ManifestChecker::default();
        for (path, content) in [
            ("PG_VERSION", b"15\n".as_slice()),
            ("pg_wal/000000010000000000000001", b"not listed"),
            ("backup_manifest", manifest.as_bytes()),
        ] {
            let entry = Entry {
                path: path.to_owned(),
                kind: EntryKind::File,
                mode: 0o600,
                bytes: content.len() as u64,
            };
            files.begin();
            content.chunks(2).for_each(|piece| files.content(&entry, piece));
            files.end(&entry);
        }
        files.differences()
    }

    fn manifest_with(path: &str, bytes: u64, sum: &str) -> String {
        format!(
            r#"{{"Files": [{{"Path": "{path}", "Size": {bytes}, "Last-Modified": "x",
                "Checksum-Algorithm": "CRC32C", "Checksum": "{sum}"}}]}}"#
        )
    }

    #[test]
    fn reports_differences_from_manifest() {
        let actual = crc32c::crc32c(b"15\n").to_le_bytes();
        let actual = hex::encode(actual);
        assert_eq!(
            differences_from(&manifest_with("PG_VERSION", 3, &actual)),
            Vec::<String>::new()
        );
        for (expected, manifest) in [
            ("size 4", manifest_with("PG_VERSION", 4, &actual)),
            ("checksum", manifest_with("PG_VERSION", 3, "00000000")),
            ("missing", manifest_with("global/1", 3, &actual)),
            ("could not parse", "{".to_owned()),
        ] {
            let found = differences_from(&manifest);
            assert!(
                found.len() == 1 && found[0].contains(expected),
                "{expected}: {found:?}"
            );
        }
    }
}

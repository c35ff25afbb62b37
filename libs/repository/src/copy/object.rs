//! Copies one object between repositories: reads and verifies it, writes it under the destination's encryption keys,
//! and confirms the write. A `key` is an object's path.

use crate::error::Error;
use crate::format::envelope::Kind;
use crate::repository::Repository;
use std::collections::BTreeSet;

/// The source and destination of a copy.
#[derive(Clone, Copy)]
pub(super) struct CopyRoute<'a> {
    pub from: &'a Repository,
    pub to: &'a Repository,
    /// The keys that the destination had when the copy began.
    pub existing: &'a BTreeSet<String>,
}

impl CopyRoute<'_> {
    /// Copies one object and verifies that it was stored. `writer` is a handle of the destination that encrypts with
    /// the appropriate data key. If `expected_hash` is given, the content must have that hash.
    pub(super) async fn copy_object(
        self,
        writer: &Repository,
        key: &str,
        expected_hash: Option<&str>,
    ) -> Result<(), Error> {
        // Skip an object that an interrupted copy has already written correctly.
        let exists = self.existing.contains(key);
        if exists
            && let Some(expected_hash) = expected_hash
            && writer
                .header(key)
                .await
                .is_ok_and(|header| header.hash == expected_hash)
        {
            return Ok(());
        }
        let (header, content) = self.from.read(key).await?;
        if expected_hash.is_some_and(|expected_hash| header.hash != expected_hash) {
            return Err(self.from.damaged(key, "hash does not match the backup metadata"));
        }
        let writer = match header.kind {
            // Markers and pins are never encrypted.
            Kind::Mark | Kind::Pin => self.to,
            _ => writer,
        };
        // The copy keeps the source's header fields, including `about`, its descriptive key-value pairs.
        let (kind, name, hash) = (header.kind, header.name, header.hash);
        if exists {
            // Overwriting is safe: the backup has no metadata in the destination, so no reader has used this object.
            writer
                .replace_object(key, kind, &name, header.about, content)
                .await?;
        } else {
            let known_hash = Some(hash.clone());
            writer
                .create_hashed(key.to_owned(), kind, &name, header.about, content, known_hash)
                .await?;
        }
        self.verify_write(writer, key, &hash).await
    }

    async fn verify_write(self, writer: &Repository, key: &str, hash: &str) -> Result<(), Error> {
        match writer.header(key).await {
            Ok(existing) if existing.hash == hash => Ok(()),
            Ok(_) => {
                let why = format!(
                    "content differs from repository \"{}\"; determine which copy is correct",
                    self.from.name()
                );
                Err(self.to.damaged(key, why))
            }
            // The destination acknowledged the write, but does not have the object.
            Err(error) if error.is_missing() => Err(self.to.lost_write_error(key)),
            Err(error) => Err(error),
        }
    }
}

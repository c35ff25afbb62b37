//! Finds unencrypted objects in an encrypted repository, and encrypts them.
//!
//! `Finding` has released field names: `wrong` is the kind of defect, and `mended_from` is set once it is repaired.

use super::repair::writer_for;
use super::{DefectKind, Finding};
use crate::error::Error;
use crate::format::envelope::{self, Kind};
use crate::format::layout::IncarnationKey;
use crate::format::unencrypted::holds_data;
use crate::repository::Repository;
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};

const CONCURRENCY: usize = 16;

/// Adds the unencrypted objects among `selected` to `findings`. Any other finding about an object takes precedence.
pub(super) async fn find(
    repository: &Repository,
    incarnation: &IncarnationKey,
    selected: &super::selection::Selection,
    findings: &mut Vec<Finding>,
) -> Result<(), Error> {
    if repository.key_id().is_none() && !repository.is_encrypted(incarnation).await? {
        return Ok(());
    }
    let already_reported: BTreeSet<String> = findings.iter().map(|it| it.key.clone()).collect();
    let objects: Box<dyn Iterator<Item = (String, u64)> + Send> = Box::new(
        selected
            .objects()
            .filter(move |(key, _)| !already_reported.contains(key)),
    );
    let checks = objects.map(|(key, _)| async move {
        let result = is_plaintext(repository, incarnation, &key).await;
        (key, result)
    });
    let mut checks = futures::stream::iter(checks).buffered(CONCURRENCY);
    while let Some((key, result)) = checks.next().await {
        let (kind, why) = match result {
            Ok(false) | Err(Error::Missing { .. }) => continue,
            Ok(true) => (
                DefectKind::Unencrypted,
                "object is readable without the key".to_owned(),
            ),
            Err(error) if repository.store.is_unavailable(&error) => return Err(error),
            Err(error) => (DefectKind::Unreadable, error.to_string()),
        };
        findings.push(Finding {
            key,
            wrong: kind,
            why,
            mended_from: None,
        });
    }
    findings.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(())
}

async fn is_plaintext(
    repository: &Repository,
    incarnation: &IncarnationKey,
    key: &str,
) -> Result<bool, Error> {
    let header = repository.header(key).await?;
    match header.kind {
        _ if header.cipher.is_some() => Ok(false),
        _ if holds_data(key) => Ok(true),
        // A quarantine object wraps a damaged object as it was stored, so check the inner object.
        Kind::Mark if key.starts_with(&format!("{}/", incarnation.quarantines())) => {
            let (_, damaged) = repository.read(key).await?;
            Ok(envelope::header(&damaged).is_ok_and(|(header, _)| header.cipher.is_none()))
        }
        // Pins and markers are never encrypted, and a data key is protected by the repository key instead.
        Kind::Key | Kind::Pin | Kind::Mark => Ok(false),
        _ => Ok(true),
    }
}

/// Replaces each unencrypted object among `findings` atomically with an encrypted one, and marks it as repaired.
/// That makes it trusted, so only the objects that `accept_unencrypted` names are encrypted.
///
/// # Errors
/// Fails if the current key is not configured, or the store fails.
pub async fn encrypt_in_place(
    repository: &Repository,
    incarnation: &IncarnationKey,
    findings: &mut [Finding],
) -> Result<(), Error> {
    let mut writers: BTreeMap<String, Repository> = BTreeMap::new();
    for finding in findings
        .iter_mut()
        .filter(|it| it.wrong == DefectKind::Unencrypted)
    {
        let key = &finding.key;
        // Retention deletes a data key with the backup, dump or drill that it is named after.
        let data_key_name = match key.split('/').collect::<Vec<_>>().as_slice() {
            [_, _, "backups" | "dumps" | "drills", id, ..] => *id,
            _ => "wal",
        };
        let (header, content) = match repository.read(key).await {
            Err(error) if error.is_missing() || error.is_unencrypted() => continue,
            read => read?,
        };
        let writer = writer_for(repository, incarnation, data_key_name, &mut writers).await?;
        // Do not bring back an object that retention is deleting.
        if repository
            .exists(&incarnation.deletion_marker(data_key_name))
            .await?
            || !repository.exists(key).await?
        {
            continue;
        }
        writer
            .replace_object(key, header.kind, &header.name, header.about, content)
            .await?;
        let (stored, _) = writer.read(key).await?;
        if stored.cipher.is_some() && stored.hash == header.hash {
            finding.mended_from = Some(repository.name().to_owned());
        }
    }
    Ok(())
}

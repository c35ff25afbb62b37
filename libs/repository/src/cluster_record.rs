//! Stores the cluster record, which holds the configuration that is needed to rebuild a cluster.
//!
//! Records are numbered and never overwritten, so append-only credentials suffice. The highest number is current.
//! Each incarnation (one cluster name and system identifier) has its own records.

use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::CreateOutcome;
use agent_core::cluster::{ClusterRecord, RecordId};

/// The result of [`latest_record`].
#[derive(Debug, Default)]
pub struct LatestRecord {
    /// The newest readable record. Releases up to 0.3.0 stored none.
    pub record: Option<ClusterRecord>,
    /// Whether `record` was encrypted, which proves that its writer had the repository key.
    pub is_authenticated: bool,
    /// Whether a newer record is damaged, so that `record` may be outdated.
    pub newer_is_damaged: bool,
    /// The highest number of any stored record, including damaged ones. 0 if there is none.
    highest_number: u64,
}

impl LatestRecord {
    /// Returns whether `writer` need not store `record`, because the current one has its content or is later.
    fn makes_redundant(&self, record: &ClusterRecord, writer: &Repository) -> bool {
        let Some(stored) = &self.record else {
            return false;
        };
        let is_encrypted_as_configured = self.is_authenticated == writer.key_id().is_some();
        if self.newer_is_damaged || !is_encrypted_as_configured {
            return false;
        }
        let is_later = stored.cluster_id == record.cluster_id && stored.sequence > record.sequence;
        stored.has_content_of(record) || is_later
    }
}

/// Reads the newest intact record of an incarnation.
///
/// # Errors
/// Fails if the store does not respond, or the repository key is missing or wrong.
pub async fn latest_record(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<LatestRecord, Error> {
    let listed = repository.list(&incarnation.cluster_records()).await?;
    let number = |key: &str| key.rsplit('/').next()?.parse::<u32>().ok().map(u64::from);
    let mut numbers: Vec<u64> = listed.iter().filter_map(|object| number(&object.key)).collect();
    numbers.sort_unstable();
    let mut latest = LatestRecord {
        highest_number: numbers.last().copied().unwrap_or(0),
        ..LatestRecord::default()
    };
    for number in numbers.into_iter().rev() {
        match repository.read(&incarnation.cluster_record(number)).await {
            Ok((header, json)) => {
                if let Ok(record) = serde_json::from_slice(&json) {
                    latest.record = Some(record);
                    latest.is_authenticated = header.cipher.is_some();
                    break;
                }
            }
            Err(Error::Damaged { .. } | Error::Missing { .. }) => {}
            Err(error) if error.is_unencrypted() => {}
            Err(error) => return Err(error),
        }
        // This record is unusable, so try the previous one.
        latest.newer_is_damaged = true;
    }
    Ok(latest)
}

/// Makes `record` the current one, unless the repository has the same or a later record of that cluster. In an encrypted
/// repository, `writer` must encrypt with a key that retention never deletes, such as the data key for WAL.
///
/// # Errors
/// Fails if the repository cannot be read or rejects the write.
pub async fn store_record(
    writer: &Repository,
    incarnation: &IncarnationKey,
    record: &ClusterRecord,
) -> Result<RecordId, Error> {
    // This also fails if the volume is not mounted, which would otherwise look like a repository without records.
    writer.ensure_data_key(incarnation).await?;
    loop {
        let latest = latest_record(writer, incarnation).await?;
        if latest.makes_redundant(record, writer) {
            return record_id(writer, incarnation, latest.highest_number).await;
        }
        let key = incarnation.cluster_record(latest.highest_number + 1);
        // `Kind::Evidence` is otherwise used for drill results. It is encrypted but not compressed, and every release
        // can verify it.
        let created = writer.create_json(key.clone(), Kind::Evidence, "cluster record", record);
        if created.await? == CreateOutcome::New {
            return record_id(writer, incarnation, latest.highest_number + 1).await;
        }
        // Another node has taken the number. Compare with its record, provided that the listing shows it.
        if latest_record(writer, incarnation).await?.highest_number <= latest.highest_number {
            return Err(writer.lost_write_error(&key));
        }
    }
}

/// Returns whether the repository contains the record `id`.
///
/// # Errors
/// Fails if the store does not respond, or no longer holds this repository.
pub async fn has_record(
    repository: &Repository,
    incarnation: &IncarnationKey,
    id: &RecordId,
) -> Result<bool, Error> {
    match record_id(repository, incarnation, id.number).await {
        Err(Error::Missing { .. } | Error::Damaged { .. }) => Ok(false),
        found => Ok(found? == *id),
    }
}

async fn record_id(
    repository: &Repository,
    incarnation: &IncarnationKey,
    number: u64,
) -> Result<RecordId, Error> {
    let header = repository.header(&incarnation.cluster_record(number)).await?;
    Ok(RecordId {
        number,
        hash: header.hash,
    })
}

/// Copies the current record. If only one of the repositories is encrypted, the copy omits secrets, which it must not
/// disclose, and the programs to run, which encryption would make look authenticated.
pub(crate) async fn copy_record(
    from: &Repository,
    to: &Repository,
    incarnation: &IncarnationKey,
) -> Result<(), Error> {
    let source = latest_record(from, incarnation).await?;
    let Some(mut record) = source.record else {
        return Ok(());
    };
    if let Some(stored) = latest_record(to, incarnation).await?.record {
        // A rebuilt cluster has another ID and a higher timeline.
        if (stored.timeline, stored.sequence) >= (record.timeline, record.sequence) {
            return Ok(());
        }
    }
    if source.is_authenticated != to.has_key() {
        record.redact_to_server_configuration();
    }
    store_record(&to.with_wal_data_key(incarnation).await?, incarnation, &record)
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RepositoryConfig;

    fn record(cluster_id: &str, sequence: u64, secret: &str) -> ClusterRecord {
        ClusterRecord {
            cluster_id: cluster_id.to_owned(),
            sequence,
            secret: Some(secret.into()),
            ..ClusterRecord::default()
        }
    }

    #[tokio::test]
    async fn the_newest_intact_record_is_current_and_encrypted() {
        let (dir, key_file) = (
            tempfile::tempdir().unwrap(),
            tempfile::NamedTempFile::new().unwrap(),
        );
        std::fs::write(&key_file, "0f".repeat(32)).unwrap();
        let config = RepositoryConfig {
            key_file: Some(key_file.path().to_owned()),
            ..RepositoryConfig::directory("main", dir.path())
        };
        let incarnation = IncarnationKey::from_parts("main", "7");
        let reader = Repository::open_to_write(&config, None).await.unwrap();
        let writer = reader.with_wal_data_key(&incarnation).await.unwrap();
        let latest = async || latest_record(&reader, &incarnation).await.unwrap();
        for (case, written, count, current) in [
            ("first", record("a", 5, "first"), 1, "first"),
            ("unchanged", record("a", 6, "first"), 1, "first"),
            ("changed", record("a", 7, "second"), 2, "second"),
            ("from a former primary", record("a", 6, "stale"), 2, "second"),
            ("from a rebuilt cluster", record("b", 1, "rebuilt"), 3, "rebuilt"),
        ] {
            store_record(&writer, &incarnation, &written).await.unwrap();
            let found = latest().await;
            assert!(found.is_authenticated, "{case}");
            assert_eq!(found.highest_number, count, "{case}");
            assert_eq!(found.record.unwrap().secret, Some(current.into()), "{case}");
        }
        let newest = dir.path().join(incarnation.cluster_record(3));
        assert!(!String::from_utf8_lossy(&std::fs::read(&newest).unwrap()).contains("rebuilt"));

        std::fs::write(&newest, "damaged").unwrap();
        let found = latest().await;
        assert!(found.newer_is_damaged);
        assert_eq!(found.record.unwrap().secret, Some("second".into()));
    }
}

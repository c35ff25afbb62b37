//! Records WAL segments that a node discarded without archiving them, so that the resulting gaps can be explained.

use crate::error::Error;
use crate::format::envelope::{Kind, hash};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use serde::{Deserialize, Serialize};

/// A record of the segments that one node discarded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscardedWal {
    pub node: String,
    /// The segment file names.
    pub segments: Vec<String>,
    /// Unix time in milliseconds, from the node's wall clock.
    pub at_ms: i64,
    /// A human-readable reason.
    pub why: String,
}

/// Writes the record to a repository. Idempotent.
pub async fn record_discarded_wal(
    repository: &Repository,
    incarnation: &IncarnationKey,
    record: &DiscardedWal,
) -> Result<(), Error> {
    let name = format!(
        "{}-{}",
        record.node,
        &hash(record.segments.join(" ").as_bytes())[..16]
    );
    let key = incarnation.discarded_record(&name);
    repository.create_json(key, Kind::Mark, &name, record).await?;
    Ok(())
}

/// Returns an incarnation's records of discarded WAL, oldest first, and the keys of damaged records. A damaged record
/// is not an error, because gaps are detected without it.
///
/// # Errors
/// Fails if the store cannot list or read the records.
pub async fn discarded_wal_records(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<(Vec<DiscardedWal>, Vec<String>), Error> {
    let (mut found, mut damaged) = (Vec::<DiscardedWal>::new(), Vec::new());
    for listed in repository.list(&incarnation.discarded()).await? {
        match repository.read_json(&listed.key).await {
            Ok(record) => found.push(record),
            Err(Error::Damaged { key, .. }) => damaged.push(key),
            Err(error) if error.is_missing() => {}
            Err(error) => return Err(error),
        }
    }
    found.sort_by_key(|record| record.at_ms);
    Ok((found, damaged))
}

/// Returns those of `segments` that a repository lacks. Another node may have archived a segment that this node
/// discarded.
pub async fn still_missing(
    repository: &Repository,
    incarnation: &IncarnationKey,
    segments: &[String],
) -> Result<Vec<String>, Error> {
    let mut missing = Vec::new();
    for name in segments {
        match repository.header(&incarnation.segment_key(name)).await {
            Ok(_) => {}
            Err(error) if error.is_missing() => missing.push(name.clone()),
            // A damaged segment counts as missing, because no node that has it will repair it.
            Err(Error::Damaged { .. }) => missing.push(name.clone()),
            Err(error) => return Err(error),
        }
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::CreateOutcome;
    use crate::wal::inventory::inventory;
    use bytes::Bytes;
    use object_store::memory::InMemory;
    use pg_formats::SystemId;
    use std::sync::Arc;

    #[tokio::test]
    async fn damaged_record_neither_hides_gap_nor_fails_inventory() {
        let repository = Repository::from_store(Arc::new(InMemory::new()))
            .await
            .expect("open the repository");
        let incarnation = IncarnationKey::new("demo", SystemId(77));
        let name = |number: u32| format!("00000001000000000000000{number}");
        for number in [1, 2, 5] {
            let key = incarnation.segment_key(&name(number));
            let object = Bytes::from(vec![7; 100]);
            let created = repository
                .store
                .create(&key, object)
                .await
                .expect("create the segment");
            assert_eq!(created, CreateOutcome::New);
        }
        let record = DiscardedWal {
            node: "n1".to_owned(),
            segments: vec![name(3)],
            at_ms: 1,
            why: "too much waited".to_owned(),
        };
        record_discarded_wal(&repository, &incarnation, &record)
            .await
            .expect("record the discarded segment");
        // Returns the explanation of the only gap (`given_up`), and whether segment 3 is recorded as discarded.
        let why = async || {
            let archived = inventory(&repository, &incarnation)
                .await
                .expect("read the inventory");
            let gaps = archived.wal_gaps();
            assert_eq!(gaps.len(), 1, "{gaps:?}");
            let is_recorded = archived.was_discarded(pg_formats::TimelineId(1), 3);
            (gaps[0].given_up.clone().unwrap_or_default(), is_recorded)
        };
        assert_eq!(why().await, ("discarded by n1: too much waited".to_owned(), true));
        let listed = repository
            .list(&incarnation.discarded())
            .await
            .expect("list the records");
        repository
            .store
            .replace(&listed[0].key, Bytes::from_static(b"rot"))
            .await
            .expect("damage the record");
        let (explanation, is_recorded) = why().await;
        assert!(
            explanation.contains("possibly discarded") && explanation.contains(&listed[0].key),
            "{explanation}"
        );
        assert!(!is_recorded, "verification must still report the segment");
    }
}

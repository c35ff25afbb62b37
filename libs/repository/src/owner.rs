//! Records which pgctl cluster owns an incarnation (the backups and WAL of one cluster name and system identifier).
//!
//! A restored copy has the same system identifier as its source, and may be bootstrapped under the same cluster name.
//! It must not archive into the source's incarnation.
//!
//! Owner records are numbered from 1 and never overwritten. The highest number names the current owner.
//!
//! | Operation | Effect |
//! |---|---|
//! | `claim` | Creates record 1 if there is no record. Otherwise fails unless the claimant is the current owner. |
//! | `take_over` | Creates the next record, for a new owner. |
//! | `Repository::owned_by` | Claims, and returns a handle that stops writing once the next record exists. |

use crate::error::{Error, Refusal};
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::succession::successors;
use crate::store::CreateOutcome;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A pgctl cluster that archives into an incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The ID that the cluster received at bootstrap.
    pub cluster_id: String,
    /// When the ownership began, in Unix milliseconds.
    pub at_ms: i64,
}

const FIRST_RECORD: u64 = 1;

/// The ownership under which a repository handle writes.
#[derive(Debug, Clone)]
pub(crate) struct Claim {
    incarnation: IncarnationKey,
    /// The number of the owner record that names the writer's cluster.
    record_number: u64,
}

/// Returns the current owner of an incarnation, with the number of its record.
///
/// # Errors
/// Fails if the listing fails or a record is damaged.
pub async fn owner(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Option<(u64, Owner)>, Error> {
    Ok(owners(repository, incarnation).await?.pop_last())
}

/// Returns the current and all former owners, by the numbers of their records.
async fn owners(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<BTreeMap<u64, Owner>, Error> {
    let found = repository.read_all::<Owner>(&incarnation.owners()).await?;
    let numbered = found.into_iter().filter_map(|(key, owner)| {
        let number = key.rsplit('/').next()?.parse().ok()?;
        Some((number, owner))
    });
    Ok(numbered.collect())
}

/// Ensures that the cluster `claimant` owns the incarnation. The first cluster to claim it becomes the owner.
///
/// # Errors
/// Fails if another cluster owns it, or the store cannot be read or written.
pub async fn claim(
    repository: &Repository,
    incarnation: &IncarnationKey,
    claimant: &Owner,
) -> Result<(), Error> {
    let mut former = owners(repository, incarnation).await?;
    if let Some((_, found)) = former.pop_last() {
        // A cluster that was replaced must not be advised to take the archive back from its successor.
        let is_claimant = |owner: &Owner| owner.cluster_id == claimant.cluster_id;
        if !is_claimant(&found) && former.values().any(is_claimant) {
            return Err(Error::WrongRepository {
                repository: repository.name().to_owned(),
                why: format!(
                    "incarnation \"{incarnation}\" belongs to cluster {}, which has replaced this cluster. Stop \
                     this cluster's agents, because it may be a second primary",
                    found.cluster_id
                ),
            });
        }
        return require_same_cluster(repository, incarnation, claimant, &found);
    }
    // Records are created only if absent, so one of several concurrent claimants wins. The others read who did.
    if write_owner(repository, incarnation, FIRST_RECORD, claimant).await? == CreateOutcome::New {
        return Ok(());
    }
    match owner(repository, incarnation).await? {
        Some((_, found)) => require_same_cluster(repository, incarnation, claimant, &found),
        None => Err(repository.damaged(
            &incarnation.owner(FIRST_RECORD),
            "object is missing after a successful write",
        )),
    }
}

/// Returns the ID of the cluster that owns `incarnation`. Returns `None` if there is no owner, if the owner is in
/// `cluster_ids`, or if one of `cluster_ids` replaced the incarnation in a major upgrade.
///
/// # Errors
/// Fails if the store does not respond, or a record is damaged.
pub async fn foreign_owner(
    repository: &Repository,
    incarnation: &IncarnationKey,
    cluster_ids: &[String],
) -> Result<Option<String>, Error> {
    let found = owner(repository, incarnation).await?.map(|(_, it)| it.cluster_id);
    let Some(found) = found.filter(|id| !cluster_ids.contains(id)) else {
        return Ok(None);
    };
    for successor in successors(repository, incarnation).await? {
        let successor_owner = owner(repository, &successor).await?;
        if successor_owner.is_some_and(|(_, it)| cluster_ids.contains(&it.cluster_id)) {
            return Ok(None);
        }
    }
    Ok(Some(found))
}

impl Repository {
    /// Claims `incarnation`. The returned handle refuses to write and delete once another cluster takes the incarnation
    /// over.
    ///
    /// # Errors
    /// Fails like [`claim`].
    pub async fn owned_by(
        &self,
        incarnation: &IncarnationKey,
        claimant: &Owner,
    ) -> Result<Repository, Error> {
        claim(self, incarnation, claimant).await?;
        let found = owner(self, incarnation).await?;
        let (number, found) = found.ok_or_else(|| self.lost_write_error(&incarnation.owner(FIRST_RECORD)))?;
        require_same_cluster(self, incarnation, claimant, &found)?;
        let mut owned = self.clone();
        owned.claimed = Some(Claim {
            incarnation: incarnation.clone(),
            record_number: number,
        });
        Ok(owned)
    }

    /// Verifies that the store still holds this repository, and no newer owner record.
    ///
    /// # Errors
    /// Fails if the store is unavailable or was replaced, or another cluster has taken the incarnation over.
    pub async fn check_still_owned(&self) -> Result<(), Error> {
        // The absence of a newer record proves nothing on a wrong or unmounted store.
        self.check_same_repository().await?;
        self.check_not_taken_over().await
    }

    /// Fails if the claimed incarnation has a newer owner record.
    pub(crate) async fn check_not_taken_over(&self) -> Result<(), Error> {
        let Some(Claim {
            incarnation,
            record_number,
        }) = &self.claimed
        else {
            return Ok(());
        };
        let next_record = incarnation.owner(record_number + 1);
        if self.store.get(&next_record).await?.is_none() {
            return Ok(());
        }
        self.remember_write_rejection();
        Err(Error::WrongRepository {
            repository: self.name().to_owned(),
            why: format!(
                "another cluster has taken over incarnation \"{incarnation}\"; see \"pgctl repo inspect\""
            ),
        })
    }
}

/// Transfers the incarnation to another cluster, for use when its owner is permanently gone. Returns `false` if that
/// cluster already owns it.
///
/// # Errors
/// Fails on a concurrent takeover, or if the store cannot be read or written.
pub async fn take_over(
    repository: &Repository,
    incarnation: &IncarnationKey,
    new_owner: &Owner,
) -> Result<bool, Error> {
    let last = owner(repository, incarnation).await?;
    if last
        .as_ref()
        .is_some_and(|(_, last)| last.cluster_id == new_owner.cluster_id)
    {
        return Ok(false);
    }
    let number = last.map_or(FIRST_RECORD, |(number, _)| number + 1);
    match write_owner(repository, incarnation, number, new_owner).await? {
        CreateOutcome::New => Ok(true),
        CreateOutcome::Exists => Err(Error::refused(incarnation, Refusal::ConcurrentTakeover)),
    }
}

/// Fails unless `found`, the current owner, is the cluster `claimant`.
fn require_same_cluster(
    repository: &Repository,
    incarnation: &IncarnationKey,
    claimant: &Owner,
    found: &Owner,
) -> Result<(), Error> {
    if found.cluster_id == claimant.cluster_id {
        return Ok(());
    }
    Err(Error::WrongRepository {
        repository: repository.name().to_owned(),
        why: format!(
            "incarnation \"{incarnation}\" belongs to cluster {}, but this is cluster {}, which has a copy of its \
             data. Set a different cluster.name for this cluster. If the other cluster is permanently gone, \
             run: pgctl repo take-over --cluster {} --incarnation {} --by {}",
            found.cluster_id,
            claimant.cluster_id,
            incarnation.cluster(),
            incarnation.incarnation(),
            claimant.cluster_id
        ),
    })
}

async fn write_owner(
    repository: &Repository,
    incarnation: &IncarnationKey,
    number: u64,
    owner: &Owner,
) -> Result<CreateOutcome, Error> {
    let name = format!("owner {number}");
    repository
        .create_json(incarnation.owner(number), Kind::Mark, &name, owner)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use object_store::memory::InMemory;
    use pg_formats::SystemId;
    use std::sync::Arc;

    fn owner_with_id(cluster_id: &str) -> Owner {
        Owner {
            cluster_id: cluster_id.to_owned(),
            at_ms: 1,
        }
    }

    #[tokio::test]
    async fn incarnation_has_one_owner_until_takeover() {
        let repository = Repository::from_store(Arc::new(InMemory::new()))
            .await
            .expect("open the repository");
        let incarnation = IncarnationKey::new("prod", SystemId(7));
        let other_incarnation = IncarnationKey::new("copy", SystemId(7));
        claim(&repository, &incarnation, &owner_with_id("a"))
            .await
            .expect("claiming an unowned incarnation should succeed");
        claim(&repository, &incarnation, &owner_with_id("a"))
            .await
            .expect("the owner can claim again");
        let refused = claim(&repository, &incarnation, &owner_with_id("b"))
            .await
            .expect_err("a second cluster's claim must be rejected");
        let message = refused.to_string();
        assert!(
            message.contains("cluster.name") && message.contains("take-over"),
            "{message}"
        );
        claim(&repository, &other_incarnation, &owner_with_id("b"))
            .await
            .expect("another cluster name is a separate incarnation");
        assert!(
            take_over(&repository, &incarnation, &owner_with_id("b"))
                .await
                .expect("take over the incarnation")
        );
        assert!(
            !take_over(&repository, &incarnation, &owner_with_id("b"))
                .await
                .expect("repeating the takeover should succeed")
        );
        claim(&repository, &incarnation, &owner_with_id("b"))
            .await
            .expect("the new owner can claim");
        let replaced = claim(&repository, &incarnation, &owner_with_id("a"))
            .await
            .expect_err("the old owner's claim must be rejected");
        assert!(!replaced.to_string().contains("take-over"), "{replaced}");
        assert_eq!(
            owner(&repository, &incarnation)
                .await
                .expect("read the owner")
                .map(|(number, _)| number),
            Some(2)
        );
    }
}

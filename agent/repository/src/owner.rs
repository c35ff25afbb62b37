//! Records which cluster owns an incarnation. A restored copy has the same system identifier as its source, and may be
//! bootstrapped under the same cluster name. It must not archive into the source's incarnation.

use crate::envelope::Kind;
use crate::error::Error;
use crate::layout::Line;
use crate::repository::Repository;
use crate::store::Created;
use crate::succession::successors;
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;

/// A pgctl cluster that archives into an incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The ID that the cluster received at bootstrap.
    pub cluster_id: String,
    /// When the ownership began, in Unix milliseconds.
    pub at_ms: i64,
}

/// Returns the current owner of an incarnation, with the number of its record.
///
/// # Errors
/// Fails if the listing fails or a record is damaged.
pub async fn owner(repository: &Repository, line: &Line) -> Result<Option<(u64, Owner)>, Error> {
    let found = repository.read_all::<Owner>(&line.owners()).await?;
    let numbered = found.into_iter().filter_map(|(key, owner)| {
        let number = key.rsplit('/').next()?.parse().ok()?;
        Some((number, owner))
    });
    Ok(numbered.max_by_key(|(number, _)| *number))
}

/// Ensures that the cluster `claims` owns the incarnation. The first cluster to claim it becomes the owner.
///
/// # Errors
/// Fails if another cluster owns it, or the store cannot be read or written.
pub async fn claim(repository: &Repository, line: &Line, claims: &Owner) -> Result<(), Error> {
    if let Some((_, found)) = owner(repository, line).await? {
        return judge(repository, line, claims, &found);
    }
    if write(repository, line, 1, claims).await? == Created::Made {
        return Ok(());
    }
    match owner(repository, line).await? {
        Some((_, found)) => judge(repository, line, claims, &found),
        None => Err(repository.damaged(&line.owner(1), "object is missing after a successful write")),
    }
}

/// The cluster that owns `line`, unless it is one of `cluster_ids` or one of them replaced it in a major upgrade.
///
/// # Errors
/// The store does not answer, or a record is damaged.
pub async fn foreign_owner(
    repository: &Repository,
    line: &Line,
    cluster_ids: &[String],
) -> Result<Option<String>, Error> {
    let found = owner(repository, line).await?.map(|(_, it)| it.cluster_id);
    let Some(found) = found.filter(|id| !cluster_ids.contains(id)) else {
        return Ok(None);
    };
    for successor in successors(repository, line).await? {
        let later = owner(repository, &successor).await?;
        if later.is_some_and(|(_, it)| cluster_ids.contains(&it.cluster_id)) {
            return Ok(None);
        }
    }
    Ok(Some(found))
}

impl Repository {
    /// Claims `line`. The returned repository stops writing and deleting when another cluster takes it over.
    ///
    /// # Errors
    /// As [`claim`].
    pub async fn owned_by(&self, line: &Line, claims: &Owner) -> Result<Repository, Error> {
        claim(self, line, claims).await?;
        let found = owner(self, line).await?;
        let (number, found) = found.ok_or_else(|| self.forgetful(&line.owner(1)))?;
        judge(self, line, claims, &found)?;
        let mut owned = self.clone();
        owned.claimed = Some((line.clone(), number));
        Ok(owned)
    }

    /// Fails if the claimed incarnation has a newer owner record.
    pub(crate) async fn check_owner(&self) -> Result<(), Error> {
        let Some((line, number)) = &self.claimed else {
            return Ok(());
        };
        if self.store.get(&line.owner(number + 1)).await?.is_none() {
            return Ok(());
        }
        self.rejected.store(true, Ordering::Relaxed);
        Err(Error::NotThisOne {
            repository: self.name().to_owned(),
            why: format!("another cluster has taken over incarnation \"{line}\"; see \"pgctl repo inspect\""),
        })
    }
}

/// Transfers the incarnation to another cluster, for use when its owner is permanently gone. Returns `false` if that
/// cluster already owns it.
///
/// # Errors
/// Fails on a concurrent takeover, or if the store cannot be read or written.
pub async fn take_over(repository: &Repository, line: &Line, by: &Owner) -> Result<bool, Error> {
    let last = owner(repository, line).await?;
    if last
        .as_ref()
        .is_some_and(|(_, last)| last.cluster_id == by.cluster_id)
    {
        return Ok(false);
    }
    let number = last.map_or(0, |(number, _)| number) + 1;
    match write(repository, line, number, by).await? {
        Created::Made => Ok(true),
        Created::Exists => Err(Error::Refused {
            name: line.to_string(),
            why: "a concurrent takeover changed the owner; check the current owner, then try again"
                .to_owned(),
        }),
    }
}

fn judge(repository: &Repository, line: &Line, claims: &Owner, found: &Owner) -> Result<(), Error> {
    if found.cluster_id == claims.cluster_id {
        return Ok(());
    }
    Err(Error::NotThisOne {
        repository: repository.name().to_owned(),
        why: format!(
            "incarnation \"{line}\" belongs to cluster {}, but this is cluster {}, which has a copy of its \
             data. Set a different cluster.name for this cluster. If the other cluster is permanently gone, \
             run: pgctl repo take-over --cluster {} --incarnation {} --by {}",
            found.cluster_id,
            claims.cluster_id,
            line.cluster(),
            line.incarnation(),
            claims.cluster_id
        ),
    })
}

async fn write(repository: &Repository, line: &Line, number: u64, owner: &Owner) -> Result<Created, Error> {
    let name = format!("owner {number}");
    repository
        .create_json(line.owner(number), Kind::Mark, &name, owner)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::pg::SystemId;
    use object_store::memory::InMemory;
    use std::sync::Arc;

    fn of(cluster_id: &str) -> Owner {
        Owner {
            cluster_id: cluster_id.to_owned(),
            at_ms: 1,
        }
    }

    #[tokio::test]
    async fn a_line_has_one_owner_until_another_takes_it_over() {
        let repository = Repository::over(Arc::new(InMemory::new()))
            .await
            .expect("a repository");
        let line = Line::new("prod", SystemId(7));
        let other_line = Line::new("copy", SystemId(7));
        claim(&repository, &line, &of("a")).await.expect("the incarnation is unowned");
        claim(&repository, &line, &of("a")).await.expect("the owner can claim again");
        let refused = claim(&repository, &line, &of("b"))
            .await
            .expect_err("another cluster owns it");
        let said = refused.to_string();
        assert!(
            said.contains("cluster.name") && said.contains("take-over"),
            "{said}"
        );
        claim(&repository, &other_line, &of("b"))
            .await
            .expect("another cluster name is a separate incarnation");
        assert!(take_over(&repository, &line, &of("b")).await.expect("taken"));
        assert!(
            !take_over(&repository, &line, &of("b"))
                .await
                .expect("already the owner")
        );
        claim(&repository, &line, &of("b"))
            .await
            .expect("the new owner can claim");
        claim(&repository, &line, &of("a"))
            .await
            .expect_err("the old owner is rejected");
        assert_eq!(
            owner(&repository, &line)
                .await
                .expect("read")
                .map(|(number, _)| number),
            Some(2)
        );
    }
}

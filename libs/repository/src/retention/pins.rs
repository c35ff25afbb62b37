//! Pins (an operator's exemptions from retention) and successful restore drills (test restores), both of which make
//! retention keep a backup.
//!
//! Both are stored per incarnation (the backups and WAL of one cluster name and system identifier).

use crate::error::{EncodeError, Error, Refusal};
use crate::format::cipher::random_name;
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Exempts a backup from the retention policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    pub backup: String,
    /// When the pin expires, in Unix milliseconds. `None` keeps it until it is removed.
    pub until_ms: Option<i64>,
    /// Whether this is a legal hold, which never expires and must be removed explicitly.
    pub hold: bool,
    /// A human-readable reason.
    #[serde(default)]
    pub reason: String,
    /// When the pin was created, in Unix milliseconds by its creator's wall clock.
    pub at_ms: i64,
}

/// The expiration time of a pin that was canceled in place. Earlier releases read it as an expired pin.
const CANCELED: Option<i64> = Some(0);

/// States that a drill restored a backup successfully.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DrillProof {
    pub backup: String,
    /// When the drill began, in Unix milliseconds.
    pub at_ms: i64,
    /// The node that ran the drill.
    pub node: String,
}

/// The fields of a drill result that retention uses.
#[derive(Deserialize)]
pub(crate) struct DrillSummary {
    succeeded: bool,
    #[serde(default)]
    pub(crate) backup: String,
    #[serde(default)]
    node: String,
    #[serde(default)]
    began_unix_ms: i64,
}

/// Lists the pins of an incarnation, including expired ones.
///
/// # Errors
/// Fails if the listing fails or a pin is damaged.
pub async fn pins(repository: &Repository, incarnation: &IncarnationKey) -> Result<Vec<Pin>, Error> {
    let found = repository.read_all(&incarnation.pins()).await?;
    Ok(found
        .into_iter()
        .map(|(_, pin)| pin)
        .filter(|pin: &Pin| pin.until_ms != CANCELED)
        .collect())
}

/// Lists the successful drills of an incarnation.
///
/// # Errors
/// Fails if the listing fails or a drill result is damaged.
pub async fn drill_proofs(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<DrillProof>, Error> {
    let succeeded = drills(repository, incarnation)
        .await?
        .into_iter()
        .filter(|(_, drill)| drill.succeeded);
    Ok(succeeded
        .map(|(_, drill)| DrillProof {
            backup: drill.backup,
            at_ms: drill.began_unix_ms,
            node: drill.node,
        })
        .collect())
}

/// Returns each drill result with its object key.
pub(crate) async fn drills(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<(String, DrillSummary)>, Error> {
    repository.read_all(&incarnation.drills()).await
}

/// Pins a backup.
///
/// # Errors
/// Fails if no such finished backup exists, its deletion has begun, or the pin cannot be written.
pub async fn pin(repository: &Repository, incarnation: &IncarnationKey, pin: &Pin) -> Result<(), Error> {
    let missing_backup = || {
        Error::refused(
            format!("could not pin backup \"{}\"", pin.backup),
            Refusal::NoSuchBackup,
        )
    };
    let backup_exists = async || repository.exists(&incarnation.backup(&pin.backup)).await;
    if !backup_exists().await? {
        return Err(missing_backup());
    }
    let key = incarnation.pin(&pin.backup, &random_marker_name(repository)?);
    repository
        .create_json(key.clone(), Kind::Pin, &pin.backup, pin)
        .await?;
    // Retention creates a deletion marker before it checks for pins. So either retention sees this pin, or this check
    // sees the deletion.
    let is_being_deleted = repository
        .exists(&incarnation.deletion_marker(&pin.backup))
        .await?;
    if is_being_deleted || !backup_exists().await? {
        remove(repository, &key, pin).await?;
        return Err(missing_backup());
    }
    Ok(())
}

/// Removes the ordinary pins of a backup, or its legal holds if `hold` is set. Returns the number removed.
pub async fn unpin(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backup: &str,
    hold: bool,
) -> Result<usize, Error> {
    let mut removed = 0;
    let all: Vec<(String, Pin)> = repository.read_all(&incarnation.pin(backup, "")).await?;
    for (key, pin) in all {
        if pin.hold == hold && pin.until_ms != CANCELED {
            remove(repository, &key, &pin).await?;
            removed += 1;
        }
    }
    Ok(removed)
}

/// Deletes a pin. With credentials that cannot delete, replaces it with a canceled one.
async fn remove(repository: &Repository, key: &str, pin: &Pin) -> Result<(), Error> {
    match repository.delete(key).await {
        Err(Error::DeleteDenied { .. }) => {}
        deleted => return deleted,
    }
    let canceled = Pin {
        until_ms: CANCELED,
        hold: false,
        ..pin.clone()
    };
    let json =
        serde_json::to_vec(&canceled).map_err(|error| Error::refused(key, EncodeError::Json(error)))?;
    repository
        .replace_object(key, Kind::Pin, &pin.backup, BTreeMap::new(), json)
        .await
        .map(drop)
}

pub(crate) fn random_marker_name(repository: &Repository) -> Result<String, Error> {
    random_name().ok_or_else(|| {
        Error::refused(
            format!("repository \"{}\"", repository.name()),
            EncodeError::Random,
        )
    })
}

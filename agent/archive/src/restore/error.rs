//! The errors of planning and performing a restore.

use crate::error::FileError;
use agent_core::cluster::ErrorClass;
use agent_ports::PortError;
use std::path::PathBuf;
use units::Size;

/// Why a restore could not be planned or performed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    /// Names the last repository with which planning failed.
    #[error("{repository}: {source}")]
    InRepository {
        repository: String,
        source: Box<RestoreError>,
    },
    #[error("no repository is available")]
    NoRepository,
    #[error(transparent)]
    Repository(#[from] repository::Error),
    #[error(transparent)]
    Plan(#[from] repository::PlanError),
    #[error("backup not found in any repository")]
    BackupNotFound,
    #[error("backup \"{backup}\" no longer exists")]
    BackupDeleted { backup: String },
    #[error("restore plan contains no backup")]
    EmptyPlan,
    #[error("backup \"{backup}\" is from PostgreSQL {found}, but the cluster runs PostgreSQL {expected}")]
    WrongVersion {
        backup: String,
        found: u32,
        expected: u32,
    },
    #[error(transparent)]
    EncodePlan(serde_json::Error),
    #[error("could not parse the recovery plan: {0}")]
    DecodePlan(#[source] serde_json::Error),
    /// The directory for a tablespace could not be created.
    #[error(transparent)]
    TablespaceDir(PortError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("the repository did not list its WAL in time")]
    ListingTimeout,
    #[error("not enough free disk space in \"pg_wal\": {needed} required, {free} available")]
    NoSpaceForWal { needed: Size, free: Size },
    #[error(transparent)]
    DamagedWal(#[from] repository::WalDamage),
}

impl RestoreError {
    /// Returns what an operator can try if there is no plan.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            RestoreError::InRepository { source, .. } => source.hint(),
            RestoreError::Plan(error) => error.hint(),
            _ => "Check \"pgctl backup list\" and \"pgctl wal holes\".",
        }
    }
}

impl From<RestoreError> for PortError {
    fn from(error: RestoreError) -> PortError {
        let class = match &error {
            RestoreError::TablespaceDir(error) => error.class(),
            RestoreError::NoSpaceForWal { .. } | RestoreError::DamagedWal(_) => ErrorClass::NeedsOperator,
            RestoreError::EncodePlan(_) | RestoreError::DecodePlan(_) => ErrorClass::NeedsOperator,
            // Only the last repository's error is kept, and another repository may merely be unavailable. New backups
            // and WAL can also make a target reachable.
            RestoreError::InRepository { .. }
            | RestoreError::NoRepository
            | RestoreError::Repository(_)
            | RestoreError::Plan(_)
            | RestoreError::BackupNotFound
            | RestoreError::BackupDeleted { .. }
            | RestoreError::EmptyPlan
            | RestoreError::ListingTimeout
            | RestoreError::WrongVersion { .. }
            | RestoreError::File(_) => ErrorClass::Retry,
        };
        PortError::new(class, error)
    }
}

/// Why the check for free disk space before an in-place restore failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SpaceError {
    #[error(transparent)]
    Volume(#[from] mounts::MountError),
    #[error(transparent)]
    Measure(#[from] repository::TablespaceError),
    #[error(
        "not enough free disk space to restore next to the existing data: {needed} required on the volume of \
         {}, {free} available",
        list(.dirs)
    )]
    Insufficient {
        dirs: Vec<PathBuf>,
        needed: Size,
        free: Size,
    },
}

fn list(dirs: &[PathBuf]) -> String {
    let dirs: Vec<String> = dirs.iter().map(|dir| dir.display().to_string()).collect();
    dirs.join(", ")
}

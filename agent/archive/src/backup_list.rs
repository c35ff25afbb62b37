//! Lists the backups in one of this node's repositories, for a client that cannot read the repository itself.
//!
//! An *incarnation* is the part of a repository that belongs to one cluster name and system identifier. A request can
//! name another one than the current, such as that from before a major upgrade.

use crate::Archive;
use crate::error::OpenError;
use agent_ports::grpc_error::refuse;
use proto::archive as wire;
use repository::{BackupList, BackupSummary, Error, IncarnationKey, Repository, list_backups};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{Mutex, oneshot};
use tonic::{Code, Status};

/// Allows one listing at a time, so that clients cannot occupy the threads that archive WAL.
static LISTING: Mutex<()> = Mutex::const_new(());

/// Why the backups could not be listed.
#[derive(Debug, thiserror::Error)]
enum ListError {
    #[error("repository \"{name}\" is not configured; available: {available}")]
    NoSuchRepository { name: String, available: String },
    #[error(
        "repository \"{repository}\" has no incarnation \"{id}\" of this cluster; available: {available}"
    )]
    NoSuchIncarnation {
        repository: String,
        id: String,
        available: String,
    },
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Repository(#[from] Error),
}

impl ListError {
    fn into_status(self) -> Status {
        let (code, id, hint) = match self {
            ListError::NoSuchRepository { .. } => (Code::NotFound, "no-such-repository", ""),
            ListError::NoSuchIncarnation { .. } => (Code::NotFound, "nothing-archived", ""),
            ListError::Open(_) | ListError::Repository(_) => {
                (Code::Unavailable, "repository", "Check \"pgctl wal status\".")
            }
        };
        refuse(code, id, self.to_string(), hint)
    }
}

/// Lists the backups on the archive's runtime. The listing is canceled if the client leaves.
pub(crate) async fn handle_request(
    archive: &Arc<Archive>,
    request: wire::ListBackupsRequest,
) -> Result<wire::BackupList, Status> {
    let shutting_down = || Status::unavailable("the agent is shutting down");
    let (mut sender, receiver) = oneshot::channel();
    let runtime = archive.jobs.handle().ok_or_else(shutting_down)?;
    let archive = Arc::clone(archive);
    runtime.spawn(async move {
        let listed = tokio::select! {
            listed = Box::pin(list(&archive, &request)) => listed,
            () = sender.closed() => return,
        };
        // The client may have left meanwhile.
        let _ = sender.send(listed);
    });
    let listed = receiver.await.map_err(|_| shutting_down())?;
    let listed = listed.map_err(ListError::into_status)?;
    Ok(wire::BackupList {
        backups: listed.backups.into_iter().map(to_wire).collect(),
        unreadable: listed.unreadable,
    })
}

async fn list(archive: &Archive, request: &wire::ListBackupsRequest) -> Result<BackupList, ListError> {
    let _one_at_a_time = LISTING.lock().await;
    let own = archive.incarnation_key()?;
    let repository = open_repository(archive, &own, request.repository.as_deref()).await?;
    // A repository that only this node uses does not show the cluster's backups.
    archive.repository_set.check_shared()?;
    let incarnation = match &request.incarnation {
        None => own,
        Some(id) => find_incarnation(archive, &repository, id).await?,
    };
    Ok(list_backups(&repository, &incarnation).await?)
}

/// Opens the `requested` repository, or by default the first one. Excludes the others, so that they cause no delay.
async fn open_repository(
    archive: &Archive,
    incarnation: &IncarnationKey,
    requested: Option<&str>,
) -> Result<Repository, ListError> {
    let names: Vec<&str> = archive.config.repositories.iter().map(|it| &*it.name).collect();
    let name = requested.or(names.first().copied());
    let others = names.iter().filter(|other| Some(**other) != name);
    let others: BTreeSet<String> = others.map(|other| (*other).to_owned()).collect();
    let (mut usable, error) = archive.repository_set.usable_without(incarnation, &others).await;
    match (usable.pop(), error) {
        (Some(opened), _) => Ok(opened.plain),
        (None, Some(error)) => Err(error.into()),
        (None, None) => Err(ListError::NoSuchRepository {
            name: name.unwrap_or_default().to_owned(),
            available: names.join(", "),
        }),
    }
}

async fn find_incarnation(
    archive: &Archive,
    repository: &Repository,
    id: &str,
) -> Result<IncarnationKey, ListError> {
    let all = repository.incarnations(&archive.config.cluster).await?;
    let ids: Vec<&str> = all.iter().map(|key| key.incarnation()).collect();
    let found = all.iter().find(|key| key.incarnation() == id).cloned();
    found.ok_or_else(|| ListError::NoSuchIncarnation {
        repository: repository.name().to_owned(),
        id: id.to_owned(),
        available: ids.join(", "),
    })
}

fn to_wire(backup: BackupSummary) -> wire::BackupSummary {
    let missing_wal = backup.missing_wal.into_iter().map(|gap| wire::WalGap {
        timeline: gap.timeline.0,
        first: gap.first,
        last: gap.last,
        segments: gap.segments,
        after_ms: gap.after_ms,
        before_ms: gap.before_ms,
        given_up: gap.given_up,
    });
    let tablespaces = backup.tablespaces.into_iter().map(|it| wire::BackupTablespace {
        oid: it.oid,
        location: it.location.display().to_string(),
        bytes: it.bytes,
    });
    let pins = backup.pins.into_iter().map(|pin| wire::BackupPin {
        until_ms: pin.until_ms,
        hold: pin.hold,
        reason: pin.reason,
        at_ms: pin.at_ms,
    });
    wire::BackupSummary {
        id: backup.id,
        state: backup.state,
        node: backup.node,
        from_standby: backup.from_standby,
        timeline: backup.timeline,
        start_lsn: backup.start_lsn,
        stop_lsn: backup.stop_lsn,
        begun_unix_ms: backup.begun_unix_ms,
        ended_unix_ms: backup.ended_unix_ms,
        bytes: backup.bytes,
        stored_bytes: backup.stored_bytes,
        parts: backup.parts,
        server_version: backup.server_version,
        missing_wal: missing_wal.collect(),
        tablespaces: tablespaces.collect(),
        parent: backup.parent,
        expires_unix_ms: backup.expires_unix_ms,
        proven_unix_ms: backup.proven_unix_ms,
        pins: pins.collect(),
        damaged_pages: backup.damaged_pages,
        behind_bytes: backup.behind_bytes,
        warning: backup.warning,
        hash: backup.hash,
    }
}

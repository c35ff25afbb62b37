//! Runs base backups, one at a time, and reports their progress.

use super::Archive;
use super::awaited_wal::{self, Awaited};
use super::backup_start::Started;
use super::damaged_pages;
use super::increments::{self, Extent};
use agent_core::cluster::{DutyKind, ProcedureKind, WorkUnit};
use agent_core::units::Size;
use agent_ports::SourceFacts;
use agent_ports::wall_time::stamp;
use futures::future::BoxFuture;
use proto::archive::archive_client::ArchiveClient;
use proto::archive::{BackupOutcome, BackupProgress, SwitchWalRequest};
use repository::{Catalogue, ControlCheck, Line, Repository, take_up};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tonic::transport::Endpoint;

/// How often progress is reported.
const TELL: Duration = Duration::from_millis(250);
/// A finished backup is reported as incomplete if archiving gets no closer to its end for this long.
const WAL_STALL: Duration = Duration::from_secs(300);
/// After this long, a WAL switch is requested to close the segment that contains the backup's end.
const SWITCH_AFTER: Duration = Duration::from_secs(1);
const LOOK_SOONEST: Duration = Duration::from_millis(200);
/// Each poll lists the repository, so the interval grows by this step, up to the maximum.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
const LOOK_LONGEST: Duration = Duration::from_secs(10);

/// How long a backup waits for an unavailable object store.
const OUTAGE: Duration = Duration::from_secs(900);

/// How often the server is copied before an invalid control file fails the backup.
const CONTROL_FILE_ATTEMPTS: u32 = 3;

/// Tracks the running or most recent backup of this node.
#[derive(Default)]
pub(super) struct Desk {
    current: Mutex<Option<(String, watch::Receiver<BackupProgress>)>>,
    /// The ID that the running backup has taken over from an interrupted one.
    pub resumed: Mutex<Option<String>>,
}

/// The error for starting a backup while the backup `id` is running.
pub(super) struct Busy {
    pub id: String,
}

impl Desk {
    /// Returns the ID under which this node is writing a backup.
    pub(super) fn running(&self) -> Option<String> {
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let (id, progress) = current.as_ref()?;
        let is_running = progress.borrow().outcome.is_none() && progress.has_changed().is_ok();
        let resumed = self
            .resumed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        is_running.then(|| resumed.unwrap_or_else(|| id.clone()))
    }

    /// Returns the progress of backup `id`. Calls `begin` to start it, unless it is the current backup.
    pub(super) fn join_or_begin(
        &self,
        id: &str,
        begin: impl FnOnce() -> watch::Receiver<BackupProgress>,
    ) -> Result<watch::Receiver<BackupProgress>, Busy> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((known, progress)) = current.as_ref() {
            if known == id {
                return Ok(progress.clone());
            }
            if progress.borrow().outcome.is_none() && progress.has_changed().is_ok() {
                return Err(Busy { id: known.clone() });
            }
        }
        *self.resumed.lock().unwrap_or_else(PoisonError::into_inner) = None;
        let progress = begin();
        *current = Some((id.to_owned(), progress.clone()));
        Ok(progress)
    }
}

/// Checks with the cluster that this node's claim on the job is still valid.
pub(super) type Seal = Box<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The parameters of a backup that runs as a scheduled job.
pub(super) struct Claimed {
    /// The IDs of earlier attempts for the same due time. If one of them did finish, it is used instead.
    pub earlier: Vec<String>,
    pub extent: Extent,
    pub seal: Seal,
    pub meters: agent_runner::Meters,
}

/// Takes a scheduled backup, and returns its ID and a description. Dropping the future cancels it.
pub(super) async fn claimed(
    archive: Arc<Archive>,
    id: String,
    max_rate_kb: Option<u32>,
    claimed: Claimed,
) -> Result<(String, String), String> {
    let (tell, told) = watch::channel(BackupProgress {
        phase: "copying".to_owned(),
        ..BackupProgress::default()
    });
    archive
        .backups
        .join_or_begin(&id, || told)
        .map_err(|Busy { id }| format!("backup \"{id}\" is already running on this node"))?;
    let job = Job {
        archive,
        id,
        tell,
        begun: Instant::now(),
        extent: claimed.extent.clone(),
        full_because: OnceLock::new(),
        warnings: OnceLock::new(),
        claimed: Some(claimed),
        resume: true,
    };
    let outcome = job.run(max_rate_kb).await;
    let said = match &outcome {
        Ok(entry) => Ok((
            entry.id.clone(),
            format!(
                "{}{} ({} stored), {} to {} on timeline {}",
                job.sort(entry),
                Size(entry.bytes),
                Size(entry.stored_bytes),
                entry.start,
                entry.stop,
                entry.timeline
            ),
        )),
        Err(error) => Err(error.clone()),
    };
    job.end(outcome);
    said
}

/// Starts a manual backup in the background, and returns its progress channel.
pub(super) fn begin(
    archive: &Arc<Archive>,
    id: &str,
    max_rate_kb: Option<u32>,
    incremental: bool,
    resume: bool,
) -> watch::Receiver<BackupProgress> {
    let (tell, told) = watch::channel(BackupProgress {
        phase: "copying".to_owned(),
        ..BackupProgress::default()
    });
    let (archive, id) = (Arc::clone(archive), id.to_owned());
    let Some(runtime) = archive.runtime.handle().cloned() else {
        return told;
    };
    runtime.spawn(async move {
        let job = Job {
            archive,
            id,
            tell,
            begun: Instant::now(),
            extent: match incremental {
                true => Extent::Changes {
                    chain_max: usize::MAX,
                },
                false => Extent::Full(None),
            },
            full_because: OnceLock::new(),
            warnings: OnceLock::new(),
            claimed: None,
            resume,
        };
        let outcome = job.run(max_rate_kb).await;
        job.end(outcome);
    });
    told
}

pub(super) struct Job {
    pub archive: Arc<Archive>,
    pub id: String,
    tell: watch::Sender<BackupProgress>,
    begun: Instant,
    pub extent: Extent,
    /// The reason for taking a full backup when an incremental one was expected.
    full_because: OnceLock<String>,
    warnings: OnceLock<Vec<String>>,
    /// `None` for a manual backup.
    claimed: Option<Claimed>,
    /// Whether an interrupted backup may be resumed.
    pub resume: bool,
}

impl Job {
    fn tell(&self, change: impl FnOnce(&mut BackupProgress)) {
        self.tell.send_modify(|progress| {
            progress.elapsed_ms = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            change(progress);
        });
    }

    async fn run(&self, max_rate_kb: Option<u32>) -> Result<Catalogue, String> {
        let facts = self.archive.source.facts().await?;
        let line = Line::new(&self.archive.config.cluster, facts.system_id);
        let repositories = self
            .archive
            .doors
            .plain(&line)
            .await
            .map_err(|error| error.to_string())?;
        let entry = match self.finished_before(&repositories, &line).await? {
            Some(entry) => entry,
            None => {
                tracing::info!(backup = self.id, standby = facts.standby, "starting base backup");
                self.copy(&repositories, &line, facts, max_rate_kb).await?
            }
        };
        self.tell(|progress| "waiting-for-wal".clone_into(&mut progress.phase));
        self.wait_for_wal(&repositories, &line, &entry).await?;
        Ok(entry)
    }

    /// Returns the backup of an earlier attempt whose node failed after finishing it in at least one repository.
    async fn finished_before(
        &self,
        repositories: &[Repository],
        line: &Line,
    ) -> Result<Option<Catalogue>, String> {
        let earlier = self.claimed.as_ref().map(|claimed| claimed.earlier.clone());
        let mut earlier = earlier.unwrap_or_default();
        while !earlier.is_empty() {
            let found = take_up(repositories, line, &earlier)
                .await
                .map_err(|error| error.to_string())?;
            let Some(entry) = found else { break };
            match self.look(repositories, line, &entry).await? {
                Awaited::Never(why) => {
                    tracing::info!(
                        backup = entry.id,
                        why,
                        "cannot resume the previous backup attempt"
                    );
                    earlier.retain(|id| *id != entry.id);
                }
                Awaited::There | Awaited::Missing { .. } => return Ok(Some(entry)),
            }
        }
        Ok(None)
    }

    async fn look(
        &self,
        repositories: &[Repository],
        line: &Line,
        entry: &Catalogue,
    ) -> Result<Awaited, String> {
        let begun = Instant::now();
        loop {
            let sight = (self.archive.sight)();
            match awaited_wal::look(repositories, line, entry, &sight, stamp()).await {
                Err(error) if error.is_outage() && begun.elapsed() < OUTAGE => {
                    tokio::time::sleep(LOOK_LONGEST).await
                }
                looked => return looked.map_err(|error| error.to_string()),
            }
        }
    }

    async fn copy(
        &self,
        repositories: &[Repository],
        line: &Line,
        facts: SourceFacts,
        max_rate_kb: Option<u32>,
    ) -> Result<Catalogue, String> {
        let (mut previous, mut attempt) = (None, 1);
        let (mut writer, mut stream) = loop {
            let Started {
                mut writer,
                mut stream,
            } = self
                .start(repositories, line, facts, max_rate_kb, previous)
                .await?;
            writer.tolerate_outages(OUTAGE);
            let (mut told, mut received) = (Instant::now(), 0);
            while let Some(piece) = stream.next().await? {
                received += piece.len() as u64;
                if let Err(error) = writer.write(&piece).await {
                    return Err(error.to_string());
                }
                if told.elapsed() >= TELL {
                    told = Instant::now();
                    let done = writer.progress();
                    if let Some(claimed) = &self.claimed {
                        let kind = ProcedureKind::Job(DutyKind::Backup);
                        claimed.meters.update(kind, WorkUnit::Bytes, received, None);
                    }
                    self.tell(|progress| {
                        progress.bytes = done.bytes;
                        progress.stored_bytes = done.stored_bytes;
                    });
                }
            }
            let can_repeat = attempt < CONTROL_FILE_ATTEMPTS && (self.archive.sight)().packs_backups;
            match writer.check_control_file() {
                ControlCheck::Valid => break (writer, stream),
                ControlCheck::Torn if can_repeat => tracing::warn!(
                    backup = self.id,
                    "file \"global/pg_control\" has an incorrect checksum; repeating the base backup"
                ),
                ControlCheck::Torn | ControlCheck::Unrecognized => {
                    return Err(
                        "the server sent an invalid \"global/pg_control\"; check that node's disk, and \
                         repeat the backup"
                            .to_owned(),
                    );
                }
            }
            drop(stream);
            previous = Some(writer.interrupt().await.map_err(|error| error.to_string())?);
            attempt += 1;
        };
        let warnings =
            damaged_pages::describe(self.archive.source.as_ref(), stream.checksum_failures()).await;
        if let Some(first) = warnings.first() {
            let text = format!(
                "{}: backup \"{}\" contains damaged pages: {first}",
                self.archive.config.node, self.id
            );
            self.archive.pusher.report_damage("data-damaged", text);
            writer.mark_damaged();
        }
        self.warnings.get_or_init(|| warnings);
        if let Some(claimed) = &self.claimed {
            (claimed.seal)().await?;
        }
        let entry = writer.finish(now_ms()).await.map_err(|error| error.to_string())?;
        self.tell(|progress| {
            progress.bytes = entry.bytes;
            progress.stored_bytes = entry.stored_bytes;
        });
        Ok(entry)
    }

    pub(super) fn is_full_because(&self, why: String) {
        tracing::info!(backup = self.id, why, "taking a full backup");
        self.tell(|progress| progress.message = format!("full backup: {why}"));
        // Keep the first reason.
        let _ = self.full_because.set(why);
    }

    /// Describes the kind of backup for the event text. Empty for a regular full backup.
    fn sort(&self, entry: &Catalogue) -> String {
        match (&entry.parent, self.full_because.get()) {
            (Some(parent), _) => format!("incremental backup based on {parent}, "),
            (None, Some(why)) => format!("full backup ({why}), "),
            (None, None) => String::new(),
        }
    }

    /// Waits until every repository has the WAL up to the backup's end, without which the backup is unusable.
    async fn wait_for_wal(
        &self,
        repositories: &[Repository],
        line: &Line,
        entry: &Catalogue,
    ) -> Result<(), String> {
        let begun = Instant::now();
        let (mut seen, mut advanced) = (None, begun);
        let mut switched = false;
        let mut pause = LOOK_AGAIN;
        let mut archived = self.archive.pusher.archived();
        let mut count = *archived.borrow();
        loop {
            // Archiving an earlier backlog also counts as progress, although those segments are not listed.
            if *archived.borrow() != count {
                advanced = Instant::now();
            }
            count = *archived.borrow_and_update();
            let (repository, hole) = match self.look(repositories, line, entry).await? {
                Awaited::There => return Ok(()),
                Awaited::Missing {
                    repository,
                    hole,
                    stored,
                } => {
                    if seen.replace(stored) != Some(stored) {
                        advanced = Instant::now();
                    }
                    (repository, hole)
                }
                // Fail now, so that this backup does not delay the next one.
                Awaited::Never(why) => {
                    let next = match self.claimed {
                        Some(_) => "a new backup will be taken automatically",
                        None => "take a new backup",
                    };
                    return Err(format!(
                        "backup \"{}\" can never be restored: {why}; {next}",
                        entry.id
                    ));
                }
            };
            // A scheduled backup keeps waiting, because another attempt would copy everything again.
            if advanced.elapsed() >= WAL_STALL && self.claimed.is_none() {
                return Err(format!(
                    "backup data is stored, but required WAL segments {} to {} are not archived in \
                     repository \"{repository}\". The backup becomes complete when they are archived. See \
                     \"pgctl wal status\".",
                    hole.first, hole.last
                ));
            }
            if !switched && begun.elapsed() >= SWITCH_AFTER {
                switched = true;
                if let Err(error) = self.switch_wal(false).await {
                    tracing::info!(
                        error,
                        "could not switch WAL on the primary; waiting for the segment to be archived"
                    );
                }
            }
            self.tell(|progress| {
                progress.message = format!("{} to {} in {repository}", hole.first, hole.last)
            });
            // Each poll lists the repository, so poll early only when this node has archived a file.
            tokio::time::sleep(LOOK_SOONEST).await;
            let told = tokio::time::timeout(pause, archived.changed()).await;
            if matches!(told, Ok(Err(_))) {
                tokio::time::sleep(pause).await;
            }
            pause = (pause + LOOK_AGAIN).min(LOOK_LONGEST);
        }
    }

    /// Asks the primary to switch to a new WAL segment, optionally after a checkpoint.
    pub(super) async fn switch_wal(&self, checkpoint: bool) -> Result<(), String> {
        let sight = (self.archive.sight)();
        if sight.holds {
            if checkpoint {
                self.archive.source.checkpoint().await?;
            }
            self.archive.source.switch_wal().await?;
            return Ok(());
        }
        let holder = sight.holder.ok_or("there is no primary")?;
        let endpoint =
            Endpoint::from_shared(format!("http://{holder}")).map_err(|error| error.to_string())?;
        let endpoint = endpoint
            .connect_timeout(Duration::from_secs(2))
            .http2_keep_alive_interval(Duration::from_secs(10))
            .timeout(if checkpoint {
                increments::CHECKPOINT_WITHIN
            } else {
                Duration::from_secs(5)
            });
        let connected = self.archive.config.connector.connect(&endpoint).await;
        let channel = connected.map_err(|error| format!("{holder}: {error}"))?;
        let asked = ArchiveClient::new(channel)
            .switch_wal(SwitchWalRequest { checkpoint })
            .await;
        asked.map(|_| ()).map_err(|status| status.message().to_owned())
    }

    fn end(&self, outcome: Result<Catalogue, String>) {
        let node = self.archive.config.node.clone();
        self.tell(|progress| match outcome {
            Ok(entry) => {
                tracing::info!(
                    backup = entry.id,
                    bytes = entry.bytes,
                    stored = entry.stored_bytes,
                    "base backup completed"
                );
                "done".clone_into(&mut progress.phase);
                progress.message = String::new();
                progress.outcome = Some(BackupOutcome {
                    succeeded: true,
                    id: entry.id,
                    node,
                    timeline: entry.timeline.0,
                    start_lsn: entry.start.to_string(),
                    stop_lsn: entry.stop.to_string(),
                    bytes: entry.bytes,
                    stored_bytes: entry.stored_bytes,
                    parent: entry.parent.unwrap_or_default(),
                    warnings: self.warnings.get().cloned().unwrap_or_default(),
                });
            }
            Err(error) => {
                tracing::error!(backup = self.id, error, "base backup failed");
                "failed".clone_into(&mut progress.phase);
                progress.message = error;
                progress.outcome = Some(BackupOutcome {
                    succeeded: false,
                    id: self.id.clone(),
                    node,
                    ..BackupOutcome::default()
                });
            }
        });
    }
}

pub(super) fn now_ms() -> i64 {
    i64::try_from(stamp().0).unwrap_or(i64::MAX)
}

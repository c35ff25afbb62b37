//! Takes logical dumps of this node's server: each database in turn, then the global objects.
//!
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier.

use crate::Archive;
use crate::dump::catalog::Catalog;
use crate::dump::client::{collect_messages, globals_command, pg_dump_command};
use crate::dump::directory_dump::dump_in_parallel;
use crate::dump::error::DumpError;
use agent_ports::wall_time::now_ms;
use proto::archive::{DumpEntry, DumpProgress};
use repository::{Dump, DumpWriter, IncarnationKey, Repository, expire_dumps};
use std::process::Stdio;
use std::sync::Arc;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tonic::Status;
use units::Size;

/// The size of the buffer for reading the dump program's output.
const READ_BYTES: usize = 256 << 10;
const SCHEDULED_ID_PREFIX: &str = "dump-";
/// An unfinished dump counts as abandoned if it has not been written to for this long.
const ABANDONED_MS: i64 = 2 * 86_400_000;

/// What to dump.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DumpSelection {
    /// The valid databases that allow connections, except templates, and the global objects, such as roles.
    Everything,
    Only {
        databases: Vec<String>,
        globals: bool,
    },
}

impl DumpSelection {
    /// A request that selects nothing stands for everything.
    pub(crate) fn requested(databases: Vec<String>, globals: bool) -> DumpSelection {
        if databases.is_empty() && !globals {
            DumpSelection::Everything
        } else {
            DumpSelection::Only { databases, globals }
        }
    }

    /// Returns whether this includes the comma-separated `names`. An empty list stands for all databases.
    fn covers(&self, names: &str) -> bool {
        match self {
            DumpSelection::Everything => true,
            DumpSelection::Only { databases, .. } => {
                names.split(',').all(|name| databases.iter().any(|it| it == name))
            }
        }
    }

    /// Returns the `database` of each dump, in order. As in [`Dump`], it is empty for the global objects.
    async fn databases(&self, catalog: &Catalog) -> Result<Vec<String>, DumpError> {
        let (mut databases, globals) = match self {
            DumpSelection::Everything => (catalog.ordinary_names().await?, true),
            DumpSelection::Only { databases, globals } => (databases.clone(), *globals),
        };
        if globals {
            databases.push(String::new());
        }
        Ok(databases)
    }
}

pub(crate) struct DumpOptions {
    pub id: String,
    pub selection: DumpSelection,
    /// When the dumps may be deleted, in Unix milliseconds.
    pub keep_until_ms: Option<i64>,
    /// The number of parallel connections per database, from 1 to 16.
    pub jobs: u32,
    /// A retry stops at its first failure. A database that always fails would otherwise multiply the others' dumps.
    pub is_retry: bool,
}

/// Takes the dumps, and streams the progress and the result to a client.
pub(crate) async fn run(
    archive: &Arc<Archive>,
    consensus: &Arc<dyn agent_ports::Consensus>,
    options: DumpOptions,
    sender: mpsc::Sender<Result<DumpProgress, Status>>,
) {
    let mut finished_dumps = Vec::new();
    let outcome = dump_all(archive, &options, &sender, &mut finished_dumps).await;
    if outcome.is_ok()
        && options
            .selection
            .covers(&consensus.state().settings.dump_databases)
    {
        crate::scheduled_jobs::supersede_failure(consensus, agent_core::cluster::JobKind::Dump).await;
    }
    let last = DumpProgress {
        database: String::new(),
        bytes: 0,
        ended: true,
        error: outcome.err().map(|error| error.to_string()).unwrap_or_default(),
        dumps: finished_dumps,
    };
    // The client may have disconnected.
    let _ = sender.send(Ok(last)).await;
}

/// Takes scheduled dumps, and deletes the dumps of all but the last `keep` scheduled runs. A `keep` of 0 deletes
/// nothing.
pub(crate) async fn run_scheduled(
    archive: Arc<Archive>,
    id: String,
    databases: Vec<String>,
    keep: usize,
    jobs: u32,
    is_retry: bool,
) -> Result<String, DumpError> {
    let options = DumpOptions {
        id,
        selection: DumpSelection::requested(databases, false),
        keep_until_ms: None,
        jobs,
        is_retry,
    };
    // No client receives the progress.
    let (sender, _) = mpsc::channel(1);
    let mut finished_dumps = Vec::new();
    dump_all(&archive, &options, &sender, &mut finished_dumps).await?;
    let stored: u64 = finished_dumps.iter().map(|dump| dump.stored_bytes).sum();
    let mut summary = format!("{} dumps, {} stored", finished_dumps.len(), Size(stored));
    if keep > 0 {
        let deleted = expire_scheduled(&archive, keep).await;
        summary += &deleted.map_or_else(
            |error| format!("; could not delete older dumps: {error}"),
            |deleted| format!("; {deleted} older dumps deleted"),
        );
    }
    Ok(summary)
}

/// Deletes old scheduled dumps in every repository. Returns the largest number deleted from one repository.
async fn expire_scheduled(archive: &Archive, keep: usize) -> Result<u64, DumpError> {
    let (incarnation, repositories) = archive.all_repositories().await?;
    archive.repository_set.check_shared()?;
    let mut deleted = 0;
    for repository in &repositories {
        let deleted_here = expire_dumps(
            repository,
            &incarnation,
            SCHEDULED_ID_PREFIX,
            keep,
            now_ms().saturating_sub(ABANDONED_MS),
        )
        .await;
        deleted = deleted_here?.max(deleted);
    }
    Ok(deleted)
}

/// Takes the selected dumps and appends each to `finished_dumps`, which the caller also needs after an error.
async fn dump_all(
    archive: &Arc<Archive>,
    options: &DumpOptions,
    sender: &mpsc::Sender<Result<DumpProgress, Status>>,
    finished_dumps: &mut Vec<DumpEntry>,
) -> Result<(), DumpError> {
    let server_version = archive.source.facts().await?.server_version;
    let (incarnation, repositories) = archive.all_repositories().await?;
    archive.repository_set.check_shared()?;
    let run = Run {
        archive,
        options,
        catalog: Catalog::of_node(archive, server_version)?,
        server_version,
        incarnation,
        repositories,
        sender,
    };
    let databases = options.selection.databases(&run.catalog).await?;
    dump_each(&run, &databases, finished_dumps).await
}

/// Dumps `databases` in order. After a failure, it continues only if the other databases can still succeed.
async fn dump_each(
    run: &Run<'_>,
    databases: &[String],
    finished_dumps: &mut Vec<DumpEntry>,
) -> Result<(), DumpError> {
    let mut failures = Vec::new();
    for (number, database) in databases.iter().enumerate() {
        match Box::pin(run.dump(number, database)).await {
            Ok(dump) => {
                tracing::info!(dump = dump.id, bytes = dump.bytes, "dump completed");
                finished_dumps.push(DumpEntry {
                    id: dump.id,
                    database: dump.database,
                    bytes: dump.bytes,
                    stored_bytes: dump.stored_bytes,
                });
            }
            Err(error) => {
                let continues = error.concerns_one_database() && !run.options.is_retry;
                failures.push((label(database).to_owned(), error));
                if !continues {
                    let rest = Vec::from_iter(databases[number + 1..].iter().map(|it| label(it)));
                    if !rest.is_empty() {
                        failures.push((rest.join(", "), DumpError::Skipped));
                    }
                    break;
                }
            }
        }
    }
    match failures.is_empty() {
        true => Ok(()),
        false => Err(DumpError::Databases(failures)),
    }
}

/// As in the stored [`Dump`], an empty database name stands for the global objects: roles and tablespaces.
fn is_globals(database: &str) -> bool {
    database.is_empty()
}

fn label(database: &str) -> &str {
    if is_globals(database) { "globals" } else { database }
}

/// What the dumps of one request share.
struct Run<'a> {
    archive: &'a Arc<Archive>,
    options: &'a DumpOptions,
    catalog: Catalog,
    server_version: u32,
    incarnation: IncarnationKey,
    repositories: Vec<Repository>,
    sender: &'a mpsc::Sender<Result<DumpProgress, Status>>,
}

impl Run<'_> {
    /// Dumps the request's database with this number. An empty name selects the global objects.
    async fn dump(&self, number: usize, database: &str) -> Result<Dump, DumpError> {
        let Run {
            archive,
            catalog,
            repositories,
            incarnation,
            ..
        } = self;
        let metadata = self.metadata(number, database).await?;
        let report_bytes = |bytes: u64| {
            let progress = DumpProgress {
                database: label(database).to_owned(),
                bytes,
                ..DumpProgress::default()
            };
            // Progress messages are dropped rather than waited for.
            let _ = self.sender.try_send(Ok(progress));
        };
        let jobs = self.options.jobs;
        // The global objects cannot be dumped in parallel.
        if jobs > 1 && !is_globals(database) {
            dump_in_parallel(
                archive,
                catalog,
                repositories,
                incarnation,
                metadata,
                jobs,
                report_bytes,
            )
            .await
        } else {
            dump_one(
                archive,
                catalog,
                repositories,
                incarnation,
                metadata,
                report_bytes,
            )
            .await
        }
    }

    async fn metadata(&self, number: usize, database: &str) -> Result<Dump, DumpError> {
        // The ID is part of object keys, so replace any special characters in the database name.
        let sanitized = label(database).replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        Ok(Dump {
            node: self.archive.config.node.clone(),
            database: database.to_owned(),
            server_version: self.server_version,
            begun_ms: now_ms(),
            keep_until_ms: self.options.keep_until_ms,
            lc_monetary: match is_globals(database) {
                true => None,
                false => self.catalog.lc_monetary(database).await?,
            },
            ..Dump::new(
                &format!("{}-{sanitized}-{number}", self.options.id),
                &self.incarnation,
            )
        })
    }
}

/// Streams one dump into the repositories. An empty `metadata.database` selects the global objects.
async fn dump_one(
    archive: &Archive,
    catalog: &Catalog,
    repositories: &[Repository],
    incarnation: &IncarnationKey,
    metadata: Dump,
    progress: impl Fn(u64),
) -> Result<Dump, DumpError> {
    let mut command = if is_globals(&metadata.database) {
        globals_command(archive, catalog).await?
    } else {
        let mut command = pg_dump_command(archive, catalog, &metadata.database).await?;
        command.arg("--format=custom");
        command
    };
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = tokio::process::Command::from(command)
        .kill_on_drop(true)
        .spawn()?;
    let (Some(mut output), Some(stderr_pipe)) = (child.stdout.take(), child.stderr.take()) else {
        return Err(DumpError::NoOutput);
    };
    let stderr_text = collect_messages(stderr_pipe);
    let mut writer = DumpWriter::begin(repositories, incarnation, metadata).await?;
    let (mut buffer, mut bytes) = (vec![0; READ_BYTES], 0);
    loop {
        let length = output.read(&mut buffer).await?;
        if length == 0 {
            break;
        }
        writer.write(&buffer[..length]).await?;
        bytes += length as u64;
        progress(bytes);
    }
    let status = child.wait().await?;
    if !status.success() {
        let stderr = stderr_text.await.unwrap_or_default();
        return Err(DumpError::Program { status, stderr });
    }
    Ok(writer.finish(now_ms()).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_dump_of_all_scheduled_databases_covers_the_schedule() {
        let everything = DumpSelection::requested(Vec::new(), false);
        assert_eq!(everything, DumpSelection::Everything);
        assert!(everything.covers("") && everything.covers("shop"));
        let globals = DumpSelection::requested(Vec::new(), true);
        assert!(!globals.covers("") && !globals.covers("shop"));
        let named = DumpSelection::requested(vec!["shop".to_owned(), "crm".to_owned()], false);
        assert!(named.covers("crm,shop") && !named.covers("shop,wiki") && !named.covers(""));
    }
}

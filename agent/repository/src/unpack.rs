//! Restores a base backup, and the backups that it depends on, into a data directory.

use crate::blocks::{self, Seed};
use crate::catalogue::{Catalogue, hash_of};
use crate::early_flush::EarlyFlush;
use crate::error::Error;
use crate::increment::{self, Increment};
use crate::layout::Line;
use crate::over::{self, CONTROL_FILE, Compared, NEXT_CONTROL_FILE};
use crate::repository::Repository;
use crate::tablespaces::{self, Links, Placed};
use crate::tar::{Entry, EntryKind, Visitor};
use crate::writing::Writing;
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The number of parts fetched ahead.
const AHEAD: usize = 3;
/// The maximum chain length. A longer chain is assumed to be a cycle.
const CHAIN_MAX: usize = 10_000;

/// The number of files and bytes restored.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Unpacked {
    pub files: u64,
    pub bytes: u64,
    /// The bytes that were available locally and did not need restoring.
    pub kept: u64,
}

/// The destination of a restore.
#[derive(Debug, Clone)]
pub struct Destination<'a> {
    /// An existing directory. It must be empty or contain an interrupted restore, unless `delta` is set.
    pub into: &'a Path,
    pub places: &'a [Placed],
    /// `into` may be a data directory of the same cluster. Its matching blocks stay, and everything else is replaced.
    pub delta: bool,
    pub seed: Option<Seed>,
}

/// Restores `backup` with the backups that it depends on. All content is verified before it is written. The control
/// file comes last, so no server can start on an interrupted restore. `ready` is called before that, to configure the
/// recovery.
///
/// # Errors
/// Fails if the destination is not usable, an object is missing or damaged, or a file cannot be written.
pub async fn restore(
    repository: &Repository,
    backup: &Catalogue,
    mut destination: Destination<'_>,
    mut progress: impl FnMut(u64),
    ready: impl FnOnce(&Path) -> Result<(), String>,
) -> Result<Unpacked, Error> {
    let Destination { into, places, .. } = destination;
    let refused = |why: String| Error::Refused {
        name: format!(
            "cannot restore backup \"{}\" into \"{}\"",
            backup.id,
            into.display()
        ),
        why,
    };
    let unplaced = backup
        .tablespaces
        .iter()
        .find(|space| places.iter().all(|place| place.oid != space.oid));
    if let Some(space) = unplaced {
        return Err(refused(format!(
            "no location specified for tablespace {}",
            space.oid
        )));
    }
    let chain = chain_of(repository, backup).await?;
    // A restore that was killed at its very start leaves only its marker, possibly empty.
    let mut entries = fs::read_dir(into).map_err(Error::file("read", into))?;
    let is_empty = entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == over::MARK));
    let lock = if is_empty {
        tablespaces::check(into, places).and_then(|()| over::begin(into, backup.system_id))
    } else if destination.delta || over::is_interrupted(into) {
        over::prepare(into, backup.system_id, places)
    } else {
        Err("directory is not empty".to_owned())
    };
    let _lock = lock.map_err(refused)?;
    destination.delta = !is_empty;
    os_account::set_permissions(into, Permissions::from_mode(0o700))
        .map_err(Error::file("set permissions of", into))?;
    let links = Links::make(into, places).map_err(refused)?;

    let mut restored = None;
    if chain.iter().all(|entry| entry.blocks.is_some()) {
        match blocks::restore(repository, &chain, &destination, &mut progress).await {
            // Tar archives can be restored without their indexes.
            Err(Error::Missing { key, .. } | Error::Damaged { key, .. })
                if !key.contains("/parts/") && !chain.iter().any(Catalogue::is_packed) =>
            {
                destination.delta = true;
            }
            result => restored = Some(result?),
        }
    }
    let done = match restored {
        Some(done) => done,
        None => extract_archives(repository, &chain, &destination, links, progress).await?,
    };
    ready(into).map_err(refused)?;
    // Flushing can block for a long time.
    let (whole, places) = (into.to_owned(), places.to_vec());
    let finished = tokio::task::spawn_blocking(move || over::finish(&whole, &places)).await;
    finished
        .unwrap_or_else(|error| Err(error.to_string()))
        .map_err(refused)?;
    Ok(done)
}

/// Calls [`restore`] without `delta` and `seed`.
pub async fn restore_into(
    repository: &Repository,
    backup: &Catalogue,
    into: &Path,
    places: &[Placed],
    progress: impl FnMut(u64),
    ready: impl FnOnce(&Path) -> Result<(), String>,
) -> Result<Unpacked, Error> {
    let (delta, seed) = (false, None);
    restore(
        repository,
        backup,
        Destination {
            into,
            places,
            delta,
            seed,
        },
        progress,
        ready,
    )
    .await
}

/// Calls [`restore`] with `delta`.
pub async fn restore_over(
    repository: &Repository,
    backup: &Catalogue,
    into: &Path,
    places: &[Placed],
    progress: impl FnMut(u64),
    ready: impl FnOnce(&Path) -> Result<(), String>,
) -> Result<Unpacked, Error> {
    let (delta, seed) = (true, None);
    restore(
        repository,
        backup,
        Destination {
            into,
            places,
            delta,
            seed,
        },
        progress,
        ready,
    )
    .await
}

/// Extracts the tar archives of `chain` in order, without using block indexes.
async fn extract_archives(
    repository: &Repository,
    chain: &[Catalogue],
    destination: &Destination<'_>,
    mut links: Links,
    mut progress: impl FnMut(u64),
) -> Result<Unpacked, Error> {
    let (into, places, is_over) = (destination.into, destination.places, destination.delta);
    let mut done = Unpacked::default();
    let mut before: Option<&Catalogue> = None;
    for (index, entry) in chain.iter().enumerate() {
        let failed = |why: String| Error::Refused {
            name: format!("backup \"{}\"", entry.id),
            why,
        };
        let unpacker = Unpacker {
            into: into.to_owned(),
            is_over: is_over && index == 0,
            is_increment: index > 0,
            is_last: index + 1 == chain.len(),
            open: None,
            links,
            listed: links_of(into, places),
            changed: BTreeSet::new(),
            flush: EarlyFlush::begin()
                .map_err(|error| failed(format!("could not start flush thread: {error}")))?,
            done: Unpacked::default(),
        };
        let unpacker = unpack(repository, entry, unpacker, &mut progress).await?;
        if let Some(before) = before {
            increment::is_of(into, before).map_err(failed)?;
            increment::remove_all_but(into, &unpacker.listed).map_err(failed)?;
            if unpacker.is_last {
                increment::make_whole(into, &unpacker.changed).map_err(failed)?;
            }
        }
        // Flushing can block.
        let flush = unpacker.flush;
        tokio::task::spawn_blocking(move || flush.finish())
            .await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| failed(format!("could not flush restored files to disk: {error}")))?;
        if unpacker.is_over {
            increment::remove_all_but(into, &unpacker.listed).map_err(failed)?;
        }
        links = unpacker.links;
        done.files = unpacker.done.files;
        done.bytes += unpacker.done.bytes;
        done.kept += unpacker.done.kept;
        before = Some(entry);
    }
    Ok(done)
}

/// Returns the paths of the tablespace links, which must not be removed.
fn links_of(into: &Path, places: &[Placed]) -> BTreeSet<PathBuf> {
    let folder = into.join(tablespaces::FOLDER);
    places
        .iter()
        .map(|place| folder.join(place.oid.to_string()))
        .collect()
}

/// Reads the metadata of the backup's ancestors. Returns the chain, starting with the full backup.
async fn chain_of(repository: &Repository, backup: &Catalogue) -> Result<Vec<Catalogue>, Error> {
    let line = Line::new(&backup.cluster, backup.system_id);
    let mut chain = vec![backup.clone()];
    while let Some(parent) = chain.last().and_then(|entry| entry.parent.clone()) {
        if chain.len() > CHAIN_MAX {
            return Err(repository.damaged(&line.backup(&backup.id), "incremental backup depends on itself"));
        }
        chain.push(repository.read_json(&line.backup(&parent)).await?);
    }
    chain.reverse();
    Ok(chain)
}

async fn unpack(
    repository: &Repository,
    backup: &Catalogue,
    unpacker: Unpacker,
    progress: &mut impl FnMut(u64),
) -> Result<Unpacker, Error> {
    let line = Line::new(&backup.cluster, backup.system_id);
    let fetches = (0..backup.parts.len()).map(|number| {
        let key = line.part(&backup.id, number);
        async move {
            let (header, content) = repository.read(&key).await?;
            if header.hash != backup.parts[number].hash {
                return Err(repository.damaged(&key, "part does not match the backup metadata"));
            }
            Ok(content)
        }
    });
    if hash_of(&backup.parts) != backup.hash {
        let key = line.backup(&backup.id);
        return Err(repository.damaged(&key, "part list does not match the hash of the backup"));
    }
    let failed = |why: String| Error::Refused {
        name: format!("backup \"{}\"", backup.id),
        why,
    };
    let mut parts = futures::stream::iter(fetches).buffered(AHEAD);
    let writing = Writing::begin(unpacker)
        .map_err(|error| failed(format!("could not start writer thread: {error}")))?;
    while let Some(content) = parts.try_next().await? {
        let bytes = content.len() as u64;
        if !writing.write(content).await {
            break;
        }
        progress(bytes);
    }
    writing.finish().await.map_err(failed)
}

struct Unpacker {
    into: PathBuf,
    /// The destination may already have files.
    is_over: bool,
    is_increment: bool,
    is_last: bool,
    open: Option<Target>,
    links: Links,
    /// The destination path of every entry in the archive.
    listed: BTreeSet<PathBuf>,
    /// The files that the archive has as `INCREMENTAL.` files.
    changed: BTreeSet<String>,
    flush: EarlyFlush,
    done: Unpacked,
}

enum Target {
    Whole(File),
    Compared(Compared),
    Changed(Increment),
    /// The control file of any archive but the last, or a file in a tablespace that was dropped later.
    Nothing,
}

impl Unpacker {
    fn begin_file(&mut self, entry: &Entry) -> Result<Target, String> {
        if (entry.path == CONTROL_FILE && !self.is_last) || self.links.leaves_out(&entry.path) {
            return Ok(Target::Nothing);
        }
        if let Some(name) = increment::name_of(&entry.path).filter(|_| self.is_increment) {
            let path = self.into.join(&name);
            let changed = Increment::of(&path, entry.mode & 0o700)?;
            self.listed.insert(path);
            self.changed.insert(name);
            return Ok(Target::Changed(changed));
        }
        let path = match entry.path.as_str() {
            // Under its real name, the control file would let the server start before recovery is configured and extra
            // files are removed.
            CONTROL_FILE => self.into.join(NEXT_CONTROL_FILE),
            path => self.into.join(path),
        };
        let wrong = |error: std::io::Error| format!("could not create file \"{}\": {error}", path.display());
        if self.is_over && path.is_file() {
            let there = Compared::open(&path, entry.mode & 0o700).map_err(wrong)?;
            self.listed.insert(path);
            return Ok(Target::Compared(there));
        }
        if let Some(folder) = path.parent() {
            os_account::create_dir_all(folder).map_err(wrong)?;
        }
        if self.is_increment && path.exists() {
            os_account::remove_file(&path).map_err(wrong)?;
        }
        let mut options = File::options();
        options.write(true).create_new(true).mode(entry.mode & 0o700);
        let file = os_account::scope(|| options.open(&path)).map_err(wrong)?;
        self.listed.insert(path);
        Ok(Target::Whole(file))
    }
}

impl Visitor for Unpacker {
    fn begin(&mut self, entry: &Entry) -> Result<(), String> {
        match &entry.kind {
            EntryKind::Folder if self.links.leaves_out(&entry.path) => {}
            EntryKind::Folder => {
                let path = self.into.join(&entry.path);
                let wrong = |error: std::io::Error| {
                    format!("could not create directory \"{}\": {error}", path.display())
                };
                os_account::create_dir_all(&path).map_err(wrong)?;
                os_account::set_permissions(&path, Permissions::from_mode(0o700)).map_err(wrong)?;
                self.listed.insert(path);
            }
            EntryKind::Link(to) => self.links.take(&entry.path, to)?,
            EntryKind::File => self.open = Some(self.begin_file(entry)?),
        }
        Ok(())
    }

    fn content(&mut self, entry: &Entry, piece: &[u8]) -> Result<(), String> {
        match self.open.as_mut().ok_or("unexpected data outside a tar entry")? {
            Target::Whole(file) => {
                file.write_all(piece)
                    .map_err(|error| format!("could not write file \"{}\": {error}", entry.path))?;
                self.flush.wrote(file, piece.len() as u64);
            }
            Target::Compared(there) => there
                .take(piece)
                .map_err(|error| format!("could not write file \"{}\": {error}", entry.path))?,
            Target::Changed(increment) => increment
                .take(piece)
                .map_err(|error| format!("{}: {error}", entry.path))?,
            Target::Nothing => {}
        }
        self.done.bytes += piece.len() as u64;
        Ok(())
    }

    fn end(&mut self, entry: &Entry) -> Result<(), String> {
        if let Some(target) = self.open.take() {
            match target {
                Target::Changed(increment) => increment
                    .finish()
                    .map_err(|error| format!("{}: {error}", entry.path))?,
                Target::Compared(there) => {
                    self.done.kept += there
                        .finish()
                        .map_err(|error| format!("{}: {error}", entry.path))?;
                }
                Target::Whole(_) | Target::Nothing => {}
            }
            self.done.files += 1;
        }
        Ok(())
    }
}

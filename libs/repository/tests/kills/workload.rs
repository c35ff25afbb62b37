//! The workload of a worker process: it finishes what its predecessor left, then runs random operations until it is
//! killed.
//!
//! A worker writes a journal entry before and after an operation, so that its successor and the checker know what was
//! acknowledged:
//!
//! * `segment N`, then `archived N`.
//! * `backup ID`, then `made ID` (finished) or `lost ID` (interrupted for good).
//! * `dumping ID`, then `dumped ID`.
//! * `rekeying N`, then `rekeyed N`, for a rotation to encryption key number N.
//! * `pinning ID`, then `pinned ID`. A pin exempts a backup from retention.

use crate::test_backup::restore_delta;
use crate::test_data::{Workspace, backup_wal, copy_backup, entries_for, incarnation, segment, source};
use repository::{
    Dump, DumpWriter, Error, Pin, Repository, RetentionPeriod, RetentionPolicy, Secret, backups, expire,
    expire_dumps, finish_backup, pin, pins, rekey, restore_into, unpin,
};
use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};
use test_support::Rng;

pub const BACKUPS_KEPT: usize = 2;
pub const DUMPS_KEPT: usize = 2;
/// One day in milliseconds.
const DAY: i64 = 86_400_000;
/// Workers use only ordinary pins, and no legal holds.
const LEGAL_HOLD: bool = false;

#[expect(
    clippy::disallowed_methods,
    reason = "stores date their objects by the system clock"
)]
pub fn now_ms() -> i64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the clock should be after 1970");
    i64::try_from(since.as_millis()).expect("the time should fit into an i64")
}

/// Returns the number of the encrypted repository's current key, and whether the change to it is unfinished.
pub fn key_state(journal: &[String]) -> (u64, bool) {
    let begun = entries_for::<u64>(journal, "rekeying")
        .last()
        .copied()
        .unwrap_or(0);
    let done = entries_for::<u64>(journal, "rekeyed")
        .last()
        .copied()
        .unwrap_or(0);
    (begun, begun != done)
}

/// Returns the repository key with this number, as hexadecimal digits.
pub fn secret(key: u64) -> String {
    format!("{key:064x}")
}

struct Worker {
    workspace: Workspace,
    rng: Rng,
    /// The unencrypted repository.
    near: Repository,
    /// The encrypted repository.
    far: Repository,
    /// A counter for IDs that is unique across all workers.
    id_counter: u64,
}

/// Removes all pins, takes new backups, and expires the older ones.
pub async fn replace_backups(workspace: Workspace) -> Result<(), Error> {
    let mut worker = start_worker(workspace, 1).await?;
    for old in pins(&worker.near, &incarnation()).await? {
        worker.workspace.record(&format!("unpinned {}", old.backup));
        for repository in worker.repositories() {
            unpin(&repository, &incarnation(), &old.backup, LEGAL_HOLD).await?;
        }
    }
    for _ in 0..BACKUPS_KEPT {
        worker.back_up().await?;
    }
    worker.expire().await
}

async fn start_worker(workspace: Workspace, seed: u64) -> Result<Worker, Error> {
    workspace.record("alive");
    let mut rng = Rng::new(seed);
    let (mut near, mut far) = open(&workspace).await?;
    near = near.with_wal_data_key(&incarnation()).await?;
    far = far.with_wal_data_key(&incarnation()).await?;
    let id_counter = workspace.read_journal().len() as u64;
    let mut worker = Worker {
        workspace,
        id_counter,
        rng: Rng::new(rng.below(u64::MAX)),
        near,
        far,
    };
    worker.resume_unfinished().await?;
    Ok(worker)
}

/// Runs random operations until the process is killed.
pub async fn run_worker(workspace: Workspace, seed: u64) -> Result<(), Error> {
    let mut worker = start_worker(workspace, seed).await?;
    loop {
        // The kill can interrupt any of these.
        match worker.rng.below(12) {
            0 => worker.archive_next_segment().await?,
            1 | 2 => worker.back_up().await?,
            3 | 4 => worker.expire().await?,
            5 | 6 => worker.dump().await?,
            7 => worker.change_key().await?,
            8 => worker.pin().await?,
            _ => worker.restore().await?,
        }
        worker.workspace.record("idle");
    }
}

/// Finishes an interrupted key change, and opens both repositories as an agent does.
async fn open(workspace: &Workspace) -> Result<(Repository, Repository), Error> {
    let journal = workspace.read_journal();
    let (key, unfinished) = key_state(&journal);
    workspace.record("opening");
    if unfinished {
        finish_rekey(workspace, key).await?;
    }
    // The first worker records the repositories' IDs as `near ID` and `far ID`. Later workers require those IDs.
    let known_id = |name: &str| entries_for::<String>(&journal, name).pop();
    let near = Repository::open_to_write(&workspace.near(), known_id("near").as_deref()).await?;
    let far = Repository::open_to_write(&workspace.far(key), known_id("far").as_deref()).await?;
    if known_id("far").is_none() {
        workspace.record(&format!("near {}", near.id()));
        workspace.record(&format!("far {}", far.id()));
    }
    Ok((near, far))
}

async fn finish_rekey(workspace: &Workspace, key: u64) -> Result<(), Error> {
    let old = Secret::parse(&secret(key - 1)).expect("the key should parse");
    rekey(&workspace.far(key), &old, |_| {}).await?;
    workspace.record(&format!("rekeyed {key}"));
    Ok(())
}

impl Worker {
    fn repositories(&self) -> [Repository; 2] {
        [self.near.clone(), self.far.clone()]
    }

    fn new_name(&mut self, prefix: &str) -> String {
        self.id_counter += 1;
        format!("{prefix}-{:06}-{}", self.id_counter, self.rng.below(1000))
    }

    /// Archives the segments that a killed worker has left, and finishes its backups or records them as lost.
    async fn resume_unfinished(&mut self) -> Result<(), Error> {
        let journal = self.workspace.read_journal();
        // The server retries each file until it is acknowledged as archived.
        let archived = entries_for::<u64>(&journal, "archived");
        for number in entries_for::<u64>(&journal, "segment")
            .into_iter()
            .filter(|it| !archived.contains(it))
        {
            self.archive_segment(number).await?;
        }
        let settled = [
            entries_for::<String>(&journal, "made"),
            entries_for(&journal, "lost"),
        ]
        .concat();
        for id in entries_for::<String>(&journal, "backup")
            .into_iter()
            .filter(|id| !settled.contains(id))
        {
            let finished =
                finish_backup(&self.repositories(), &incarnation(), std::slice::from_ref(&id)).await?;
            let outcome = if finished.is_some() { "made" } else { "lost" };
            self.workspace.record(&format!("{outcome} {id}"));
        }
        Ok(())
    }

    async fn archive_segment(&self, number: u64) -> Result<(), Error> {
        let file = segment(number);
        for repository in self.repositories() {
            repository.put_wal(&file, &source()).await?;
        }
        self.workspace.record(&format!("archived {number}"));
        Ok(())
    }

    /// Archives the next WAL segment in both repositories.
    async fn archive_next_segment(&mut self) -> Result<(), Error> {
        let last = entries_for::<u64>(&self.workspace.read_journal(), "segment").pop();
        let number = last.unwrap_or(2) + 1;
        self.workspace.record(&format!("segment {number}"));
        self.archive_segment(number).await
    }

    async fn back_up(&mut self) -> Result<(), Error> {
        self.archive_next_segment().await?;
        let first = entries_for::<u64>(&self.workspace.read_journal(), "segment")
            .pop()
            .expect("the journal should list the segment that was just archived");
        let id = self.new_name("bk");
        self.workspace.record(&format!("backup {id}"));
        let copied = copy_backup(&self.repositories(), &id, &self.workspace.data_dir()).await?;
        // The backup needs the next segment to be complete.
        self.archive_next_segment().await?;
        // Backups that end in the same millisecond would have no order.
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        copied.finish(backup_wal(first), now_ms()).await?;
        self.workspace.record(&format!("made {id}"));
        Ok(())
    }

    async fn expire(&mut self) -> Result<(), Error> {
        self.workspace.record("expiring");
        let policy = RetentionPolicy {
            last: Some(u32::try_from(BACKUPS_KEPT).expect("the number should fit")),
            grace: RetentionPeriod { ms: 0 },
            ..RetentionPolicy::default()
        };
        // No backup is running, so time may advance until unfinished ones count as abandoned.
        let days = 3 * i64::try_from(self.rng.below(2)).expect("the number should fit");
        let dry_run = false;
        for repository in self.repositories() {
            expire(
                &repository,
                &incarnation(),
                &policy,
                now_ms() + days * DAY,
                &[],
                dry_run,
            )
            .await?;
        }
        Ok(())
    }

    async fn dump(&mut self) -> Result<(), Error> {
        self.id_counter += 1;
        let id = format!("dump-{:06}-1-shop", self.id_counter);
        self.workspace.record(&format!("dumping {id}"));
        let metadata = Dump {
            node: "n1".to_owned(),
            database: "shop".to_owned(),
            server_version: 150_000,
            begun_ms: now_ms(),
            ..Dump::new(&id, &incarnation())
        };
        let mut writer = DumpWriter::begin(&self.repositories(), &incarnation(), metadata).await?;
        writer.write(id.as_bytes()).await?;
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        writer.finish(now_ms()).await?;
        self.workspace.record(&format!("dumped {id}"));
        // The time limit `i64::MAX` makes every unfinished dump count as abandoned.
        for repository in self.repositories() {
            expire_dumps(&repository, &incarnation(), "dump-", DUMPS_KEPT, i64::MAX).await?;
        }
        Ok(())
    }

    async fn change_key(&mut self) -> Result<(), Error> {
        let (key, _) = key_state(&self.workspace.read_journal());
        let next = key + 1;
        fs::write(self.workspace.0.join(format!("key-{next}")), secret(next)).expect("write the key file");
        self.workspace.record(&format!("rekeying {next}"));
        finish_rekey(&self.workspace, next).await?;
        let known_id = self.far.id().to_owned();
        let far = Repository::open_to_write(&self.workspace.far(next), Some(&known_id)).await?;
        self.far = far.with_wal_data_key(&incarnation()).await?;
        Ok(())
    }

    /// Pins a random backup. If there are more than two pins, removes them first.
    async fn pin(&mut self) -> Result<(), Error> {
        let all = backups(&self.near, &incarnation()).await?;
        if all.is_empty() {
            return Ok(());
        }
        let index =
            usize::try_from(self.rng.below(all.len() as u64)).expect("the index should fit into a usize");
        let id = all[index].id.clone();
        let pinned = pins(&self.near, &incarnation()).await?;
        self.workspace.record(&format!("pinning {id}"));
        if pinned.len() > 2 {
            for old in pinned {
                // From this journal entry on, the backup may be deleted.
                self.workspace.record(&format!("unpinned {}", old.backup));
                for repository in self.repositories() {
                    unpin(&repository, &incarnation(), &old.backup, LEGAL_HOLD).await?;
                }
            }
        }
        let new_pin = Pin {
            backup: id.clone(),
            until_ms: None,
            hold: LEGAL_HOLD,
            reason: String::new(),
            at_ms: now_ms(),
        };
        for repository in self.repositories() {
            // In the second repository, the backup may be deleted already, or its deletion begun.
            match pin(&repository, &incarnation(), &new_pin).await {
                Ok(()) => {}
                Err(Error::Refused { .. }) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        self.workspace.record(&format!("pinned {id}"));
        Ok(())
    }

    /// Restores a random backup from a random repository, either into an empty directory or as a delta restore.
    async fn restore(&mut self) -> Result<(), Error> {
        let source = if self.rng.below(2) == 0 {
            &self.near
        } else {
            &self.far
        };
        let all = backups(source, &incarnation()).await?;
        if all.is_empty() {
            return Ok(());
        }
        let entry = &all
            [usize::try_from(self.rng.below(all.len() as u64)).expect("the index should fit into a usize")];
        // Choose one of two destinations. If it holds a complete restore, update it in place three times out of four.
        let number = self.rng.below(2);
        let into = self.workspace.restored(number);
        let is_delta = into.join("global/pg_control").exists() && self.rng.below(4) > 0;
        self.workspace.record(&format!("restoring {}", entry.id));
        if !is_delta {
            // Start from an empty directory. Remove the control file first, so that a kill leaves nothing startable.
            let _ = fs::remove_file(into.join("global/pg_control"));
            let _ = fs::remove_dir_all(&into);
            fs::create_dir(&into).expect("create the destination");
        }
        let (from, id) = (self.workspace.restored_from(number), entry.id.clone());
        let write_recovery_signal = move |into: &std::path::Path| {
            // The restore counts as complete only with its control file, which is renamed after this.
            fs::write(&from, &id)?;
            fs::write(into.join("recovery.signal"), "")
        };
        if is_delta {
            restore_delta(source, entry, &into, &[], |_| {}, write_recovery_signal).await?;
        } else {
            restore_into(source, entry, &into, &[], |_| {}, write_recovery_signal).await?;
        }
        Ok(())
    }
}

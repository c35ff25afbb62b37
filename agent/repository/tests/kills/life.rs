//! The workload of a worker process: it finishes what its predecessor left, then runs random operations until it is
//! killed.

use crate::material::{Dice, MIB, SYSTEM, World, archive, line, noted, segment, source};
use repository::{
    Age, BackupFacts, BackupWriter, Dump, DumpWriter, Error, Pin, Policy, Repository, Secret, backups,
    expire, forget_dumps, pin, pins, rekey, restore_into, restore_over, take_up, unpin,
};
use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

pub const BACKUPS_KEPT: usize = 2;
pub const DUMPS_KEPT: usize = 2;
const DAY: i64 = 86_400_000;

#[expect(clippy::disallowed_methods, reason = "stores go by it")]
pub fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    i64::try_from(since.as_millis()).expect("fits")
}

/// Returns the number of the encrypted repository's current key, and whether the change to it is unfinished.
pub fn key_of(notes: &[String]) -> (u64, bool) {
    let begun = noted::<u64>(notes, "rekeying").last().copied().unwrap_or(0);
    let done = noted::<u64>(notes, "rekeyed").last().copied().unwrap_or(0);
    (begun, begun != done)
}

pub fn secret(key: u64) -> String {
    format!("{key:064x}")
}

struct Life {
    world: World,
    dice: Dice,
    near: Repository,
    far: Repository,
    /// A counter for IDs that is unique across all workers.
    made: u64,
}

/// Takes new backups, and expires the older ones.
pub async fn replace_backups(world: World) -> Result<(), Error> {
    let mut life = begin(world, 1).await?;
    for old in pins(&life.near, &line()).await? {
        life.world.note(&format!("unpinned {}", old.backup));
        for repository in life.both() {
            unpin(&repository, &line(), &old.backup, false).await?;
        }
    }
    for _ in 0..BACKUPS_KEPT {
        life.back_up().await?;
    }
    life.expire().await
}

async fn begin(world: World, seed: u64) -> Result<Life, Error> {
    world.note("alive");
    let mut dice = Dice(seed);
    let (mut near, mut far) = open(&world).await?;
    near = near.for_wal(&line()).await?;
    far = far.for_wal(&line()).await?;
    let made = world.read_notes().len() as u64;
    let mut life = Life {
        world,
        made,
        dice: Dice(dice.throw(u64::MAX)),
        near,
        far,
    };
    life.take_up().await?;
    Ok(life)
}

/// Runs random operations until the process is killed.
pub async fn live(world: World, seed: u64) -> Result<(), Error> {
    let mut life = begin(world, seed).await?;
    loop {
        // The kill can interrupt any of these.
        match life.dice.throw(12) {
            0 => life.push().await?,
            1 | 2 => life.back_up().await?,
            3 | 4 => life.expire().await?,
            5 | 6 => life.dump().await?,
            7 => life.change_the_key().await?,
            8 => life.pin().await?,
            _ => life.restore().await?,
        }
        life.world.note("idle");
    }
}

/// Finishes an interrupted key change, and opens both repositories as an agent does.
async fn open(world: &World) -> Result<(Repository, Repository), Error> {
    let notes = world.read_notes();
    let (key, unfinished) = key_of(&notes);
    world.note("opening");
    if unfinished {
        change(world, key).await?;
    }
    let known = |name: &str| noted::<String>(&notes, name).pop();
    let near = Repository::open_to_write(&world.near(), known("near").as_deref()).await?;
    let far = Repository::open_to_write(&world.far(key), known("far").as_deref()).await?;
    if known("far").is_none() {
        world.note(&format!("near {}", near.id()));
        world.note(&format!("far {}", far.id()));
    }
    Ok((near, far))
}

async fn change(world: &World, key: u64) -> Result<(), Error> {
    let old = Secret::parse(&secret(key - 1)).expect("a key");
    rekey(&world.far(key), &old, |_| {}).await?;
    world.note(&format!("rekeyed {key}"));
    Ok(())
}

impl Life {
    fn both(&self) -> [Repository; 2] {
        [self.near.clone(), self.far.clone()]
    }

    fn new_name(&mut self, of: &str) -> String {
        self.made += 1;
        format!("{of}-{:06}-{}", self.made, self.dice.throw(1000))
    }

    async fn take_up(&mut self) -> Result<(), Error> {
        let notes = self.world.read_notes();
        // The server retries each file until it is acknowledged as archived.
        let done = noted::<u64>(&notes, "archived");
        for number in noted::<u64>(&notes, "segment")
            .into_iter()
            .filter(|it| !done.contains(it))
        {
            self.push_one(number).await?;
        }
        let settled = [noted::<String>(&notes, "made"), noted(&notes, "lost")].concat();
        for id in noted::<String>(&notes, "backup")
            .into_iter()
            .filter(|id| !settled.contains(id))
        {
            let taken = take_up(&self.both(), &line(), std::slice::from_ref(&id)).await?;
            let outcome = if taken.is_some() { "made" } else { "lost" };
            self.world.note(&format!("{outcome} {id}"));
        }
        Ok(())
    }

    async fn push_one(&self, number: u64) -> Result<(), Error> {
        let file = segment(number);
        for repository in self.both() {
            repository.put_wal(&file, &source()).await?;
        }
        self.world.note(&format!("archived {number}"));
        Ok(())
    }

    async fn push(&mut self) -> Result<(), Error> {
        let last = noted::<u64>(&self.world.read_notes(), "segment").pop();
        let number = last.unwrap_or(2) + 1;
        self.world.note(&format!("segment {number}"));
        self.push_one(number).await
    }

    async fn back_up(&mut self) -> Result<(), Error> {
        self.push().await?;
        let first = noted::<u64>(&self.world.read_notes(), "segment")
            .pop()
            .expect("just made");
        let id = self.new_name("bk");
        self.world.note(&format!("backup {id}"));
        let facts = BackupFacts {
            id: id.clone(),
            line: line(),
            system_id: SYSTEM,
            node: "n1".to_owned(),
            from_standby: true,
            server_version: 150_000,
            segment_bytes: MIB,
            begun_ms: now_ms(),
            parent: None,
        };
        let mut writer = BackupWriter::begin(&self.both(), facts).await?;
        let archive = archive(&id, first);
        // Write in small chunks, as a server sends them.
        for piece in archive.chunks(60_000) {
            writer.write(piece).await?;
        }
        // The backup needs the next segment to be complete.
        self.push().await?;
        // Backups that end in the same millisecond would have no order.
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        writer.finish(now_ms()).await?;
        self.world.note(&format!("made {id}"));
        Ok(())
    }

    async fn expire(&mut self) -> Result<(), Error> {
        self.world.note("expiring");
        let policy = Policy {
            last: Some(u32::try_from(BACKUPS_KEPT).expect("small")),
            grace: Age { ms: 0 },
            ..Policy::default()
        };
        // No backup is running, so time may advance until unfinished ones count as abandoned.
        let days = 3 * i64::try_from(self.dice.throw(2)).expect("small");
        for repository in self.both() {
            expire(&repository, &line(), &policy, now_ms() + days * DAY, &[], false).await?;
        }
        Ok(())
    }

    async fn dump(&mut self) -> Result<(), Error> {
        self.made += 1;
        let id = format!("dump-{:06}-1-shop", self.made);
        self.world.note(&format!("dumping {id}"));
        let of = Dump {
            node: "n1".to_owned(),
            database: "shop".to_owned(),
            server_version: 150_000,
            begun_ms: now_ms(),
            ..Dump::begun(&id, &line())
        };
        let mut writer = DumpWriter::begin(&self.both(), &line(), of).await?;
        writer.write(id.as_bytes()).await?;
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        writer.finish(now_ms()).await?;
        self.world.note(&format!("dumped {id}"));
        for repository in self.both() {
            forget_dumps(&repository, &line(), "dump-", DUMPS_KEPT, i64::MAX).await?;
        }
        Ok(())
    }

    async fn change_the_key(&mut self) -> Result<(), Error> {
        let (key, _) = key_of(&self.world.read_notes());
        let next = key + 1;
        fs::write(self.world.0.join(format!("key-{next}")), secret(next)).expect("a key");
        self.world.note(&format!("rekeying {next}"));
        change(&self.world, next).await?;
        let known = self.far.id().to_owned();
        let far = Repository::open_to_write(&self.world.far(next), Some(&known)).await?;
        self.far = far.for_wal(&line()).await?;
        Ok(())
    }

    async fn pin(&mut self) -> Result<(), Error> {
        let all = backups(&self.near, &line()).await?;
        if all.is_empty() {
            return Ok(());
        }
        let index = usize::try_from(self.dice.throw(all.len() as u64)).expect("small");
        let id = all[index].id.clone();
        let pinned = pins(&self.near, &line()).await?;
        self.world.note(&format!("pinning {id}"));
        if pinned.len() > 2 {
            for old in pinned {
                // From this journal entry on, the backup may be deleted.
                self.world.note(&format!("unpinned {}", old.backup));
                for repository in self.both() {
                    unpin(&repository, &line(), &old.backup, false).await?;
                }
            }
        }
        let mine = Pin {
            backup: id.clone(),
            until_ms: None,
            hold: false,
            reason: String::new(),
            at_ms: now_ms(),
        };
        for repository in self.both() {
            // In the second repository, the backup may be deleted already, or its deletion begun.
            match pin(&repository, &line(), &mine).await {
                Ok(()) => {}
                Err(Error::Refused { .. }) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        self.world.note(&format!("pinned {id}"));
        Ok(())
    }

    async fn restore(&mut self) -> Result<(), Error> {
        let source = if self.dice.throw(2) == 0 {
            &self.near
        } else {
            &self.far
        };
        let all = backups(source, &line()).await?;
        if all.is_empty() {
            return Ok(());
        }
        let entry = &all[usize::try_from(self.dice.throw(all.len() as u64)).expect("small")];
        let number = self.dice.throw(2);
        let into = self.world.restored(number);
        let is_over = into.join("global/pg_control").exists() && self.dice.throw(4) > 0;
        self.world.note(&format!("restoring {}", entry.id));
        if !is_over {
            // Start from an empty directory. Remove the control file first, so that a kill leaves nothing startable.
            let _ = fs::remove_file(into.join("global/pg_control"));
            let _ = fs::remove_dir_all(&into);
            fs::create_dir(&into).expect("a folder");
        }
        let (from, id) = (self.world.restored_from(number), entry.id.clone());
        let ready = move |into: &std::path::Path| {
            // The restore counts as complete only with its control file, which is renamed after this.
            fs::write(&from, &id).map_err(|error| error.to_string())?;
            fs::write(into.join("recovery.signal"), "").map_err(|error| error.to_string())
        };
        if is_over {
            restore_over(source, entry, &into, &[], |_| {}, ready).await?;
        } else {
            restore_into(source, entry, &into, &[], |_| {}, ready).await?;
        }
        Ok(())
    }
}

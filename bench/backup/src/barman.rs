//! Runs Barman, backing up over the replication protocol. Barman has no archiver that compresses on the database host,
//! so its WAL archiving is not measured.

use crate::contestants::{Contestant, Helpers};
use crate::measure::Samples;
use crate::server::{Ground, remove};
use anyhow::Result;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

pub struct Barman {
    config: PathBuf,
}

impl Barman {
    /// Writes the configuration. Returns `None` if Barman is not installed.
    pub fn new(ground: &Ground) -> Result<Option<Barman>> {
        if Command::new("barman").arg("--version").output().is_err() {
            return Ok(None);
        }
        let config = ground.path("barman.conf");
        let place = |name: &str| ground.path(name).display().to_string();
        let server = format!(
            "host={} port={} user=postgres dbname=postgres",
            place("sockets"),
            ground.port
        );
        let text = format!(
            "[barman]\nbarman_user = {}\nbarman_home = {home}\nbarman_lock_directory = {home}\nlog_file = {}\nlog_level = WARNING\n\
             [bench]\ndescription = bench\nconninfo = {server}\nstreaming_conninfo = {server}\nbackup_method = postgres\n\
             backup_compression = zstd\nbackup_compression_level = 3\nbackup_compression_location = client\n\
             backup_compression_format = tar\narchiver = on\npath_prefix = {}\nimmediate_checkpoint = true\n\
             recovery_staging_path = {home}\n",
            ground.user.name,
            place("barman.log"),
            ground.postgres.display(),
            home = place("barman"),
        );
        fs::write(&config, text)?;
        Ok(Some(Barman { config }))
    }

    fn command(&self) -> Command {
        let mut command = Command::new("barman");
        command.arg("-c").arg(&self.config).arg("-q");
        command
    }
}

impl Contestant for Barman {
    fn name(&self) -> &'static str {
        "Barman"
    }

    fn repository(&self) -> &'static str {
        "barman"
    }

    fn archive_command(&self, ground: &Ground) -> Result<String> {
        let incoming = ground.path("barman/bench/incoming");
        Ok(format!("cp %p {}/%f", incoming.display()))
    }

    fn prepare(&self, ground: &Ground, _: &Path) -> Result<()> {
        let home = ground.path("barman");
        remove(&home)?;
        for folder in [home.clone(), home.join("bench"), home.join("bench/incoming")] {
            ground.user.make_dir(&folder)?;
        }
        Ok(())
    }

    fn begin(&self, _: &Ground, _: &Path) -> Result<Helpers> {
        Ok(None)
    }

    fn end(&self, _: &Ground, _: Helpers, _: &'static str, _: &mut Samples) -> Result<()> {
        Ok(())
    }

    fn meet(&self, ground: &Ground) -> Result<()> {
        // Barman refuses to back up until it has received a WAL segment.
        ground.run(
            self.command()
                .args(["switch-wal", "--force", "--archive", "bench"]),
        )?;
        Ok(())
    }

    fn back_up(&self, ground: &Ground, _: &mut Helpers) -> Result<()> {
        ground.run(self.command().args(["backup", "--wait", "bench"]))?;
        Ok(())
    }

    fn restore(&self, ground: &Ground, into: &Path, _: &mut Samples) -> Result<()> {
        ground.run(self.command().args(["recover", "bench", "latest"]).arg(into))?;
        Ok(())
    }
}

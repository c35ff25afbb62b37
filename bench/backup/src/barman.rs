//! Barman as a contestant in the backup benchmark. It backs up over the replication protocol. Barman has no archiver
//! that compresses on the database host, so its WAL archiving is not measured.

use crate::measure::Samples;
use crate::server::{Workspace, remove};
use crate::tools::{BackupTool, HelperProcess};
use anyhow::Result;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

pub struct Barman {
    config: PathBuf,
}

impl Barman {
    /// Writes the configuration. Returns `None` if Barman is not installed.
    pub fn new(workspace: &Workspace) -> Result<Option<Barman>> {
        if Command::new("barman").arg("--version").output().is_err() {
            return Ok(None);
        }
        let config = workspace.path("barman.conf");
        let path_of = |name: &str| workspace.path(name).display().to_string();
        let server = format!(
            "host={} port={} user=postgres dbname=postgres",
            path_of("sockets"),
            workspace.port
        );
        let text = format!(
            "[barman]\nbarman_user = {}\nbarman_home = {home}\nbarman_lock_directory = {home}\nlog_file = {}\nlog_level = WARNING\n\
             [bench]\ndescription = bench\nconninfo = {server}\nstreaming_conninfo = {server}\nbackup_method = postgres\n\
             backup_compression = zstd\nbackup_compression_level = 3\nbackup_compression_location = client\n\
             backup_compression_format = tar\narchiver = on\npath_prefix = {}\nimmediate_checkpoint = true\n\
             recovery_staging_path = {home}\n",
            workspace.user.name,
            path_of("barman.log"),
            workspace.postgres.display(),
            home = path_of("barman"),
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

impl BackupTool for Barman {
    fn name(&self) -> &'static str {
        "Barman"
    }

    fn repository(&self) -> &'static str {
        "barman"
    }

    fn archive_command(&self, workspace: &Workspace) -> Result<String> {
        let incoming = workspace.path("barman/bench/incoming");
        Ok(format!("cp %p {}/%f", incoming.display()))
    }

    fn prepare(&self, workspace: &Workspace, _: &Path) -> Result<()> {
        let home = workspace.path("barman");
        remove(&home)?;
        for dir in [home.clone(), home.join("bench"), home.join("bench/incoming")] {
            workspace.user.make_dir(&dir)?;
        }
        Ok(())
    }

    fn start_helper(&self, _: &Workspace, _: &Path) -> Result<HelperProcess> {
        Ok(None)
    }

    fn stop_helper(&self, _: &Workspace, _: HelperProcess, _: &'static str, _: &mut Samples) -> Result<()> {
        Ok(())
    }

    fn after_server_start(&self, workspace: &Workspace) -> Result<()> {
        // Barman refuses to back up until it has received a WAL segment.
        workspace.run(
            self.command()
                .args(["switch-wal", "--force", "--archive", "bench"]),
        )?;
        Ok(())
    }

    fn back_up(&self, workspace: &Workspace, _: &mut HelperProcess) -> Result<()> {
        workspace.run(self.command().args(["backup", "--wait", "bench"]))?;
        Ok(())
    }

    fn restore(&self, workspace: &Workspace, into: &Path, _: &mut Samples) -> Result<()> {
        workspace.run(self.command().args(["recover", "bench", "latest"]).arg(into))?;
        Ok(())
    }
}

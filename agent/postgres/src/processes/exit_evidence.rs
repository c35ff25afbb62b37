//! Collects what is known about a server that has stopped. This must precede the next start, which replaces it.

use crate::{Lifecycle, ServerLogs};
use pg_formats::ExitEvidence;
use std::path::{Path, PathBuf};

/// How much of the end of the log is read. Rejected connections can follow the relevant lines.
const TAIL_BYTES: u64 = 512 << 10;
/// The file in which the logging collector lists its current files, as lines of `FORMAT PATH`.
const CURRENT_LOGFILES: &str = "current_logfiles";

impl Lifecycle<'_> {
    /// Describes why the last server stopped, unless nothing shows a problem of its own or the disk does not respond.
    pub async fn describe_exit(self) -> Option<String> {
        let exit = self.instance.process().last_exit();
        let instance = self.instance.clone();
        let from_disk = self.instance.observer().with_disk_timeout(move || {
            let control = instance.data_directory().control_file().ok().flatten();
            let volume = nix::sys::statvfs::statvfs(&instance.config().data_dir.join("pg_wal")).ok();
            ExitEvidence {
                exit,
                control: control.map(|control| control.state),
                log: read_tail(&instance.server_logs().current_log()).unwrap_or_default(),
                free_bytes: volume
                    .map(|volume| volume.blocks_available().saturating_mul(volume.fragment_size())),
            }
        });
        let without_disk = || ExitEvidence {
            exit,
            ..ExitEvidence::default()
        };
        from_disk.await.unwrap_or_else(without_disk).describe()
    }
}

impl ServerLogs<'_> {
    /// Returns the file that the last server logged to, wherever `log_directory` is.
    fn current_log(self) -> PathBuf {
        let data_dir = &self.config.data_dir;
        let listing = os_account::read_to_string(data_dir.join(CURRENT_LOGFILES)).unwrap_or_default();
        match listing.lines().next().and_then(|line| line.split_once(' ')) {
            Some((_, path)) => data_dir.join(path),
            None => self.log_path(),
        }
    }
}

fn read_tail(path: &Path) -> std::io::Result<String> {
    let from = os_account::open(path)?
        .metadata()?
        .len()
        .saturating_sub(TAIL_BYTES);
    let text = os_account::read_log(path, from)?;
    Ok(match from {
        0 => text,
        // The first line is partial, and may lack the label that marks it as a statement.
        _ => text.split_once('\n').map_or("", |(_, rest)| rest).to_owned(),
    })
}

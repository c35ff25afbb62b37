//! Waits for the state directory's volume at startup, and records which volumes the node's directories are on.

use crate::notify;
use agent_postgres::Instance;
use mounts::Record;
use std::path::Path;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);
/// While the directories stay the same, their volumes are looked up only in every round of this number.
const FULL_ROUND: u32 = 10;

/// Blocks until the volume of `state_dir` is mounted, because the node would otherwise appear to be new. Returns
/// whether it had to wait. `config` is the path of the node configuration file.
#[must_use]
pub fn wait_for_state_volume(config: &Path, state_dir: &Path) -> bool {
    Record::next_to_config(config).register();
    let mut reported = None;
    while let Err(error) = mounts::require_mounted(state_dir) {
        let message = format!("cannot use state directory \"{}\": {error}", state_dir.display());
        if reported.as_ref() != Some(&message) {
            tracing::error!("{message}");
        }
        notify::waiting(&message);
        reported = Some(message);
        std::thread::sleep(INTERVAL);
    }
    reported.is_some()
}

/// Records the volume of `state_dir`, and makes the volumes that are recorded in it required.
pub(crate) fn use_state_dir(config: &Path, state_dir: &Path) {
    Record::in_state_dir(state_dir).register();
    // The systemd unit makes `/etc` read-only, so `pgctl init` and `pgctl join` write this record too.
    if config.is_file()
        && let Err(error) = Record::next_to_config(config).add_volumes_of(&[state_dir.to_owned()])
    {
        tracing::info!(%error, "could not record the volume of the state directory");
    }
}

/// Keeps recording the server's volumes, because a tablespace can be created at any time.
pub(crate) fn record_continuously(instance: Instance) -> std::io::Result<()> {
    let run = move || {
        let record = Record::in_state_dir(instance.state_dir());
        let (mut recorded, mut has_failed) = (Vec::new(), false);
        for round in (0..FULL_ROUND).cycle() {
            let directories = instance.data_directory().directories();
            if round == 0 || directories != recorded {
                let result = record.add_volumes_of(&directories);
                if let (Err(error), false) = (&result, has_failed) {
                    tracing::warn!(%error, "could not record the volumes of the server; retrying");
                }
                (recorded, has_failed) = (directories, result.is_err());
            }
            std::thread::sleep(INTERVAL);
        }
    };
    std::thread::Builder::new()
        .name("volumes".to_owned())
        .spawn(run)
        .map(drop)
}

//! Copies the logical slots before the first start of a data directory that was rewound, restored or copied. Otherwise
//! the standby could be promoted without them before it has restarted for them.

use super::{Terms, plan, state_file};
use crate::{Instance, PgError, ServerConf};
use agent_core::view::Upstream;
use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

/// The start does not wait longer. The periodic comparison then copies the slots.
const WITHIN: Duration = Duration::from_secs(3);

impl Instance {
    /// Returns whether there are copies to place. The configuration must have been written.
    pub(crate) async fn stage_slots_for_new_data(&self, conf: &ServerConf) -> bool {
        let data_dir = self.data_dir();
        let is_new = || data_dir.join("backup_label").exists() && !state_file::any_logical(data_dir);
        let Some(upstream) = conf
            .upstream
            .as_ref()
            .filter(|upstream| !upstream.outside && is_new())
        else {
            return false;
        };
        if let Ok(Err(error)) = tokio::time::timeout(WITHIN, self.stage_all(upstream)).await {
            tracing::debug!(%error, "could not copy the logical replication slots before the start");
        }
        !self.copies().lock().staged.is_empty()
    }

    async fn stage_all(&self, upstream: &Upstream) -> Result<(), PgError> {
        let source = self.open_source(upstream).await?;
        let theirs = self.logical_slots(&source).await?;
        let missing = plan(&[], &theirs, false, &BTreeSet::new()).missing;
        if missing.is_empty() {
            return Ok(());
        }
        let Some(terms) = self
            .off_thread(|instance| Ok(instance.configured_terms()))
            .await?
        else {
            return Ok(());
        };
        // Recovery passes through all WAL from the checkpoint on.
        let redo = self.existing_control()?.file.redo;
        let here = self.oldest_wal()?.map_or(redo, |oldest| oldest.min(redo));
        self.stage_files(&source, missing, terms.by_server, terms.most, Some(here))
            .await
    }

    /// `None` unless the stopped server is known to accept logical slots.
    fn configured_terms(&self) -> Option<Terms> {
        let setting = |name: &str| {
            let mut command = self
                .account()
                .command(&self.binaries().program("postgres"), |_| {});
            command
                .arg("-D")
                .arg(self.data_dir())
                .args(["-C", name])
                .stdin(Stdio::null());
            let output = command.output().ok().filter(|output| output.status.success())?;
            Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
        };
        (setting("wal_level")? == "logical").then_some(Terms {
            most: setting("max_replication_slots")?.parse().ok()?,
            by_server: setting("sync_replication_slots").is_some_and(|value| value == "on"),
        })
    }
}

//! Copies missing logical slots whenever a standby starts anyway, such as after a rewind. Otherwise it could be
//! promoted before it has restarted to get them.

use super::{Terms, plan, state_file};
use crate::{Instance, PgError, ServerConf};
use agent_core::view::Upstream;
use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

/// The longest that a start is delayed. After that, the periodic comparison copies the slots.
const WITHIN: Duration = Duration::from_secs(3);
/// The shorter limit for consistent data, which a failover may be waiting for.
const WITHIN_IF_CONSISTENT: Duration = Duration::from_secs(1);

impl Instance {
    /// Stages the missing slots, and returns whether there are any to install. The configuration must have been
    /// written.
    pub(crate) async fn stage_missing_slots(&self, conf: &ServerConf) -> bool {
        // Nothing would advance a copy in a standby cluster.
        let is_staged = !self.copies().lock().staged.is_empty();
        let Some(upstream) = conf
            .upstream
            .as_ref()
            .filter(|it| !it.outside && !is_staged && !conf.standby_cluster)
        else {
            return false;
        };
        let is_new = self.data_dir().join("backup_label").exists();
        let within = if is_new { WITHIN } else { WITHIN_IF_CONSISTENT };
        if let Ok(Err(error)) = tokio::time::timeout(within, self.stage_all(upstream)).await {
            tracing::debug!(%error, "could not copy the logical replication slots before the start");
        }
        !self.copies().lock().staged.is_empty()
    }

    async fn stage_all(&self, upstream: &Upstream) -> Result<(), PgError> {
        let source = self.open_source(upstream).await?;
        let theirs = self.logical_slots(&source).await?;
        let own = state_file::slot_names(self.data_dir()).unwrap_or_default();
        let mut missing = plan(&[], &theirs, false, &BTreeSet::new()).missing;
        missing.retain(|slot| !own.contains(&slot.name));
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
        self.stage_files(
            &source,
            missing,
            terms.by_server,
            terms.most.saturating_sub(own.len()),
            Some(here),
        )
        .await
    }

    /// Reads the stopped server's slot settings. Returns `None` unless it is known to accept logical slots.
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

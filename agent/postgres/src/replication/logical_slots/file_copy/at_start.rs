//! Copies the primary's logical replication slots to a standby that is about to start anyway, such as after a rewind.
//!
//! PostgreSQL reads slot files only at startup. Without this, the standby would need an extra restart to get the slots,
//! and could be promoted before that. To *stage* a slot is to fetch its files from the primary and keep them in
//! memory until they are written to the data directory just before the start.

use super::super::plan::{has_fixes, needs_copy};
use super::super::{catalog_horizon, is_delayed, state_file};
use crate::replication::walsender::Walsender;
use crate::sql::session::Session;
use crate::{LogicalSlots, PgError, ServerConf};
use agent_core::view::Upstream;
use std::process::Stdio;
use std::time::Duration;

/// How long a start waits for the upstream. After that, the periodic comparison copies the slots. A failover may be
/// waiting for this server.
const LIMIT: Duration = Duration::from_secs(1);
/// The same after a base backup or a rewind. Such a server is not a synchronous standby yet.
const NEW_DATA_LIMIT: Duration = Duration::from_secs(3);

impl LogicalSlots<'_> {
    /// Stages the missing slots, and returns whether there are any to install. The configuration must have been
    /// written. If the upstream does not respond, those that were staged while the server ran remain.
    pub(crate) async fn stage_missing_slots(self, conf: &ServerConf) -> bool {
        // Only versions before 16 copy slot files, and only minor versions in which advancing a copy is safe.
        if self.method() != super::super::Method::Files || !has_fixes(self.instance.version_num()) {
            return false;
        }
        // Nothing would advance a copy in a standby cluster, whose upstream is `outside` of it.
        let takes_copies =
            |upstream: &&Upstream| !upstream.outside && !conf.standby_cluster && !is_delayed(conf);
        if let Some(upstream) = conf.upstream.as_ref().filter(takes_copies) {
            let limit = match self.config.data_dir.join("backup_label").exists() {
                true => NEW_DATA_LIMIT,
                false => LIMIT,
            };
            let staging = self.stage_all(upstream, conf.slot.as_deref());
            if let Ok(Err(error)) = tokio::time::timeout(limit, staging).await {
                tracing::debug!(%error, "could not copy the logical replication slots before the start");
            }
        }
        self.state().files.has_staged()
    }

    /// Stages the slots of `upstream` that this data directory lacks, as far as `max_replication_slots` leaves room.
    async fn stage_all(self, upstream: &Upstream, physical_slot: Option<&str>) -> Result<(), PgError> {
        let source = self.instance.remote_servers().open_source(upstream).await?;
        let mut missing = self.list(&source).await?;
        let local_names = state_file::slot_names(&self.config.data_dir).unwrap_or_default();
        missing.retain(|slot| needs_copy(slot) && !local_names.contains(&slot.name));
        let mut names: Vec<String> = missing.iter().map(|slot| slot.name.clone()).collect();
        // Forget staged slots that were dropped since.
        self.state().files.staged.retain(|name, _| names.contains(name));
        if missing.is_empty() {
            return Ok(());
        }
        let capacity = self
            .instance
            .run_blocking(|instance| Ok(instance.logical_slots().slot_capacity()));
        let free_slots = capacity.await?.unwrap_or(0).saturating_sub(local_names.len());
        missing.truncate(free_slots);
        if let Some(slot) = physical_slot.filter(|_| !missing.is_empty()) {
            names.push(slot.to_owned());
            if let Err(error) = self.retain_catalog_rows(upstream, &source, slot, &names).await {
                tracing::warn!(%error, "catalog vacuum may affect the new copies of logical replication slots");
            }
        }
        let redo = self.instance.data_directory().existing_control()?.file.redo;
        self.stage(&source, &missing, redo).await
    }

    /// Makes `physical_slot` retain the catalog rows that the upstream's slots `names` and all local slots need.
    ///
    /// A running standby does that itself, with `hot_standby_feedback`. But it sends none until it has replayed its
    /// backlog, and the consumer may advance meanwhile.
    async fn retain_catalog_rows(
        self,
        upstream: &Upstream,
        source: &Session,
        physical_slot: &str,
        names: &[String],
    ) -> Result<(), PgError> {
        let local = state_file::catalog_xmins(&self.config.data_dir);
        let Some(horizon) = catalog_horizon::oldest(source, names, local).await? else {
            return Ok(());
        };
        let credentials = self.instance.credentials();
        let remote_servers = self.instance.remote_servers();
        let target = remote_servers
            .upstream_target(upstream, &credentials.replication_user)
            .await?;
        let feedback = async {
            let mut server = Walsender::connect(target, credentials.replication_password.expose()).await?;
            server.retain(physical_slot, horizon, None).await?;
            server.close().await;
            Ok(())
        };
        feedback
            .await
            .map_err(|error| catalog_horizon::failure(physical_slot, &error))
    }

    /// Returns `max_replication_slots` of the stopped server, if it is known to accept logical slots. With more slots
    /// than that, it refuses to start.
    fn slot_capacity(self) -> Option<usize> {
        // `postgres -C` prints a setting's value without starting the server.
        let setting = |name: &str| {
            let mut command = self
                .instance
                .account()
                .command(&self.instance.binaries().program("postgres"), |_| {});
            command
                .arg("-D")
                .arg(self.config.data_dir.as_path())
                .args(["-C", name])
                .stdin(Stdio::null());
            let output = command.output().ok().filter(|output| output.status.success())?;
            Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
        };
        setting("wal_level").filter(|level| level == "logical")?;
        setting("max_replication_slots")?.parse().ok()
    }
}

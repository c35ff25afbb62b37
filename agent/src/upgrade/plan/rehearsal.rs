//! Implements `pgctl upgrade plan --rehearse`, which loads the configuration and schema into a temporary server of the
//! new version.

use crate::upgrade::error::UpgradeError;
use crate::upgrade::plan::findings::{Severity, check_result};
use crate::upgrade::{Upgrades, find_bin_dir};
use agent_core::cluster::TransferMode;
use agent_core::redact;
use agent_postgres::Successor;
use proto::upgrade::Check;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Serializes rehearsals, because they share one directory.
static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

impl Upgrades {
    /// Runs the rehearsal for major version `to`, with at least the parameter values in `minimums`. Each error is a
    /// finding that blocks the upgrade.
    pub(in crate::upgrade) async fn rehearse(
        self: Arc<Self>,
        to: u32,
        bin_dir: Option<String>,
        minimums: BTreeMap<String, u64>,
    ) -> Check {
        // Use a separate task, so that the temporary server is removed even if the client disconnects.
        let task = tokio::spawn(async move {
            let _rehearsal_guard = ONE_AT_A_TIME.lock().await;
            let paths = self.file.paths(to);
            let (server, data_dir) = self
                .server
                .as_ref()
                .zip(paths.data_dir)
                .ok_or(UpgradeError::NoServer)?;
            let successor = Successor {
                major: to,
                bin_dir: find_bin_dir(bin_dir.as_deref(), to).await?,
                data_dir,
                state_dir: paths.state_dir,
                transfer: TransferMode::Copy,
            };
            Ok::<_, UpgradeError>(server.pg_upgrade().rehearse(&successor, &minimums).await?)
        });
        let findings = task.await.unwrap_or_else(|error| Err(error.into()));
        let findings = findings.unwrap_or_else(|error| vec![error.to_string()]);
        check_result(
            "rehearsal",
            "the new version accepts the configuration and the schema",
            Severity::Block,
            findings.iter().map(|line| redact::status_message(line)).collect(),
            "Change these settings or objects on the old cluster. One error can cause the later ones.",
        )
    }
}

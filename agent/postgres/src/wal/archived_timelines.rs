//! Finds timeline IDs that another server has used in the operator's WAL archive, such as a restored copy.
//!
//! PostgreSQL skips those IDs by running `restore_command` when it promotes. Under pgctl the ID is reserved earlier, so
//! each node runs the command when it pledges.

use super::wal_backlog::KillOnDrop;
use crate::{WalArchiver, data_directory::durable_file};
use pg_formats::TimelineId;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

/// How long the search may delay a failover.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of IDs that count as used if the archive does not answer.
const UNANSWERED_IDS: u32 = 3;
/// The destination of the command. Base backups exclude names with this prefix.
const TEMP_FILE: &str = "pgsql_tmp.pgctl_history";

impl WalArchiver<'_> {
    /// Returns the last of the consecutive timelines after `known` that the operator's archive has or may have.
    pub async fn newest_archived_timeline(self, known: TimelineId) -> Option<TimelineId> {
        let settings = self.instance.user_settings().last_operator_settings();
        let command = settings.parameters.get("restore_command")?.trim();
        if command.is_empty() || self.config.wal_commands.is_some() {
            return None;
        }
        let mut newest = known.0;
        let search = async {
            while self
                .has_history(command, TimelineId(newest.checked_add(1)?))
                .await?
            {
                newest += 1;
            }
            Some(())
        };
        if tokio::time::timeout(SEARCH_TIMEOUT, search).await != Ok(Some(())) {
            tracing::warn!("could not search the archive for timeline history files with restore_command");
            newest = newest.saturating_add(UNANSWERED_IDS);
        }
        (newest > known.0).then_some(TimelineId(newest))
    }

    /// Returns whether `template` restores the history of `timeline`; `None` if the command could not tell.
    async fn has_history(self, template: &str, timeline: TimelineId) -> Option<bool> {
        let name = format!("{:08X}.history", timeline.0);
        let parts = template.split("%%").map(|part| {
            let part = part.replace("%p", TEMP_FILE).replace("%f", &name);
            part.replace("%r", "000000000000000000000000")
        });
        let (account, data_dir) = (self.instance.account(), self.config.data_dir.as_path());
        let mut command = tokio::process::Command::from(account.command(Path::new("/bin/sh"), |_| {}));
        command
            .args(["-c", &parts.collect::<Vec<_>>().join("%")])
            .current_dir(data_dir)
            .envs(account.environment.variables())
            .env("PGDATA", data_dir)
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let spawning = self.instance.run_blocking(move |instance| {
            durable_file::remove(&instance.data_dir().join(TEMP_FILE))?;
            Ok(command.spawn())
        });
        let mut child = spawning.await.ok()?.ok()?;
        let mut kill_on_drop = KillOnDrop(child.id());
        let status = child.wait().await.ok()?;
        kill_on_drop.0.take();
        let removing = self.instance.run_blocking(|instance| {
            Ok(os_account::remove_file(instance.data_dir().join(TEMP_FILE)).is_ok())
        });
        let was_written = removing.await.ok()?;
        // Like PostgreSQL, take an exit status above 125 or a signal for a failure of the command.
        match status.code()? {
            0 => Some(was_written),
            1..=125 => Some(false),
            _ => None,
        }
    }
}

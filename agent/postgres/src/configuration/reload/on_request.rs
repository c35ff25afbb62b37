//! Verifies and reloads the configuration files as they are on disk, including changes that were made outside pgctl.

use super::SQL_TIMEOUT;
use crate::{Instance, PgError, Reloader, ServerChecks};
use agent_core::readiness::Problem;
use std::time::Duration;

const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);

impl Reloader<'_> {
    /// Checks that the server would accept its settings, authentication files and TLS files as they are on disk. Returns
    /// a defect that the server accepts but its clients may not, such as an expired certificate.
    ///
    /// # Errors
    ///
    /// Fails if PostgreSQL rejects a file, or if the files could not be checked.
    pub async fn verify_files(self) -> Result<Option<String>, PgError> {
        const ACTION: &str = "reload the configuration";
        if self.instance.process().pid().is_none() {
            return Err(PgError::NotRunning { action: ACTION });
        }
        let runtime = tokio::runtime::Handle::current();
        let verify = self.instance.run_blocking(move |instance| {
            let mut checks = ServerChecks::new(instance.clone(), runtime);
            checks.verify_reload().map_err(|problem| match problem {
                Problem::Failed { cause, .. } => PgError::unexpected(ACTION, cause),
                Problem::Unknown { why } => PgError::unexpected("verify the configuration files", why),
            })
        });
        let verified = tokio::time::timeout(VERIFY_TIMEOUT, verify).await;
        verified.map_err(|_| PgError::Deadline {
            action: "verify the configuration files",
            after: VERIFY_TIMEOUT,
            why: "the server or its disk did not respond".to_owned(),
        })?
    }

    /// Reloads the configuration files, including changes made outside pgctl.
    ///
    /// # Errors
    ///
    /// Fails without reloading if the files contain errors.
    pub async fn reload_configuration(self) -> Result<(), PgError> {
        const ACTION: &str = "read the configuration files";
        // Neither `ALTER SYSTEM` nor a line appended to `postgresql.conf` may override the agent's settings.
        if let Some(conf) = self.instance.conf_state().last_conf() {
            self.revert_alter_system(&self.settings_to_confirm(&conf)).await?;
            let keep_last = |instance: &Instance| instance.config_files().write_include_line();
            self.instance.run_blocking(keep_last).await?;
        }
        // Both views read the files when they are queried. A setting that only needs a restart is not an error.
        let sql = "SELECT format('%s, line %s: %s %s', f.sourcefile, f.sourceline, f.name, f.error) FROM pg_file_settings f \
             LEFT JOIN pg_settings s ON lower(s.name) = lower(f.name) \
             WHERE f.error IS NOT NULL AND s.context IS DISTINCT FROM 'postmaster' \
             AND f.error NOT LIKE '%cannot be changed without restarting the server' \
             UNION ALL SELECT format('pg_hba.conf, line %s: %s', line_number, error) FROM pg_hba_file_rules \
             WHERE error IS NOT NULL AND type IS NULL";
        let rejected: Vec<String> = self
            .instance
            .control_queries()
            .control_values(ACTION, sql, SQL_TIMEOUT)
            .await?;
        if !rejected.is_empty() {
            return Err(PgError::unexpected(ACTION, rejected.join("; ")));
        }
        self.signal_reload()?;
        self.wait_for_postmaster().await?;
        self.instance.memory().settings_changed();
        Ok(())
    }
}

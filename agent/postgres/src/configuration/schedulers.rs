//! The job schedulers that the agent can stop and resume without a restart: `pg_cron` and `pg_partman`'s worker.
//!
//! Their background workers do not log in, so `pg_hba.conf` does not affect them. If an extension is not loaded, its
//! parameters are placeholders without effect.

/// Configuration lines for a server that rejects clients. `pg_cron` has its parameter from version 1.6.
pub(crate) const STOP_JOBS: &str = "cron.launch_active_jobs = off\npg_partman_bgw.dbname = ''\n";

/// The titles of background workers that can be missing from `pg_stat_activity`, and are no clients. The postmaster
/// does not restart them after a SIGTERM.
pub(crate) const LAUNCHERS: [&str; 3] = ["pg_cron launcher", "pg_partman master", "autoprewarm"];

/// A condition on `pg_stat_activity` for the background workers that execute a job.
pub(crate) const IS_JOB: &str =
    "(backend_type = 'pg_cron' OR application_name LIKE 'pg_partman dynamic%' AND client_port IS NULL)";

/// A condition on `pg_stat_activity` for a `pg_cron` launcher that may still start a job. It reloads its configuration
/// only between two waits.
pub(crate) const IS_LAUNCHING: &str =
    "(backend_type = 'pg_cron launcher' AND wait_event_type IS DISTINCT FROM 'Extension')";

//! Probes whether the server accepts new sessions.
//!
//! A login costs the server a process and up to four log lines. On an idle server, most rounds therefore only confirm
//! that the preconditions of the last login are unchanged. Any change or doubt leads to a login in the same round.

use crate::{Instance, NO_TIMEOUT, ProbeOutcome};
use pg_client::Rows;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

/// A round logs in if the last login is this old. With one round per second, that is every fifth round.
const MAX_LOGIN_AGE: Duration = Duration::from_millis(4_500);
const PRECONDITIONS_TIMEOUT: Duration = Duration::from_millis(200);
/// Fails if a system catalog that a login reads is locked. The result changes with a reload, and with the attributes of
/// the agent's role and database.
const PRECONDITIONS_SQL: &str = "\
    LOCK pg_class, pg_attribute, pg_index, pg_namespace, pg_db_role_setting IN ACCESS SHARE MODE; \
    SELECT pg_conf_load_time() AS loaded, (SELECT xmin FROM pg_authid WHERE rolname = session_user) AS role_version, \
    (SELECT xmin FROM pg_database WHERE datname = current_database()) AS database_version";

/// What a login depends on, as far as that is visible without one.
#[derive(PartialEq, Eq)]
struct Preconditions {
    postmaster: i32,
    catalogs: Rows,
    /// The inode, owner and mode of the Unix socket, the data directory and the control file.
    files: Vec<(u64, u32, u32)>,
}

/// Probes the server with new sessions.
#[derive(Default)]
pub struct LoginProbe {
    /// When the last login was answered, and what held just before it. `None` after any other outcome.
    answered: Option<(Instant, Preconditions)>,
}

impl LoginProbe {
    /// Runs one round, which always logs in unless the server `is_idle`. The login has no timeout, because it would
    /// leave its backend behind.
    pub async fn probe(&mut self, instance: &Instance, is_idle: bool) -> ProbeOutcome {
        let current = match is_idle {
            true => Preconditions::read(instance).await,
            false => None,
        };
        if let Some((at, previous)) = &self.answered
            && at.elapsed() < MAX_LOGIN_AGE
            && current.as_ref() == Some(previous)
        {
            return ProbeOutcome::Answered;
        }
        let outcome = instance.health_probes().probe_new_session(NO_TIMEOUT).await;
        self.answered = current
            .filter(|_| outcome == ProbeOutcome::Answered)
            .map(|current| (Instant::now(), current));
        outcome
    }
}

impl Preconditions {
    /// Returns `None` if the postmaster cannot run, or if anything cannot be read promptly.
    async fn read(instance: &Instance) -> Option<Preconditions> {
        let postmaster = instance.process().pid()?;
        let can_run = instance.health_probes().probe_postmaster() == ProbeOutcome::Answered;
        if !can_run || !instance.control().is_open_to(postmaster) {
            return None;
        }
        let action = "check the preconditions of a login";
        let queries = instance.control_queries();
        let catalogs = queries.upkeep_rows(action, PRECONDITIONS_SQL, PRECONDITIONS_TIMEOUT);
        let catalogs = catalogs.await.ok()?;
        let config = instance.config();
        let paths = [
            config.socket_dir.join(format!(".s.PGSQL.{}", config.port)),
            config.data_dir.clone(),
            config.data_dir.join("global/pg_control"),
        ];
        let identify = |path| {
            std::fs::metadata(path)
                .ok()
                .map(|it| (it.ino(), it.uid(), it.mode()))
        };
        let identify_all = move || paths.into_iter().map(identify).collect::<Option<Vec<_>>>();
        Some(Preconditions {
            postmaster,
            catalogs,
            files: instance.observer().with_disk_timeout(identify_all).await??,
        })
    }
}

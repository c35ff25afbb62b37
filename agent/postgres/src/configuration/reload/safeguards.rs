//! Decides which steps a reload needs before failover safety may rely on it. This does no I/O.
//!
//! An *unsatisfiable* `synchronous_standby_names` is one that no standby can meet. The *login block* stops all logins,
//! including those of superusers, while a major upgrade has moved the clients elsewhere.

use crate::ServerConf;
use crate::configuration::conf_state::ConfirmedConf;
use crate::server::clients::PreviousAccess;
use agent_core::cluster::SyncRule;

/// The steps that only some reloads need.
pub(super) struct Safeguards {
    /// Wait until the postmaster has signaled all its children.
    pub(super) awaits_postmaster: bool,
    /// Set if the client sessions must be terminated. It says whether the server accepted clients before.
    pub(super) terminates_clients: Option<PreviousAccess>,
    /// Confirm that the WAL senders have applied a new `synchronous_standby_names`, because they release commits.
    pub(super) confirms_wal_senders: bool,
}

impl Safeguards {
    /// Returns the steps for a change to `conf`. `confirmed` is the configuration that was in effect, if it is known.
    /// `priority_pids` has the backend of the agent's session and, in recovery, the startup process.
    pub(super) fn of(
        confirmed: Option<&ConfirmedConf>,
        conf: &ServerConf,
        priority_pids: &[i32],
    ) -> Safeguards {
        let old_standby_names = confirmed.map(|confirmed| &confirmed.conf.synchronous_standby_names);
        let may_acknowledge_commits = could_acknowledge_commits(priority_pids, old_standby_names);
        let changes_standby_names = old_standby_names != Some(&conf.synchronous_standby_names);
        Safeguards {
            awaits_postmaster: may_acknowledge_commits || conf.refuse_clients,
            terminates_clients: conf.refuse_clients.then(|| previous_access(confirmed, conf)),
            confirms_wal_senders: may_acknowledge_commits && changes_standby_names,
        }
    }
}

/// Returns whether a process with the old settings could acknowledge a commit. `standby_names` is the old
/// `synchronous_standby_names`, if it is known.
fn could_acknowledge_commits(priority_pids: &[i32], standby_names: Option<&String>) -> bool {
    // A standby, or a server that is being promoted, also has a startup process.
    let is_primary = priority_pids.len() == 1;
    // No standby can meet the "unsatisfiable" rule, so every commit waits.
    is_primary && standby_names != Some(&SyncRule::unsatisfiable())
}

/// Returns whether the server accepted any client that `conf` rejects, judging by the previously `confirmed`
/// configuration.
fn previous_access(confirmed: Option<&ConfirmedConf>, conf: &ServerConf) -> PreviousAccess {
    let Some(ConfirmedConf { conf: before, .. }) = confirmed else {
        return PreviousAccess::Unknown;
    };
    // The login block also stops superusers. A server that has rejected clients without it may still have accepted one.
    let adds_login_block = before.active_login_block().is_none() && conf.active_login_block().is_some();
    if !before.refuse_clients {
        PreviousAccess::Accepted
    } else if adds_login_block {
        PreviousAccess::Unknown
    } else {
        PreviousAccess::Rejected
    }
}

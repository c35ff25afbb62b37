//! Finds what would disable the [login block](pg_client::login_block) during a major upgrade.
//!
//! The block keeps superusers from logging in to the cluster that has no clients, where their writes would be lost. The
//! agent sets it through `local_preload_libraries`, so any setting that overrides this parameter disables it.

use crate::cutover::reconcile::{Difference, query_differences};
use crate::error::UpgradeError;
use crate::primary::Primary;
use agent_core::cluster::ClusterState;
use agent_core::view::ClusterView;

/// Selects the name and detail of each value that takes precedence over the agent's file for a superuser.
pub(super) const OVERRIDES: &str = concat!(
    "SELECT format('login-block:%s:%s', coalesce(datname, 'all'), coalesce(rolname, 'all')) AS name, \
      format('is set; run ALTER ROLE %s%s RESET local_preload_libraries', coalesce(quote_ident(rolname), 'ALL'), \
        ' IN DATABASE ' || quote_ident(datname)) AS detail \
    FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase LEFT JOIN pg_roles r ON r.oid = setrole, \
      unnest(setconfig) entry \
    WHERE starts_with(lower(entry), 'local_preload_libraries=') AND (setrole = 0 OR rolsuper AND rolname <> 'pgctl_upgrade') \
    AND (setdatabase = 0 OR ",
    pg_client::valid_database!(),
    ") UNION SELECT 'login-block:system', 'is set; run ALTER SYSTEM RESET local_preload_libraries on each server' \
    FROM pg_file_settings WHERE lower(name) = 'local_preload_libraries' AND sourcefile LIKE '%/postgresql.auto.conf'"
);

/// Returns the overrides on the servers of the cluster that is about to lose its clients.
pub(crate) async fn differences(primary: &Primary) -> Result<Vec<Difference>, UpgradeError> {
    let mut found = query_differences(&primary.open("postgres").await?, OVERRIDES).await?;
    for standby in primary.standbys() {
        // A standby that is down does not prevent a cutover.
        if let Ok(session) = standby.open("postgres").await {
            let mut more = query_differences(&session, OVERRIDES).await?;
            more.retain(|difference| !found.contains(difference));
            found.extend(more);
        }
    }
    Ok(found)
}

/// Returns the difference that outdated agents make, which keep the block off.
pub(crate) fn outdated_agents(state: &ClusterState, view: &ClusterView) -> Option<Difference> {
    let reports = view.reports.values().map(|(_, report)| report);
    let outdated = reports.filter(|report| report.predates_login_block());
    let names: Vec<_> = outdated.map(|report| state.name_of(report.node)).collect();
    let detail = format!(
        "is off, so a superuser's writes to the cluster without clients would be lost; update the agents of {}",
        names.join(", ")
    );
    (!names.is_empty()).then(|| Difference::new("login-block:agents", detail))
}

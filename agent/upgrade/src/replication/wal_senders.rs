//! Lets the upgrade's subscriptions pass the [login block](pg_client::login_block) of PostgreSQL 13 and 14, whose WAL
//! senders load a session's libraries too. A subscriber can replace the `options` of its connection string, so the bypass
//! is a setting of the upgrade's role.

use super::execute_sql;
use crate::error::UpgradeError;
use agent_postgres::{Session, UPGRADE_ROLE};
use pg_client::login_block::PARAMETER;

/// Gives the role that setting on a primary that needs it, and otherwise removes it, because `pg_dumpall` writes it as
/// invalid SQL.
pub(crate) async fn update_bypass(session: &Session) -> Result<(), UpgradeError> {
    let sql = format!(
        "DO $$ DECLARE \
           is_needed bool := current_setting('server_version_num')::int < 150000 \
             AND current_setting('pgctl.clients', true) IS NOT DISTINCT FROM 'refused'; \
           is_set bool := EXISTS (SELECT FROM pg_db_role_setting \
             WHERE setrole = '{UPGRADE_ROLE}'::regrole AND '{PARAMETER}=' = ANY (setconfig)); \
         BEGIN \
           IF is_needed AND NOT is_set THEN ALTER ROLE {UPGRADE_ROLE} SET {PARAMETER} FROM CURRENT; \
           ELSIF is_set AND NOT is_needed THEN ALTER ROLE {UPGRADE_ROLE} RESET {PARAMETER}; END IF; \
         END $$"
    );
    execute_sql(session, "configure the upgrade's role", &sql).await
}

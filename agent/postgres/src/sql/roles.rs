//! Maintains the roles that nodes use for replication, rewinds and upgrades.

use crate::configuration::conf_text::{quote_name, sql_literal};
use crate::configuration::hba::UPGRADE_ROLE;
use crate::sql::session::Session;
use crate::{PgError, Roles};
use std::time::Duration;

const ACTION: &str = "create the roles for replication and rewind";
const SQL_TIMEOUT: Duration = Duration::from_secs(5);
/// The functions that `pg_rewind` calls on its source.
const REWIND_FUNCTIONS: [&str; 4] = [
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
];

impl Roles<'_> {
    /// On a primary, ensures that the replication and rewind roles exist with their passwords and privileges.
    /// Idempotent. Only the SCRAM verifiers are sent, so the passwords never reach the server or its log.
    ///
    /// # Errors
    ///
    /// Returns [`PgError::RoleIsSuperuser`] if a superuser has one of the names.
    pub async fn ensure_roles(self) -> Result<(), PgError> {
        let credentials = self.instance.credentials();
        // Commit locally, because no standby may be able to connect until its role exists.
        let settings = ["synchronous_commit=local"];
        let session = self.instance.sessions().session(&settings, SQL_TIMEOUT).await?;
        let (replication, rewind) = (&credentials.replication_user, &credentials.rewind_user);
        ensure_role(
            &session,
            replication,
            "REPLICATION",
            credentials.replication_password.expose(),
            &self.config.superuser,
        )
        .await?;
        if rewind != replication {
            let password = credentials.rewind_password.expose();
            ensure_role(&session, rewind, "", password, &self.config.superuser).await?;
        }
        let mut grants: Vec<String> = REWIND_FUNCTIONS
            .iter()
            .map(|function| format!("GRANT EXECUTE ON FUNCTION {function} TO {}", quote_name(rewind)))
            .collect();
        if self.instance.major() >= 15 {
            grants.push(format!("GRANT pg_checkpoint TO {}", quote_name(rewind)));
        }
        if self.instance.major() >= 16 {
            // This lets a node rejoin even if clients have taken all other connections.
            grants.push(format!(
                "GRANT pg_use_reserved_connections TO {}",
                quote_name(rewind)
            ));
        }
        session.execute(ACTION, &grants.join("; "), SQL_TIMEOUT).await
    }

    /// Applies the latest passwords to the WAL receiver's password file and, on a primary, to the roles. A stopped
    /// server gets them at its start.
    pub async fn apply_credentials(self) -> Result<(), PgError> {
        let Some(conf) = self
            .instance
            .conf_state()
            .last_conf()
            .filter(|_| self.instance.process().current().is_some())
        else {
            return Ok(());
        };
        self.instance.reloader().reconfigure(&conf).await?;
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let standby = session
            .text(ACTION, "SELECT pg_is_in_recovery()", SQL_TIMEOUT)
            .await?;
        match standby.as_deref() {
            Some("f") => self.ensure_roles().await,
            _ => Ok(()),
        }
    }
}

/// Returns the SQL that creates the upgrade's role or sets its password. It contains only the password's SCRAM
/// verifier.
#[must_use]
pub fn upgrade_role_sql(password: &str) -> String {
    let verifier = sql_literal(&postgres_protocol::password::scram_sha_256(password.as_bytes()));
    // Settings of a role override those of a database, in replication workers too.
    let overrides = [
        "default_transaction_read_only = off",
        "default_transaction_isolation = 'read committed'",
        "statement_timeout = 0",
        "idle_in_transaction_session_timeout = 0",
    ];
    let overrides = overrides
        .map(|setting| format!("; ALTER ROLE {UPGRADE_ROLE} SET {setting}"))
        .concat();
    format!(
        "DO $do$ BEGIN IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = '{UPGRADE_ROLE}') THEN \
         CREATE ROLE {UPGRADE_ROLE}; END IF; END $do$; \
         ALTER ROLE {UPGRADE_ROLE} WITH LOGIN SUPERUSER REPLICATION PASSWORD {verifier}{overrides}"
    )
}

/// Creates or updates the login role `name`, with additional `attributes` in SQL syntax. Refuses to change a superuser.
async fn ensure_role(
    session: &Session,
    name: &str,
    attributes: &str,
    password: &str,
    superuser: &str,
) -> Result<(), PgError> {
    let is_superuser_sql = format!(
        "SELECT rolsuper FROM pg_roles WHERE rolname = {}",
        sql_literal(name)
    );
    let is_superuser = session.text(ACTION, &is_superuser_sql, SQL_TIMEOUT).await?;
    if is_superuser.as_deref() == Some("t") || name == superuser {
        return Err(PgError::RoleIsSuperuser {
            role: name.to_owned(),
        });
    }
    let verb = if is_superuser.is_some() { "ALTER" } else { "CREATE" };
    let verifier = postgres_protocol::password::scram_sha_256(password.as_bytes());
    let (role, verifier) = (quote_name(name), sql_literal(&verifier));
    let sql = format!("{verb} ROLE {role} WITH LOGIN {attributes} PASSWORD {verifier}");
    session.execute(ACTION, &sql, SQL_TIMEOUT).await
}

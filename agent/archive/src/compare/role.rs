//! Maintains the database role with which a comparison reads the tables. It has no password, and no privilege to write.

use super::CompareError;
use super::server::Session;
use agent_core::cluster::COMPARE_ROLE;
use pg_client::catalog::VALID_DATABASE;

/// The first major version with the role `pg_read_all_data`. Before it, the superuser reads.
pub(super) const SINCE_MAJOR: u32 = 14;

/// Creates or repairs the role on the primary. `control` is a superuser's session.
pub(super) async fn ensure(control: &Session) -> Result<(), CompareError> {
    for query in [missing_definition(), missing_grants()] {
        let statements: Vec<String> = control.query(&query).await?.values()?;
        for statement in statements {
            control.query(&statement).await?;
        }
    }
    Ok(())
}

/// Selects the statements that the role's definition still needs. Each row of `VALUES` has a step number, a statement,
/// and the condition under which it is unnecessary. Only a superuser can change the settings of steps 4 and 5.
fn missing_definition() -> String {
    format!(
        "SELECT format(statement, '{COMPARE_ROLE}') FROM (SELECT) one LEFT JOIN pg_roles r ON rolname = '{COMPARE_ROLE}', \
         LATERAL (VALUES (1, 'CREATE ROLE %s', r.oid IS NOT NULL), \
           (2, 'ALTER ROLE %s LOGIN INHERIT BYPASSRLS NOSUPERUSER', rolcanlogin AND rolinherit AND rolbypassrls AND NOT rolsuper), \
           (3, 'GRANT pg_read_all_data TO %s', pg_has_role(r.oid, 'pg_read_all_data', 'USAGE')), \
           (4, 'ALTER ROLE %s SET lc_messages = ''C''', 'lc_messages=C' = ANY (rolconfig)), \
           (5, 'ALTER ROLE %s SET event_triggers = off', \
            'event_triggers=off' = ANY (rolconfig) OR current_setting('event_triggers', true) IS NULL) \
         ) s (step, statement, is_done) WHERE is_done IS NOT TRUE ORDER BY step"
    )
}

/// Selects a `GRANT` for each database that the role cannot connect to yet.
fn missing_grants() -> String {
    format!(
        "SELECT format('GRANT CONNECT ON DATABASE %I TO {COMPARE_ROLE}', datname) FROM pg_database \
         WHERE datallowconn AND {VALID_DATABASE} AND NOT has_database_privilege('{COMPARE_ROLE}', oid, 'CONNECT')"
    )
}

//! The role that reads the tables. It has no password, and no privilege to write.

use super::CompareError;
use super::server::Session;
use agent_core::cluster::COMPARE_ROLE;
use pg_client::catalog::VALID_DATABASE;

/// The first major version with the role `pg_read_all_data`. Before it, the superuser reads.
pub(super) const SINCE_MAJOR: u32 = 14;

/// Creates or repairs the role on the primary. Only a superuser can change the two settings.
pub(super) async fn ensure(control: &Session) -> Result<(), CompareError> {
    let definition = format!(
        "SELECT format(statement, '{COMPARE_ROLE}') FROM (SELECT) one LEFT JOIN pg_roles r ON rolname = '{COMPARE_ROLE}', \
         LATERAL (VALUES (1, 'CREATE ROLE %s', r.oid IS NOT NULL), \
           (2, 'ALTER ROLE %s LOGIN INHERIT BYPASSRLS NOSUPERUSER', rolcanlogin AND rolinherit AND rolbypassrls AND NOT rolsuper), \
           (3, 'GRANT pg_read_all_data TO %s', pg_has_role(r.oid, 'pg_read_all_data', 'USAGE')), \
           (4, 'ALTER ROLE %s SET lc_messages = ''C''', 'lc_messages=C' = ANY (rolconfig)), \
           (5, 'ALTER ROLE %s SET event_triggers = off', \
            'event_triggers=off' = ANY (rolconfig) OR current_setting('event_triggers', true) IS NULL) \
         ) s (step, statement, is_done) WHERE is_done IS NOT TRUE ORDER BY step"
    );
    let access = format!(
        "SELECT format('GRANT CONNECT ON DATABASE %I TO {COMPARE_ROLE}', datname) FROM pg_database \
         WHERE datallowconn AND {VALID_DATABASE} AND NOT has_database_privilege('{COMPARE_ROLE}', oid, 'CONNECT')"
    );
    for query in [definition, access] {
        let statements: Vec<String> = control.query(&query).await?.values()?;
        for statement in statements {
            control.query(&statement).await?;
        }
    }
    Ok(())
}

//! Maintains the roles that nodes use for replication, rewinds and upgrades.
//!
//! One procedure creates the roles, sets new passwords and repairs damage: it reads the catalogs, and changes only what
//! differs. It never waits for a synchronous standby, because none may be able to log in until it has finished.
//!
//! A *verifier* is the SCRAM hash of a password. The *control session* is the agent's persistent connection to its
//! server.

use crate::configuration::conf_text::{quote_name, sql_literal};
use crate::configuration::hba::UPGRADE_ROLE;
use crate::sql::session::Session;
use crate::{PgError, Roles};
use pg_client::Rows;
use pg_client::settings::{Group, overrides};
use pg_formats::{RoleFault, RoleState};
use redact::Secret;
use std::collections::BTreeMap;
use std::time::Duration;

const ACTION: &str = "maintain the roles for replication and rewind";
const SQL_TIMEOUT: Duration = Duration::from_secs(5);
/// The functions that `pg_rewind` calls on its source.
const REWIND_FUNCTIONS: [&str; 4] = [
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
];

/// Precedes each change. The setting keeps ordinary event triggers from rejecting or delaying it.
const BEGIN_CHANGE: &str = "SET TRANSACTION READ WRITE; SET LOCAL session_replication_role = replica";

/// The password hash of each role. A hash has a random salt, so it is computed once and then compared as text. The lock
/// also keeps two repairs from running concurrently.
#[derive(Default)]
pub(crate) struct Verifiers(tokio::sync::Mutex<BTreeMap<String, Verifier>>);

struct Verifier {
    password: Secret,
    hash: String,
    /// The postmaster on which the role has had this hash. Any other server may have another hash of the same password.
    stored_on: Option<i32>,
}

impl Verifier {
    fn new(password: &Secret) -> Verifier {
        Verifier {
            password: password.clone(),
            hash: postgres_protocol::password::scram_sha_256(password.expose().as_bytes()),
            stored_on: None,
        }
    }

    /// Records that the role has this hash on `postmaster`. Returns whether that is the first time on this server.
    fn record_stored_on(&mut self, postmaster: Option<i32>) -> bool {
        std::mem::replace(&mut self.stored_on, postmaster) != postmaster
    }
}

/// One of the agents' roles, and what it is used for.
struct AgentRole<'a> {
    name: &'a str,
    password: &'a Secret,
    replicates: bool,
    rewinds: bool,
}

/// A privilege that a role needs.
struct Privilege {
    /// The SQL condition under which the role `r` has it.
    test: String,
    /// The privilege as `GRANT` names it.
    name: String,
    options: &'static str,
}

impl Roles<'_> {
    /// On a primary, ensures that the replication and rewind roles exist with their passwords and privileges.
    /// Idempotent. Only the SCRAM verifiers are sent, so the passwords never reach the server or its log.
    ///
    /// # Errors
    ///
    /// Returns [`PgError::RoleIsSuperuser`] if a superuser has one of the names.
    pub async fn ensure_roles(self) -> Result<(), PgError> {
        let settings = ["synchronous_commit=local"];
        let session = self.instance.sessions().session(&settings, SQL_TIMEOUT).await?;
        self.reconcile(Some(&session), &mut Vec::new()).await
    }

    /// Like [`Roles::ensure_roles`], on the persistent control session. Adds a description of each repair to
    /// `repairs`, even if a later one fails.
    pub async fn repair_roles(self, repairs: &mut Vec<String>) -> Result<(), PgError> {
        self.reconcile(None, repairs).await
    }

    /// Brings both roles into their required state. Without a `session`, uses the control session.
    async fn reconcile(self, session: Option<&Session>, repairs: &mut Vec<String>) -> Result<(), PgError> {
        let mut verifiers = self.instance.verifiers().0.lock().await;
        let credentials = self.instance.credentials();
        let is_one_role = credentials.rewind_user == credentials.replication_user;
        let replication = AgentRole {
            name: &credentials.replication_user,
            password: &credentials.replication_password,
            replicates: true,
            rewinds: is_one_role,
        };
        let rewind = AgentRole {
            name: &credentials.rewind_user,
            password: &credentials.rewind_password,
            replicates: false,
            rewinds: true,
        };
        let roles = if is_one_role {
            vec![replication]
        } else {
            vec![replication, rewind]
        };
        let mut result = Ok(());
        for role in &roles {
            let verifier = verifiers
                .entry(role.name.to_owned())
                .or_insert_with(|| Verifier::new(role.password));
            if verifier.password != *role.password {
                *verifier = Verifier::new(role.password);
            }
            // A problem with one role must not leave the other unrepaired.
            result = result.and(self.reconcile_role(session, role, verifier, repairs).await);
        }
        result
    }

    /// Repairs the attributes, password, settings and privileges of one role.
    async fn reconcile_role(
        self,
        session: Option<&Session>,
        role: &AgentRole<'_>,
        verifier: &mut Verifier,
        repairs: &mut Vec<String>,
    ) -> Result<(), PgError> {
        let postmaster = self.instance.process().pid();
        let privileges = self.privileges(role);
        let (found, lacking) = self.inspect(session, role.name, &privileges).await?;
        let has_log_setting = found.as_ref().is_some_and(sets_log_statement);
        let mut faults = RoleFault::find(found.as_ref(), &verifier.hash, role.replicates);
        if !faults.is_empty() {
            let is_superuser =
                found.is_some_and(|found| found.superuser) || role.name == self.config.superuser;
            if is_superuser {
                return Err(PgError::RoleIsSuperuser {
                    role: role.name.to_owned(),
                });
            }
            self.query(session, &repair_sql(role, &verifier.hash, &faults))
                .await?;
        }
        // Setting a password for the first time on this server is no repair.
        let is_first_time = verifier.record_stored_on(postmaster);
        if is_first_time {
            faults.retain(|fault| *fault != RoleFault::Password);
        }
        if !faults.is_empty() {
            let faults: Vec<String> = faults.iter().map(RoleFault::describe).collect();
            repairs.push(format!("repaired role \"{}\" ({})", role.name, faults.join(", ")));
        }
        // The other agents probe the primary as this role every second, which must not fill its log. An operator's own
        // `log_statement` stays.
        if role.rewinds && !has_log_setting {
            self.query(session, &disable_logging_sql(role)).await?;
        }
        if !lacking.is_empty() {
            self.query(session, &grant_sql(role, &lacking)).await?;
            let names: Vec<&str> = lacking.iter().map(|privilege| privilege.name.as_str()).collect();
            repairs.push(format!("granted {} to role \"{}\"", names.join(", "), role.name));
        }
        Ok(())
    }

    /// Returns the privileges that `role` needs. Both roles connect to the agent's database: for `pg_rewind`, and to
    /// synchronize logical replication slots.
    fn privileges(self, role: &AgentRole<'_>) -> Vec<Privilege> {
        let major = self.instance.major();
        let mut privileges = vec![Privilege {
            test: "has_database_privilege(r.oid, current_database(), 'CONNECT')".to_owned(),
            name: format!(
                "CONNECT ON DATABASE {}",
                quote_name(&self.instance.sessions().database())
            ),
            options: "",
        }];
        if !role.rewinds {
            return privileges;
        }
        privileges.extend(REWIND_FUNCTIONS.map(|function| Privilege {
            test: format!("has_function_privilege(r.oid, '{function}', 'EXECUTE')"),
            name: format!("EXECUTE ON FUNCTION {function}"),
            options: "",
        }));
        // The reserved connections let a node rejoin even if clients have taken all others.
        let memberships = [("pg_checkpoint", 15), ("pg_use_reserved_connections", 16)];
        let memberships = memberships.into_iter().filter(|(_, since)| major >= *since);
        privileges.extend(memberships.map(|(name, _)| Privilege {
            test: format!("pg_has_role(r.oid, '{name}', 'USAGE')"),
            name: name.to_owned(),
            options: if major >= 16 { " WITH INHERIT TRUE" } else { "" },
        }));
        privileges
    }

    /// Returns the state of the role `name` if it exists, and those of `privileges` that it lacks.
    async fn inspect<'p>(
        self,
        session: Option<&Session>,
        name: &str,
        privileges: &'p [Privilege],
    ) -> Result<(Option<RoleState>, Vec<&'p Privilege>), PgError> {
        let tests: Vec<&str> = privileges.iter().map(|it| it.test.as_str()).collect();
        let sql = format!(
            "SELECT json_build_array(json_build_object('superuser', rolsuper, 'verifier', rolpassword, \
             'login', rolcanlogin, 'replication', rolreplication, 'inherit', rolinherit, \
             'connection_limit', rolconnlimit, 'expires', (rolvaliduntil < 'infinity') IS TRUE, \
             'settings', ARRAY(SELECT json_build_array(datname, unnest(setconfig)) FROM pg_db_role_setting \
             LEFT JOIN pg_database d ON d.oid = setdatabase WHERE setrole = r.oid)), ARRAY[{}]) \
             FROM pg_authid r WHERE rolname = {}",
            tests.join(", "),
            sql_literal(name)
        );
        let Some(json) = self.query(session, &sql).await?.optional_value::<String>()? else {
            return Ok((None, privileges.iter().collect()));
        };
        // The parser's message could quote the password hash.
        let (state, held): (RoleState, Vec<bool>) = serde_json::from_str(&json)
            .map_err(|_| PgError::unexpected(ACTION, "could not parse the description of a role"))?;
        let lacking = privileges.iter().zip(held).filter(|(_, is_held)| !is_held);
        Ok((Some(state), lacking.map(|(privilege, _)| privilege).collect()))
    }

    async fn query(self, session: Option<&Session>, sql: &str) -> Result<Rows, PgError> {
        match session {
            Some(session) => session.rows(ACTION, sql, SQL_TIMEOUT).await,
            None => {
                self.instance
                    .control_queries()
                    .upkeep_rows(ACTION, sql, SQL_TIMEOUT)
                    .await
            }
        }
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
        // A primary must not wait for a reload here, which a hung WAL sender can hold up.
        if conf.upstream.is_some() {
            self.instance.reloader().reconfigure(&conf).await?;
        }
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let is_standby: bool = session
            .value(ACTION, "SELECT pg_is_in_recovery()", SQL_TIMEOUT)
            .await?;
        match is_standby {
            true => Ok(()),
            false => self.ensure_roles().await,
        }
    }
}

/// Returns the SQL that creates the upgrade's role or sets its password. It contains only the password's SCRAM
/// verifier.
#[must_use]
pub fn upgrade_role_sql(password: &str) -> String {
    let verifier = sql_literal(&postgres_protocol::password::scram_sha_256(password.as_bytes()));
    // Give the role the agent's session settings, except for the search path and the output formats. Settings of a role
    // override those of a database, in replication workers too. The version `u32::MAX` selects the parameters of all
    // versions.
    let overrides = overrides(u32::MAX, &[Group::SearchPath, Group::Output]).join(";");
    // The initial copy of a table would convert its rows from `client_encoding`, although they arrive converted.
    // An older version lacks some parameters, and `pg_dumpall` writes an empty list of libraries as invalid SQL.
    format!(
        "DO $do$ DECLARE name text; value text; BEGIN IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = '{UPGRADE_ROLE}') THEN \
         CREATE ROLE {UPGRADE_ROLE}; END IF; \
         FOR name, value IN SELECT split_part(s, '=', 1), split_part(s, '=', 2) FROM unnest(string_to_array('{overrides}', ';')) s LOOP \
         CONTINUE WHEN current_setting(name, true) IS NULL OR name LIKE '%libraries'; \
         EXECUTE format('ALTER ROLE {UPGRADE_ROLE} SET %I = %L', name, value); END LOOP; END $do$; \
         ALTER ROLE {UPGRADE_ROLE} SET client_encoding = SQL_ASCII; \
         ALTER ROLE {UPGRADE_ROLE} WITH LOGIN SUPERUSER REPLICATION PASSWORD {verifier}"
    )
}

fn sets_log_statement(role: &RoleState) -> bool {
    role.settings
        .iter()
        .any(|(_, setting)| setting.starts_with("log_statement="))
}

/// Returns the statements that keep the queries of `role` out of the server log.
fn disable_logging_sql(role: &AgentRole<'_>) -> String {
    let name = quote_name(role.name);
    format!(
        "{BEGIN_CHANGE}; ALTER ROLE {name} SET log_statement = none; ALTER ROLE {name} SET log_min_duration_statement = -1; \
         ALTER ROLE {name} SET log_duration = off"
    )
}

/// Returns the statements that grant `privileges` to `role`, in one transaction.
fn grant_sql(role: &AgentRole<'_>, privileges: &[&Privilege]) -> String {
    let name = quote_name(role.name);
    let grants: Vec<String> = privileges
        .iter()
        .map(|privilege| format!("GRANT {} TO {name}{}", privilege.name, privilege.options))
        .collect();
    format!("{BEGIN_CHANGE}; {}", grants.join("; "))
}

/// Returns the statements that remove `faults` from `role`, in one transaction.
fn repair_sql(role: &AgentRole<'_>, hash: &str, faults: &[RoleFault]) -> String {
    let name = quote_name(role.name);
    let password = format!("PASSWORD {}", sql_literal(hash));
    let statement = |fault: &RoleFault| {
        let change = match fault {
            RoleFault::Missing => {
                let replication = if role.replicates { "REPLICATION" } else { "" };
                return format!("CREATE ROLE {name} LOGIN {replication} {password}");
            }
            RoleFault::Password => password.clone(),
            RoleFault::NoLogin => "LOGIN".to_owned(),
            RoleFault::NoReplication => "REPLICATION".to_owned(),
            RoleFault::NoInherit => "INHERIT".to_owned(),
            RoleFault::ConnectionLimit => "CONNECTION LIMIT -1".to_owned(),
            RoleFault::Expires => "VALID UNTIL 'infinity'".to_owned(),
            RoleFault::Setting { database: None, name } => format!("RESET {}", quote_name(name)),
            RoleFault::Setting {
                database: Some(database),
                name,
            } => {
                format!("IN DATABASE {} RESET {}", quote_name(database), quote_name(name))
            }
        };
        format!("ALTER ROLE {name} {change}")
    };
    let statements: Vec<String> = faults.iter().map(statement).collect();
    format!("{BEGIN_CHANGE}; {}", statements.join("; "))
}

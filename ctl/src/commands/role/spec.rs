//! Parses the role file of `pgctl role apply` into rules. Each rule is a query that checks a condition, and the
//! statement that establishes it.
//!
//! Each database gets three group roles: `DATABASE_read`, `DATABASE_write` and `DATABASE_migrate`. Privileges are
//! granted to these groups, and a login becomes a member of the group that matches its access level.

use crate::failure::Failure;
use pg_quote::{identifier as quote_identifier, literal};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoleSpec {
    pub databases: BTreeMap<String, Database>,
    #[serde(default)]
    pub logins: BTreeMap<String, Login>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Database {
    #[serde(default = "public")]
    pub schemas: Vec<String>,
}

fn public() -> Vec<String> {
    vec!["public".to_owned()]
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// The login's access level.
    pub may: AccessLevel,
    /// Defaults to all databases in the file.
    #[serde(default)]
    pub databases: Vec<String>,
    /// The expiration time, in a format that PostgreSQL accepts.
    pub until: Option<String>,
    /// The connection limit.
    pub connections: Option<u32>,
    /// A file whose first line is the initial password. An existing password is not changed.
    pub password_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessLevel {
    Read,
    Write,
    /// May also change the schema. New objects are owned by the database's migrate role.
    Migrate,
    /// Is a member of `pg_monitor`.
    Monitor,
    /// Is a member of `pg_read_all_data`.
    Backup,
}

/// A required condition, and the statement that establishes it.
#[derive(Debug, PartialEq, Eq)]
pub struct Rule {
    /// A query that returns true if the condition is satisfied.
    pub check_sql: String,
    pub statement: String,
    /// The text to display instead of a statement that contains a secret.
    pub redacted: Option<String>,
}

fn rule(check_sql: String, statement: String) -> Rule {
    Rule {
        check_sql,
        statement,
        redacted: None,
    }
}

impl RoleSpec {
    pub fn read(text: &str) -> Result<RoleSpec, Failure> {
        let spec: RoleSpec =
            toml::from_str(text).map_err(|error| Failure::usage(redact::toml_error(&error.to_string())))?;
        for (login, definition) in &spec.logins {
            let unknown = definition
                .databases
                .iter()
                .find(|database| !spec.databases.contains_key(*database));
            if let Some(unknown) = unknown {
                return Err(Failure::usage(format!(
                    "logins.{login} refers to the missing section [databases.{unknown}]"
                )));
            }
        }
        Ok(spec)
    }

    /// Returns the server-wide rules, in dependency order. `verifier` reads a password file and returns the SCRAM
    /// verifier of the password.
    pub fn server_rules(
        &self,
        verifier: impl Fn(&PathBuf) -> Result<String, Failure>,
    ) -> Result<Vec<Rule>, Failure> {
        let mut rules = Vec::new();
        // Create each database's groups, make each include the previous one, and let them connect.
        for database in self.databases.keys() {
            let [read, write, migrate] = group_roles(database);
            for group in [&read, &write, &migrate] {
                rules.push(rule(
                    role_exists_sql(group),
                    format!("CREATE ROLE {} NOLOGIN", quote_identifier(group)),
                ));
            }
            rules.push(membership_rule(&write, &read));
            rules.push(membership_rule(&migrate, &write));
            rules.push(rule(
                format!(
                    "SELECT has_database_privilege({}, {}, 'CONNECT')",
                    literal(&read),
                    literal(database)
                ),
                format!(
                    "GRANT CONNECT ON DATABASE {} TO {}",
                    quote_identifier(database),
                    quote_identifier(&read)
                ),
            ));
        }
        for (login, definition) in &self.logins {
            self.login(login, definition, &mut rules);
            if let Some(file) = &definition.password_file {
                rules.push(Rule {
                    check_sql: format!(
                        "SELECT rolpassword IS NOT NULL FROM pg_authid WHERE rolname = {}",
                        literal(login)
                    ),
                    statement: format!(
                        "ALTER ROLE {} PASSWORD {}",
                        quote_identifier(login),
                        literal(&verifier(file)?)
                    ),
                    redacted: Some(format!(
                        "ALTER ROLE {} PASSWORD (the first line of {})",
                        quote_identifier(login),
                        file.display()
                    )),
                });
            }
        }
        Ok(rules)
    }

    /// Appends the rules for one login: its existence, attributes, limits and group memberships.
    fn login(&self, login: &str, definition: &Login, rules: &mut Vec<Rule>) {
        let role = quote_identifier(login);
        let attribute_check_sql = |column: &str, value: &str| {
            format!(
                "SELECT {column} = {value} FROM pg_roles WHERE rolname = {}",
                literal(login)
            )
        };
        rules.push(rule(role_exists_sql(login), format!("CREATE ROLE {role} LOGIN")));
        rules.push(rule(
            attribute_check_sql("rolcanlogin", "true"),
            format!("ALTER ROLE {role} LOGIN"),
        ));
        // Logins in the role file never need administrative attributes.
        let no_privileges = "NOSUPERUSER NOCREATEROLE NOCREATEDB NOBYPASSRLS";
        rules.push(rule(
            attribute_check_sql(
                "(rolsuper OR rolcreaterole OR rolcreatedb OR rolbypassrls)",
                "false",
            ),
            format!("ALTER ROLE {role} {no_privileges}"),
        ));
        if let Some(until) = &definition.until {
            let time = format!("{}::timestamptz", literal(until));
            rules.push(rule(
                attribute_check_sql("coalesce(rolvaliduntil, 'infinity')", &time),
                format!("ALTER ROLE {role} VALID UNTIL {}", literal(until)),
            ));
        }
        if let Some(connections) = definition.connections {
            let connections = connections.to_string();
            rules.push(rule(
                attribute_check_sql("rolconnlimit", &connections),
                format!("ALTER ROLE {role} CONNECTION LIMIT {connections}"),
            ));
        }
        let all: Vec<&String> = self.databases.keys().collect();
        let listed: Vec<&String> = definition.databases.iter().collect();
        for database in if listed.is_empty() { all } else { listed } {
            let [read, write, migrate] = group_roles(database);
            match definition.may {
                AccessLevel::Read => rules.push(membership_rule(login, &read)),
                AccessLevel::Write => rules.push(membership_rule(login, &write)),
                AccessLevel::Migrate => {
                    rules.push(membership_rule(login, &migrate));
                    rules.push(set_role_rule(login, database, &migrate));
                }
                // These predefined roles apply to every database.
                AccessLevel::Monitor => rules.push(membership_rule(login, "pg_monitor")),
                AccessLevel::Backup => rules.push(membership_rule(login, "pg_read_all_data")),
            }
        }
        // Remove the repeated rules for a predefined role.
        rules.dedup();
    }
}

impl Database {
    /// Returns the rules that apply within the database.
    pub fn rules(&self, database: &str) -> Vec<Rule> {
        let [read, write, migrate] = group_roles(database);
        // Keep other users from creating objects in the schema `public`. Grantee 0 stands for PUBLIC.
        let mut rules = vec![rule(
            "SELECT NOT EXISTS (SELECT FROM pg_namespace, aclexplode(coalesce(nspacl, acldefault('n', nspowner))) AS given \
             WHERE nspname = 'public' AND given.grantee = 0 AND given.privilege_type = 'CREATE')"
                .to_owned(),
            "REVOKE CREATE ON SCHEMA public FROM PUBLIC".to_owned(),
        )];
        for schema in &self.schemas {
            let (schema_identifier, schema_literal) = (quote_identifier(schema), literal(schema));
            rules.push(rule(
                format!("SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = {schema_literal})"),
                format!(
                    "CREATE SCHEMA {schema_identifier} AUTHORIZATION {}",
                    quote_identifier(&migrate)
                ),
            ));
            for (role, privilege) in [(&read, "USAGE"), (&migrate, "CREATE")] {
                rules.push(rule(
                    format!(
                        "SELECT has_schema_privilege({}, {schema_literal}, '{privilege}')",
                        literal(role)
                    ),
                    format!(
                        "GRANT {privilege} ON SCHEMA {schema_identifier} TO {}",
                        quote_identifier(role)
                    ),
                ));
            }
            // Grant privileges on existing and future objects. The letters are values of `pg_class.relkind`.
            for (role, relkinds, privileges, object_type) in [
                (&read, "'r', 'p', 'v', 'm', 'f'", &["SELECT"][..], "TABLES"),
                (&write, "'r', 'p'", &["INSERT", "UPDATE", "DELETE"][..], "TABLES"),
                (&read, "'S'", &["SELECT"][..], "SEQUENCES"),
                (&write, "'S'", &["USAGE"][..], "SEQUENCES"),
            ] {
                let function = match object_type {
                    "SEQUENCES" => "has_sequence_privilege",
                    _ => "has_table_privilege",
                };
                let lacks_privilege = privileges
                    .iter()
                    .map(|privilege| format!("NOT {function}({}, c.oid, '{privilege}')", literal(role)));
                let lacks_privilege: Vec<String> = lacks_privilege.collect();
                let privileges = privileges.join(", ");
                rules.push(rule(
                    format!(
                        "SELECT NOT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                         WHERE n.nspname = {schema_literal} AND CASE WHEN c.relkind IN ({relkinds}) THEN {} ELSE false END)",
                        lacks_privilege.join(" OR ")
                    ),
                    format!("GRANT {privileges} ON ALL {object_type} IN SCHEMA {schema_identifier} TO {}", quote_identifier(role)),
                ));
                rules.push(default_privileges_rule(
                    &migrate,
                    schema,
                    role,
                    &privileges,
                    object_type,
                ));
            }
        }
        rules
    }
}

/// Returns the names of a database's read, write and migrate roles. Each includes the privileges of the previous one.
fn group_roles(database: &str) -> [String; 3] {
    ["read", "write", "migrate"].map(|may| format!("{database}_{may}"))
}

fn role_exists_sql(role: &str) -> String {
    format!(
        "SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = {})",
        literal(role)
    )
}

/// Makes `role` a member of `group`.
fn membership_rule(role: &str, group: &str) -> Rule {
    rule(
        format!(
            "SELECT EXISTS (SELECT FROM pg_auth_members WHERE member = {}::regrole AND roleid = {}::regrole)",
            literal(&quote_identifier(role)),
            literal(&quote_identifier(group))
        ),
        format!("GRANT {} TO {}", quote_identifier(group), quote_identifier(role)),
    )
}

/// Makes a login's sessions run as the group role, so that the group owns the objects that they create.
fn set_role_rule(login: &str, database: &str, group: &str) -> Rule {
    rule(
        format!(
            "SELECT EXISTS (SELECT FROM pg_db_role_setting s JOIN pg_database d ON d.oid = s.setdatabase \
             WHERE s.setrole = {}::regrole AND d.datname = {} AND {} = ANY (s.setconfig))",
            literal(&quote_identifier(login)),
            literal(database),
            literal(&format!("role={group}"))
        ),
        format!(
            "ALTER ROLE {} IN DATABASE {} SET role = {}",
            quote_identifier(login),
            quote_identifier(database),
            literal(group)
        ),
    )
}

/// Grants privileges on tables or sequences that are created in the future.
fn default_privileges_rule(
    creator: &str,
    schema: &str,
    role: &str,
    privileges: &str,
    object_type: &str,
) -> Rule {
    let kind = match object_type {
        "SEQUENCES" => "S",
        _ => "r",
    };
    // The privileges are granted together, so the check tests only the first one.
    let first_privilege = privileges.split(',').next().unwrap_or(privileges);
    rule(
        format!(
            "SELECT EXISTS (SELECT FROM pg_default_acl d JOIN pg_namespace n ON n.oid = d.defaclnamespace, aclexplode(d.defaclacl) AS given \
             WHERE d.defaclrole = {}::regrole AND n.nspname = {} AND d.defaclobjtype = '{kind}' \
             AND given.grantee = {}::regrole AND given.privilege_type = '{first_privilege}')",
            literal(&quote_identifier(creator)),
            literal(schema),
            literal(&quote_identifier(role))
        ),
        format!(
            "ALTER DEFAULT PRIVILEGES FOR ROLE {} IN SCHEMA {} GRANT {privileges} ON {object_type} TO {}",
            quote_identifier(creator),
            quote_identifier(schema),
            quote_identifier(role)
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_login_for_undefined_database() {
        let file = "[databases.shop]\n[logins.web]\nmay = 'write'\ndatabases = ['sop']";
        let refused = RoleSpec::read(file).expect_err("the undefined database \"sop\" should be rejected");
        assert!(refused.message().contains("[databases.sop]"));
        assert!(RoleSpec::read("[databases.shop]\n[logins.web]\nmay = 'all'").is_err());
        assert!(RoleSpec::read("[database.shop]").is_err());
    }

    #[test]
    fn redacts_password_statements() {
        let file = "[databases.shop]\n[logins.web]\nmay = 'read'\npassword_file = '/etc/web'";
        let spec = RoleSpec::read(file).expect("the role file should parse");
        let rules = spec.server_rules(|_| Ok("SCRAM-SHA-256$4096:x".to_owned()));
        let rules = rules.expect("the rules should be generated");
        let last = rules.last().expect("the last rule should set the password");
        assert!(last.statement.contains("SCRAM"));
        assert!(
            !last
                .redacted
                .as_ref()
                .expect("the password rule should have a redacted form")
                .contains("SCRAM")
        );
    }
}

//! Parses the role file of `pgctl role apply` into rules. Each rule is a query that checks a condition, and the
//! statement that establishes it.
//!
//! Each database gets three group roles: `DATABASE_read`, `DATABASE_write` and `DATABASE_migrate`. Privileges are
//! granted to these groups, and a login becomes a member of the group that matches its access level.

use crate::failure::Failure;
use pg_quote::{identifier as quote_identifier, literal};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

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
        for database in self.databases.keys() {
            rules.extend(group_rules(database));
        }
        for (name, login) in &self.logins {
            rules.extend(login.attribute_rules(name));
            rules.extend(self.access_rules(name, login));
            if let Some(file) = &login.password_file {
                rules.push(password_rule(name, file, &verifier(file)?));
            }
        }
        Ok(rules)
    }

    /// Returns the rules that give a login its access level in each of its databases.
    fn access_rules(&self, name: &str, login: &Login) -> Vec<Rule> {
        let databases: Vec<&String> = match login.databases.is_empty() {
            true => self.databases.keys().collect(),
            false => login.databases.iter().collect(),
        };
        let mut rules = Vec::new();
        for database in databases {
            let [read, write, migrate] = group_roles(database);
            match login.may {
                AccessLevel::Read => rules.push(membership_rule(name, &read)),
                AccessLevel::Write => rules.push(membership_rule(name, &write)),
                AccessLevel::Migrate => {
                    rules.push(membership_rule(name, &migrate));
                    rules.push(set_role_rule(name, database, &migrate));
                }
                AccessLevel::Monitor => rules.push(membership_rule(name, "pg_monitor")),
                AccessLevel::Backup => rules.push(membership_rule(name, "pg_read_all_data")),
            }
        }
        // A predefined role applies to every database, so its rule is repeated.
        rules.dedup();
        rules
    }
}

impl Login {
    /// Returns the rules for the login's existence, attributes and limits.
    fn attribute_rules(&self, name: &str) -> Vec<Rule> {
        let role = quote_identifier(name);
        let attribute_rule = |column: &str, value: &str, clause: &str| {
            rule(
                format!(
                    "SELECT {column} = {value} FROM pg_roles WHERE rolname = {}",
                    literal(name)
                ),
                format!("ALTER ROLE {role} {clause}"),
            )
        };
        let mut rules = vec![
            rule(role_exists_sql(name), format!("CREATE ROLE {role} LOGIN")),
            attribute_rule("rolcanlogin", "true", "LOGIN"),
            // Logins in the role file never need administrative attributes.
            attribute_rule(
                "(rolsuper OR rolcreaterole OR rolcreatedb OR rolbypassrls)",
                "false",
                "NOSUPERUSER NOCREATEROLE NOCREATEDB NOBYPASSRLS",
            ),
        ];
        if let Some(until) = &self.until {
            let until = literal(until);
            rules.push(attribute_rule(
                "coalesce(rolvaliduntil, 'infinity')",
                &format!("{until}::timestamptz"),
                &format!("VALID UNTIL {until}"),
            ));
        }
        if let Some(limit) = self.connections {
            rules.push(attribute_rule(
                "rolconnlimit",
                &limit.to_string(),
                &format!("CONNECTION LIMIT {limit}"),
            ));
        }
        rules
    }
}

impl Database {
    /// Returns the rules that apply within the database.
    pub fn rules(&self, database: &str) -> Vec<Rule> {
        let [read, write, migrate] = group_roles(database);
        let mut rules = vec![protect_public_schema_rule()];
        for schema in &self.schemas {
            rules.push(schema_exists_rule(schema, &migrate));
            rules.push(schema_privilege_rule(schema, &read, "USAGE"));
            rules.push(schema_privilege_rule(schema, &migrate, "CREATE"));
            for (role, grant) in [
                (&read, READ_TABLES),
                (&write, WRITE_TABLES),
                (&read, READ_SEQUENCES),
                (&write, USE_SEQUENCES),
            ] {
                rules.push(grant.existing_objects_rule(schema, role));
                rules.push(grant.future_objects_rule(schema, role, &migrate));
            }
        }
        rules
    }
}

/// How SQL refers to one type of object.
struct ObjectType {
    keyword: &'static str,
    privilege_function: &'static str,
    /// The value of `pg_default_acl.defaclobjtype`.
    default_acl_type: char,
}

const TABLES: ObjectType = ObjectType {
    keyword: "TABLES",
    privilege_function: "has_table_privilege",
    default_acl_type: 'r',
};
const SEQUENCES: ObjectType = ObjectType {
    keyword: "SEQUENCES",
    privilege_function: "has_sequence_privilege",
    default_acl_type: 'S',
};

/// Privileges on all objects of one type in a schema.
struct Grant {
    privileges: &'static [&'static str],
    on: ObjectType,
    /// The values of `pg_class.relkind` whose privileges are checked.
    relkinds: &'static str,
}

const READ_TABLES: Grant = Grant {
    privileges: &["SELECT"],
    on: TABLES,
    relkinds: "'r', 'p', 'v', 'm', 'f'",
};
const WRITE_TABLES: Grant = Grant {
    privileges: &["INSERT", "UPDATE", "DELETE"],
    on: TABLES,
    relkinds: "'r', 'p'",
};
const READ_SEQUENCES: Grant = Grant {
    privileges: &["SELECT"],
    on: SEQUENCES,
    relkinds: "'S'",
};
const USE_SEQUENCES: Grant = Grant {
    privileges: &["USAGE"],
    on: SEQUENCES,
    relkinds: "'S'",
};

impl Grant {
    fn existing_objects_rule(&self, schema: &str, role: &str) -> Rule {
        let function = self.on.privilege_function;
        let lacks_privilege: Vec<String> = self
            .privileges
            .iter()
            .map(|privilege| format!("NOT {function}({}, c.oid, '{privilege}')", literal(role)))
            .collect();
        rule(
            format!(
                "SELECT NOT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                 WHERE n.nspname = {} AND CASE WHEN c.relkind IN ({}) THEN {} ELSE false END)",
                literal(schema),
                self.relkinds,
                lacks_privilege.join(" OR ")
            ),
            format!(
                "GRANT {} ON ALL {} IN SCHEMA {} TO {}",
                self.privileges.join(", "),
                self.on.keyword,
                quote_identifier(schema),
                quote_identifier(role)
            ),
        )
    }

    fn future_objects_rule(&self, schema: &str, role: &str, creator: &str) -> Rule {
        // The privileges are granted together, so the check tests only the first one.
        let first_privilege = self.privileges[0];
        rule(
            format!(
                "SELECT EXISTS (SELECT FROM pg_default_acl d JOIN pg_namespace n ON n.oid = d.defaclnamespace, \
                 aclexplode(d.defaclacl) AS given \
                 WHERE d.defaclrole = {}::regrole AND n.nspname = {} AND d.defaclobjtype = '{}' \
                 AND given.grantee = {}::regrole AND given.privilege_type = '{first_privilege}')",
                literal(&quote_identifier(creator)),
                literal(schema),
                self.on.default_acl_type,
                literal(&quote_identifier(role))
            ),
            format!(
                "ALTER DEFAULT PRIVILEGES FOR ROLE {} IN SCHEMA {} GRANT {} ON {} TO {}",
                quote_identifier(creator),
                quote_identifier(schema),
                self.privileges.join(", "),
                self.on.keyword,
                quote_identifier(role)
            ),
        )
    }
}

/// Returns the names of a database's read, write and migrate roles. Each includes the privileges of the previous one.
fn group_roles(database: &str) -> [String; 3] {
    ["read", "write", "migrate"].map(|may| format!("{database}_{may}"))
}

fn group_rules(database: &str) -> Vec<Rule> {
    let [read, write, migrate] = group_roles(database);
    vec![
        group_exists_rule(&read),
        group_exists_rule(&write),
        group_exists_rule(&migrate),
        membership_rule(&write, &read),
        membership_rule(&migrate, &write),
        connect_rule(&read, database),
    ]
}

fn role_exists_sql(role: &str) -> String {
    format!(
        "SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = {})",
        literal(role)
    )
}

fn group_exists_rule(group: &str) -> Rule {
    rule(
        role_exists_sql(group),
        format!("CREATE ROLE {} NOLOGIN", quote_identifier(group)),
    )
}

fn connect_rule(role: &str, database: &str) -> Rule {
    rule(
        format!(
            "SELECT has_database_privilege({}, {}, 'CONNECT')",
            literal(role),
            literal(database)
        ),
        format!(
            "GRANT CONNECT ON DATABASE {} TO {}",
            quote_identifier(database),
            quote_identifier(role)
        ),
    )
}

fn password_rule(login: &str, file: &Path, verifier: &str) -> Rule {
    let role = quote_identifier(login);
    Rule {
        check_sql: format!(
            "SELECT rolpassword IS NOT NULL FROM pg_authid WHERE rolname = {}",
            literal(login)
        ),
        statement: format!("ALTER ROLE {role} PASSWORD {}", literal(verifier)),
        redacted: Some(format!(
            "ALTER ROLE {role} PASSWORD (the first line of {})",
            file.display()
        )),
    }
}

/// Keeps other users from creating objects in the schema `public`.
fn protect_public_schema_rule() -> Rule {
    // Grantee 0 stands for PUBLIC.
    let check_sql = "SELECT NOT EXISTS (SELECT FROM pg_namespace, \
        aclexplode(coalesce(nspacl, acldefault('n', nspowner))) AS given \
        WHERE nspname = 'public' AND given.grantee = 0 AND given.privilege_type = 'CREATE')";
    rule(
        check_sql.to_owned(),
        "REVOKE CREATE ON SCHEMA public FROM PUBLIC".to_owned(),
    )
}

fn schema_exists_rule(schema: &str, owner: &str) -> Rule {
    rule(
        format!(
            "SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = {})",
            literal(schema)
        ),
        format!(
            "CREATE SCHEMA {} AUTHORIZATION {}",
            quote_identifier(schema),
            quote_identifier(owner)
        ),
    )
}

fn schema_privilege_rule(schema: &str, role: &str, privilege: &str) -> Rule {
    rule(
        format!(
            "SELECT has_schema_privilege({}, {}, '{privilege}')",
            literal(role),
            literal(schema)
        ),
        format!(
            "GRANT {privilege} ON SCHEMA {} TO {}",
            quote_identifier(schema),
            quote_identifier(role)
        ),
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

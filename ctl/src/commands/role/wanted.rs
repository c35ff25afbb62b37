//! Parses the role file of `pgctl role apply` into rules. Each rule is a condition and the statement that establishes
//! it.

use crate::failure::Failure;
use agent_core::redact;
use pg_quote::{identifier as name, literal};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wanted {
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
    pub may: May,
    /// Defaults to all databases in the file.
    #[serde(default)]
    pub databases: Vec<String>,
    /// The expiration time, in a format that PostgreSQL accepts.
    pub until: Option<String>,
    pub connections: Option<u32>,
    /// A file whose first line is the initial password. An existing password is not changed.
    pub password_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum May {
    Read,
    Write,
    /// May also change the schema. New objects are owned by the database's migrate role.
    Migrate,
    Monitor,
    Backup,
}

/// A required condition, and the statement that establishes it.
#[derive(Debug, PartialEq, Eq)]
pub struct Rule {
    /// A query that returns true if the condition is satisfied.
    pub holds: String,
    pub statement: String,
    /// The text to display instead of a statement that contains a secret.
    pub shown: Option<String>,
}

fn rule(holds: String, statement: String) -> Rule {
    Rule {
        holds,
        statement,
        shown: None,
    }
}

impl Wanted {
    pub fn read(text: &str) -> Result<Wanted, Failure> {
        let wanted: Wanted =
            toml::from_str(text).map_err(|error| Failure::usage(redact::toml_error(&error.to_string())))?;
        for (login, is) in &wanted.logins {
            let unknown = is
                .databases
                .iter()
                .find(|one| !wanted.databases.contains_key(*one));
            if let Some(unknown) = unknown {
                return Err(Failure::usage(format!(
                    "logins.{login} refers to the missing section [databases.{unknown}]"
                )));
            }
        }
        Ok(wanted)
    }

    /// Returns the server-wide rules, in dependency order.
    pub fn of_server(
        &self,
        verifier: impl Fn(&PathBuf) -> Result<String, Failure>,
    ) -> Result<Vec<Rule>, Failure> {
        let mut rules = Vec::new();
        for database in self.databases.keys() {
            let [read, write, migrate] = groups(database);
            for group in [&read, &write, &migrate] {
                rules.push(rule(
                    exists(group),
                    format!("CREATE ROLE {} NOLOGIN", name(group)),
                ));
            }
            rules.push(member(&write, &read));
            rules.push(member(&migrate, &write));
            rules.push(rule(
                format!(
                    "SELECT has_database_privilege({}, {}, 'CONNECT')",
                    literal(&read),
                    literal(database)
                ),
                format!("GRANT CONNECT ON DATABASE {} TO {}", name(database), name(&read)),
            ));
        }
        for (login, is) in &self.logins {
            self.login(login, is, &mut rules);
            if let Some(file) = &is.password_file {
                rules.push(Rule {
                    holds: format!(
                        "SELECT rolpassword IS NOT NULL FROM pg_authid WHERE rolname = {}",
                        literal(login)
                    ),
                    statement: format!(
                        "ALTER ROLE {} PASSWORD {}",
                        name(login),
                        literal(&verifier(file)?)
                    ),
                    shown: Some(format!(
                        "ALTER ROLE {} PASSWORD (the first line of {})",
                        name(login),
                        file.display()
                    )),
                });
            }
        }
        Ok(rules)
    }

    fn login(&self, login: &str, is: &Login, rules: &mut Vec<Rule>) {
        let of = |column: &str, value: &str| {
            format!(
                "SELECT {column} = {value} FROM pg_roles WHERE rolname = {}",
                literal(login)
            )
        };
        rules.push(rule(exists(login), format!("CREATE ROLE {} LOGIN", name(login))));
        rules.push(rule(
            of("rolcanlogin", "true"),
            format!("ALTER ROLE {} LOGIN", name(login)),
        ));
        // Logins in the role file never need administrative attributes.
        let power = "NOSUPERUSER NOCREATEROLE NOCREATEDB NOBYPASSRLS";
        rules.push(rule(
            of(
                "rolsuper OR rolcreaterole OR rolcreatedb OR rolbypassrls",
                "false",
            )
            .replacen("SELECT ", "SELECT (", 1)
            .replacen(" = false", ") = false", 1),
            format!("ALTER ROLE {} {power}", name(login)),
        ));
        if let Some(until) = &is.until {
            let time = format!("{}::timestamptz", literal(until));
            rules.push(rule(
                of("coalesce(rolvaliduntil, 'infinity')", &time),
                format!("ALTER ROLE {} VALID UNTIL {}", name(login), literal(until)),
            ));
        }
        if let Some(connections) = is.connections {
            let connections = connections.to_string();
            rules.push(rule(
                of("rolconnlimit", &connections),
                format!("ALTER ROLE {} CONNECTION LIMIT {connections}", name(login)),
            ));
        }
        let all: Vec<&String> = self.databases.keys().collect();
        let own: Vec<&String> = is.databases.iter().collect();
        for database in if own.is_empty() { all } else { own } {
            let [read, write, migrate] = groups(database);
            match is.may {
                May::Read => rules.push(member(login, &read)),
                May::Write => rules.push(member(login, &write)),
                May::Migrate => {
                    rules.push(member(login, &migrate));
                    rules.push(acts_as(login, database, &migrate));
                }
                // These predefined roles apply to every database.
                May::Monitor => rules.push(member(login, "pg_monitor")),
                May::Backup => rules.push(member(login, "pg_read_all_data")),
            }
        }
        rules.dedup();
    }
}

impl Database {
    /// Returns the rules that apply within the database.
    pub fn rules(&self, database: &str) -> Vec<Rule> {
        let [read, write, migrate] = groups(database);
        let mut rules = vec![rule(
            "SELECT NOT EXISTS (SELECT FROM pg_namespace, aclexplode(coalesce(nspacl, acldefault('n', nspowner))) AS given \
             WHERE nspname = 'public' AND given.grantee = 0 AND given.privilege_type = 'CREATE')"
                .to_owned(),
            "REVOKE CREATE ON SCHEMA public FROM PUBLIC".to_owned(),
        )];
        for schema in &self.schemas {
            let (quoted, text) = (name(schema), literal(schema));
            rules.push(rule(
                format!("SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = {text})"),
                format!("CREATE SCHEMA {quoted} AUTHORIZATION {}", name(&migrate)),
            ));
            for (role, privilege) in [(&read, "USAGE"), (&migrate, "CREATE")] {
                rules.push(rule(
                    format!(
                        "SELECT has_schema_privilege({}, {text}, '{privilege}')",
                        literal(role)
                    ),
                    format!("GRANT {privilege} ON SCHEMA {quoted} TO {}", name(role)),
                ));
            }
            for (role, kinds, privileges, on) in [
                (&read, "'r', 'p', 'v', 'm', 'f'", &["SELECT"][..], "TABLES"),
                (&write, "'r', 'p'", &["INSERT", "UPDATE", "DELETE"][..], "TABLES"),
                (&read, "'S'", &["SELECT"][..], "SEQUENCES"),
                (&write, "'S'", &["USAGE"][..], "SEQUENCES"),
            ] {
                let function = match on {
                    "SEQUENCES" => "has_sequence_privilege",
                    _ => "has_table_privilege",
                };
                let lacks = privileges
                    .iter()
                    .map(|privilege| format!("NOT {function}({}, c.oid, '{privilege}')", literal(role)));
                let lacks: Vec<String> = lacks.collect();
                let privileges = privileges.join(", ");
                rules.push(rule(
                    format!(
                        "SELECT NOT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                         WHERE n.nspname = {text} AND CASE WHEN c.relkind IN ({kinds}) THEN {} ELSE false END)",
                        lacks.join(" OR ")
                    ),
                    format!("GRANT {privileges} ON ALL {on} IN SCHEMA {quoted} TO {}", name(role)),
                ));
                rules.push(to_come(&migrate, schema, role, &privileges, on));
            }
        }
        rules
    }
}

/// Returns the names of a database's read, write and migrate roles. Each includes the privileges of the previous one.
fn groups(database: &str) -> [String; 3] {
    ["read", "write", "migrate"].map(|may| format!("{database}_{may}"))
}

fn exists(role: &str) -> String {
    format!(
        "SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = {})",
        literal(role)
    )
}

fn member(role: &str, group: &str) -> Rule {
    rule(
        format!(
            "SELECT EXISTS (SELECT FROM pg_auth_members WHERE member = {}::regrole AND roleid = {}::regrole)",
            literal(&name(role)),
            literal(&name(group))
        ),
        format!("GRANT {} TO {}", name(group), name(role)),
    )
}

/// Makes a login's sessions run as the group role, so that the group owns the objects that they create.
fn acts_as(login: &str, database: &str, group: &str) -> Rule {
    rule(
        format!(
            "SELECT EXISTS (SELECT FROM pg_db_role_setting s JOIN pg_database d ON d.oid = s.setdatabase \
             WHERE s.setrole = {}::regrole AND d.datname = {} AND {} = ANY (s.setconfig))",
            literal(&name(login)),
            literal(database),
            literal(&format!("role={group}"))
        ),
        format!(
            "ALTER ROLE {} IN DATABASE {} SET role = {}",
            name(login),
            name(database),
            literal(group)
        ),
    )
}

/// Grants privileges on tables or sequences that are created in the future.
fn to_come(maker: &str, schema: &str, role: &str, privileges: &str, on: &str) -> Rule {
    let kind = match on {
        "SEQUENCES" => "S",
        _ => "r",
    };
    let first = privileges.split(',').next().unwrap_or(privileges);
    rule(
        format!(
            "SELECT EXISTS (SELECT FROM pg_default_acl d JOIN pg_namespace n ON n.oid = d.defaclnamespace, aclexplode(d.defaclacl) AS given \
             WHERE d.defaclrole = {}::regrole AND n.nspname = {} AND d.defaclobjtype = '{kind}' \
             AND given.grantee = {}::regrole AND given.privilege_type = '{first}')",
            literal(&name(maker)),
            literal(schema),
            literal(&name(role))
        ),
        format!(
            "ALTER DEFAULT PRIVILEGES FOR ROLE {} IN SCHEMA {} GRANT {privileges} ON {on} TO {}",
            name(maker),
            name(schema),
            name(role)
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_for_a_database_that_the_file_lacks_is_refused() {
        let file = "[databases.shop]\n[logins.web]\nmay = 'write'\ndatabases = ['sop']";
        let refused = Wanted::read(file).expect_err("there is no sop");
        assert!(refused.message().contains("[databases.sop]"));
        assert!(Wanted::read("[databases.shop]\n[logins.web]\nmay = 'all'").is_err());
        assert!(Wanted::read("[database.shop]").is_err());
    }

    #[test]
    fn a_password_is_never_shown() {
        let file = "[databases.shop]\n[logins.web]\nmay = 'read'\npassword_file = '/etc/web'";
        let wanted = Wanted::read(file).expect("it makes sense");
        let rules = wanted.of_server(|_| Ok("SCRAM-SHA-256$4096:x".to_owned()));
        let rules = rules.expect("the file is there");
        let last = rules.last().expect("the password's");
        assert!(last.statement.contains("SCRAM"));
        assert!(!last.shown.as_ref().expect("it is hidden").contains("SCRAM"));
    }
}

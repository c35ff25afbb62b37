//! Fills in the options that a connection string omits: from its service, then the environment, then the built-in
//! defaults.

use crate::conninfo::environment::Environment;
use crate::conninfo::error::ConninfoError;
use crate::conninfo::keywords::{KEYWORDS, Keyword};
use crate::conninfo::options::Options;
use crate::conninfo::service;
use std::path::PathBuf;

/// Where an option's value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The connection string.
    String,
    /// The connection service file at this path.
    Service(PathBuf),
    /// The environment variable with this name.
    Variable(&'static str),
    BuiltIn,
    /// The name of the operating system user.
    User,
}

/// An option's effective value and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EffectiveOption {
    pub keyword: &'static Keyword,
    pub value: String,
    pub origin: Origin,
}

/// Returns every effective option of a connection, in libpq's order.
///
/// # Errors
/// The named service is missing or invalid.
pub fn effective_options(
    given: &Options,
    environment: &Environment,
) -> Result<Vec<EffectiveOption>, ConninfoError> {
    let mut options = given.clone();
    let service = given.get("service").or_else(|| environment.variable("PGSERVICE"));
    let mut service_file = None;
    if let Some(service) = service {
        let (file, settings) = service::look_up(service, environment)?;
        for (keyword, value) in settings {
            options.set_default(keyword, value);
        }
        service_file = Some(file);
    }
    let mut found: Vec<EffectiveOption> = KEYWORDS
        .iter()
        .filter_map(|keyword| {
            let (value, origin) = match options.get(keyword.name) {
                Some(value) if given.get(keyword.name).is_some() => (value.to_owned(), Origin::String),
                Some(value) => (value.to_owned(), Origin::Service(service_file.clone()?)),
                None => fallback_value(keyword, environment)?,
            };
            Some(EffectiveOption {
                keyword,
                value,
                origin,
            })
        })
        .collect();
    verify_host_with_system_roots(&mut found);
    Ok(found)
}

/// Raises the default `sslmode` for `sslrootcert=system`. The system CAs sign certificates for anyone's hosts, so they
/// prove nothing unless the host name is verified too.
fn verify_host_with_system_roots(options: &mut [EffectiveOption]) {
    let uses_system_roots = options
        .iter()
        .any(|option| option.keyword.name == "sslrootcert" && option.value == "system");
    if uses_system_roots
        && let Some(mode) = options.iter_mut().find(|option| option.keyword.name == "sslmode")
        && mode.origin == Origin::BuiltIn
    {
        "verify-full".clone_into(&mut mode.value);
    }
}

/// Returns the value of an option that neither the connection string nor its service sets.
fn fallback_value(keyword: &'static Keyword, environment: &Environment) -> Option<(String, Origin)> {
    if let Some(variable) = keyword.variable
        && let Some(value) = environment.variable(variable)
    {
        return Some((value.to_owned(), Origin::Variable(variable)));
    }
    // The obsolete predecessor of `PGSSLMODE`.
    let requires_ssl = environment
        .variable("PGREQUIRESSL")
        .is_some_and(|value| value.starts_with('1'));
    if keyword.name == "sslmode" && requires_ssl {
        return Some(("require".to_owned(), Origin::Variable("PGREQUIRESSL")));
    }
    match keyword.default {
        Some(default) => Some((default.to_owned(), Origin::BuiltIn)),
        None if keyword.name == "user" => Some((environment.user.clone()?, Origin::User)),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn environment(variables: &[(&str, &str)], home: &Path) -> Environment {
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Environment::new(variables, "ann", home)
    }

    fn lookup<'a>(found: &'a [EffectiveOption], name: &str) -> Option<(&'a str, &'a Origin)> {
        let option = found.iter().find(|option| option.keyword.name == name)?;
        Some((&option.value, &option.origin))
    }

    #[test]
    fn string_overrides_service_and_service_overrides_environment() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let file = home.path().join(".pg_service.conf");
        let text = "# mine\n[other]\nhost=x\n[app]\nhost=db1\n port=6000\nuser=app\n\n[more]\nhost=y\n";
        std::fs::write(&file, text).expect("the file should be written");
        let environment = environment(
            &[
                ("PGSERVICE", "app"),
                ("PGHOST", "db9"),
                ("PGDATABASE", "shop"),
                ("PGREQUIRESSL", "1"),
            ],
            home.path(),
        );
        let given = Options::parse("user=bob").expect("the connection string should be valid");
        let found = effective_options(&given, &environment).expect("valid options");
        let service = Origin::Service(file);
        assert_eq!(lookup(&found, "user"), Some(("bob", &Origin::String)));
        assert_eq!(lookup(&found, "host"), Some(("db1", &service)));
        assert_eq!(lookup(&found, "port"), Some(("6000", &service)));
        assert_eq!(
            lookup(&found, "dbname"),
            Some(("shop", &Origin::Variable("PGDATABASE")))
        );
        assert_eq!(
            lookup(&found, "sslmode"),
            Some(("require", &Origin::Variable("PGREQUIRESSL")))
        );
        assert_eq!(
            lookup(&found, "target_session_attrs"),
            Some(("any", &Origin::BuiltIn))
        );
        assert_eq!(lookup(&found, "passfile"), None);
        let missing = Options::parse("service=nobody").expect("the connection string should be valid");
        assert_eq!(
            effective_options(&missing, &environment),
            Err(ConninfoError::NoService("nobody".to_owned()))
        );
    }

    #[test]
    fn system_roots_default_to_verify_full() {
        let nowhere = environment(&[], Path::new("/nowhere"));
        let mode = |text: &str| {
            let found = effective_options(
                &Options::parse(text).expect("the connection string should be valid"),
                &nowhere,
            )
            .expect("valid options");
            lookup(&found, "sslmode").map(|(value, _)| value.to_owned())
        };
        assert_eq!(mode("sslrootcert=system").as_deref(), Some("verify-full"));
        assert_eq!(
            mode("sslrootcert=system sslmode=require").as_deref(),
            Some("require")
        );
        assert_eq!(mode("sslrootcert=ca.crt").as_deref(), Some("prefer"));
    }

    #[test]
    fn invalid_service_file_error_names_the_line() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let file = home.path().join("services");
        let environment = environment(
            &[("PGSERVICEFILE", file.to_str().expect("the path should be UTF-8"))],
            home.path(),
        );
        let given = Options::parse("service=app").expect("the connection string should be valid");
        let refused = |text: &str| {
            std::fs::write(&file, text).expect("the file should be written");
            effective_options(&given, &environment)
                .expect_err("the attempt should be rejected")
                .to_string()
        };
        for (text, expected) in [
            ("[app]\nhost\n", "syntax error in service file"),
            ("[app]\nnonsense=1\n", "line 2"),
            ("[app]\nservice=other\n", "nested service"),
            ("[app]\nldap://x\n", "LDAP"),
            ("[apple]\nhost=x\n", "definition of service \"app\" not found"),
        ] {
            let why = refused(text);
            assert!(why.contains(expected), "{text:?}: {why}");
        }
        std::fs::remove_file(&file).expect("the file should be removed");
        let why = effective_options(&given, &environment)
            .expect_err("the attempt should be rejected")
            .to_string();
        assert!(why.contains("not found"), "{why}");
    }
}

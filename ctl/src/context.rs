//! Determines the agents' addresses. In order of precedence, they come from the command line, `PGCTL_ENDPOINT`, the
//! context file, or the file that the local agent publishes.

use crate::failure::Failure;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The default gRPC port of agents.
const DEFAULT_PORT: u16 = node_toml::defaults::PEER_PORT;
/// The file in which an agent started by systemd publishes the addresses of all agents.
const LOCAL_ENDPOINTS_FILE: &str = "/run/pgctl/endpoints";

/// The saved connection settings for one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    /// The agents' `host:port` addresses, in the order in which they are tried.
    pub endpoints: Vec<String>,
    /// The file with the cluster secret or a credential.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
}

/// The contents of the context file: the default cluster, and other clusters by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub clusters: BTreeMap<String, Context>,
}

impl Contexts {
    /// Returns the context of the named cluster, or the default context. Returns `None` if it was never saved.
    pub fn get(&self, cluster: Option<&str>) -> Option<Context> {
        match cluster {
            Some(name) => self.clusters.get(name).cloned(),
            None => (!self.endpoints.is_empty()).then(|| Context {
                endpoints: self.endpoints.clone(),
                secret_file: self.secret_file.clone(),
            }),
        }
    }

    pub fn put(&mut self, cluster: Option<&str>, context: Context) {
        match cluster {
            Some(name) => drop(self.clusters.insert(name.to_owned(), context)),
            None => {
                self.endpoints = context.endpoints;
                self.secret_file = context.secret_file;
            }
        }
    }
}

/// Returns the path of the context file: `$PGCTL_CONTEXT`, or `pgctl/context.toml` in the user's configuration
/// directory.
///
/// # Errors
/// Fails if there is no home directory.
pub fn path() -> Result<PathBuf, Failure> {
    let variable = |name: &str| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let configuration =
        || variable("XDG_CONFIG_HOME").or_else(|| variable("HOME").map(|home| home.join(".config")));
    variable("PGCTL_CONTEXT")
        .or_else(|| configuration().map(|dir| dir.join("pgctl/context.toml")))
        .ok_or_else(|| {
            Failure::usage(
                "could not locate the context file: HOME is not set; specify an agent with --endpoint or PGCTL_ENDPOINT",
            )
        })
}

/// Loads the context of the named cluster, or the default context. Returns `None` if no default is saved.
///
/// # Errors
/// Fails if the file is unreadable or invalid, or does not contain the named cluster.
pub fn load(cluster: Option<&str>) -> Result<Option<Context>, Failure> {
    let contexts = load_all()?.unwrap_or_default();
    match (contexts.get(cluster), cluster) {
        (None, Some(name)) => Err(unknown_cluster(name, "it is not saved")),
        (context, _) => Ok(context),
    }
}

/// Returns the context that is saved as `name`. Without a readable context file, there is none.
pub fn saved(name: &str) -> Option<Context> {
    load_all().ok()??.get(Some(name))
}

/// Returns the failure for a value of `--cluster` that is not saved. `detail` says why it selects no cluster.
pub fn unknown_cluster(name: &str, detail: &str) -> Failure {
    let saved = match load_all() {
        Ok(Some(contexts)) if !contexts.clusters.is_empty() => {
            format!(
                "known: {}",
                Vec::from_iter(contexts.clusters.into_keys()).join(", ")
            )
        }
        Ok(_) => "no named clusters are saved".to_owned(),
        Err(failure) => failure.message(),
    };
    Failure::usage(format!(
        "unknown cluster \"{name}\" ({saved}): {detail}; save it with \"pgctl --cluster {name} context set HOST:PORT ...\""
    ))
}

/// Loads the context file, or returns `None` if it does not exist.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn load_all() -> Result<Option<Contexts>, Failure> {
    let path = path()?;
    let path_display = path.display();
    match limits::read_to_string(&path) {
        Ok(text) => toml::from_str(&text).map(Some).map_err(|error| {
            Failure::usage(format!(
                "invalid context file \"{path_display}\": {}; correct the file, or remove it and run \"pgctl context set\"",
                error.message()
            ))
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::usage(format!("could not read context file \"{path_display}\": {error}"))),
    }
}

/// Writes the context file, creating its parent directories, and returns its path.
pub fn store(context: &Contexts) -> Result<PathBuf, Failure> {
    let path = path()?;
    let failed = |error: &dyn std::fmt::Display| {
        Failure::local(format!(
            "could not write context file \"{}\": {error}",
            path.display()
        ))
    };
    let text = toml::to_string(context).map_err(|error| failed(&error))?;
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(|error| failed(&error))?;
    }
    std::fs::write(&path, text).map_err(|error| failed(&error))?;
    Ok(path)
}

/// Returns the agents to try, in order, unless `--cluster` names a saved context.
///
/// # Errors
/// Fails if `given` is not a list of `host[:port]`, or if the context file is invalid.
pub fn endpoints(given: Option<&str>) -> Result<Vec<String>, Failure> {
    if let Some(given) = given {
        return parse(given.split(','));
    }
    match load(None) {
        Ok(Some(context)) => parse(context.endpoints.iter().map(String::as_str)),
        Ok(None) => Ok(local_endpoints(Path::new(LOCAL_ENDPOINTS_FILE))),
        Err(failure) => Err(failure),
    }
}

/// Returns the addresses that the local agent has published. Falls back to `PGCTL_PEER__LISTEN`, and then to the
/// default port on localhost.
fn local_endpoints(file: &Path) -> Vec<String> {
    limits::read_to_string(file)
        .ok()
        .and_then(|text| parse(text.trim().split(',')).ok())
        .or_else(|| parse([std::env::var("PGCTL_PEER__LISTEN").ok()?.as_str()]).ok())
        .unwrap_or_else(|| vec![format!("127.0.0.1:{DEFAULT_PORT}")])
}

/// Parses a list of `host[:port]`.
///
/// # Errors
/// Fails if an entry is invalid or the list is empty.
pub fn parse<'a>(given: impl IntoIterator<Item = &'a str>) -> Result<Vec<String>, Failure> {
    let given = given
        .into_iter()
        .map(str::trim)
        .filter(|endpoint| !endpoint.is_empty());
    let endpoints = given.map(endpoint).collect::<Result<Vec<String>, Failure>>()?;
    if endpoints.is_empty() {
        return Err(Failure::usage(
            "no endpoint specified: expected one or more comma-separated HOST:PORT addresses",
        ));
    }
    Ok(endpoints)
}

/// Validates one `host[:port]` and returns it as `host:port`, with the default port if it has none.
fn endpoint(given: &str) -> Result<String, Failure> {
    let invalid = || {
        Failure::usage(format!(
            "invalid endpoint {given:?}: expected HOST:PORT, such as 10.0.0.1:{DEFAULT_PORT}"
        ))
    };
    let (host, port) = match given.rsplit_once(':') {
        // An IPv6 address contains colons even without a port.
        Some((host, _)) if given.starts_with('[') && !host.ends_with(']') => (given, None),
        Some((host, port)) => (host, Some(port)),
        None => (given, None),
    };
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let is_valid_host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(is_host_char),
    };
    let port = port.map_or(Ok(DEFAULT_PORT), |port| {
        port.parse::<u16>().map_err(|_| invalid())
    })?;
    if is_valid_host && port > 0 {
        Ok(format!("{host}:{port}"))
    } else {
        Err(invalid())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_local_endpoints_or_falls_back_to_localhost() {
        let file = tempfile::NamedTempFile::new().expect("could not create a temporary file");
        let endpoints_from = |text: &str| {
            std::fs::write(&file, text).expect("could not write the file");
            local_endpoints(file.path())
        };
        assert_eq!(
            endpoints_from("10.0.0.1:7432,n2:7432\n"),
            ["10.0.0.1:7432", "n2:7432"]
        );
        for invalid_text in ["", "\n", "no endpoint at all\n"] {
            assert_eq!(
                endpoints_from(invalid_text),
                ["127.0.0.1:7432"],
                "{invalid_text:?}"
            );
        }
        assert_eq!(
            local_endpoints(Path::new("/nowhere/endpoints")),
            ["127.0.0.1:7432"]
        );
    }
    use proptest::prelude::*;

    #[test]
    fn endpoints_with_and_without_a_port() {
        let parsed =
            parse("n1, 10.0.0.2:17432,[::1]:7, [fe80::1]".split(',')).expect("the endpoints should parse");
        assert_eq!(parsed, ["n1:7432", "10.0.0.2:17432", "[::1]:7", "[fe80::1]:7432"]);
    }

    #[test]
    fn rejects_invalid_endpoints() {
        for given in [
            "",
            ",",
            ":7432",
            "n1:",
            "n1:port",
            "n1:0",
            "n1:99999",
            "http://n1",
            "[zz]:1",
            "a b",
        ] {
            assert!(
                matches!(parse(given.split(',')), Err(Failure::Usage { .. })),
                "{given}"
            );
        }
    }

    proptest! {
        #[test]
        fn parsed_endpoints_are_valid_addresses(
            given in prop_oneof![mangled::any_text(0..40), mangled::text("n1, 10.0.0.2:17432,[::1]:7")],
        ) {
            if let Ok(endpoints) = parse(given.split(',')) {
                for endpoint in &endpoints {
                    let (host, port) = endpoint.rsplit_once(':').expect("the endpoint should have a port");
                    prop_assert!(!host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0));
                    let address = format!("http://{endpoint}");
                    prop_assert!(tonic::transport::Endpoint::from_shared(address).is_ok());
                }
                prop_assert_eq!(parse(endpoints.iter().map(String::as_str)), Ok(endpoints.clone()));
            }
        }

        #[test]
        fn parsed_context_files_round_trip(
            text in prop_oneof![mangled::any_text(0..60), mangled::text("endpoints = [\"n1:7432\"]\n")],
        ) {
            if let Ok(context) = toml::from_str::<Context>(&text) {
                let again = toml::to_string(&context).expect("the context should serialize");
                prop_assert_eq!(toml::from_str::<Context>(&again).expect("should parse again"), context);
            }
        }
    }
}

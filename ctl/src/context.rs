//! Where the cluster is found: the command line, then `PGCTL_ENDPOINT`, then the context file, then what the agent of this
//! machine says.

use crate::failure::Failure;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The agents' gRPC port where none is named.
const DEFAULT_PORT: u16 = 7432;
/// Where an agent that systemd has started tells where it and the others are.
const OF_THIS_MACHINE: &str = "/run/pgctl/endpoints";

/// The content of the context file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    /// `host:port` of agents, in the order in which they are tried.
    pub endpoints: Vec<String>,
    /// What the agents are shown: see `crate::proof`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
}

/// The context file: the cluster that is meant where none is named, and others by name.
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
    /// That of a cluster, or the one without a name; `None` where it was not written.
    pub fn of(&self, cluster: Option<&str>) -> Option<Context> {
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

/// Where the context file is: `$PGCTL_CONTEXT`, or `pgctl/context.toml` where the user's configuration is.
///
/// # Errors
/// There is no home directory.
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

/// The context of a cluster that was named, or of the one that is meant without; `None` if nothing was written of that.
///
/// # Errors
/// The file cannot be read or is of another form, or has nothing of the cluster that was named.
pub fn load(cluster: Option<&str>) -> Result<Option<Context>, Failure> {
    let contexts = load_all()?.unwrap_or_default();
    match (contexts.of(cluster), cluster) {
        (None, Some(name)) => {
            let known: Vec<&str> = contexts.clusters.keys().map(String::as_str).collect();
            Err(Failure::usage(format!(
                "unknown cluster \"{name}\" ({}); save it with \"pgctl --cluster {name} context set HOST:PORT ...\"",
                if known.is_empty() {
                    "no named clusters are saved".to_owned()
                } else {
                    format!("known: {}", known.join(", "))
                }
            )))
        }
        (context, _) => Ok(context),
    }
}

/// The context file's content; `None` if there is no such file.
///
/// # Errors
/// It cannot be read, or is of another form.
pub fn load_all() -> Result<Option<Contexts>, Failure> {
    let path = path()?;
    let shown = path.display();
    match limits::read_to_string(&path) {
        Ok(text) => toml::from_str(&text).map(Some).map_err(|error| {
            Failure::usage(format!(
                "invalid context file \"{shown}\": {}; correct the file, or remove it and run \"pgctl context set\"",
                error.message()
            ))
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::usage(format!("could not read context file \"{shown}\": {error}"))),
    }
}

/// Writes the context file, and the directories above it; tells where.
///
/// # Errors
/// It cannot be written.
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

/// The agents to try, in their order.
///
/// # Errors
/// What was given is no list of `host[:port]`, or the context file is of another form.
pub fn endpoints(given: Option<&str>, cluster: Option<&str>) -> Result<Vec<String>, Failure> {
    if let Some(given) = given {
        return parse(given.split(','));
    }
    match load(cluster) {
        Ok(Some(context)) => parse(context.endpoints.iter().map(String::as_str)),
        Ok(None) => Ok(of_this_machine(Path::new(OF_THIS_MACHINE))),
        Err(failure) => Err(failure),
    }
}

/// What the agent has written; the usual port of this machine where there is nothing of use.
fn of_this_machine(file: &Path) -> Vec<String> {
    limits::read_to_string(file)
        .ok()
        .and_then(|text| parse(text.trim().split(',')).ok())
        .or_else(|| parse([std::env::var("PGCTL_PEER__LISTEN").ok()?.as_str()]).ok())
        .unwrap_or_else(|| vec![format!("127.0.0.1:{DEFAULT_PORT}")])
}

/// Reads a list of `host[:port]`.
///
/// # Errors
/// One is of another form, or there is none.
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

fn endpoint(given: &str) -> Result<String, Failure> {
    let wrong = || {
        Failure::usage(format!(
            "invalid endpoint {given:?}: expected HOST:PORT, such as 10.0.0.1:{DEFAULT_PORT}"
        ))
    };
    let (host, port) = match given.rsplit_once(':') {
        // An IPv6 address without a port has colons of its own.
        Some((host, _)) if given.starts_with('[') && !host.ends_with(']') => (given, None),
        Some((host, port)) => (host, Some(port)),
        None => (given, None),
    };
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let name = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(plain),
    };
    let port = port.map_or(Ok(DEFAULT_PORT), |port| port.parse::<u16>().map_err(|_| wrong()))?;
    if name && port > 0 {
        Ok(format!("{host}:{port}"))
    } else {
        Err(wrong())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agent_of_this_machine_is_asked_where_it_says() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let found = |text: &str| {
            std::fs::write(&file, text).expect("writable");
            of_this_machine(file.path())
        };
        assert_eq!(found("10.0.0.1:7432,n2:7432\n"), ["10.0.0.1:7432", "n2:7432"]);
        for nothing in ["", "\n", "no endpoint at all\n"] {
            assert_eq!(found(nothing), ["127.0.0.1:7432"], "{nothing:?}");
        }
        assert_eq!(
            of_this_machine(Path::new("/nowhere/endpoints")),
            ["127.0.0.1:7432"]
        );
    }
    use proptest::prelude::*;

    #[test]
    fn endpoints_with_and_without_a_port() {
        let parsed = parse("n1, 10.0.0.2:17432,[::1]:7, [fe80::1]".split(',')).expect("endpoints");
        assert_eq!(parsed, ["n1:7432", "10.0.0.2:17432", "[::1]:7", "[fe80::1]:7432"]);
    }

    #[test]
    fn what_is_no_endpoint_is_refused() {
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
        fn what_is_taken_for_an_endpoint_is_one(
            given in prop_oneof![mangled::any_text(0..40), mangled::text("n1, 10.0.0.2:17432,[::1]:7")],
        ) {
            if let Ok(endpoints) = parse(given.split(',')) {
                for endpoint in &endpoints {
                    let (host, port) = endpoint.rsplit_once(':').expect("a port");
                    prop_assert!(!host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0));
                    let address = format!("http://{endpoint}");
                    prop_assert!(tonic::transport::Endpoint::from_shared(address).is_ok());
                }
                prop_assert_eq!(parse(endpoints.iter().map(String::as_str)), Ok(endpoints.clone()));
            }
        }

        #[test]
        fn any_context_file_is_read_or_refused(
            text in prop_oneof![mangled::any_text(0..60), mangled::text("endpoints = [\"n1:7432\"]\n")],
        ) {
            if let Ok(context) = toml::from_str::<Context>(&text) {
                let again = toml::to_string(&context).expect("plain data");
                prop_assert_eq!(toml::from_str::<Context>(&again).expect("read back"), context);
            }
        }
    }
}

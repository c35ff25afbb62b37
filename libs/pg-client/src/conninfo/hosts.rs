//! Derives the list of hosts to try from the connection options.

use crate::conninfo::defaults::EffectiveOption;
use crate::conninfo::error::ConninfoError;
use std::path::{Path, PathBuf};

/// One server to try.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// The name that is matched against the password file and the server's certificate.
    pub name: String,
    pub location: HostLocation,
    pub port: u16,
}

/// How a host is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostLocation {
    /// A host name to resolve, or an IP address.
    Address(String),
    /// The directory of the server's Unix socket.
    Socket(PathBuf),
}

/// Default socket directories: Debian's, then upstream PostgreSQL's.
const SOCKET_DIRS: [&str; 2] = ["/var/run/postgresql", "/tmp"];
const DEFAULT_PORT: u16 = 5432;

/// Returns the hosts that the options list. `hostaddr` avoids resolving `host`; if both are set, they must have the
/// same number of entries.
///
/// # Errors
/// The lists differ in length, or a port is invalid.
pub fn hosts(options: &[EffectiveOption]) -> Result<Vec<Host>, ConninfoError> {
    let addresses = option_list(options, "hostaddr");
    let names = option_list(options, "host");
    let ports = option_list(options, "port");
    let count = host_count(&addresses, &names, &ports)?;

    let mut hosts = Vec::new();
    for index in 0..count {
        // A missing entry is the same as an empty one, which selects the default.
        let address = addresses.get(index).copied().unwrap_or_default();
        let name = names.get(index).copied().unwrap_or_default();
        let port_text = match ports.as_slice() {
            [for_all_hosts] => *for_all_hosts,
            _ => ports.get(index).copied().unwrap_or_default(),
        };
        let port = port(port_text)?;
        let name_or_address = if name.is_empty() { address } else { name };
        hosts.push(Host {
            name: name_or_address.to_owned(),
            location: location(address.to_owned(), name.to_owned()),
            port,
        });
    }
    Ok(hosts)
}

/// Returns the comma-separated entries of the option `name`.
fn option_list<'a>(options: &'a [EffectiveOption], name: &str) -> Vec<&'a str> {
    match options.iter().find(|option| option.keyword.name == name) {
        Some(option) if !option.value.is_empty() => option.value.split(',').collect(),
        _ => Vec::new(),
    }
}

/// Returns the number of hosts, which is at least one. Fails if the lists disagree about it.
fn host_count(addresses: &[&str], names: &[&str], ports: &[&str]) -> Result<usize, ConninfoError> {
    let listed = if addresses.is_empty() { names } else { addresses };
    let count = listed.len().max(1);
    if !names.is_empty() && names.len() != count {
        return Err(ConninfoError::ListLengthMismatch {
            given: names.len(),
            what: "host names",
            wanted: count,
            to: "hostaddr values",
        });
    }
    if ports.len() > 1 && ports.len() != count {
        return Err(ConninfoError::ListLengthMismatch {
            given: ports.len(),
            what: "port numbers",
            wanted: count,
            to: "hosts",
        });
    }
    Ok(count)
}

fn location(address: String, name: String) -> HostLocation {
    if !address.is_empty() {
        return HostLocation::Address(address);
    }
    if name.is_empty() {
        let existing = SOCKET_DIRS.iter().find(|dir| Path::new(dir).is_dir());
        return HostLocation::Socket(existing.unwrap_or(&SOCKET_DIRS[1]).into());
    }
    // The name of an abstract socket starts with `@`.
    match name.starts_with(['/', '@']) {
        true => HostLocation::Socket(name.into()),
        false => HostLocation::Address(name),
    }
}

fn port(text: &str) -> Result<u16, ConninfoError> {
    let text = text.trim();
    match text.parse() {
        _ if text.is_empty() => Ok(DEFAULT_PORT),
        Ok(port) if port > 0 => Ok(port),
        _ => Err(ConninfoError::Port(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conninfo::{Environment, Options, effective_options};

    fn parse_hosts(text: &str) -> Result<Vec<Host>, ConninfoError> {
        let nowhere = Environment::new([], "ann", Path::new("/nowhere"));
        hosts(&effective_options(&Options::parse(text)?, &nowhere)?)
    }

    fn described(text: &str) -> Vec<String> {
        let hosts = parse_hosts(text).expect("the host list should be valid");
        let show = |host: Host| match host.location {
            HostLocation::Address(address) => format!("{} at {address}:{}", host.name, host.port),
            HostLocation::Socket(dir) => format!("{}:{}", dir.display(), host.port),
        };
        hosts.into_iter().map(show).collect()
    }

    #[test]
    fn each_host_has_its_port_and_its_address() {
        assert_eq!(described("host=a,b port=1,2"), ["a at a:1", "b at b:2"]);
        assert_eq!(described("host=a,b port=7"), ["a at a:7", "b at b:7"]);
        assert_eq!(described("host=a,b port=,2"), ["a at a:5432", "b at b:2"]);
        assert_eq!(
            described("host=a,b hostaddr=10.0.0.1,10.0.0.2"),
            ["a at 10.0.0.1:5432", "b at 10.0.0.2:5432"]
        );
        assert_eq!(described("hostaddr=::1"), ["::1 at ::1:5432"]);
        assert_eq!(described("host=/run/pg port=5433"), ["/run/pg:5433"]);
        assert_eq!(
            described("postgresql://[::1]:9,b/app"),
            ["::1 at ::1:9", "b at b:5432"]
        );
    }

    #[test]
    fn rejects_mismatched_lists_and_invalid_ports() {
        for (text, expected) in [
            (
                "host=a,b hostaddr=10.0.0.1",
                "could not match 2 host names to 1 hostaddr values",
            ),
            ("host=a,b,c port=1,2", "could not match 2 port numbers to 3 hosts"),
            ("host=a port=0", "invalid port number"),
            ("host=a port=x", "invalid port number"),
            ("host=a port=65536", "invalid port number"),
        ] {
            let why = parse_hosts(text)
                .expect_err("the attempt should be rejected")
                .to_string();
            assert!(why.contains(expected), "{text}: {why}");
        }
    }
}

//! Compares the clients that a standby would accept with those that the primary accepts.
//!
//! Every data node reports a [`ServerProfile`] with a digest of each authentication entry. A standby must have all of
//! the primary's entries. It may have more, and in another order, unless that changes which entry a client matches.
//!
//! Invariant: no secret enters a digest.

use super::{Check, Problem, Verdict};
use crate::ids::NodeId;
use redact::is_secret_name;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

const COPY_ENTRY: &str = "Add the entry on this node, or keep the entries for all nodes in the cluster's settings \
    with \"pgctl config edit\".";

/// What a node offers as a primary, and its successor must offer too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerProfile {
    pub hba: Vec<EntryDigest>,
    pub ident: Vec<EntryDigest>,
    pub tls: bool,
    /// Whether `default_transaction_read_only` is on.
    pub read_only: bool,
    pub verifies_clients: bool,
    pub max_connections: u32,
    /// The running server's `shared_preload_libraries`, without those that its next start would omit.
    pub preloaded: Vec<String>,
    /// The libraries of C functions and of logical decoding output plugins.
    pub libraries: Vec<String>,
    /// The operating system's locales that databases and collations use.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub locales: Vec<String>,
    /// The checks of the integrations that route clients to the node.
    pub integrations: Vec<Check>,
    /// The members whose servers the node could not connect to, each with the error.
    pub unreachable: Vec<(NodeId, String)>,
    /// The database that the agents use, if `postgres` does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// Whether the server has the settings of a restored copy, which turn off subscriptions and jobs. Older agents do
    /// not report this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored_copy: Option<bool>,
}

impl ServerProfile {
    /// Checks that this server would run the subscriptions and jobs that `primary` runs.
    ///
    /// # Errors
    /// Fails if only this server is a restored copy.
    pub fn compare_isolation(&self, primary: &ServerProfile) -> Verdict {
        if self.restored_copy == Some(true) && primary.restored_copy == Some(false) {
            return Err(Problem::failed(
                "this node has the settings of a restored copy, and would run no subscriptions or jobs as primary",
                "Replace its data directory with \"pgctl reinit\".",
            ));
        }
        Ok(())
    }

    /// Returns the error with which this node failed to connect to the server of `node`, if it did.
    #[must_use]
    pub fn connection_error(&self, node: NodeId) -> Option<&str> {
        let (_, error) = self.unreachable.iter().find(|(other, _)| *other == node)?;
        Some(error)
    }
}

/// One entry of `pg_hba.conf` or `pg_ident.conf`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryDigest {
    /// The line number in the file, or in an included file.
    pub line: u32,
    pub digest: u32,
}

/// A row of `pg_hba_file_rules`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HbaEntry {
    pub line: u32,
    pub connection_type: String,
    pub databases: Vec<String>,
    pub users: Vec<String>,
    pub address: String,
    pub netmask: String,
    pub method: String,
    /// Each in the form `name=value`.
    pub options: Vec<String>,
}

/// An entry of `pg_ident.conf`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentEntry {
    pub line: u32,
    /// The map, the system user and the database user.
    pub fields: [String; 3],
}

/// The operator's entries and the settings that decide which clients a server accepts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientRules {
    pub hba: Vec<HbaEntry>,
    pub ident: Vec<IdentEntry>,
    pub tls: bool,
    /// Whether `default_transaction_read_only` is on.
    pub read_only: bool,
    /// Whether `ssl_ca_file` is set.
    pub verifies_clients: bool,
    pub max_connections: u32,
}

impl ClientRules {
    /// Returns the part of the profile that describes these rules. `members` are the hosts of all cluster members.
    #[must_use]
    pub fn profile(&self, members: &[&str]) -> ServerProfile {
        ServerProfile {
            hba: self.hba.iter().map(|entry| entry.digest(members)).collect(),
            ident: self.ident.iter().map(IdentEntry::digest).collect(),
            tls: self.tls,
            read_only: self.read_only,
            verifies_clients: self.verifies_clients,
            max_connections: self.max_connections,
            ..ServerProfile::default()
        }
    }

    /// Checks that a server with these rules, whose profile is `own`, accepts the clients of `primary`.
    ///
    /// # Errors
    /// Returns the first difference that could lock a client out.
    pub fn compare(&self, own: &ServerProfile, primary: &ServerProfile) -> Verdict {
        if primary.tls && !self.tls {
            return Err(Problem::failed(
                "\"ssl\" is on on the primary, but off on this node",
                "Configure TLS on this node, and run \"pgctl reload\".",
            ));
        }
        if primary.verifies_clients && !self.verifies_clients {
            return Err(Problem::failed(
                "\"ssl_ca_file\" is set on the primary but not on this node, which cannot verify client certificates",
                "Set \"ssl_ca_file\" on this node, and run \"pgctl reload\".",
            ));
        }
        if self.read_only && !primary.read_only {
            return Err(Problem::failed(
                "\"default_transaction_read_only\" is on on this node, which would reject writes after a promotion",
                "Remove the setting from this node's configuration, and run \"pgctl reload\".",
            ));
        }
        require_entries("pg_hba.conf", &own.hba, &primary.hba)?;
        require_entries("pg_ident.conf", &own.ident, &primary.ident)?;
        self.check_order(&own.hba, &primary.hba)?;
        require_preloaded(own, primary)?;
        if self.max_connections < primary.max_connections {
            return Err(Problem::failed(
                format!(
                    "\"max_connections\" is {} on this node, but {} on the primary",
                    self.max_connections, primary.max_connections
                ),
                "Raise \"max_connections\" on this node, and restart it.",
            ));
        }
        Ok(())
    }

    /// Fails if an entry that the primary lacks, or has further down, takes over the clients of one of its entries.
    fn check_order(&self, own: &[EntryDigest], primary: &[EntryDigest]) -> Verdict {
        let same_digest = |(own, primary): (&EntryDigest, &EntryDigest)| own.digest == primary.digest;
        if own.iter().zip(primary).all(same_digest) {
            return Ok(());
        }
        // An entry's rank is its index on the primary. The first of several equal entries determines it.
        let mut ranks: BTreeMap<u32, usize> = BTreeMap::new();
        for (rank, entry) in primary.iter().enumerate() {
            ranks.entry(entry.digest).or_insert(rank);
        }
        let own_ranks = own.iter().map(|entry| ranks.get(&entry.digest).copied());
        let ranked: Vec<(&HbaEntry, Option<usize>)> = self.hba.iter().zip(own_ranks).collect();
        for (index, &(entry, rank)) in ranked.iter().enumerate() {
            let Some(rank) = rank else { continue };
            let shadowing = ranked[..index].iter().find(|(earlier, earlier_rank)| {
                let is_misplaced = earlier_rank.is_none_or(|earlier_rank| earlier_rank > rank);
                is_misplaced && earlier.shadows(entry)
            });
            if let Some((earlier, _)) = shadowing {
                return Err(Problem::failed(
                    format!(
                        "line {} of pg_hba.conf applies method \"{}\" to clients for which the primary uses the \
                         entry on line {}",
                        earlier.line, earlier.method, entry.line
                    ),
                    "Make the entries and their order the same as on the primary.",
                ));
            }
        }
        Ok(())
    }
}

/// Fails if the primary preloads the library of an installed extension, and this node does not. Other libraries, such as
/// `auto_explain`, may differ between nodes.
fn require_preloaded(own: &ServerProfile, primary: &ServerProfile) -> Verdict {
    // TimescaleDB appends its version to the name of the library that it preloads.
    fn stem(library: &str) -> &str {
        let file = library.rsplit('/').next().unwrap_or(library);
        file.split(['.', '-']).next().unwrap_or(file)
    }
    let lists = |libraries: &[String], name: &str| libraries.iter().any(|other| stem(other) == stem(name));
    let mut preloaded = primary.preloaded.iter();
    match preloaded.find(|name| lists(&primary.libraries, name) && !lists(&own.preloaded, name)) {
        None => Ok(()),
        Some(name) => Err(Problem::failed(
            format!(
                "the primary preloads library \"{name}\" for an installed extension, but this node does not"
            ),
            "Add the library to \"shared_preload_libraries\" on this node, and restart it.",
        )),
    }
}

fn require_entries(file: &str, own: &[EntryDigest], primary: &[EntryDigest]) -> Verdict {
    let mut digests: Vec<u32> = own.iter().map(|entry| entry.digest).collect();
    digests.sort_unstable();
    let mut missing = primary
        .iter()
        .filter(|entry| digests.binary_search(&entry.digest).is_err());
    let Some(first) = missing.next() else {
        return Ok(());
    };
    let others = match missing.count() {
        0 => String::new(),
        count => format!(", and {count} more"),
    };
    let cause = format!(
        "{file} lacks the entry on line {} of the primary's {file}{others}",
        first.line
    );
    Err(Problem::failed(cause, COPY_ENTRY))
}

/// The IP addresses that an entry matches.
#[derive(Clone, Copy)]
struct Network {
    address: u128,
    /// For IPv4, the unused high bits are set.
    mask: u128,
    is_ipv4: bool,
}

impl Network {
    fn overlaps(self, other: Network) -> bool {
        let common_mask = self.mask & other.mask;
        self.is_ipv4 == other.is_ipv4 && (self.address & common_mask) == (other.address & common_mask)
    }
}

impl HbaEntry {
    /// Entries for single members have the same digest, because a node may list its own address or those of its peers.
    fn digest(&self, members: &[&str]) -> EntryDigest {
        let is_one_host = self.network().is_none_or(|network| network.mask == u128::MAX);
        let network = match is_one_host && members.contains(&self.address.as_str()) {
            true => "a member".to_owned(),
            false => format!("{}/{}", self.address, self.netmask),
        };
        let sorted = |names: &[String]| {
            let mut names = names.to_vec();
            names.sort();
            names.join(",")
        };
        let fields = [
            self.connection_type.clone(),
            sorted(&self.databases),
            sorted(&self.users),
            network,
            self.authentication(),
        ];
        digest(self.line, &fields)
    }

    /// Returns the method and those of its options that are not secret.
    fn authentication(&self) -> String {
        let is_public = |option: &&String| {
            let name = option.split('=').next().unwrap_or_default();
            !is_secret_name(name) && !matches!(name, "ldapbindpasswd" | "radiussecrets")
        };
        let options: Vec<&str> = self
            .options
            .iter()
            .filter(is_public)
            .map(String::as_str)
            .collect();
        format!("{} {}", self.method, options.join(" "))
    }

    /// Returns `None` for a host name or a keyword.
    fn network(&self) -> Option<Network> {
        match (self.address.parse().ok()?, self.netmask.parse().ok()?) {
            (IpAddr::V4(address), IpAddr::V4(mask)) => Some(Network {
                address: address.to_bits().into(),
                mask: !u128::from(!mask.to_bits()),
                is_ipv4: true,
            }),
            (IpAddr::V6(address), IpAddr::V6(mask)) => Some(Network {
                address: address.to_bits(),
                mask: mask.to_bits(),
                is_ipv4: false,
            }),
            _ => None,
        }
    }

    /// Returns whether this entry could match, and then reject, a client that the `later` one would accept.
    fn shadows(&self, later: &HbaEntry) -> bool {
        let is_harmless = self.method == "trust"
            || later.method == "reject"
            || self.authentication() == later.authentication();
        let types_overlap = match (self.connection_type.as_str(), later.connection_type.as_str()) {
            ("hostssl", "hostnossl") | ("hostnossl", "hostssl") => false,
            (one, other) => (one == "local") == (other == "local"),
        };
        let networks_overlap = match (self.network(), later.network()) {
            (Some(one), Some(other)) => one.overlaps(other),
            _ => true,
        };
        !is_harmless
            && types_overlap
            && networks_overlap
            && names_overlap(&self.databases, &later.databases, Some("replication"))
            && names_overlap(&self.users, &later.users, None)
    }
}

/// Returns whether some database or user could match both lists. No wildcard matches the keyword `separate`.
fn names_overlap(one: &[String], other: &[String], separate: Option<&str>) -> bool {
    let covers = |pattern: &str, name: &str| {
        let is_wildcard =
            matches!(pattern, "all" | "sameuser" | "samerole") || pattern.starts_with(['+', '/']);
        pattern == name || (is_wildcard && Some(name) != separate)
    };
    one.iter()
        .any(|one| other.iter().any(|other| covers(one, other) || covers(other, one)))
}

impl IdentEntry {
    fn digest(&self) -> EntryDigest {
        digest(self.line, &self.fields)
    }
}

/// Hashes `fields` with FNV-1a. Agents of different versions compare the results, so this must not change.
fn digest(line: u32, fields: &[String]) -> EntryDigest {
    let bytes = fields.iter().flat_map(|field| field.bytes().chain([0]));
    let digest = bytes.fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    EntryDigest { line, digest }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_copy_cannot_take_over_from_production() {
        let profile = |restored_copy| ServerProfile {
            restored_copy,
            ..ServerProfile::default()
        };
        let passes = |own, primary| profile(own).compare_isolation(&profile(primary)).is_ok();
        assert!(!passes(Some(true), Some(false)));
        assert!(passes(Some(true), Some(true)));
        assert!(passes(Some(false), Some(false)));
    }

    const MEMBERS: [&str; 2] = ["10.0.0.1", "10.0.0.2"];
    const APP: &str = "host shop app 10.1.0.0 255.255.0.0 scram-sha-256";

    fn rules(lines: &[&str]) -> ClientRules {
        let entry = |(line, text): (u32, &&str)| {
            let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
            HbaEntry {
                line,
                connection_type: words[0].clone(),
                databases: vec![words[1].clone()],
                users: vec![words[2].clone()],
                address: words[3].clone(),
                netmask: words[4].clone(),
                method: words[5].clone(),
                options: words[6..].to_vec(),
            }
        };
        ClientRules {
            hba: (1..).zip(lines).map(entry).collect(),
            ..ClientRules::default()
        }
    }

    fn accepts(standby: &ClientRules, primary: &ClientRules) -> bool {
        standby
            .compare(&standby.profile(&MEMBERS), &primary.profile(&MEMBERS))
            .is_ok()
    }

    #[test]
    fn a_standby_preloads_the_libraries_of_installed_extensions() {
        let profile = |preloaded: &[&str]| ServerProfile {
            preloaded: preloaded.iter().map(|name| (*name).to_owned()).collect(),
            libraries: vec!["$libdir/timescaledb-2.14.2".to_owned()],
            ..ServerProfile::default()
        };
        let primary = profile(&["auto_explain", "timescaledb"]);
        assert!(require_preloaded(&profile(&["$libdir/timescaledb.so"]), &primary).is_ok());
        assert!(require_preloaded(&profile(&["auto_explain"]), &primary).is_err());
    }

    #[test]
    fn a_standby_needs_every_entry_of_the_primary() {
        assert!(accepts(&rules(&[APP]), &rules(&[APP])));
        assert!(!accepts(&rules(&[]), &rules(&[APP])));
        assert!(!accepts(
            &rules(&[&APP.replace("scram-sha-256", "cert")]),
            &rules(&[APP])
        ));
    }

    #[test]
    fn only_an_entry_that_takes_over_clients_is_a_difference() {
        let reject = "host all all 10.0.0.0 255.0.0.0 reject";
        assert!(accepts(&rules(&[APP, reject]), &rules(&[APP])));
        assert!(!accepts(&rules(&[reject, APP]), &rules(&[APP])));
        assert!(!accepts(&rules(&[reject, APP]), &rules(&[APP, reject])));
        for unrelated in [
            "host all all 10.2.0.0 255.255.0.0 reject",
            "host all report 10.0.0.0 255.0.0.0 cert",
            "host replication all 10.0.0.0 255.0.0.0 reject",
            "host all all :: :: reject",
        ] {
            assert!(accepts(&rules(&[unrelated, APP]), &rules(&[APP])), "{unrelated}");
        }
    }

    #[test]
    fn member_addresses_and_secrets_may_differ() {
        let local = |host| format!("host all pooler {host} 255.255.255.255 md5");
        assert!(accepts(
            &rules(&[&local("10.0.0.2")]),
            &rules(&[&local("10.0.0.1")])
        ));
        assert!(!accepts(
            &rules(&[&local("10.0.0.9")]),
            &rules(&[&local("10.0.0.1")])
        ));
        let ldap = |password| rules(&[&format!("host all all all - ldap ldapbindpasswd={password}")]);
        assert_eq!(ldap("one").profile(&MEMBERS), ldap("other").profile(&MEMBERS));
    }

    #[test]
    fn a_standby_may_offer_more_but_not_less() {
        let less = ClientRules::default();
        for more in [
            ClientRules {
                tls: true,
                ..less.clone()
            },
            ClientRules {
                verifies_clients: true,
                ..less.clone()
            },
            ClientRules {
                max_connections: 200,
                ..less.clone()
            },
        ] {
            assert!(accepts(&more, &less) && !accepts(&less, &more), "{more:?}");
        }
    }
}

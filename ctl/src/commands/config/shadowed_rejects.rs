//! Finds `reject` entries of `postgres.hba` that an earlier entry keeps from working, because the first match applies.

use std::net::IpAddr;

/// A `pg_hba.conf` entry.
struct Entry<'a> {
    line: &'a str,
    /// The connection type: `local`, `host`, `hostssl` and so on.
    kind: &'a str,
    database: &'a str,
    user: &'a str,
    /// `all` for a Unix socket.
    address: &'a str,
    rejects: bool,
}

impl<'a> Entry<'a> {
    fn parse(line: &'a str) -> Option<Entry<'a>> {
        let words = Vec::from_iter(line.split('#').next()?.split_whitespace());
        let (kind, database, user, address, method) = match words[..] {
            [kind @ "local", database, user, method, ..] => (kind, database, user, "all", method),
            [kind, database, user, address, method, ..] => (kind, database, user, address, method),
            _ => return None,
        };
        Some(Entry {
            line: line.trim(),
            kind,
            database,
            user,
            address,
            rejects: method == "reject",
        })
    }

    /// Returns whether this entry accepts clients that `reject` singles out. An entry that is narrower than `reject` is
    /// a deliberate exception.
    fn shadows(&self, reject: &Entry<'_>) -> bool {
        if self.rejects || !lists_all(self.database, reject.database) || !lists_all(self.user, reject.user) {
            return false;
        }
        if self.covers_connection_type(reject) && contains(self.address, reject.address) {
            return true;
        }
        self.overlaps_connection_type(reject) && self.overlaps_address(reject) && self.is_broader_than(reject)
    }

    /// `host` covers every TCP connection type, such as `hostssl`.
    fn covers_connection_type(&self, other: &Entry<'_>) -> bool {
        self.kind == other.kind || (self.kind == "host" && other.kind != "local")
    }

    fn overlaps_connection_type(&self, other: &Entry<'_>) -> bool {
        self.covers_connection_type(other) || other.covers_connection_type(self)
    }

    /// The subnets of `samenet` are unknown here, so they may overlap with any address.
    fn overlaps_address(&self, other: &Entry<'_>) -> bool {
        self.address == "samenet"
            || contains(self.address, other.address)
            || contains(other.address, self.address)
    }

    /// Returns whether this entry, which has all databases and users of `other`, has more of them or more addresses.
    fn is_broader_than(&self, other: &Entry<'_>) -> bool {
        let has_more_addresses = self.address != other.address && contains(self.address, other.address);
        self.database != other.database || self.user != other.user || has_more_addresses
    }
}

/// Returns whether the comma-separated list of databases or users `outer` has every name of `inner`.
fn lists_all(outer: &str, inner: &str) -> bool {
    let is_listed = |name: &str| outer.split(',').any(|listed| listed == name);
    outer == "all" || inner.split(',').all(is_listed)
}

/// An address range in CIDR notation.
struct Network {
    is_ipv4: bool,
    /// An IPv4 address occupies the highest 32 bits.
    bits: u128,
    prefix_length: u32,
}

impl Network {
    fn parse(text: &str) -> Option<Network> {
        let (address, prefix_length) = text.split_once('/')?;
        let address: IpAddr = address.parse().ok()?;
        Some(Network {
            is_ipv4: address.is_ipv4(),
            bits: match address {
                IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
                IpAddr::V6(address) => address.to_bits(),
            },
            prefix_length: prefix_length.parse().ok()?,
        })
    }

    fn contains(&self, other: &Network) -> bool {
        let common_prefix_length = (self.bits ^ other.bits).leading_zeros();
        self.is_ipv4 == other.is_ipv4
            && self.prefix_length <= other.prefix_length
            && self.prefix_length <= common_prefix_length
    }
}

/// Returns whether the address field `outer` is known to match every client that `inner` does.
fn contains(outer: &str, inner: &str) -> bool {
    match (Network::parse(outer), Network::parse(inner)) {
        _ if outer == "all" || outer == inner => true,
        (Some(outer), Some(inner)) => outer.contains(&inner),
        _ => false,
    }
}

/// Returns a warning for each shadowed `reject` entry in `list`, which has one entry per line.
pub(super) fn find(list: &str) -> Vec<String> {
    let entries = Vec::from_iter(list.lines().filter_map(Entry::parse));
    let mut warnings = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        if entry.rejects
            && let Some(earlier) = entries[..index].iter().find(|it| it.shadows(entry))
        {
            warnings.push(format!(
                "\"{}\" matches before \"{}\", and accepts its clients; put the reject entry first",
                earlier.line, entry.line
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_reject_that_cannot_do_its_job_is_reported() {
        for (first, second, is_reported) in [
            (
                "hostssl all all samenet scram-sha-256",
                "host all ann all reject",
                true,
            ),
            (
                "host all all 10.0.0.0/8 md5",
                "host all all 10.1.0.0/16 reject",
                true,
            ),
            ("local all all peer", "local app all reject", true),
            (
                "host all all 10.0.0.0/16 md5",
                "host all all 10.1.0.0/16 reject",
                false,
            ),
            ("host all ann 10.0.0.0/8 md5", "host all all all reject", false),
            (
                "hostssl all all 10.0.0.0/8 md5",
                "host all all 10.0.0.0/8 reject",
                false,
            ),
            ("hostssl all all all md5", "hostnossl all all all reject", false),
            ("host all ann all reject", "host all all all md5", false),
        ] {
            assert_eq!(
                super::find(&format!("{first}\n{second}")).len(),
                usize::from(is_reported),
                "{first}; {second}"
            );
        }
    }
}

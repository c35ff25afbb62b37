//! Finds `reject` entries of `postgres.hba` that an earlier entry keeps from working, because the first match applies.

use std::net::IpAddr;

struct Entry<'a> {
    line: &'a str,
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
        let covers = |own: &str, other: &str| {
            own == "all" || other.split(',').all(|it| own.split(',').any(|name| name == it))
        };
        if self.rejects || !covers(self.database, reject.database) || !covers(self.user, reject.user) {
            return false;
        }
        let has_all_kinds = self.kind == reject.kind || (self.kind == "host" && reject.kind != "local");
        let has_some_kind = has_all_kinds || (reject.kind == "host" && self.kind != "local");
        let has_all_addresses = contains(self.address, reject.address);
        let has_some_address =
            has_all_addresses || contains(reject.address, self.address) || self.address == "samenet";
        let singles_out = (self.database, self.user) != (reject.database, reject.user)
            || (has_all_addresses && self.address != reject.address);
        (has_all_kinds && has_all_addresses) || (has_some_kind && has_some_address && singles_out)
    }
}

/// Returns whether the address field `outer` is known to match every client that `inner` does.
fn contains(outer: &str, inner: &str) -> bool {
    let network = |text: &str| {
        let (address, bits) = text.split_once('/')?;
        let (address, bits) = (address.parse::<IpAddr>().ok()?, bits.parse::<u32>().ok()?);
        Some(match address {
            IpAddr::V4(address) => (true, u128::from(address.to_bits()) << 96, bits),
            IpAddr::V6(address) => (false, address.to_bits(), bits),
        })
    };
    let is_subnet = network(outer).zip(network(inner)).is_some_and(
        |((is_v4, first, bits), (other_is_v4, other, other_bits))| {
            is_v4 == other_is_v4 && bits <= other_bits && (first ^ other).leading_zeros() >= bits
        },
    );
    outer == "all" || outer == inner || is_subnet
}

/// Returns a warning for each such entry in `list`.
pub(super) fn find(list: &str) -> Vec<String> {
    let entries = Vec::from_iter(list.lines().filter_map(Entry::parse));
    let warning = |(at, reject): (usize, &Entry<'_>)| {
        let earlier = entries[..at]
            .iter()
            .find(|it| reject.rejects && it.shadows(reject))?;
        Some(format!(
            "\"{}\" matches before \"{}\", and accepts its clients; put the reject entry first",
            earlier.line, reject.line
        ))
    };
    entries.iter().enumerate().filter_map(warning).collect()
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

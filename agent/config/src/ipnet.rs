//! Parses IP addresses in CIDR notation.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// An address with the length of its network's prefix, such as `10.0.0.100/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpNet {
    pub ip: IpAddr,
    pub prefix: u8,
}

impl FromStr for IpNet {
    type Err = ();

    fn from_str(text: &str) -> Result<IpNet, ()> {
        let (ip, prefix) = text.split_once('/').ok_or(())?;
        let ip: IpAddr = ip.parse().map_err(|_| ())?;
        let prefix = prefix.parse().map_err(|_| ())?;
        let max_prefix = if ip.is_ipv4() { 32 } else { 128 };
        let usable = !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast();
        (usable && (1..=max_prefix).contains(&prefix))
            .then_some(IpNet { ip, prefix })
            .ok_or(())
    }
}

impl fmt::Display for IpNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_a_prefix_and_a_usable_address() {
        for (text, is_valid) in [
            ("10.0.0.100/24", true),
            ("fd00::100/64", true),
            ("10.0.0.100", false),
            ("10.0.0.100/33", false),
            ("127.0.0.1/8", false),
            ("0.0.0.0/24", false),
            ("db1/24", false),
        ] {
            assert_eq!(text.parse::<IpNet>().is_ok(), is_valid, "{text}");
        }
    }
}

//! The login block, with which the cluster that has no clients during a major upgrade rejects even superusers.
//!
//! `pg_hba.conf` cannot tell the agent from an administrator on the Unix socket. So [`PARAMETER`] names a library that
//! PostgreSQL refuses to load, which ends a session before its first statement, with an error that quotes the name.
//! pgctl's own connections send [`BYPASS`]. Background workers load no such libraries. See "Writes to the cluster
//! without clients" in `docs/upgrade-reference.md`.

/// Unlike `session_preload_libraries`, any role may override this parameter, as the replication role must.
pub const PARAMETER: &str = "local_preload_libraries";
/// The setting with which a connection passes the block.
pub const BYPASS: &str = "local_preload_libraries=";

/// With the slash, PostgreSQL rejects the name without searching for a file.
const REASON: &str = "pgctl: a major upgrade has this cluster closed to socket and TCP/IP clients; ";
const PORT_HINT: &str = "connect to port ";

/// Returns the value of [`PARAMETER`]. `port` is that of the other cluster, if it is known.
#[must_use]
pub fn value(port: Option<u16>) -> String {
    match port {
        Some(port) => format!("\"{REASON}{PORT_HINT}{port}\""),
        None => format!("\"{REASON}see pgctl upgrade status\""),
    }
}

/// Returns the port that a blocked login's error names. PostgreSQL does not translate that part of `message`.
#[must_use]
pub fn named_port(message: &str) -> Option<u16> {
    let rest = message.split_once(REASON)?.1.strip_prefix(PORT_HINT)?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_read_only_from_the_blocks_error() {
        let error = |port| {
            format!(
                "access to library {} is not allowed (SQLSTATE 42501)",
                value(port)
            )
        };
        assert_eq!(named_port(&error(Some(5433))), Some(5433));
        assert_eq!(named_port(&error(None)), None);
        assert_eq!(named_port("could not connect to port 5433"), None);
    }
}

//! Defines `pgctl.member_timeout`, the time after which a silent streaming replication connection between two cluster
//! members is closed. Other connections use PostgreSQL's own settings.

/// The parameter that sets the timeout. PostgreSQL treats the name as a custom placeholder and does not validate the
/// value.
pub const MEMBER_TIMEOUT: &str = "pgctl.member_timeout";
pub const DEFAULT_SECONDS: u32 = 3;
/// The explanation that is reported for an invalid value.
pub const VALID_VALUES: &str = "only whole seconds from \"1s\" to \"600s\" are valid";

/// Parses a value such as `20s`. Returns `None` for an invalid value, which would make the upstream server reject the
/// connection.
pub fn parse_seconds(value: &str) -> Option<u32> {
    let seconds: u32 = value.strip_suffix('s')?.trim().parse().ok()?;
    (1..=600).contains(&seconds).then_some(seconds)
}

/// libpq's `options` for a standby's connection. A physical WAL sender ignores `ALTER ROLE ... SET`.
///
/// The TCP settings cover the time before streaming starts, and the slot synchronization worker's connection.
pub fn sender_options(seconds: u32) -> String {
    format!(
        "-c wal_sender_timeout={seconds}s -c tcp_user_timeout={}s -c tcp_keepalives_idle=5 \
         -c tcp_keepalives_interval=2 -c tcp_keepalives_count=3",
        seconds.max(10)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bounded_seconds_are_valid() {
        assert_eq!(parse_seconds("20s"), Some(20));
        for invalid in ["", "20", "0s", "601s", "500ms", "3s -c role=s"] {
            assert_eq!(parse_seconds(invalid), None, "{invalid}");
        }
    }
}

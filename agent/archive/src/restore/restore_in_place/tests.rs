//! Tests the parsing of recovery targets in requests for an in-place restore.

use super::*;

/// Builds a protobuf target. A time is in Unix milliseconds, with an optional fraction of exactly three digits.
fn wire(kind: &str, value: &str) -> Option<RestoreClusterTarget> {
    Some(RestoreClusterTarget {
        kind: kind.to_owned(),
        value: value.to_owned(),
        ..RestoreClusterTarget::default()
    })
}

#[test]
fn parses_valid_targets_and_rejects_others() {
    for (kind, value) in [
        ("time", "1"),
        ("time", "1.001"),
        ("lsn", "0/10"),
        ("xid", "7"),
        ("name", "a b"),
        ("immediate", ""),
    ] {
        assert!(parse_target(wire(kind, value)).is_ok(), "{kind} {value}");
    }
    for (kind, value) in [
        ("time", "noon"),
        ("time", "1.5"),
        ("lsn", "x"),
        ("xid", "-1"),
        ("name", ""),
        ("name", "a\nb"),
        ("", ""),
    ] {
        assert!(parse_target(wire(kind, value)).is_err(), "{kind} {value:?}");
    }
    assert!(parse_target(None).is_err());
    let target = parse_target(wire("immediate", ""))
        .expect("the target should parse")
        .target;
    assert_eq!(
        (target.backup, target.timeline),
        (None, None),
        "empty fields mean no choice"
    );
}

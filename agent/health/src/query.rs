//! Parsing of the query parameters of health requests.

use std::collections::BTreeMap;
use units::Unit;

/// The parsed parameters of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Query {
    /// `lag`: the maximum number of bytes that a standby may be behind the primary.
    pub lag_bytes: Option<u64>,
    /// `replication_state=streaming`: a standby must be connected to its upstream.
    pub streaming: bool,
    /// `tag_NAME=VALUE`: tags that this node must have.
    pub tags: BTreeMap<String, String>,
    /// `mode=write`: `/readiness` measures a standby's lag by its flushed WAL instead of its replayed WAL.
    pub by_received: bool,
    /// `compat=patroni` or `compat=pgctl`: the format of `/metrics`, `/history` and `/config`.
    pub as_patroni: Option<bool>,
}

/// An unknown parameter, or one with an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid query parameter {parameter}=\"{value}\": {allowed}")]
pub struct BadParameter {
    /// The parameter's name.
    pub parameter: String,
    /// The value in the request.
    pub value: String,
    /// A description of the valid values.
    pub allowed: &'static str,
}

impl Query {
    /// Parses a query string, given without its question mark.
    ///
    /// # Errors
    /// Returns the first unknown or invalid parameter. Silently ignoring a misspelled limit would send readers to a
    /// lagging standby.
    pub fn parse(text: &str) -> Result<Query, BadParameter> {
        let mut query = Query::default();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let (name, value) = (percent_decoded(name), percent_decoded(value));
            let bad = |allowed| BadParameter {
                parameter: name.clone(),
                value: value.clone(),
                allowed,
            };
            match name.as_str() {
                "lag" => {
                    query.lag_bytes = Some(
                        Unit::Bytes
                            .parse(&value)
                            .map_err(|_| bad("expected a size in bytes, kB, MB, GB or TB, such as 16MB"))?,
                    );
                }
                "replication_state" => match value.as_str() {
                    "streaming" => query.streaming = true,
                    _ => return Err(bad("expected \"streaming\"")),
                },
                "mode" => match value.as_str() {
                    "apply" => query.by_received = false,
                    "write" => query.by_received = true,
                    _ => return Err(bad("expected \"apply\" or \"write\"")),
                },
                "compat" => match value.as_str() {
                    "patroni" => query.as_patroni = Some(true),
                    "pgctl" => query.as_patroni = Some(false),
                    _ => return Err(bad("expected \"patroni\" or \"pgctl\"")),
                },
                _ => match name.strip_prefix("tag_") {
                    Some(tag) if !tag.is_empty() => {
                        query.tags.insert(tag.to_owned(), value.clone());
                    }
                    _ => {
                        return Err(bad(
                            "valid parameters are lag, replication_state, mode, compat and tag_NAME",
                        ));
                    }
                },
            }
        }
        Ok(query)
    }
}

/// Decodes percent escapes and `+`. Invalid escapes are kept literally, and invalid UTF-8 becomes U+FFFD.
fn percent_decoded(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        rest = tail;
        match first {
            b'+' => bytes.push(b' '),
            b'%' => match tail {
                [high, low, after @ ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                    let digit = |c: u8| {
                        char::from(c)
                            .to_digit(16)
                            .and_then(|d| u8::try_from(d).ok())
                            .unwrap_or(0)
                    };
                    bytes.push(digit(*high) * 16 + digit(*low));
                    rest = after;
                }
                _ => bytes.push(b'%'),
            },
            other => bytes.push(*other),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn lag(text: &str) -> Option<u64> {
        Query::parse(&format!("lag={text}"))
            .ok()
            .and_then(|query| query.lag_bytes)
    }

    #[test]
    fn parses_lag_with_and_without_unit() {
        assert_eq!(lag("0"), Some(0));
        assert_eq!(lag("1048576"), Some(1 << 20));
        assert_eq!(lag("100kB"), Some(100 << 10));
        assert_eq!(lag("16MB"), Some(16 << 20));
        assert_eq!(lag("2gb"), Some(2 << 30));
        assert_eq!(lag("1%20MB"), Some(1 << 20));
    }

    #[test]
    fn invalid_lag_error_names_the_parameter() {
        for text in [
            "",
            "MB",
            "-1",
            "1.5",
            "16XB",
            "99999999999999999999",
            "99999999999TB",
        ] {
            let bad = Query::parse(&format!("lag={text}")).expect_err(text);
            assert_eq!(bad.parameter, "lag");
        }
    }

    #[test]
    fn tags_are_decoded() {
        let query = Query::parse("tag_zone=eu%2Dwest&tag_note=a+b&&replication_state=streaming")
            .expect("the query is valid");
        assert_eq!(query.tags["zone"], "eu-west");
        assert_eq!(query.tags["note"], "a b");
        assert!(query.streaming);
    }

    #[test]
    fn rejects_misspelled_parameters() {
        assert_eq!(
            Query::parse("lga=1MB")
                .expect_err("the parameter name is misspelled")
                .parameter,
            "lga"
        );
        assert_eq!(
            Query::parse("tag_=1")
                .expect_err("the tag name is missing")
                .parameter,
            "tag_"
        );
        assert_eq!(Query::parse("mode=fast").expect_err("no such mode").value, "fast");
    }

    #[test]
    fn keeps_invalid_escapes_literally() {
        for text in ["%", "%4", "%zz", "%ff"] {
            assert!(!percent_decoded(text).is_empty(), "{text}");
        }
    }

    const VALID: &str = "lag=16MB&replication_state=streaming&mode=write&tag_zone=eu%2Dwest&tag_a=b+c";

    proptest! {
        #[test]
        fn every_parameter_is_applied_or_rejected(
            text in prop_oneof![mangled::any_text(0..60), mangled::text(VALID)],
        ) {
            let parameters: Vec<(String, String)> = text
                .split('&')
                .filter(|pair| !pair.is_empty())
                .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
                .map(|(name, value)| (percent_decoded(name), percent_decoded(value)))
                .collect();
            match Query::parse(&text) {
                // No parameter may be ignored: an ignored limit would send readers to a lagging standby.
                Ok(query) => for (name, value) in parameters {
                    let applied = match name.as_str() {
                        "lag" => query.lag_bytes.is_some(),
                        "replication_state" => query.streaming,
                        "mode" => matches!(value.as_str(), "apply" | "write"),
                        "compat" => matches!(value.as_str(), "patroni" | "pgctl"),
                        tag => query.tags.contains_key(tag.strip_prefix("tag_").unwrap_or_default()),
                    };
                    prop_assert!(applied, "{} is ignored in {:?}", name, text);
                },
                Err(bad) => prop_assert!(parameters.contains(&(bad.parameter, bad.value))),
            }
        }

        #[test]
        fn escaped_values_round_trip(value in mangled::any_text(0..40)) {
            let escaped: String = value.bytes().map(|byte| format!("%{byte:02x}")).collect();
            let query = Query::parse(&format!("tag_x={escaped}")).expect("the escaped tag value is valid");
            prop_assert_eq!(&query.tags["x"], &value);
        }

        #[test]
        fn lag_parsing_never_overflows(count in any::<u64>(), unit in 0..5_usize) {
            let unit = ["", "kB", "MB", "GB", "TB"][unit];
            let wide = u128::from(count) << (10 * ["", "kB", "MB", "GB", "TB"].iter().position(|u| *u == unit).unwrap_or(0));
            prop_assert_eq!(lag(&format!("{count}{unit}")), u64::try_from(wide).ok());
        }
    }
}

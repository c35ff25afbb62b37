//! Shortens and redacts the output of a fence device (which powers off a machine) for logs and events.

const MAX_CHARS: usize = 500;

/// Returns the end of `output` on one line, with all `secrets` masked.
pub(super) fn excerpt<'a>(output: &[u8], secrets: impl IntoIterator<Item = &'a str>) -> String {
    let mut text = single_line(&String::from_utf8_lossy(output));
    // Mask after normalizing, so that whitespace or control characters within a secret cannot prevent a match.
    for secret in secrets {
        let secret = single_line(secret);
        if !secret.is_empty() {
            text = text.replace(&secret, "***");
        }
    }
    let skip = text.chars().count().saturating_sub(MAX_CHARS);
    text.chars().skip(skip).collect()
}

fn single_line(text: &str) -> String {
    let printable: String = text
        .chars()
        .filter(|c| c.is_whitespace() || !c.is_control())
        .collect();
    printable.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Formats the excerpt as the end of an error message.
pub(super) fn as_message_suffix(output: &str) -> String {
    if output.is_empty() {
        String::new()
    } else {
        format!(": {output}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn masks_secret_containing_control_characters() {
        assert_eq!(excerpt(b"login with hun\x07ter2", ["hunter2"]), "login with ***");
        assert_eq!(
            excerpt(b"login with two\n  words", ["two words"]),
            "login with ***"
        );
    }

    proptest! {
        #[test]
        fn an_excerpt_is_one_short_line_without_secrets(
            output in prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..900),
                mangled::bytes("login as root with hunter2 refused\nhunter2\r\n\x1b[1m".repeat(12).as_bytes()),
            ],
        ) {
            let kept = excerpt(&output, ["hunter2", "", "two words"]);
            prop_assert!(!kept.contains("hunter2") && !kept.contains("two words"), "{}", kept);
            prop_assert!(kept.chars().count() <= MAX_CHARS && !kept.chars().any(char::is_control));
        }
    }
}

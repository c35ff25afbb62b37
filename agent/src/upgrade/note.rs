//! The status message of an upgrade, which viewers can read.

use agent_core::redact;

/// Hides the secrets in a message, which can include the error output of `psql` or `pg_dump`.
pub(super) fn redacted(note: &str) -> String {
    let lines = note.split('\n').map(|line| match line.split_once(": ...") {
        // libpq shortens a long statement, and may cut off the keyword before a secret.
        Some((label, _)) if label.starts_with("LINE ") => format!("{label}: {}", redact::MASK),
        _ => line.to_owned(),
    });
    redact::text(&lines.collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_psql_lose_their_secrets() {
        for detail in [
            "DETAIL:  host=a password=MARKER",
            "LINE 1: ALTER ROLE r PASSWORD 'MARKER'",
            "LINE 1: ...rd 'MARKER', port 'x')",
        ] {
            let note = redacted(&format!("psql failed\n{detail}"));
            assert!(
                note.starts_with("psql failed") && !note.contains("MARKER"),
                "{note}"
            );
        }
    }
}

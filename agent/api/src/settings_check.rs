//! Validates PostgreSQL settings for `pgctl config check`. This passes text from users with only the viewer role to the
//! PostgreSQL binaries, so they must not be able to include files.

use super::settings;
use agent_core::cluster::{ServerSettings, Settings};
use agent_ports::LocalServerControl;
use agent_ports::grpc_error::refuse;
use tonic::{Code, Status};

const INCLUDES: [&str; 3] = ["include", "include_if_exists", "include_dir"];

/// Checks wait here, so that a long queue of them does not delay the validation of a real change.
static QUEUE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Returns PostgreSQL's objection to the new settings, if any.
pub(super) async fn problem(
    server: &dyn LocalServerControl,
    before: &Settings,
    after: &Settings,
    is_admin: bool,
) -> Result<Option<String>, Status> {
    if !is_admin && adds_file_reference(&before.postgres, &after.postgres) {
        return Err(refuse(
            Code::PermissionDenied,
            "not-allowed",
            "permission denied: checking a setting that includes a file requires role \"admin\"",
            "Remove @FILE, include directives and line continuations, or ask an administrator to run the check.",
        ));
    }
    let _turn = QUEUE.lock().await;
    let result = settings::validate_on_server(server, before, after).await;
    Ok(result.err().map(|status| status.message().to_owned()))
}

/// Returns whether `after` newly includes a file. PostgreSQL's error messages would reveal that file's contents.
fn adds_file_reference(before: &ServerSettings, after: &ServerSettings) -> bool {
    let in_parameters = after
        .parameters
        .iter()
        .any(|(name, value)| is_include(name) && before.parameters.get(name) != Some(value));
    in_parameters
        || after
            .hba
            .iter()
            .any(|line| !before.hba.contains(line) && may_include_file(line))
}

fn is_include(word: &str) -> bool {
    INCLUDES.iter().any(|include| word.eq_ignore_ascii_case(include))
}

fn may_include_file(line: &str) -> bool {
    let unquoted = line.replace('"', "");
    let words = unquoted.split(|c: char| c.is_whitespace() || c == ',');
    // A continuation could split a directive across two lines.
    line.ends_with('\\')
        || words
            .filter(|word| !word.is_empty())
            .enumerate()
            .any(|(index, word)| word.starts_with('@') || (index == 0 && is_include(word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_file_references_require_an_admin() {
        let empty = ServerSettings::default();
        for (line, expected) in [
            ("host all all ::1/128 @/file", true),
            ("host a,@file all all trust", true),
            (" \"include_dir\" /directory", true),
            ("inclu\\", true),
            ("host include ann@example all ldap ldapsuffix=\"@example\"", false),
        ] {
            let mut settings = empty.clone();
            settings.hba.push(line.to_owned());
            assert_eq!(adds_file_reference(&empty, &settings), expected, "{line}");
            assert!(!adds_file_reference(&settings, &settings));
        }
        let mut settings = empty.clone();
        settings
            .parameters
            .insert("Include".to_owned(), "/file".to_owned());
        assert!(adds_file_reference(&empty, &settings));
    }
}

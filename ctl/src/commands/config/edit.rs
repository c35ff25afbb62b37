//! `pgctl config edit`: edits the cluster settings in a text editor.

use super::super::CommandContext;
use super::{change, read};
use crate::failure::Failure;
use crate::output::{self, confirm};
use proto::control::{Assignment, Settings};
use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Opens the settings in an editor, and applies the changes after confirmation.
pub async fn run(ctx: &CommandContext, yes: bool) -> Result<(), Failure> {
    let before = read(ctx).await?;
    let file = TemporaryFile::create(&page(&before))?;
    edit(&file.path)?;
    let edited = limits::read_to_string(&file.path).map_err(|error| temp_file_error(&file.path, &error))?;
    let assignments = changes(&before, &edited)?;
    if assignments.is_empty() {
        return output::line("nothing was changed");
    }
    for Assignment { key, value, unset } in &assignments {
        let old = before
            .settings
            .iter()
            .find(|setting| setting.key == *key)
            .map(|setting| setting.value.as_str());
        let value = if *unset { "not set" } else { value };
        let value = redact::setting(key, value);
        eprintln!("{key}: {} -> {value}", old.unwrap_or("-"));
    }
    confirm("Apply these changes?", yes)?;
    change(ctx, before.version, assignments).await
}

/// Formats the settings as `key = value` lines, each preceded by its description.
fn page(settings: &Settings) -> String {
    let mut page = format!(
        "# Cluster settings, version {}. Only changed lines are applied.\n",
        settings.version
    );
    for setting in &settings.settings {
        // Writing into a String cannot fail.
        let _ = writeln!(
            page,
            "\n# {}\n# Allowed: {}; default: {}",
            setting.doc, setting.allowed, setting.default
        );
        // The value `custom` means that no timing profile matches the settings. It cannot be assigned, so the line is
        // commented out.
        let comment_prefix = if setting.value == "custom" { "# " } else { "" };
        // Each entry of `postgres.hba` and `postgres.ident` gets its own line.
        let mut values = setting.value.split('\n');
        let first = values.next().unwrap_or_default();
        let _ = writeln!(page, "{comment_prefix}{} = {first}", setting.key);
        for value in values {
            let _ = writeln!(page, "{} = {value}", setting.key);
        }
    }
    page.push_str(
        "\n# PostgreSQL parameters for all nodes: postgres.work_mem = 64MB. Remove a line to unset its parameter.\n\
         # pg_hba.conf entries, one per line: postgres.hba = host all reader 10.0.0.0/8 scram-sha-256\n",
    );
    page
}

/// Returns the assignments that differ from `before`. They keep the file's order, so that individual timing parameters
/// override the profile.
fn changes(before: &Settings, edited: &str) -> Result<Vec<Assignment>, Failure> {
    let edited = parse_page(edited)?;
    let removed: Vec<Assignment> = before
        .settings
        .iter()
        .filter(|setting| setting.key.starts_with("postgres."))
        .filter(|setting| !edited.iter().any(|it| it.key == setting.key))
        .map(|setting| Assignment {
            key: setting.key.clone(),
            value: String::new(),
            unset: true,
        })
        .collect();
    let is_changed = |assignment: &Assignment| {
        let mut known = before.settings.iter();
        !known.any(|setting| setting.key == assignment.key && setting.value == assignment.value)
    };
    Ok(edited.into_iter().filter(is_changed).chain(removed).collect())
}

/// Returns one assignment per line, except that the lines of `postgres.hba` and of `postgres.ident` are joined.
fn parse_page(edited: &str) -> Result<Vec<Assignment>, Failure> {
    let mut assignments: Vec<Assignment> = Vec::new();
    for (index, line) in edited.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((key, value)) = line.split_once('=') else {
            return Err(Failure::usage(format!(
                "syntax error in line {}, expected \"key = value\"",
                index + 1
            )));
        };
        let key = key.trim();
        let is_multiline = matches!(key, "postgres.hba" | "postgres.ident");
        // Keep the quotes in `pg_hba.conf` and `pg_ident.conf` entries, which may contain quoted names.
        let value = match is_multiline {
            true => value.trim(),
            false => value.trim().trim_matches('"'),
        };
        match assignments.iter_mut().find(|it| is_multiline && it.key == key) {
            Some(list) => {
                list.value.push('\n');
                list.value.push_str(value);
            }
            None => assignments.push(Assignment {
                key: key.to_owned(),
                value: value.to_owned(),
                unset: false,
            }),
        }
    }
    Ok(assignments)
}

fn edit(path: &Path) -> Result<(), Failure> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let editor = variable("VISUAL")
        .or_else(|| variable("EDITOR"))
        .unwrap_or_else(|| "vi".to_owned());
    // The editor command may include options, such as `code --wait`.
    let mut words = editor.split_whitespace();
    let program = words.next().unwrap_or("vi");
    match Command::new(program).args(words).arg(path).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::local(format!(
            "editor \"{editor}\" failed ({status}); no settings were changed"
        ))),
        Err(error) => Err(Failure::local(format!(
            "could not run editor \"{editor}\": {error}; check VISUAL and EDITOR"
        ))),
    }
}

fn temp_file_error(path: &Path, error: &std::io::Error) -> Failure {
    Failure::local(format!(
        "could not access temporary file \"{}\": {error}",
        path.display()
    ))
}

/// A temporary file that is deleted on drop.
struct TemporaryFile {
    path: PathBuf,
}

impl TemporaryFile {
    fn create(content: &str) -> Result<TemporaryFile, Failure> {
        let path = std::env::temp_dir().join(format!("pgctl-{}.toml", uuid::Uuid::new_v4()));
        let written = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .and_then(|mut file| file.write_all(content.as_bytes()));
        written.map_err(|error| temp_file_error(&path, &error))?;
        Ok(TemporaryFile { path })
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // A leftover file in the temporary directory is harmless.
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::control::Setting;

    fn settings() -> Settings {
        let setting = |key: &str, value: &str| Setting {
            key: key.to_owned(),
            value: value.to_owned(),
            ..Setting::default()
        };
        Settings {
            version: 3,
            settings: vec![setting("timing", "default"), setting("sync_standbys", "1")],
        }
    }

    #[test]
    fn unedited_file_changes_nothing() {
        assert_eq!(changes(&settings(), &page(&settings())), Ok(Vec::new()));
    }

    #[test]
    fn assigns_only_changed_settings() {
        let edited = page(&settings()).replace("sync_standbys = 1", "sync_standbys = \"2\"");
        let expected = Assignment {
            key: "sync_standbys".to_owned(),
            value: "2".to_owned(),
            unset: false,
        };
        assert_eq!(changes(&settings(), &edited), Ok(vec![expected]));
    }

    #[test]
    fn adds_and_removes_postgres_parameters() {
        let mut before = settings();
        for (key, value) in [
            ("postgres.parameters.jit", "off"),
            ("postgres.hba", "host a b c md5\nhost \"d\" e f md5"),
        ] {
            before.settings.push(Setting {
                key: key.to_owned(),
                value: value.to_owned(),
                ..Setting::default()
            });
        }
        let page = page(&before);
        assert_eq!(changes(&before, &page), Ok(Vec::new()), "{page}");
        let edited = page.replace("postgres.parameters.jit = off", "postgres.work_mem = 64MB");
        let summary: Vec<(String, bool)> = changes(&before, &edited)
            .expect("the edited file should parse")
            .into_iter()
            .map(|assignment| (assignment.key, assignment.unset))
            .collect();
        assert_eq!(
            summary,
            [
                ("postgres.work_mem".to_owned(), false),
                ("postgres.parameters.jit".to_owned(), true)
            ]
        );
    }

    #[test]
    fn syntax_error_reports_line_number() {
        assert!(
            matches!(changes(&settings(), "sync_standbys: 2"), Err(Failure::Usage { message }) if message.contains("line 1"))
        );
    }
}

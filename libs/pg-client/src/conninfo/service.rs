//! Connection service files (`pg_service.conf`), as described in the libpq manual.

use crate::conninfo::environment::Environment;
use crate::conninfo::error::ConninfoError;
use crate::conninfo::key_value::is_blank;
use crate::conninfo::keywords::{Keyword, keyword};
use std::path::{Path, PathBuf};

/// The maximum line length in bytes. A line and its terminator must fit into libpq's buffer of 1,024 bytes.
const LINE_MAX: usize = 1_022;

/// The options that a service sets.
pub(crate) type Settings = Vec<(&'static Keyword, String)>;

/// Returns the settings of `service` and the file that defines it. The user's file takes precedence over the
/// system-wide one.
pub(crate) fn look_up(
    service: &str,
    environment: &Environment,
) -> Result<(PathBuf, Settings), ConninfoError> {
    let named = environment.variable("PGSERVICEFILE").map(PathBuf::from);
    let user_file = match &named {
        Some(file) => Some(file.clone()),
        None => environment.home().map(|home| home.join(".pg_service.conf")),
    };
    let system_file = environment.system_config_dir().join("pg_service.conf");
    // A missing file is an error only if `PGSERVICEFILE` names it.
    let files = [(user_file, named.is_some()), (Some(system_file), false)];
    for (file, required) in files {
        let Some(file) = file.filter(|file| required || file.exists()) else {
            continue;
        };
        if let Some(settings) = find_in_file(&file, service)? {
            return Ok((file, settings));
        }
    }
    Err(ConninfoError::NoService(service.to_owned()))
}

fn find_in_file(path: &Path, service: &str) -> Result<Option<Settings>, ConninfoError> {
    let file = path.display().to_string();
    let bytes = limits::read(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::FileTooLarge => ConninfoError::ServiceFileTooLarge(file.clone()),
        _ => ConninfoError::NoServiceFile(file.clone()),
    })?;
    parse_section(&String::from_utf8_lossy(&bytes), service, file)
}

/// Returns the settings in the section `[service]`, or `None` if `text` has none. `file` is the path for errors.
fn parse_section(text: &str, service: &str, file: String) -> Result<Option<Settings>, ConninfoError> {
    // This becomes `Some` at the section's heading.
    let mut found: Option<Settings> = None;
    for (line, content) in (1..).zip(text.lines()) {
        if content.len() > LINE_MAX {
            return Err(ConninfoError::ServiceLine { file, line });
        }
        let content = content.trim_matches(is_blank);
        if content.is_empty() || content.starts_with('#') {
            continue;
        }
        if let Some(group) = content.strip_prefix('[') {
            if found.is_some() {
                break;
            }
            let is_ours = group
                .strip_prefix(service)
                .is_some_and(|rest| rest.starts_with(']'));
            found = is_ours.then(Vec::new);
            continue;
        }
        let Some(settings) = &mut found else { continue };
        if content.starts_with("ldap") {
            return Err(ConninfoError::Ldap { file, line });
        }
        match content.split_once('=') {
            Some(("service", _)) => return Err(ConninfoError::NestedService { file, line }),
            Some((name, value)) if keyword(name).is_some() => {
                settings.extend(keyword(name).map(|keyword| (keyword, value.to_owned())));
            }
            _ => return Err(ConninfoError::ServiceSyntax { file, line }),
        }
    }
    Ok(found)
}

//! Disables the parameters of a restored server that name a certificate or directory that this machine lacks. A backup
//! does not contain such paths, and the server would not start with them. The agent then supplies its own certificate.

use super::{failed, query};
use crate::commands::restore::isolation::comment_out;
use crate::failure::Failure;
use crate::server::unexpected_result;
use pg_client::{Row, RowError, Target};
use std::collections::BTreeMap;
use std::path::Path;

/// A row that only reports an error has NULLs.
const FILE_SETTINGS_SQL: &str = "SELECT lower(name) AS name, setting, sourcefile FROM pg_file_settings \
    WHERE (name, setting, sourcefile) IS NOT NULL";

/// A line of a configuration file, as the server has read it.
struct FileSetting {
    name: String,
    value: String,
    file: String,
}

impl FileSetting {
    fn from_row(row: &Row) -> Result<FileSetting, RowError> {
        Ok(FileSetting {
            name: row.get("name")?,
            value: row.get("setting")?,
            file: row.get("sourcefile")?,
        })
    }

    fn disable(&self) -> Result<(), Failure> {
        let setting = (self.name.clone(), self.value.clone());
        comment_out(Path::new(&self.file), |found| *found == setting)
            .map_err(failed("edit a configuration file"))
    }

    fn names_missing_path(&self) -> bool {
        needs_external_path(&self.name, &self.value) && !Path::new(&self.value).exists()
    }

    fn selects_certificate(&self) -> bool {
        selects_own_certificate(&self.name, &self.value)
    }
}

/// Returns whether a parameter names a path that the server needs and that a backup does not contain.
pub fn needs_external_path(name: &str, value: &str) -> bool {
    let is_for_tls = name.starts_with("ssl_") && (name.ends_with("_file") || name.ends_with("_dir"));
    (is_for_tls || matches!(name, "krb_server_keyfile" | "log_directory")) && value.starts_with('/')
}

/// Returns whether a parameter keeps the agent from supplying the server's certificate. If the operator's certificate or
/// key is missing, all of these must be removed together.
pub fn selects_own_certificate(name: &str, value: &str) -> bool {
    match name {
        "ssl" => !matches!(value.to_ascii_lowercase().as_str(), "off" | "false" | "no" | "0"),
        _ => matches!(name, "ssl_cert_file" | "ssl_key_file"),
    }
}

/// Comments out the operator's lines that name a missing path. Returns the name and path of those that were in effect.
///
/// `lacks_certificate` is whether the server's certificate or key is already known to be missing. In that case, or if
/// a line shows it, the other lines that select the operator's certificate are commented out too.
pub(super) async fn disable_missing_paths(
    login: &Target,
    data_dir: &Path,
    lacks_certificate: bool,
) -> Result<Vec<(String, String)>, Failure> {
    let own_lines = operator_lines(login, data_dir).await?;
    // Only the last line for a parameter takes effect.
    let effective: BTreeMap<_, _> = own_lines.iter().map(|line| (&line.name, line)).collect();
    let lacks_certificate = lacks_certificate
        || effective
            .values()
            .any(|line| line.names_missing_path() && line.selects_certificate());
    let mut disabled = Vec::new();
    for line in &own_lines {
        if line.names_missing_path() {
            line.disable()?;
            let was_in_effect = effective[&line.name].value == line.value;
            if was_in_effect {
                disabled.push((line.name.clone(), line.value.clone()));
            }
        } else if lacks_certificate && line.selects_certificate() {
            line.disable()?;
        }
    }
    Ok(disabled)
}

/// Returns the lines of the configuration files in `data_dir`, except the file that pgctl writes.
async fn operator_lines(login: &Target, data_dir: &Path) -> Result<Vec<FileSetting>, Failure> {
    let rows = query(login, FILE_SETTINGS_SQL).await?;
    let mut lines = rows.read(FileSetting::from_row).map_err(unexpected_result)?;
    lines.retain(|line| Path::new(&line.file).starts_with(data_dir) && !line.file.ends_with("/pgctl.conf"));
    Ok(lines)
}

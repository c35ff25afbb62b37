//! Asks the running server for its authentication entries, which it parses from the files on disk, and for the facts
//! that only it knows.

use super::libraries::split_list;
use super::wait_for;
use crate::configuration::hba;
use crate::sql::session::Session;
use crate::{Instance, PgError, sql_literal};
use agent_core::readiness::{ClientRules, HbaEntry, IdentEntry, Problem, Verdict};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_postgres::error::SqlState;

const ACTION: &str = "read the authentication files";
const SQL_TIMEOUT: Duration = Duration::from_secs(2);
/// The first major version with the view `pg_ident_file_mappings`.
const IDENT_VIEW_VERSION: u32 = 15;
/// The user name map of the agent's own logins.
const AGENT_MAP: &str = "pgctl";
const SETTINGS_SQL: &str = "SELECT json_build_object('max_connections', current_setting('max_connections')::int, \
    'preloaded', current_setting('shared_preload_libraries'), 'library_dir', setting) \
    FROM pg_config() WHERE name = 'PKGLIBDIR'";
const HBA_SQL: &str = "SELECT coalesce(json_agg(entry), '[]') FROM pg_hba_file_rules entry";
const IDENT_SQL: &str = "SELECT coalesce(json_agg(entry), '[]') FROM pg_ident_file_mappings entry";
const REMEDY: &str = "Correct the file, and run \"pgctl reload\".";

#[derive(Debug, Clone)]
pub(super) struct ServerFacts {
    pub library_dir: PathBuf,
    pub preloaded: Vec<String>,
    /// Whether the server would load `pg_hba.conf` and `pg_ident.conf`. If not, `clients` has no entries.
    pub authentication: Verdict,
    pub clients: ClientRules,
}

#[derive(Deserialize)]
struct SettingsRow {
    max_connections: u32,
    preloaded: String,
    library_dir: PathBuf,
}

#[derive(Deserialize)]
struct HbaRow {
    /// Missing before version 16.
    file_name: Option<PathBuf>,
    line_number: u32,
    /// `None` for a rejected entry. The error of any other entry is only a warning.
    #[serde(rename = "type")]
    connection_type: Option<String>,
    database: Option<Vec<String>>,
    user_name: Option<Vec<String>>,
    address: Option<String>,
    netmask: Option<String>,
    auth_method: Option<String>,
    options: Option<Vec<String>>,
    error: Option<String>,
}

#[derive(Default, Deserialize)]
struct IdentRow {
    file_name: Option<PathBuf>,
    line_number: u32,
    map_name: Option<String>,
    sys_name: Option<String>,
    pg_username: Option<String>,
    error: Option<String>,
}

pub(super) fn query(instance: &Instance, runtime: &Handle) -> Result<ServerFacts, Problem> {
    let read = |name: &str| {
        let path = instance.data_dir().join(name);
        let failed = |error| {
            Problem::failed(
                format!("could not read file \"{}\": {error}", path.display()),
                REMEDY,
            )
        };
        os_account::read(&path).map_err(failed)
    };
    let agent_lines = hba::agent_line_count(&read("pg_hba.conf")?);
    let ident_text = String::from_utf8_lossy(&read("pg_ident.conf")?).into_owned();
    let instance = instance.clone();
    wait_for(runtime, async move {
        // A session of its own keeps slow file access from delaying the observation of the server.
        let session = instance.sessions().session(&[], SQL_TIMEOUT).await.ok();
        Queries { instance, session }
            .facts(agent_lines, &ident_text)
            .await
    })?
}

struct Queries {
    instance: Instance,
    /// `None` if the server admits no new login, so that the control session must be used.
    session: Option<Session>,
}

impl Queries {
    /// A rejected authentication file is reported in the result's `authentication`, not as an error. `agent_lines` is
    /// the number of the agent's own lines at the start of `pg_hba.conf`, and `ident_text` the content of
    /// `pg_ident.conf`.
    async fn facts(&self, agent_lines: usize, ident_text: &str) -> Result<ServerFacts, Problem> {
        let settings: SettingsRow = self.json(SETTINGS_SQL).await?;
        let entries = async {
            Ok((
                self.hba_entries(agent_lines).await?,
                self.ident_entries(ident_text).await?,
            ))
        };
        let ((hba, ident), authentication) = match entries.await {
            Ok(entries) => (entries, Ok(())),
            Err(unknown @ Problem::Unknown { .. }) => return Err(unknown),
            Err(failed) => (Default::default(), Err(failed)),
        };
        Ok(ServerFacts {
            library_dir: settings.library_dir,
            preloaded: split_list(&settings.preloaded),
            authentication,
            clients: ClientRules {
                hba,
                ident,
                max_connections: settings.max_connections,
                ..ClientRules::default()
            },
        })
    }

    /// Returns the operator's entries. The agent's own are on the first `agent_lines` lines, or use its map.
    async fn hba_entries(&self, agent_lines: usize) -> Result<Vec<HbaEntry>, Problem> {
        let main_file = self.instance.data_dir().join("pg_hba.conf");
        let mut entries = Vec::new();
        for row in self.json::<Vec<HbaRow>>(HBA_SQL).await? {
            let file = row.file_name.as_deref().unwrap_or(&main_file);
            let Some(connection_type) = row.connection_type else {
                return Err(rejected(file, row.line_number, row.error.as_deref()));
            };
            let options = row.options.unwrap_or_default();
            let is_agents = (file == main_file && row.line_number as usize <= agent_lines)
                || options
                    .iter()
                    .any(|option| option.strip_prefix("map=") == Some(AGENT_MAP));
            if !is_agents {
                entries.push(HbaEntry {
                    line: row.line_number,
                    connection_type,
                    databases: row.database.unwrap_or_default(),
                    users: row.user_name.unwrap_or_default(),
                    address: row.address.unwrap_or_default(),
                    netmask: row.netmask.unwrap_or_default(),
                    method: row.auth_method.unwrap_or_default(),
                    options,
                });
            }
        }
        Ok(entries)
    }

    async fn ident_entries(&self, text: &str) -> Result<Vec<IdentEntry>, Problem> {
        let main_file = self.instance.data_dir().join("pg_ident.conf");
        let has_view = self.instance.major() >= IDENT_VIEW_VERSION;
        let rows = if has_view {
            self.json(IDENT_SQL).await?
        } else {
            parse_ident(text)
        };
        let mut entries = Vec::new();
        for row in rows {
            let (file, line) = (row.file_name.as_deref().unwrap_or(&main_file), row.line_number);
            let (Some(map), Some(system_user), Some(user), None) =
                (row.map_name, row.sys_name, row.pg_username, &row.error)
            else {
                return Err(rejected(file, line, row.error.as_deref()));
            };
            if let Some(pattern) = system_user.strip_prefix('/').filter(|_| !has_view) {
                // Without the view, nothing has validated the pattern. A match makes the server compile it.
                let compiled = self.value(&format!("SELECT '' ~ {}", sql_literal(pattern))).await;
                if compiled.is_err_and(|error| error.has_sqlstate(&[SqlState::INVALID_REGULAR_EXPRESSION])) {
                    return Err(rejected(file, line, Some("invalid regular expression")));
                }
            }
            if map != AGENT_MAP {
                let fields = [map, system_user, user];
                entries.push(IdentEntry { line, fields });
            }
        }
        Ok(entries)
    }

    async fn json<T: DeserializeOwned>(&self, sql: &str) -> Result<T, Problem> {
        let text = self
            .value(sql)
            .await
            .map_err(|error| Problem::unknown(error.to_string()))?;
        serde_json::from_str(&text).map_err(|error| Problem::unknown(format!("could not {ACTION}: {error}")))
    }

    async fn value(&self, sql: &str) -> Result<String, PgError> {
        let rows = match &self.session {
            Some(session) => session.rows(ACTION, sql, SQL_TIMEOUT).await?,
            None => {
                self.instance
                    .control_queries()
                    .control_rows(ACTION, sql, SQL_TIMEOUT)
                    .await?
            }
        };
        Ok(rows.value()?)
    }
}

fn rejected(file: &Path, line: u32, error: Option<&str>) -> Problem {
    let error = redact::text(error.unwrap_or("missing or invalid field"));
    Problem::failed(
        format!(
            "invalid entry on line {line} of file \"{}\": {error}",
            file.display()
        ),
        REMEDY,
    )
}

/// Parses `pg_ident.conf` for versions without the view, which support no includes either.
fn parse_ident(text: &str) -> Vec<IdentRow> {
    let text = text.replace("\\\n", "");
    let rows = (1..).zip(text.lines()).filter_map(|(line_number, line)| {
        let mut is_quoted = false;
        let fields = line.split(|c: char| {
            is_quoted ^= c == '"';
            c.is_whitespace() && !is_quoted
        });
        let fields = fields
            .filter(|field| !field.is_empty())
            .take_while(|field| !field.starts_with('#'));
        let mut fields = fields.map(|field| field.replace('"', ""));
        Some(IdentRow {
            line_number,
            map_name: Some(fields.next()?),
            sys_name: fields.next(),
            pg_username: fields.next(),
            ..IdentRow::default()
        })
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ident_entries_have_three_fields() {
        let rows = parse_ident("# comment\n\nstaff \"Ann Lee\" ann # comment\nstaff bob\n");
        let users: Vec<_> = rows
            .iter()
            .map(|row| {
                (
                    row.line_number,
                    row.sys_name.as_deref(),
                    row.pg_username.as_deref(),
                )
            })
            .collect();
        assert_eq!(users, [(3, Some("Ann Lee"), Some("ann")), (4, Some("bob"), None)]);
    }
}

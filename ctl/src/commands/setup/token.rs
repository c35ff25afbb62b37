//! Issues and reads the token of `pgctl join`, with which a new node fetches the cluster secret.

use crate::commands::access;
use crate::failure::Failure;
use crate::session::Session;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use trust::Role;
use trust::join_token::{self, PendingTokens, VALID_FOR_MS};

#[derive(Debug, clap::Args)]
pub(super) struct TokenArgs {
    /// Token from `pgctl init`; `-` reads it from standard input. It is valid for an hour, and gives access to the cluster secret
    #[arg(long, env = "PGCTL_JOIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File with the token, or with the whole command that `pgctl init` printed; overrides --token. It keeps the token out
    /// of process lists and sudo's log
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl TokenArgs {
    /// Returns the token that the options specify.
    pub(super) fn read(&self) -> Result<String, Failure> {
        let from_stdin = || {
            limits::text_from(std::io::stdin().lock())
                .map_err(|error| Failure::local(format!("could not read standard input: {error}")))
        };
        let text = match (self.token_file.as_deref(), self.token.as_deref()) {
            (Some(path), _) if path != Path::new("-") => limits::read_to_string(path).map_err(|error| {
                Failure::local(format!(
                    "could not read token file \"{}\": {error}",
                    path.display()
                ))
            })?,
            (Some(_), _) | (None, Some("-")) => from_stdin()?,
            (None, Some(token)) => token.to_owned(),
            (None, None) => {
                return Err(Failure::usage(
                    "specify the token from \"pgctl init\" with --token or --token-file",
                ));
            }
        };
        let in_command = text
            .split_whitespace()
            .skip_while(|word| *word != "--token")
            .nth(1);
        Ok(in_command.unwrap_or(&text).to_owned())
    }
}

/// Issues a token from the cluster secret in `secret_file`, and registers it. If the cluster is unavailable, the local
/// agent registers it later.
pub(super) async fn issue(
    session: &Session,
    secret_file: &Path,
    uses: Option<u8>,
) -> Result<String, Failure> {
    let name = join_token::name(uuid::Uuid::new_v4().as_fields().0, uses);
    let until_ms = crate::wall_time::now_ms().unsigned_abs() + VALID_FOR_MS;
    let until = UNIX_EPOCH + Duration::from_millis(until_ms);
    let credential = trust::issue_credential(secret_file, &name, Role::Joiner, until);
    let credential = credential.map_err(|error| Failure::local(error.to_string()))?;
    if access::change(session, &name, Some((Role::Joiner, until_ms)))
        .await
        .is_err()
    {
        if let Err(error) = PendingTokens::next_to(secret_file).add(&name, until_ms) {
            eprintln!("warning: \"pgctl access list\" will not show the join token: {error}");
        }
        eprintln!(
            "The cluster is not available yet. If it rejects the join token later, repeat this command."
        );
    }
    eprintln!("To revoke the join token, run \"sudo pgctl access revoke {name}\".");
    Ok(join_token::encode(&credential))
}

/// Converts a token into the contents of a credential file: a certificate, its key, and the CA certificates.
pub(super) fn credential(token: &str) -> Result<String, Failure> {
    join_token::decode(token).ok_or_else(|| {
        Failure::usage(format!(
            "join token of {} characters is truncated or damaged; copy the whole line that \"pgctl init\" printed",
            token.trim().chars().count()
        ))
    })
}

//! `pgctl access`: manages credentials for users who must not have the cluster secret (the shared key from which the
//! cluster's certificate authority is derived). A credential is a file that grants a role for a limited time. The RPC
//! and JSON names, which are part of the public API, call it an "access".
//!
//! A credential is issued locally from the cluster secret, and is valid without the cluster knowing of it. Registering
//! it with the agents makes it appear in `pgctl access list`.

use super::effect;
use crate::arg_error::ArgError;
use crate::credentials;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};
use crate::session::{Client, Intent, Session};
use crate::wall_time::{now_ms, parse_duration, utc};
use clap::{Subcommand, ValueEnum};
use proto::control::{Access, ChangeAccessRequest, ChangePasswordsRequest, GetAccessesRequest};
use serde::Serialize;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use trust::Role;
use trust::join_token::{self, ANY_NODE};

/// Manage credentials that give pgctl users a role for a limited time
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sudo pgctl access grant ann --role operator --for 90d > ann.access     # on a node
  pgctl --secret-file ann.access -e 10.0.0.1,10.0.0.2 switchover         # use the credential
  pgctl access list
  pgctl access revoke ann")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Print a new credential file; it contains a private key, so protect it like a password
    #[command(after_help = "Examples:\n  sudo pgctl access grant ann --role viewer --for 12h > ann.access")]
    Grant {
        /// User name, recorded in the audit log (a-z, 0-9 and -)
        name: String,
        /// Role to grant
        #[arg(long, value_enum)]
        role: RoleArg,
        /// Validity period, such as 12h, 90d or 1y
        #[arg(long = "for", value_name = "TIME", value_parser = parse_validity)]
        lasts: Duration,
    },
    /// Print a single-use invitation with which a new node fetches the cluster secret
    #[command(after_help = "\
Examples:
  sudo pgctl access invite n4 --for 1h > n4.invitation            # on a node of the cluster; then, on the new one:
  pgctl -e 10.0.0.1 secret fetch n4.invitation > /etc/pgctl/cluster.key")]
    Invite {
        /// Name of the new node
        name: String,
        /// Validity period, such as 1h
        #[arg(long = "for", value_name = "TIME", value_parser = parse_validity, default_value = "1h")]
        lasts: Duration,
    },
    /// Register a certificate from your own CA, and accept certificates issued after the user's revocation
    #[command(after_help = "Examples:\n  pgctl access register ann --role operator --for 90d")]
    Register {
        /// User name in the certificate
        name: String,
        /// Role to list; the certificate determines the actual role
        #[arg(long, value_enum)]
        role: RoleArg,
        /// Validity period to list; the certificate determines the actual expiration
        #[arg(long = "for", value_name = "TIME", value_parser = parse_validity)]
        lasts: Duration,
    },
    /// List issued and revoked credentials and join tokens
    #[command(after_help = "Examples:\n  pgctl access list")]
    List,
    /// Revoke all credentials issued to a user so far, or a join token
    #[command(after_help = "Examples:\n  pgctl access revoke ann")]
    Revoke {
        /// User or join token, as `pgctl access list` shows it; `any-node` revokes all join tokens
        name: String,
    },
    /// Rotate the passwords of the agents' database roles without downtime
    #[command(after_help = "Examples:\n  pgctl access passwords")]
    Passwords,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RoleArg {
    /// Read-only commands: list, status, explain, events
    Viewer,
    /// Viewer commands, plus switchover, failover, pause, maintenance, fence and backup
    Operator,
    /// Operator commands, plus settings, members, restores and schema changes
    Admin,
}

impl RoleArg {
    fn role(self) -> Role {
        match self {
            RoleArg::Viewer => Role::Viewer,
            RoleArg::Operator => Role::Operator,
            RoleArg::Admin => Role::Admin,
        }
    }
}

#[derive(Serialize)]
struct Revoked {
    changed: bool,
    /// Whether the name had a registered, unexpired credential.
    registered: bool,
}

#[derive(Serialize)]
struct Granted {
    /// The contents of the credential file.
    access: String,
    until_unix_ms: u64,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        Verb::Grant { name, role, lasts } => grant(globals, name, role.role(), *lasts).await,
        Verb::Register { name, role, lasts } => {
            let until = now_ms().unsigned_abs() + lasts.as_secs() * 1_000;
            change(&globals.session()?, name, Some((role.role(), until))).await?;
            output::step(globals.output, format!("user \"{name}\" registered"))?;
            output::changed(globals.output, true)
        }
        Verb::Invite { name, lasts } => grant(globals, name, Role::Joiner, *lasts).await,
        Verb::List => list(globals).await,
        Verb::Revoke { name } => revoke(globals, name).await,
        Verb::Passwords => {
            let request = ChangePasswordsRequest {
                request: Session::request_id(),
            };
            let rpc = async |mut client: Client| client.change_passwords(request.clone()).await;
            let session = globals.session()?;
            session.call(Intent::Write, rpc).await?;
            let cluster = effect::confirm(&session, |node| node.server()).await?;
            let message = match cluster.writable {
                true => "rotated the passwords of the agents' roles; existing connections are not affected",
                false => {
                    "the new passwords of the agents' roles take effect when the cluster has a writable primary"
                }
            };
            output::step(globals.output, message)?;
            output::changed(globals.output, true)
        }
    }
}

/// Revokes a user's credentials. Unknown names are accepted, because a credential is valid without being registered.
async fn revoke(globals: &Globals, name: &str) -> Result<(), Failure> {
    let session = globals.session()?;
    let mut current = registered_credentials(&session).await?;
    current.retain(|credential| {
        credential.name.eq_ignore_ascii_case(name)
            || (name == ANY_NODE && join_token::is_name(&credential.name))
    });
    let registered = !current.is_empty();
    change(&session, name, None).await?;
    // Agents of release 0.3.0 do not know that `ANY_NODE` covers all join tokens.
    for token in current.iter().filter(|it| name == ANY_NODE && it.name != name) {
        change(&session, &token.name, None).await?;
    }
    effect::confirm(&session, |node| node.agent()).await?;
    if !registered && name != ANY_NODE {
        eprintln!("warning: no current credential is registered for user {name:?}");
        eprintln!("  next: Check the spelling with \"pgctl access list\".");
    }
    match globals.output {
        Format::Json => output::json(&Revoked {
            changed: true,
            registered,
        }),
        Format::Table if name == ANY_NODE => output::one_line("all join tokens revoked"),
        Format::Table if join_token::is_name(name) => {
            output::one_line(format!("join token \"{name}\" revoked"))
        }
        Format::Table if registered => output::one_line(format!("credentials of user \"{name}\" revoked")),
        Format::Table => output::one_line(format!("any unregistered credentials of user \"{name}\" revoked")),
    }
}

async fn list(globals: &Globals) -> Result<(), Failure> {
    let rpc = async |mut client: Client| client.get_accesses(GetAccessesRequest {}).await;
    let response = globals.session()?.call(Intent::Read, rpc).await?;
    if globals.output == Format::Json {
        return output::json(&response);
    }
    // A time of 0 means that there is none.
    let time = |unix_ms: u64| {
        if unix_ms == 0 {
            "-".to_owned()
        } else {
            utc(unix_ms)
        }
    };
    let rows = response.accesses.into_iter().map(|credential| {
        vec![
            credential.name,
            output::text_or_dash(&credential.role),
            time(credential.until_unix_ms),
            time(credential.revoked_unix_ms),
        ]
    });
    output::table(&["NAME", "ROLE", "EXPIRES", "REVOKED"], rows)
}

/// Registers a role and its expiration time for a user, or revokes all of the user's credentials if `granted` is
/// `None`.
pub(super) async fn change(
    session: &Session,
    name: &str,
    granted: Option<(Role, u64)>,
) -> Result<(), Failure> {
    let request = ChangeAccessRequest {
        request: Session::request_id(),
        name: name.to_owned(),
        role: granted.map(|(role, _)| role.to_string()).unwrap_or_default(),
        until_unix_ms: granted.map_or(0, |(_, until)| until),
        ..Default::default()
    };
    let rpc = async |mut client: Client| client.change_access(request.clone()).await;
    session.call(Intent::Write, rpc).await.map(drop)
}

/// Returns the registered credentials that have neither expired nor been revoked.
async fn registered_credentials(session: &Session) -> Result<Vec<Access>, Failure> {
    let rpc = async |mut client: Client| client.get_accesses(GetAccessesRequest {}).await;
    let mut listed = session.call(Intent::Read, rpc).await?.accesses;
    // An entry without a role records only a revocation.
    listed.retain(|credential| !credential.role.is_empty());
    Ok(listed)
}

/// Registers a credential and returns the time that the cluster recorded, or `None` if it is no longer current.
async fn register(
    globals: &Globals,
    name: &str,
    role: Role,
    until_ms: u64,
) -> Result<Option<SystemTime>, Failure> {
    let session = globals.session()?;
    change(&session, name, Some((role, until_ms))).await?;
    let listed = registered_credentials(&session).await?;
    let entry = listed
        .iter()
        .find(|it| it.name == name && it.until_unix_ms == until_ms);
    Ok(entry.map(|it| UNIX_EPOCH + Duration::from_millis(it.granted_unix_ms)))
}

async fn grant(globals: &Globals, name: &str, role: Role, validity: Duration) -> Result<(), Failure> {
    // The output contains a private key. If it is redirected to a file that all users can access, restrict that file.
    crate::private_output::restrict();
    let (secret_path, _) =
        credentials::secret_file_path(globals.secret_file.as_deref(), globals.context_name());
    // The default secret may be that of another cluster.
    if globals.cluster().is_some() {
        globals.session()?.verify().await?;
    }
    let until = Duration::from_millis(now_ms().unsigned_abs()) + validity;
    let until_unix_ms = u64::try_from(until.as_millis()).unwrap_or(u64::MAX);
    let issue = |issued_at| {
        let issued = trust::issue_credential_at(&secret_path, name, role, issued_at, UNIX_EPOCH + until);
        issued.map_err(|error| Failure::Refused {
            id: "no-access".to_owned(),
            message: error.to_string(),
            hint: "Run the command as root on a node, or use --secret-file. It requires the cluster secret \
                   (/etc/pgctl/cluster.key)."
                .to_owned(),
        })
    };
    let mut credential_text = issue(None)?;
    eprintln!("{name} has access as {role} until {}", utc(until_unix_ms));
    match register(globals, name, role, until_unix_ms).await {
        // Use the cluster's time, so that a revocation covers the credential even if this machine's clock is ahead.
        Ok(registered_at) => credential_text = issue(registered_at)?,
        // Registration is optional: an unregistered credential still works and can be revoked.
        Err(failure) => eprintln!(
            "could not register the credential; it is valid, but \"pgctl access list\" will not show it: {}",
            failure.message()
        ),
    }
    match globals.output {
        Format::Json => output::json(&Granted {
            access: credential_text,
            until_unix_ms,
        }),
        Format::Table => output::line(credential_text.trim_end()),
    }
}

/// The maximum validity of a credential.
const MAX_VALIDITY: Duration = Duration::from_secs(3_650 * 86_400);
const MIN_VALIDITY: Duration = Duration::from_secs(3_600);

fn parse_validity(text: &str) -> Result<Duration, ArgError> {
    parse_duration(text).and_then(
        |validity| match (MIN_VALIDITY..=MAX_VALIDITY).contains(&validity) {
            true => Ok(validity),
            false => Err(ArgError::ValidityOutOfRange),
        },
    )
}

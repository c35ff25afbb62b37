//! `pgctl ping`: checks whether a server accepts connections, with the results of libpq's PQping and the exit codes of
//! pg_isready.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};
use crate::server;
use pg_client::Ping;
use pg_client::conninfo::Options;
use serde::Serialize;
use std::process::ExitCode;

/// Check whether a server accepts connections; requires no agent or password
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ping                                 # use libpq's defaults
  pgctl ping 'host=10.0.0.1,10.0.0.2'        # succeed if either host accepts connections

Exit codes, as in pg_isready:
  0  the server accepts connections
  1  the server rejects connections, for example during startup
  2  no response
  3  no attempt was made: invalid connection string")]
pub struct Args {
    /// Connection string in libpq keyword/value or URI format
    #[arg(default_value = "")]
    string: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum PingStatus {
    Accepting,
    Rejecting,
    NoResponse,
    NoAttempt,
}

impl PingStatus {
    fn exit_code_and_text(self) -> (u8, &'static str) {
        match self {
            PingStatus::Accepting => (0, "accepting connections"),
            PingStatus::Rejecting => (1, "rejecting connections"),
            PingStatus::NoResponse => (2, "no response"),
            PingStatus::NoAttempt => (3, "no attempt"),
        }
    }
}

#[derive(Serialize)]
struct PingOutput {
    answer: PingStatus,
}

/// The connection timeout in seconds, as in `pg_isready`.
const CONNECT_TIMEOUT: &str = "3";

pub async fn run(globals: &Globals, args: &Args) -> Result<ExitCode, Failure> {
    let selects_cluster = globals.is_typed("cluster") || globals.is_typed("endpoint");
    let answer = match Options::parse(&args.string).and_then(|given| server::target(&given)) {
        // Without a login, nothing shows whether the default server belongs to that cluster.
        Ok(_) if selects_cluster && !server::names_server(&args.string) => {
            eprintln!(
                "pgctl: ping cannot select a server with --cluster or --endpoint; give a connection string"
            );
            PingStatus::NoAttempt
        }
        Ok(target) => match target
            .with_default("connect_timeout", CONNECT_TIMEOUT)
            .ping()
            .await
        {
            Ping::Accepting => PingStatus::Accepting,
            Ping::Rejecting => PingStatus::Rejecting,
            Ping::NoResponse => PingStatus::NoResponse,
        },
        Err(error) => {
            eprintln!("pgctl: {error}");
            PingStatus::NoAttempt
        }
    };
    let (code, text) = answer.exit_code_and_text();
    match globals.output {
        Format::Json => output::json(&PingOutput { answer })?,
        Format::Table => output::line(text)?,
    }
    Ok(ExitCode::from(code))
}

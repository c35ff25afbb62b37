//! `pgctl ping`: whether a server takes connections, with the answers of libpq's PQping and the exit codes of pg_isready.

use crate::failure::Failure;
use crate::output::{self, Format};
use crate::server::patience;
use pg_client::conninfo::{Environment, Host, InForce, Options, Place, hosts, in_force};
use serde::Serialize;
use std::process::ExitCode;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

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
enum Answer {
    Accepting,
    Rejecting,
    NoResponse,
    NoAttempt,
}

impl Answer {
    fn told(self) -> (u8, &'static str) {
        match self {
            Answer::Accepting => (0, "accepting connections"),
            Answer::Rejecting => (1, "rejecting connections"),
            Answer::NoResponse => (2, "no response"),
            Answer::NoAttempt => (3, "no attempt"),
        }
    }
}

#[derive(Serialize)]
struct Pinged {
    answer: Answer,
}

/// How long one host may take where the string says nothing: pg_isready's time.
const PATIENCE: Duration = Duration::from_secs(3);

pub async fn run(format: Format, args: &Args) -> Result<ExitCode, Failure> {
    let answer = match options(&args.string) {
        Ok((options, hosts)) => ask(&options, &hosts).await,
        Err(error) => {
            eprintln!("pgctl: {error}");
            Answer::NoAttempt
        }
    };
    let (code, text) = answer.told();
    match format {
        Format::Json => output::json(&Pinged { answer })?,
        Format::Table => output::line(text)?,
    }
    Ok(ExitCode::from(code))
}

fn options(string: &str) -> Result<(Vec<InForce>, Vec<Host>), pg_client::conninfo::ConninfoError> {
    let options = in_force(&Options::parse(string)?, &Environment::of_this_process())?;
    pg_client::conninfo::check(&options)?;
    let hosts = hosts(&options)?;
    Ok((options, hosts))
}

/// One that takes connections is enough; else the last one's answer counts.
async fn ask(options: &[InForce], hosts: &[Host]) -> Answer {
    let value = |name: &str| pg_client::conninfo::value(options, name);
    let user = value("user").unwrap_or("postgres");
    let hello = hello(user, value("dbname").unwrap_or(user));
    let patience = patience(options, PATIENCE);
    let mut answer = Answer::NoResponse;
    for host in hosts {
        answer = tokio::time::timeout(patience, ask_one(host, &hello))
            .await
            .unwrap_or(Answer::NoResponse);
        if answer == Answer::Accepting {
            break;
        }
    }
    answer
}

async fn ask_one(host: &Host, hello: &[u8]) -> Answer {
    let asked = match &host.place {
        Place::Address(address) => match TcpStream::connect((address.as_str(), host.port)).await {
            Ok(stream) => answer(stream, hello).await,
            Err(error) => Err(error),
        },
        Place::Socket(folder) => {
            match UnixStream::connect(folder.join(format!(".s.PGSQL.{}", host.port))).await {
                Ok(stream) => answer(stream, hello).await,
                Err(error) => Err(error),
            }
        }
    };
    asked.unwrap_or(Answer::NoResponse)
}

/// The first message of a session (protocol 3.0). It gives no password, so that no session comes of it.
fn hello(user: &str, dbname: &str) -> Vec<u8> {
    const PROTOCOL: u32 = 3 << 16;
    let mut body = PROTOCOL.to_be_bytes().to_vec();
    for text in ["user", user, "database", dbname, ""] {
        body.extend(text.bytes().filter(|byte| *byte != 0));
        body.push(0);
    }
    let length = u32::try_from(body.len() + 4).unwrap_or(u32::MAX);
    [length.to_be_bytes().to_vec(), body].concat()
}

/// Any answer of a server's says that it takes connections, but for "the database system is starting up" and its like.
async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin, hello: &[u8]) -> std::io::Result<Answer> {
    const CANNOT_CONNECT_NOW: &[u8] = b"C57P03\0";
    stream.write_all(hello).await?;
    let kind = stream.read_u8().await?;
    if kind != b'E' {
        return Ok(match kind {
            b'R' | b'v' => Answer::Accepting,
            _ => Answer::NoResponse,
        });
    }
    // The rest of an error is short; a server that ends the connection behind it has said all.
    let mut text = Vec::new();
    stream.take(10_000).read_to_end(&mut text).await?;
    let starting = text
        .windows(CANNOT_CONNECT_NOW.len())
        .any(|part| part == CANNOT_CONNECT_NOW);
    Ok(match starting {
        true => Answer::Rejecting,
        false => Answer::Accepting,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    async fn pinged(said: &'static [u8]) -> Answer {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("bound").port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 100]).await;
                let _ = stream.write_all(said).await;
            }
        });
        let (options, hosts) = options(&format!("host=127.0.0.1 port={port} user=ann")).expect("valid");
        ask(&options, &hosts).await
    }

    #[tokio::test]
    async fn each_answer_of_a_server_means_what_it_means_to_libpq() {
        assert_eq!(pinged(b"R\0\0\0\x08\0\0\0\0").await, Answer::Accepting);
        assert_eq!(
            pinged(b"E\0\0\0\x20SFATAL\0C28000\0Mno\0\0").await,
            Answer::Accepting
        );
        assert_eq!(
            pinged(b"E\0\0\0\x20SFATAL\0C57P03\0Mlater\0\0").await,
            Answer::Rejecting
        );
        assert_eq!(pinged(b"HTTP/1.1 400").await, Answer::NoResponse);
        assert_eq!(pinged(b"").await, Answer::NoResponse);
    }
}

//! A session with a PostgreSQL server, by a connection string that is read and followed as libpq does it.

mod attempt;
#[cfg(test)]
mod tests;

use crate::failure::Failure;
use attempt::{Denied, addresses, attempt, is_wanted};
use pg_client::conninfo::{Environment, Host, InForce, Options, Place, hosts, in_force};
use pg_client::tls::TlsOptions;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;
use tokio_postgres::{Client, Config, SimpleQueryMessage};

/// How long one address may take where the string does not say.
const PATIENCE: Duration = Duration::from_secs(10);
/// What libpq calls for ever, which nobody wants to wait for here.
const FOR_EVER: Duration = Duration::from_secs(3_600);

/// What a connection string leads to.
pub struct Server {
    options: Vec<InForce>,
    hosts: Vec<Host>,
    home: Option<PathBuf>,
}

impl Server {
    /// Reads the string, or the name of a database, and what holds beside it; connects to nobody.
    ///
    /// # Errors
    /// libpq would refuse it, or it asks for what cannot be done here.
    pub fn of(string: &str) -> Result<Server, Failure> {
        let refused = |error: pg_client::conninfo::ConninfoError| Failure::usage(error.to_string());
        let environment = Environment::of_this_process();
        let given = Options::of_pairs([("dbname", string)]).map_err(refused)?;
        let options = in_force(&given, &environment).map_err(refused)?;
        pg_client::conninfo::check(&options).map_err(refused)?;
        if let Some(name) = beyond_us(&options) {
            return Err(Failure::usage(format!(
                "connection option \"{name}\" is not supported; remove it from the connection string and the PG* environment variables, or use psql"
            )));
        }
        Ok(Server {
            hosts: hosts(&options).map_err(refused)?,
            options,
            home: std::env::var_os("HOME").map(PathBuf::from),
        })
    }

    /// A session with the first host that gives one of the kind that is wanted, in `dbname` if it is named.
    ///
    /// # Errors
    /// None gives one.
    pub async fn connect(&self, dbname: Option<&str>) -> Result<Client, Failure> {
        let wanted = self.value("target_session_attrs").unwrap_or("any");
        let rounds: &[&str] = match wanted {
            // A standby if there is one, and whoever answers if not.
            "prefer-standby" => &["standby", "any"],
            _ => &[wanted],
        };
        let mut tried = Vec::new();
        for wanted in rounds {
            match self.first(dbname, wanted).await {
                Ok(client) => return Ok(client),
                Err(denied) => tried = denied,
            }
        }
        Err(Failure::Refused {
            id: "no-session".to_owned(),
            message: format!("could not connect to the server, no session was established: {}", tried.join("; ")),
            next: "Check the connection string, which has the same format as in psql. For peer authentication, run \"sudo -u postgres pgctl ...\" on the server's machine.".to_owned(),
        })
    }

    /// The first of the hosts that is `wanted`, or what each has said.
    async fn first(&self, dbname: Option<&str>, wanted: &str) -> Result<Client, Vec<String>> {
        let mut tried = Vec::new();
        for host in self.in_turn(self.hosts.clone()) {
            match self.of_host(&host, dbname, wanted).await {
                Ok(client) => return Ok(client),
                Err(Denied::Refused(why)) => {
                    tried.push(format!("{}: {why}", shown(&host)));
                    break;
                }
                Err(Denied::Unreachable(why) | Denied::NotThis(why)) => {
                    tried.push(format!("{}: {why}", shown(&host)));
                }
            }
        }
        Err(tried)
    }

    async fn of_host(&self, host: &Host, dbname: Option<&str>, wanted: &str) -> Result<Client, Denied> {
        let found = addresses(host).await;
        let found = found.map_err(|error| Denied::Unreachable(error.to_string()))?;
        let mut denied = Denied::Unreachable("host name resolves to no address".to_owned());
        let (config, tls) = (self.config(host, dbname), self.tls());
        for address in self.in_turn(found) {
            let attempt = async {
                let client = attempt(&self.options, &tls, &config, host, &address).await?;
                is_wanted(&client, wanted).await.map(|()| client)
            };
            let done = tokio::time::timeout(patience(&self.options, PATIENCE), attempt).await;
            match done.unwrap_or_else(|_| Err(Denied::Unreachable("connection timed out".to_owned()))) {
                Err(Denied::Unreachable(why)) => denied = Denied::Unreachable(why),
                decided => return decided,
            }
        }
        Err(denied)
    }

    /// As they stand, or shuffled where the load is to be spread.
    fn in_turn<T>(&self, mut all: Vec<T>) -> Vec<T> {
        if self.value("load_balance_hosts") == Some("random") {
            let random = RandomState::new();
            let mut place = 0_usize;
            all.sort_by_cached_key(|_| {
                place += 1;
                random.hash_one(place)
            });
        }
        all
    }

    fn tls(&self) -> TlsOptions {
        let named = |name: &str| self.value(name).map(str::to_owned);
        TlsOptions {
            sslrootcert: named("sslrootcert"),
            sslcert: named("sslcert"),
            sslkey: named("sslkey"),
            sslcertmode: named("sslcertmode"),
            sslcrl: named("sslcrl"),
            sslcrldir: named("sslcrldir"),
            sslsni: named("sslsni"),
            ssl_min_protocol_version: named("ssl_min_protocol_version"),
            ssl_max_protocol_version: named("ssl_max_protocol_version"),
            home: self.home.clone(),
        }
    }

    fn value(&self, name: &str) -> Option<&str> {
        pg_client::conninfo::value(&self.options, name)
    }

    fn config(&self, host: &Host, dbname: Option<&str>) -> Config {
        let user = self.value("user").unwrap_or("postgres");
        let dbname = dbname.or_else(|| self.value("dbname")).unwrap_or(user);
        let mut config = attempt::config(&self.options);
        config.user(user).dbname(dbname);
        let given = self.value("password").map(str::to_owned);
        if let Some(password) = given.or_else(|| self.password(host, dbname, user)) {
            config.password(password);
        }
        config
    }

    fn password(&self, host: &Host, dbname: &str, user: &str) -> Option<String> {
        let named = self.value("passfile").map(PathBuf::from);
        let file = named.or_else(|| self.home.as_ref().map(|home| home.join(".pgpass")))?;
        let mode = fs::metadata(&file).ok()?.permissions().mode();
        if mode & 0o077 != 0 {
            eprintln!(
                "pgctl: ignoring password file \"{}\": it has group or world access; set its permissions to 0600",
                file.display()
            );
            return None;
        }
        pg_client::conninfo::password(
            &fs::read_to_string(&file).ok()?,
            &host.name,
            host.port,
            dbname,
            user,
        )
    }
}

/// How long one host may take: `connect_timeout`, or `unless_told`.
pub fn patience(options: &[InForce], unless_told: Duration) -> Duration {
    let seconds = pg_client::conninfo::value(options, "connect_timeout")
        .and_then(|text| text.trim().parse::<i64>().ok());
    match seconds {
        None => unless_told,
        Some(seconds) if seconds > 0 => Duration::from_secs(seconds.unsigned_abs()),
        Some(_) => FOR_EVER,
    }
}

/// An option that is in force and cannot be followed here: ignored, it would not protect whoever relies on it.
fn beyond_us(options: &[InForce]) -> Option<&'static str> {
    let set = |name| pg_client::conninfo::value(options, name);
    let is = |name, beyond: &[&str]| set(name).is_some_and(|value| beyond.contains(&value));
    let refused = [
        ("require_auth", set("require_auth").is_some()),
        ("sslcertmode=require", is("sslcertmode", &["require"])),
        ("gssencmode=require", is("gssencmode", &["require"])),
        ("scram_client_key", set("scram_client_key").is_some()),
        ("scram_server_key", set("scram_server_key").is_some()),
        ("sslkeylogfile", set("sslkeylogfile").is_some()),
        (
            "min_protocol_version",
            set("min_protocol_version").is_some_and(|least| least != "3.0"),
        ),
        (
            "replication",
            set("replication").is_some_and(|value| !["false", "off", "no", "0"].contains(&value)),
        ),
    ];
    refused
        .into_iter()
        .find_map(|(name, is_beyond)| is_beyond.then_some(name))
}

fn shown(host: &Host) -> String {
    match &host.place {
        Place::Address(address) => format!("{address}:{}", host.port),
        Place::Socket(folder) => format!("{}/.s.PGSQL.{}", folder.display(), host.port),
    }
}

/// What a question gives, as text; `None` for NULL.
///
/// # Errors
/// The server refuses it, or is gone.
pub async fn rows(client: &Client, sql: &str) -> Result<Vec<Vec<Option<String>>>, Failure> {
    let answer = client.simple_query(sql).await;
    let answer = answer.map_err(|error| Failure::refused("refused-by-the-server", cause(&error)))?;
    let rows = answer.into_iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => {
            Some((0..row.len()).map(|at| row.get(at).map(str::to_owned)).collect())
        }
        _ => None,
    });
    Ok(rows.collect())
}

/// The server's words, or the operating system's.
pub fn cause(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(said) => said.message().to_owned(),
        None => std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string),
    }
}

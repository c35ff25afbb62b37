//! Describes a connection target: the servers to try, and the options for logging in.

use crate::conninfo::{self, ConninfoError, Environment, Host, HostLocation, Options, keyword};
use crate::settings;
use crate::tls::{Tls, TlsError, TlsOptions};
use bytes::BytesMut;
use parking_lot::Mutex;
use postgres_protocol::message::frontend;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

/// Hosts and libpq options. Only [`Target::resolve`] consults an environment or a home directory.
#[derive(Clone)]
#[must_use]
pub struct Target {
    pub(crate) hosts: Vec<Host>,
    options: BTreeMap<&'static str, String>,
    /// The directory in which to look for `.pgpass` and the default TLS files.
    home: Option<PathBuf>,
    /// The preloaded TLS configuration, or the error from loading it. If set, no TLS file is read during a connection
    /// attempt.
    tls: Option<Result<Tls, TlsError>>,
    /// The server parameters that pgctl sets in the startup packet, as `name=value`, so that the settings of a database
    /// or role cannot affect its sessions. The libpq option `options` follows them, and so takes precedence.
    overrides: Vec<&'static str>,
    /// Receives warnings, such as the one about an insecure password file.
    pub(crate) warn: fn(&str),
}

impl Target {
    /// One server over TCP, with `sslmode=prefer` and the overrides that any role can make on any version.
    pub fn tcp(host: &str, port: u16, user: &str) -> Target {
        let (name, host_location) = (host.to_owned(), HostLocation::Address(host.to_owned()));
        Target::new(vec![Host {
            name,
            location: host_location,
            port,
        }])
        .with("user", user)
    }

    /// One server over its Unix-domain socket, with the same overrides.
    pub fn socket(directory: impl AsRef<Path>, port: u16, user: &str) -> Target {
        let directory = directory.as_ref();
        let (name, host_location) = (
            directory.display().to_string(),
            HostLocation::Socket(directory.to_owned()),
        );
        Target::new(vec![Host {
            name,
            location: host_location,
            port,
        }])
        .with("user", user)
    }

    fn new(hosts: Vec<Host>) -> Target {
        Target {
            hosts,
            options: BTreeMap::new(),
            home: None,
            tls: None,
            overrides: settings::overrides(settings::OLDEST_MAJOR, &[settings::Group::Privileged]),
            warn: log_once,
        }
    }

    /// Completes a connection string from its service and `environment`, with `search_path` set to `pg_catalog`.
    ///
    /// # Errors
    /// If libpq would reject the options, or one of them demands an unsupported feature.
    pub fn resolve(given: &Options, environment: &Environment) -> Result<Target, ConninfoError> {
        let options = conninfo::effective_options(given, environment)?;
        conninfo::check(&options)?;
        let mut target = Target::new(conninfo::hosts(&options)?);
        target.home = environment.home();
        for option in options {
            target.options.insert(option.keyword.name, option.value);
        }
        // Each option is listed with the values that are supported. An empty list means that it must not be set.
        let unsupported = target.outside_of(&[
            ("gssencmode", &["disable", "prefer"]),
            ("min_protocol_version", &["3.0"]),
            ("scram_client_key", &[]),
            ("scram_server_key", &[]),
            ("sslkeylogfile", &[]),
        ]);
        match unsupported.into_iter().next() {
            Some(name) => Err(ConninfoError::Unsupported(name)),
            None => Ok(target),
        }
    }

    /// Returns the options that are set but ignored here. Ignoring them is safe because libpq guarantees nothing for
    /// them either. Report them to the user.
    #[must_use]
    pub fn ineffective_options(&self) -> Vec<&'static str> {
        self.outside_of(&[
            ("client_encoding", &["auto", "utf8", "utf-8", "unicode"]),
            ("sslcompression", &["0"]),
            ("gssencmode", &["disable"]),
            ("krbsrvname", &["postgres"]),
            ("gsslib", &[]),
            ("gssdelegation", &["0"]),
            ("oauth_issuer", &[]),
            ("oauth_client_id", &[]),
            ("oauth_client_secret", &[]),
            ("oauth_scope", &[]),
        ])
    }

    /// Returns the names of the options in `supported` that are set to none of their listed values, ignoring case.
    fn outside_of(&self, supported: &[(&'static str, &[&str])]) -> Vec<&'static str> {
        let unsupported = supported.iter().filter(|(name, values)| {
            self.get(name)
                .is_some_and(|value| !values.iter().any(|known| known.eq_ignore_ascii_case(value)))
        });
        unsupported.map(|(name, _)| *name).collect()
    }

    /// Sets a libpq option other than a host or a port. The value is not validated.
    pub fn with(mut self, name: &'static str, value: impl AsRef<str>) -> Target {
        debug_assert!(keyword(name).is_some(), "unknown connection option {name}");
        self.options.insert(name, value.as_ref().to_owned());
        self
    }

    /// Replaces the port of every host.
    pub fn with_port(mut self, port: u16) -> Target {
        for host in &mut self.hosts {
            host.port = port;
        }
        self
    }

    /// Sets an option unless it has a value.
    pub fn with_default(self, name: &'static str, value: &str) -> Target {
        if self.get(name).is_some() {
            self
        } else {
            self.with(name, value)
        }
    }

    /// Adds server settings of the form `name=value` to the startup packet.
    pub fn with_settings(mut self, added: &[&str]) -> Target {
        self.options
            .entry("options")
            .or_default()
            .push_str(&settings::options(added));
        self
    }

    /// Overrides every parameter of [`settings`] that version `major` has, except the groups in `keep`.
    pub fn keeping(mut self, major: u32, keep: &[settings::Group]) -> Target {
        self.overrides = settings::overrides(major, keep);
        self
    }

    /// Omits all overrides from the startup packet, because PgBouncer rejects them. A [`crate::Client`] sets them later.
    pub fn for_pooler(self) -> Target {
        Target {
            overrides: Vec::new(),
            ..self
        }
    }

    /// Returns libpq's `options` with the overrides, for a client program.
    #[must_use]
    pub fn all_options(&self) -> String {
        let all = format!(
            "{} {}",
            settings::options(&self.overrides),
            self.get("options").unwrap_or_default()
        );
        all.trim_start().to_owned()
    }

    /// Requires TLS, and verifies the server with `tls` instead of files.
    pub fn with_tls(mut self, tls: Tls) -> Target {
        self.tls = Some(Ok(tls));
        self.with("sslmode", "verify-full")
    }

    /// Reads the TLS files now, with the rights of the calling thread. An attempt that needs them reports any error.
    pub fn with_tls_files_loaded(mut self) -> Target {
        self.tls = Some(self.tls());
        self
    }

    /// Passes warnings to `warn` instead of the log.
    pub fn with_warnings(mut self, warn: fn(&str)) -> Target {
        self.warn = warn;
        self
    }

    /// The value of an option, unless it is empty.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.options
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Reads a numeric option. Returns `None`, which selects the default, unless it is greater than zero.
    pub(crate) fn positive(&self, name: &str) -> Option<u32> {
        self.get(name)?
            .trim()
            .parse::<u32>()
            .ok()
            .filter(|number| *number > 0)
    }

    pub(crate) fn user(&self) -> &str {
        self.get("user").unwrap_or("postgres")
    }

    fn dbname(&self) -> &str {
        self.get("dbname").unwrap_or(self.user())
    }

    pub(crate) fn sslmode(&self) -> &str {
        self.get("sslmode").unwrap_or("prefer")
    }

    pub(crate) fn tls(&self) -> Result<Tls, TlsError> {
        if let Some(loaded) = &self.tls {
            return loaded.clone();
        }
        let named = |name: &str| self.get(name).map(str::to_owned);
        let options = TlsOptions {
            sslrootcert: named("sslrootcert"),
            sslcert: named("sslcert"),
            sslkey: named("sslkey"),
            sslpassword: named("sslpassword"),
            sslcertmode: named("sslcertmode"),
            sslcrl: named("sslcrl"),
            sslcrldir: named("sslcrldir"),
            sslsni: named("sslsni"),
            ssl_min_protocol_version: named("ssl_min_protocol_version"),
            ssl_max_protocol_version: named("ssl_max_protocol_version"),
            home: self.home.clone(),
        };
        options.tls(self.sslmode())
    }

    /// Returns the `password` option, or else the entry for `host` in the password file.
    pub(crate) fn password(&self, host: &Host) -> Option<String> {
        if let Some(password) = self.get("password") {
            return Some(password.to_owned());
        }
        let named = self.get("passfile").map(PathBuf::from);
        let file = named.or_else(|| self.home.as_ref().map(|home| home.join(".pgpass")))?;
        let metadata = fs::metadata(&file).ok().filter(fs::Metadata::is_file)?;
        if metadata.permissions().mode() & 0o077 != 0 {
            (self.warn)(&format!(
                "ignoring password file \"{}\": it has group or world access; set its permissions to 0600",
                file.display()
            ));
            return None;
        }
        // `limits::read` reads the whole file, subject to a size limit.
        let bytes = match limits::read(&file) {
            Ok(bytes) => bytes,
            Err(error) => {
                (self.warn)(&format!("ignoring password file \"{}\": {error}", file.display()));
                return None;
            }
        };
        // A line in another encoding must not hide the other entries.
        let text = String::from_utf8_lossy(&bytes);
        conninfo::password(&text, &host.name, host.port, self.dbname(), self.user())
    }

    #[allow(clippy::disallowed_methods, reason = "the only startup packet")]
    pub(crate) fn startup_packet(&self) -> io::Result<BytesMut> {
        // A physical replication connection has no database, so it runs no SQL and converts no text.
        let has_database = self.get("replication") != Some("true");
        let options = match has_database {
            true => self.all_options(),
            false => self.get("options").unwrap_or_default().to_owned(),
        };
        let application = self
            .get("application_name")
            .or(self.get("fallback_application_name"));
        let parameters = [
            ("user", self.user()),
            ("database", self.dbname()),
            ("replication", self.get("replication").unwrap_or_default()),
            ("options", options.as_str()),
            ("application_name", application.unwrap_or_default()),
            ("client_encoding", if has_database { "UTF8" } else { "" }),
        ];
        let mut packet = BytesMut::new();
        frontend::startup_message(
            parameters.into_iter().filter(|(_, value)| !value.is_empty()),
            &mut packet,
        )?;
        Ok(packet)
    }
}

/// Logs a warning unless it was logged recently, because the agent reconnects often.
fn log_once(warning: &str) {
    const REMEMBERED: usize = 64;
    static LOGGED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut logged = LOGGED.lock();
    if !logged.iter().any(|known| known == warning) {
        logged.insert(0, warning.to_owned());
        logged.truncate(REMEMBERED);
        tracing::warn!("{warning}");
    }
}

/// Omits the options, which can contain secrets.
impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target")
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
}

impl PartialEq for Target {
    fn eq(&self, other: &Target) -> bool {
        self.hosts == other.hosts && self.options == other.options
    }
}

//! The server's certificate where people have set none, and the authorities by which others' are examined.
//!
//! They lie beside the data directory: a copy, a rewind or a backup of that takes no key along.

use crate::configuration::owned_settings::Owned;
use crate::{Credentials, Instance, InstanceConfig, PgError, data_directory::durable_file};
use agent_core::view::Upstream;
use pg_client::tls::Tls;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use trust::ServerCertificate;

const FOLDER: &str = ".tls";
/// What says that people have settled it themselves.
const THEIRS: [&str; 3] = ["ssl", "ssl_cert_file", "ssl_key_file"];
/// The certificate that Debian's packages put into each new server; it proves nothing to anybody.
const SNAKEOIL: &str = "ssl-cert-snakeoil";
const WHY: &str =
    "server certificates are derived from the cluster secret; set ssl or ssl_cert_file to override this";

/// Leaves out what nobody has chosen.
pub(crate) fn without_snakeoil(said: &mut BTreeMap<String, String>) {
    if said
        .get("ssl_cert_file")
        .is_some_and(|file| file.contains(SNAKEOIL))
    {
        said.retain(|name, _| !THEIRS.contains(&name.as_str()));
    }
}

/// What this server shows, and by what it knows others.
#[derive(Default)]
pub(crate) struct Certificates(Mutex<Option<Known>>);

#[derive(Clone)]
struct Known {
    own: ServerCertificate,
    tls: Tls,
}

/// The authorities' file, for libpq.
pub(crate) fn authorities(config: &InstanceConfig) -> PathBuf {
    config.beside(FOLDER).join("root.crt")
}

fn chain(config: &InstanceConfig) -> PathBuf {
    config.beside(FOLDER).join("server.crt")
}

fn key(config: &InstanceConfig) -> PathBuf {
    config.beside(FOLDER).join("server.key")
}

impl Instance {
    /// Gives the server a certificate; in force with the next configuration that is written.
    ///
    /// # Errors
    /// Its authorities cannot be used.
    pub fn set_certificate(&self, own: Option<ServerCertificate>) -> Result<(), PgError> {
        let known = own.map(|own| {
            let tls = Tls::verifying(&own.authorities).map_err(|error| PgError::Setting {
                name: "security.secret_file".to_owned(),
                why: error.to_string(),
            })?;
            Ok(Known { own, tls })
        });
        *self
            .certificates()
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = known.transpose()?;
        self.set_confirmed(None);
        Ok(())
    }

    fn known(&self) -> Option<Known> {
        let known = self.certificates().0.lock();
        known.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// True if a file has changed.
    pub(crate) fn write_certificates(&self) -> Result<bool, PgError> {
        let config = self.config();
        let Some(Known { own, .. }) = self.known() else {
            // Without a secret it believes what servers say, as long as others are without one, too.
            for file in [authorities(config), chain(config), key(config)] {
                durable_file::remove(&file)?;
            }
            return Ok(false);
        };
        durable_file::ensure_dir(&config.beside(FOLDER), 0o755)?;
        let mut changed = durable_file::replace(&authorities(config), own.authorities, 0o644)?;
        // The key first: a server that reads in between keeps what it has, since they do not fit.
        changed |= durable_file::replace(&key(config), own.key, 0o600)?;
        changed |= durable_file::replace(&chain(config), own.chain, 0o644)?;
        Ok(changed)
    }

    /// The settings that put it into force, unless people have `said` something else.
    pub(crate) fn settings_of_the_certificate(&self, said: &BTreeMap<String, String>) -> Vec<Owned> {
        let theirs = THEIRS.iter().any(|name| said.contains_key(*name));
        if theirs || self.known().is_none() {
            return Vec::new();
        }
        let config = self.config();
        let own = |name, value: String| Owned {
            name,
            value,
            why: WHY,
        };
        vec![
            own("ssl", "on".to_owned()),
            own("ssl_cert_file", chain(config).display().to_string()),
            own("ssl_key_file", key(config).display().to_string()),
        ]
    }

    /// Whether a server with this `ssl_cert_file` in force shows the cluster's certificate.
    pub(crate) fn is_certified(&self, file: Option<&str>) -> bool {
        file.is_some_and(|file| chain(self.config()) == Path::new(file))
    }

    /// By what another server is examined that has to show who it is; `None` where this agent has no secret yet.
    pub(crate) fn tls_to(&self, server: &Upstream) -> Option<Tls> {
        self.known().filter(|_| server.certified).map(|known| known.tls)
    }
}

/// What a connection string says about it, for whoever is to stream or copy from `server`.
pub(crate) fn conninfo_pairs(
    config: &InstanceConfig,
    credentials: &Credentials,
    server: &Upstream,
) -> Vec<(String, String)> {
    if server.outside {
        // Its standbys may follow this very cluster one day.
        let writes = ("target_session_attrs".to_owned(), "read-write".to_owned());
        return credentials.outside.clone().into_iter().chain([writes]).collect();
    }
    match server.certified && authorities(config).exists() {
        true => vec![
            ("sslmode".to_owned(), "verify-full".to_owned()),
            (
                "sslrootcert".to_owned(),
                authorities(config).display().to_string(),
            ),
        ],
        false => Vec::new(),
    }
}

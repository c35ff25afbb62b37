//! The server certificate that is used unless the operator has set one, and the CAs that verify other servers.
//!
//! The files are stored next to the data directory, so that no copy, rewind or backup includes the private key.

use crate::configuration::owned_settings::Owned;
use crate::{Credentials, Instance, InstanceConfig, PgError, data_directory::durable_file};
use agent_core::view::Upstream;
use pg_client::tls::Tls;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use trust::ServerCertificate;

const FOLDER: &str = ".tls";
/// If the operator sets any of these, the agent does not configure TLS.
const THEIRS: [&str; 3] = ["ssl", "ssl_cert_file", "ssl_key_file"];
/// The self-signed certificate that Debian's packages configure for every new server. It authenticates nothing.
const SNAKEOIL: &str = "ssl-cert-snakeoil";
const WHY: &str =
    "server certificates are derived from the cluster secret; set ssl or ssl_cert_file to override this";

/// Removes the TLS settings if they refer to Debian's default certificate, which the operator did not choose.
pub(crate) fn without_snakeoil(said: &mut BTreeMap<String, String>) {
    if said
        .get("ssl_cert_file")
        .is_some_and(|file| file.contains(SNAKEOIL))
    {
        said.retain(|name, _| !THEIRS.contains(&name.as_str()));
    }
}

/// The server's certificate and the verifier for other servers, if the cluster has a secret.
#[derive(Default)]
pub(crate) struct Certificates(Mutex<Option<Known>>);

#[derive(Clone)]
struct Known {
    own: ServerCertificate,
    tls: Tls,
}

/// Returns the path of the CA file, for libpq.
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
    /// Sets the server certificate. It takes effect when the configuration is next written.
    ///
    /// # Errors
    ///
    /// Fails if its CA certificates are invalid.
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

    /// Writes the certificate files, or removes them if there is no certificate. Returns whether a file was written
    /// with new contents.
    pub(crate) fn write_certificates(&self) -> Result<bool, PgError> {
        let config = self.config();
        let Some(Known { own, .. }) = self.known() else {
            // Without a secret, the node verifies no other server.
            for file in [authorities(config), chain(config), key(config)] {
                durable_file::remove(&file)?;
            }
            return Ok(false);
        };
        durable_file::ensure_dir(&config.beside(FOLDER), 0o755)?;
        let mut changed = durable_file::replace(&authorities(config), own.authorities, 0o644)?;
        // Write the key first. A server that reloads in between keeps its current certificate, because the files do not
        // match.
        changed |= durable_file::replace(&key(config), own.key, 0o600)?;
        changed |= durable_file::replace(&chain(config), own.chain, 0o644)?;
        Ok(changed)
    }

    /// Returns the settings that enable the certificate, unless the operator's settings in `said` configure TLS.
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

    /// Returns whether a server with this effective `ssl_cert_file` presents the cluster's certificate.
    pub(crate) fn is_certified(&self, file: Option<&str>) -> bool {
        file.is_some_and(|file| chain(self.config()) == Path::new(file))
    }

    /// Returns the TLS verifier for `server`. `None` if it has no cluster certificate, or this agent has no secret.
    pub(crate) fn tls_to(&self, server: &Upstream) -> Option<Tls> {
        self.known().filter(|_| server.certified).map(|known| known.tls)
    }
}

/// Returns the TLS and session options for a connection that streams or copies from `server`.
pub(crate) fn conninfo_pairs(
    config: &InstanceConfig,
    credentials: &Credentials,
    server: &Upstream,
) -> Vec<(String, String)> {
    if server.outside {
        // Require the source cluster's primary, because its standbys may one day follow this cluster.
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

//! The server certificate that is used unless the operator has set one, and the CAs that verify other servers.
//!
//! Both are derived from the cluster secret, the key that all agents share. A server that presents such a certificate
//! is called "certified". The files are stored next to the data directory, so that no copy, rewind or backup includes
//! the private key.

use crate::configuration::ManagedSetting;
use crate::{CertificateFiles, Credentials, InstanceConfig, PgError, data_directory::durable_file};
use agent_core::view::Upstream;
use parking_lot::Mutex;
use pg_client::tls::Tls;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use trust::ServerCertificate;

const TLS_DIR_SUFFIX: &str = ".tls";
/// If the operator sets any of these, the agent does not configure TLS.
const TLS_PARAMETERS: [&str; 3] = ["ssl", "ssl_cert_file", "ssl_key_file"];
/// The self-signed certificate that Debian's packages configure for every new server. It authenticates nothing.
const SNAKEOIL: &str = "ssl-cert-snakeoil";
const OVERRIDE_REASON: &str =
    "server certificates are derived from the cluster secret; set ssl or ssl_cert_file to override this";

/// Removes the TLS settings if they refer to Debian's default certificate, which the operator did not choose.
pub(crate) fn remove_snakeoil(user_settings: &mut BTreeMap<String, String>) {
    if user_settings
        .get("ssl_cert_file")
        .is_some_and(|file| file.contains(SNAKEOIL))
    {
        user_settings.retain(|name, _| !TLS_PARAMETERS.contains(&name.as_str()));
    }
}

/// Returns whether `file` is where some agent has stored a certificate that it derived from its cluster secret.
pub(super) fn is_derived(file: &str) -> bool {
    Path::new(file).is_absolute() && file.ends_with(&format!("{TLS_DIR_SUFFIX}/server.crt"))
}

/// The server's certificate and the verifier for other servers, if the cluster has a secret.
#[derive(Default)]
pub(crate) struct Certificates(Mutex<Option<LoadedCertificate>>);

#[derive(Clone)]
struct LoadedCertificate {
    certificate: ServerCertificate,
    tls: Tls,
}

/// Returns the path of the CA file, for libpq.
pub(crate) fn ca_path(config: &InstanceConfig) -> PathBuf {
    config.sibling_path(TLS_DIR_SUFFIX).join("root.crt")
}

fn chain_path(config: &InstanceConfig) -> PathBuf {
    config.sibling_path(TLS_DIR_SUFFIX).join("server.crt")
}

fn key_path(config: &InstanceConfig) -> PathBuf {
    config.sibling_path(TLS_DIR_SUFFIX).join("server.key")
}

impl CertificateFiles<'_> {
    /// Sets the server certificate. It takes effect when the configuration is next written.
    ///
    /// # Errors
    ///
    /// Fails if its CA certificates are invalid.
    pub fn set_certificate(self, certificate: Option<ServerCertificate>) -> Result<(), PgError> {
        let loaded = certificate.map(|certificate| {
            let tls = Tls::verifying(&certificate.authorities).map_err(|error| PgError::Setting {
                name: "security.secret_file".to_owned(),
                why: error.to_string(),
            })?;
            Ok::<_, PgError>(LoadedCertificate { certificate, tls })
        });
        *self.certificates.0.lock() = loaded.transpose()?;
        self.conf_state.set_confirmed(None);
        Ok(())
    }

    fn loaded_certificate(self) -> Option<LoadedCertificate> {
        self.certificates.0.lock().clone()
    }

    /// Writes the certificate files, or removes them if there is no certificate. Returns whether a file was written
    /// with new contents.
    pub(crate) fn write_certificates(self) -> Result<bool, PgError> {
        let config = self.config;
        let Some(LoadedCertificate { certificate, .. }) = self.loaded_certificate() else {
            // Without a secret, the node verifies no other server.
            for file in [ca_path(config), chain_path(config), key_path(config)] {
                durable_file::remove(&file)?;
            }
            return Ok(false);
        };
        durable_file::ensure_dir(&config.sibling_path(TLS_DIR_SUFFIX), 0o755)?;
        let mut changed = durable_file::replace(&ca_path(config), certificate.authorities, 0o644)?;
        // Write the key first. A server that reloads in between keeps its current certificate, because the files do not
        // match.
        changed |= durable_file::replace(&key_path(config), certificate.key, 0o600)?;
        changed |= durable_file::replace(&chain_path(config), certificate.chain, 0o644)?;
        Ok(changed)
    }

    /// Returns the settings that enable the certificate, unless the operator's settings in `user_settings` configure
    /// TLS.
    pub(crate) fn certificate_settings(
        self,
        user_settings: &BTreeMap<String, String>,
    ) -> Vec<ManagedSetting> {
        let is_user_configured = TLS_PARAMETERS
            .iter()
            .any(|name| user_settings.contains_key(*name));
        if is_user_configured || self.loaded_certificate().is_none() {
            return Vec::new();
        }
        let config = self.config;
        let setting = |name, value: String| ManagedSetting {
            name,
            value,
            why: OVERRIDE_REASON,
        };
        vec![
            setting("ssl", "on".to_owned()),
            setting("ssl_cert_file", chain_path(config).display().to_string()),
            setting("ssl_key_file", key_path(config).display().to_string()),
        ]
    }

    /// Returns whether a server with this effective `ssl_cert_file` presents the cluster's certificate.
    pub(crate) fn is_certified(self, file: Option<&str>) -> bool {
        file.is_some_and(|file| chain_path(self.config) == Path::new(file))
    }

    /// Returns the TLS verifier for `server`. `None` if it has no cluster certificate, or this agent has no secret.
    pub(crate) fn verifier_for(self, server: &Upstream) -> Option<Tls> {
        self.loaded_certificate()
            .filter(|_| server.certified)
            .map(|loaded| loaded.tls)
    }
}

/// Returns the TLS and session options for a connection that streams or copies from `server`.
pub(crate) fn conninfo_pairs(
    config: &InstanceConfig,
    credentials: &Credentials,
    server: &Upstream,
) -> Vec<(String, String)> {
    if server.outside {
        // This server belongs to the source cluster of a standby cluster. Require that cluster's primary, because its
        // standbys may later replicate from this cluster.
        let read_write = ("target_session_attrs".to_owned(), "read-write".to_owned());
        return credentials
            .source_tls_options
            .clone()
            .into_iter()
            .chain([read_write])
            .collect();
    }
    match server.certified && ca_path(config).exists() {
        true => vec![
            ("sslmode".to_owned(), "verify-full".to_owned()),
            ("sslrootcert".to_owned(), ca_path(config).display().to_string()),
        ],
        false => Vec::new(),
    }
}

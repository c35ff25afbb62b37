//! Builds the connection parameters (a `Target`) with which the agent logs in to other PostgreSQL servers. They have
//! the same TLS options as this server's WAL receiver.
//!
//! The other server is either a member of this cluster, or `outside` it: in the *source cluster* (or *site*) from which
//! this cluster replicates as a read-only standby cluster. The setting `cluster.follows` names that source.

use crate::{PgError, RemoteServers};
use agent_core::view::Upstream;
use pg_client::Target;
use pg_client::conninfo::{ConninfoError, Environment, Options};
use std::collections::BTreeMap;
use std::path::Path;

/// The libpq options whose values are paths.
const FILE_OPTIONS: [&str; 5] = ["sslrootcert", "sslcert", "sslkey", "sslcrl", "sslcrldir"];

impl RemoteServers<'_> {
    /// Returns the connection target for a member's server, or a server of the source cluster.
    pub(crate) async fn upstream_target(self, server: &Upstream, user: &str) -> Result<Target, PgError> {
        if server.outside {
            let credentials = self.instance.credentials();
            return self
                .site_target(&server.host, server.port, user, &credentials.source_tls_options)
                .await;
        }
        let target = Target::tcp(&server.host, server.port, user);
        Ok(match self.instance.certificate_files().verifier_for(server) {
            Some(tls) => target.with_tls(tls),
            None => target,
        })
    }

    /// Returns the connection target for a server of the source cluster.
    ///
    /// TLS files are read with the rights of the server's account. They default to its home directory, and relative
    /// paths start at the data directory.
    pub(crate) async fn site_target(
        self,
        host: &str,
        port: u16,
        user: &str,
        tls: &BTreeMap<String, String>,
    ) -> Result<Target, PgError> {
        let options = site_options(host, port, tls, &self.config.data_dir);
        let environment = Environment::new([], user, &self.instance.account().home);
        self.instance
            .run_blocking(move |_| {
                let target = options
                    .and_then(|given| Target::resolve(&given, &environment))
                    .map_err(|error| PgError::Setting {
                        name: "cluster.follows".to_owned(),
                        why: error.to_string(),
                    })?;
                os_account::scope(|| Ok(target.with_tls_files_loaded())).map_err(|source| PgError::Process {
                    action: "read the TLS files of the source cluster".to_owned(),
                    source,
                })
            })
            .await
    }
}

/// Builds libpq options from the `stored` TLS options, resolving relative paths against `data_dir`. The special value
/// `system`, which selects the system's CAs, is not a path.
fn site_options(
    host: &str,
    port: u16,
    stored: &BTreeMap<String, String>,
    data_dir: &Path,
) -> Result<Options, ConninfoError> {
    let mut options = Options::from_pairs([("host", host), ("port", port.to_string().as_str())])?;
    for (name, value) in stored.iter().filter(|(_, value)| !value.is_empty()) {
        let value = match FILE_OPTIONS.contains(&name.as_str()) && value != "system" {
            true => data_dir.join(value).display().to_string(),
            false => value.clone(),
        };
        options.set(name, value)?;
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_of_follows_apply_to_the_agents_logins() {
        let text = "host=a user=u password=p sslmode=verify-full sslrootcert=ca.crt channel_binding=require \
                    require_auth=scram-sha-256 connect_timeout=7 target_session_attrs=read-write";
        let site = agent_ports::source_conninfo::parse(text, "").expect("valid");
        let options = site_options("a", 5432, &site.tls, Path::new("/data")).expect("valid");
        let target = Target::resolve(&options, &Environment::isolated()).expect("valid");
        for (name, value) in [
            ("sslmode", "verify-full"),
            ("sslrootcert", "/data/ca.crt"),
            ("channel_binding", "require"),
            ("require_auth", "scram-sha-256"),
            ("connect_timeout", "7"),
            // The probe must reach standbys too.
            ("target_session_attrs", "any"),
        ] {
            assert_eq!(target.get(name), Some(value), "{name}");
        }
    }
}

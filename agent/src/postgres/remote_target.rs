//! Logins to other servers, with the same TLS options as this server's WAL receiver.

use super::{Instance, PgError};
use agent_core::view::Upstream;
use pg_client::Target;
use pg_client::conninfo::{Environment, Options};
use std::collections::BTreeMap;

const FILE_OPTIONS: [&str; 4] = ["sslrootcert", "sslcert", "sslkey", "sslcrl"];

impl Instance {
    /// A member's server, or a server of the source cluster.
    pub(super) async fn upstream_target(&self, server: &Upstream, user: &str) -> Result<Target, PgError> {
        if server.outside {
            let credentials = self.credentials();
            return self
                .site_target(&server.host, server.port, user, &credentials.outside)
                .await;
        }
        let target = Target::tcp(&server.host, server.port, user);
        Ok(match self.tls_to(server) {
            Some(tls) => target.with_tls(tls),
            None => target,
        })
    }

    /// A server of another site. TLS files are read with the rights of the server's account. They default to its home
    /// directory, and relative paths start at the data directory.
    pub(super) async fn site_target(
        &self,
        host: &str,
        port: u16,
        user: &str,
        tls: &BTreeMap<String, String>,
    ) -> Result<Target, PgError> {
        let mut options = tls.clone();
        for (name, value) in &mut options {
            if FILE_OPTIONS.contains(&name.as_str()) && !matches!(value.as_str(), "" | "system") {
                *value = self.config().data_dir.join(value.as_str()).display().to_string();
            }
        }
        options.insert("host".to_owned(), host.to_owned());
        options.insert("port".to_owned(), port.to_string());
        let environment = Environment::of([], user, &self.account().home);
        self.off_thread(move |_| {
            let pairs = options
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str()));
            let target = Options::of_pairs(pairs)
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

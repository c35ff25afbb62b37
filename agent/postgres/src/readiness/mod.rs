//! Checks in advance that the local server could take over as the primary: whether it would start again, and which
//! clients it accepts. [`ServerChecks`] runs the checks periodically, and caches their results.
//!
//! * `trial_start`: PostgreSQL judges its settings and TLS files.
//! * `libraries`, `locales`: the dynamic loader and the C library judge binaries, libraries and locales.
//! * `catalogs`: the libraries and locales that the databases need, and the versions of their collations.
//! * `running_server`: the running server judges `pg_hba.conf` and `pg_ident.conf`.
//! * `directories`, `replay`: file permissions, and the progress of WAL replay.
//! * `primary_facts`: transaction age, the archiver's queue and replication slots.
//!
//! Invariants:
//! * Everything here blocks, and must not run on a worker thread of the async runtime.
//! * Nothing here changes the server or its files.
//!
//! Results go into a `Readiness`. `record` adds the result of a check, and `record_start_requirement` also notes that
//! the server would not start after a failure. Each `Cached::get` takes a key, a function that lists the files to watch
//! (`Vec::new` for none), and the check.
//!
//! A *profile* lists the libraries and locales that the primary uses. A standby must be able to load them too.

mod cache;
mod catalogs;
mod directories;
mod libraries;
mod locales;
mod primary_facts;
mod programs;
pub(crate) mod proposed;
mod replay;
mod running_server;
mod settings;
mod trial_start;

pub use cache::Cached;
pub(crate) use cache::fingerprint;
pub use primary_facts::primary_facts;
pub use replay::ReplayMonitor;

use crate::Instance;
use crate::configuration::node_files::referenced_paths;
use agent_core::readiness::{Check, ClientRules, Problem, Readiness, ServerProfile, Verdict};
use agent_core::view::Server;
use catalogs::CatalogScan;
use libraries::{Library, Loader};
use running_server::ServerFacts;
use settings::Settings;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio::runtime::Handle;
use trial_start::Trial;

/// How often a check is repeated although none of its files has changed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);
/// How often the settings of roles and databases are read. No file reflects their changes promptly.
const ROLE_SETTINGS_INTERVAL: Duration = Duration::from_secs(4);

/// The results of one round of [`ServerChecks`].
#[derive(Debug, Default)]
pub struct ServerFindings {
    pub readiness: Readiness,
    /// `None` while the server has not been queried with its current files.
    pub clients: Option<ClientRules>,
    /// See the fields of [`ServerProfile`].
    pub preloaded: Vec<String>,
    pub libraries: Vec<String>,
    pub locales: Vec<String>,
    pub restored_copy: Option<bool>,
}

/// The checks of one server, with their cached results.
pub struct ServerChecks {
    instance: Instance,
    runtime: Handle,
    settings: Cached<Settings>,
    binaries: Cached<()>,
    trial: Cached<Trial>,
    certificate: Cached<()>,
    facts: Cached<ServerFacts>,
    /// The check of all needed libraries, including those of the primary and of roles.
    libraries: Cached<()>,
    /// The check of only those that the server's own settings list.
    own_libraries: Cached<()>,
    role_libraries: Cached<Vec<Library>>,
    locales: Cached<()>,
    catalogs: CatalogScan,
    /// The value of `$libdir`, once a running server has reported it.
    library_dir: Option<PathBuf>,
}

impl ServerChecks {
    /// The checks that [`ServerChecks::run`] always has a result for.
    pub const CHECKS: [Check; 5] = [
        Check::Binaries,
        Check::Configuration,
        Check::Libraries,
        Check::Tls,
        Check::DataDirectory,
    ];

    /// Queries are executed on `runtime`.
    #[must_use]
    pub fn new(instance: Instance, runtime: Handle) -> ServerChecks {
        ServerChecks {
            instance,
            runtime,
            settings: Cached::new(RECHECK_INTERVAL),
            binaries: Cached::new(RECHECK_INTERVAL),
            trial: Cached::new(RECHECK_INTERVAL),
            certificate: Cached::new(RECHECK_INTERVAL / 10),
            facts: Cached::new(RECHECK_INTERVAL),
            libraries: Cached::new(RECHECK_INTERVAL),
            own_libraries: Cached::new(RECHECK_INTERVAL),
            role_libraries: Cached::new(ROLE_SETTINGS_INTERVAL),
            locales: Cached::new(RECHECK_INTERVAL),
            catalogs: CatalogScan::default(),
            library_dir: None,
        }
    }

    /// Makes the next round repeat every check.
    pub fn clear(&mut self) {
        self.settings.clear();
        self.binaries.clear();
        self.trial.clear();
        self.certificate.clear();
        self.facts.clear();
        self.libraries.clear();
        self.own_libraries.clear();
        self.locales.clear();
        self.catalogs.restart();
    }

    /// Runs the checks whose inputs have changed. `server` is the observed state of the server, and `primary` lists the
    /// libraries and locales that it must be able to load in addition to its own.
    pub fn run(&mut self, server: &Server, primary: Option<&ServerProfile>) -> ServerFindings {
        let mut findings = ServerFindings::default();
        let readiness = &mut findings.readiness;
        readiness.record_start_requirement(Check::Binaries, self.check_binaries());
        if matches!(server, Server::NoData | Server::Busy { .. }) {
            Self::record_missing_data(readiness);
            return findings;
        }
        let settings = self.wanted_settings();
        readiness.record_start_requirement(
            Check::DataDirectory,
            directories::check(&self.instance, &settings),
        );
        self.check_configuration(&settings, readiness);
        let facts = match server.answers_queries() {
            true => self.query_server(),
            false => Err(Problem::unknown("the server does not respond to queries")),
        };
        readiness.record_start_requirement(Check::Configuration, facts.clone().map(drop));
        let is_primary = matches!(server, Server::Primary(_));
        let own_profile = is_primary.then(|| self.own_profile());
        let required_profile = own_profile.as_ref().or(primary);
        self.check_requirements(&settings, required_profile, facts.is_ok(), readiness);
        if let Ok(facts) = facts {
            if let Ok(loader) = self.loader(&settings) {
                self.catalogs
                    .advance(&self.runtime, &loader, &facts.preloaded, is_primary);
            }
            self.describe_server(&mut findings, &settings, facts);
        }
        let collations = self.catalogs.check_collation_versions();
        findings.readiness.record(Check::Collations, collations);
        findings
    }

    /// Records an unknown result for the checks that need the data directory: all but that of the binaries.
    fn record_missing_data(readiness: &mut Readiness) {
        for check in Self::CHECKS.into_iter().filter(|check| *check != Check::Binaries) {
            readiness.record(
                check,
                Err(Problem::unknown("the data directory is not complete yet")),
            );
        }
    }

    /// Returns what a primary must be able to load. It has no other profile to meet, but must keep the libraries and
    /// locales that its own catalog scan has found.
    fn own_profile(&self) -> ServerProfile {
        ServerProfile {
            libraries: self.catalogs.libraries(),
            locales: self.catalogs.locales(),
            ..ServerProfile::default()
        }
    }

    /// Has PostgreSQL judge the settings and the TLS files, and checks the certificate and the available memory.
    fn check_configuration(&mut self, settings: &Settings, readiness: &mut Readiness) {
        let trial = self.trial_start(settings);
        let tls = match &trial {
            Ok(trial) => trial.tls.clone(),
            Err(_) => Err(Problem::unknown(
                "the configuration files have not passed their check",
            )),
        };
        readiness.record_start_requirement(Check::Tls, tls);
        readiness.record(Check::Tls, self.check_certificate(settings));
        readiness.record_start_requirement(
            Check::Configuration,
            trial.and_then(|trial| trial.check_memory(settings)),
        );
    }

    /// Fills in what the running server uses and accepts, so that other nodes can be compared with it.
    fn describe_server(&self, findings: &mut ServerFindings, settings: &Settings, facts: ServerFacts) {
        findings.libraries = self.catalogs.libraries();
        findings.locales = self.catalogs.locales();
        findings.restored_copy = Some(pg_conf_files::publisher_block::is_required(&settings.values));
        // A library that the next start would not preload is being removed.
        let configured = libraries::split_list(settings.get("shared_preload_libraries").unwrap_or_default());
        findings.preloaded = facts.preloaded;
        findings.preloaded.retain(|name| configured.contains(name));
        findings.clients = Some(ClientRules {
            tls: settings.is_on("ssl"),
            read_only: settings.is_on("default_transaction_read_only"),
            verifies_clients: settings.is_on("ssl") && settings.get("ssl_ca_file").is_some(),
            ..facts.clients
        });
    }

    /// Checks everything that a reload applies. Returns the cause if the certificate is outside its validity period,
    /// which PostgreSQL accepts.
    pub(crate) fn verify_reload(&mut self) -> Result<Option<String>, Problem> {
        let settings = self.read_settings();
        self.trial_start(&settings)?.tls?;
        self.query_server()?;
        // A session that cannot load one of these libraries is refused.
        self.check_libraries(&settings, &Library::of_sessions(&settings))?;
        Ok(match self.check_certificate(&settings) {
            Err(Problem::Failed { cause, .. }) => Some(cause),
            Ok(()) | Err(Problem::Unknown { .. }) => None,
        })
    }

    /// Returns the parameters that take their value from `postgresql.conf`, its includes or `ALTER SYSTEM`.
    pub fn file_parameters(&mut self) -> BTreeMap<String, String> {
        self.read_settings().from_operator
    }

    /// Returns the settings in the files, overridden by the withheld ones.
    fn wanted_settings(&mut self) -> Settings {
        let mut settings = self.read_settings();
        settings.withheld = settings::withheld_settings(&self.instance);
        settings.values.extend(settings.withheld.clone());
        settings
    }

    fn read_settings(&mut self) -> Settings {
        let data_dir = self.instance.data_dir();
        let settings = self
            .settings
            .get((), || referenced_paths(data_dir), || Ok(Settings::read(data_dir)));
        settings.cloned().unwrap_or_default()
    }

    fn check_binaries(&mut self) -> Verdict {
        let instance = &self.instance;
        // The other checks that run `postgres` are repeated whenever one of these files changes.
        let paths = || {
            let mut paths = libraries::binary_paths(instance);
            paths.extend(locales::PATHS.map(PathBuf::from));
            paths
        };
        self.binaries
            .get((), paths, || libraries::check_binaries(instance))
            .copied()
    }

    fn trial_start(&mut self, settings: &Settings) -> Result<Trial, Problem> {
        let instance = &self.instance;
        let key = (
            self.settings.fingerprint(),
            self.binaries.fingerprint(),
            &settings.withheld,
        );
        self.trial
            .get(key, Vec::new, || trial_start::run(instance, settings))
            .cloned()
    }

    fn check_certificate(&mut self, settings: &Settings) -> Verdict {
        let check = || trial_start::check_certificate(self.instance.data_dir(), settings);
        self.certificate
            .get(self.settings.fingerprint(), Vec::new, check)
            .copied()
    }

    /// Returns what the running server reports, and remembers its library directory for `loader`. Fails if the server
    /// would reject its authentication files.
    fn query_server(&mut self) -> Result<ServerFacts, Problem> {
        let key = (self.settings.fingerprint(), self.instance.process().pid());
        let query = || running_server::query(&self.instance, &self.runtime);
        let facts = self.facts.get(key, Vec::new, query)?;
        self.library_dir = Some(facts.library_dir.clone());
        facts.authentication.clone()?;
        Ok(facts.clone())
    }

    fn loader(&self, settings: &Settings) -> Result<Loader, Problem> {
        let library_dir = self.library_dir.as_deref();
        let library_dir = library_dir.ok_or_else(|| Problem::unknown("the server has not responded yet"))?;
        Ok(Loader::new(&self.instance, library_dir, settings))
    }

    fn check_libraries(&mut self, settings: &Settings, needed: &[Library]) -> Verdict {
        let loader = self.loader(settings)?;
        let key = (
            needed,
            settings.get("dynamic_library_path"),
            self.binaries.fingerprint(),
        );
        self.libraries
            .get(key, || loader.paths(needed), || loader.check(needed))
            .copied()
    }

    /// Checks only the libraries that the server's own settings list.
    fn check_own_libraries(&mut self, settings: &Settings) -> Verdict {
        let (loader, needed) = (self.loader(settings)?, Library::configured(settings));
        let key = (&needed, self.settings.fingerprint(), self.binaries.fingerprint());
        self.own_libraries
            .get(key, || loader.paths(&needed), || loader.check(&needed))
            .copied()
    }

    /// Checks the libraries and locales that the settings, the roles and the `primary` require. Roles are queried only
    /// if the server `responds`.
    fn check_requirements(
        &mut self,
        settings: &Settings,
        primary: Option<&ServerProfile>,
        responds: bool,
        readiness: &mut Readiness,
    ) {
        let mut needed = Library::configured(settings);
        if let Some(primary) = primary {
            needed.extend(Library::of_primary(primary));
            readiness.record(Check::Clients, self.check_locales(&primary.locales));
        }
        if responds {
            let query = || catalogs::role_libraries(&self.instance, &self.runtime);
            match self.role_libraries.get((), Vec::new, query) {
                Ok(libraries) => needed.extend_from_slice(libraries),
                Err(problem) => readiness.record(Check::Libraries, Err(problem)),
            }
        }
        let libraries = self.check_libraries(settings, &needed);
        // Only a library in the server's own settings can prevent its start, so check those separately.
        if matches!(libraries, Err(Problem::Failed { .. })) {
            readiness.record_start_requirement(Check::Libraries, self.check_own_libraries(settings));
        }
        readiness.record(Check::Libraries, libraries);
    }

    fn check_locales(&mut self, needed: &[String]) -> Verdict {
        let instance = &self.instance;
        let check = || {
            needed
                .iter()
                .try_for_each(|locale| locales::check(instance, locale))
        };
        let key = (needed, self.binaries.fingerprint());
        self.locales.get(key, Vec::new, check).copied()
    }
}

/// Runs `work` on `runtime` and blocks until it is done. Sessions that it opens therefore never depend on the calling
/// thread, which may hang on a disk.
///
/// # Errors
/// The runtime is shutting down.
pub fn wait_for<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, Problem> {
    futures::executor::block_on(runtime.spawn(work))
        .map_err(|_| Problem::unknown("the agent is shutting down"))
}

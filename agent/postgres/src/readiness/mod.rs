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

mod cache;
mod catalogs;
mod directories;
mod libraries;
mod locales;
mod primary_facts;
pub(crate) mod proposed;
mod replay;
mod running_server;
mod trial_start;

pub use cache::Cached;
pub(crate) use cache::fingerprint;
pub use primary_facts::primary_facts;
pub use replay::ReplayMonitor;

use crate::Instance;
use crate::configuration::node_files::referenced_paths;
use crate::configuration::owned_settings::same_value;
use crate::configuration::user_settings::OperatorSettings;
use agent_core::readiness::{Check, ClientRules, Problem, Readiness, ServerProfile, Verdict};
use agent_core::view::Server;
use catalogs::CatalogScan;
use libraries::{Library, Loader};
use running_server::ServerFacts;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use trial_start::Trial;

/// How often a check is repeated although none of its files has changed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);
/// How often the settings of roles and databases are read. No file reflects their changes promptly.
const ROLE_SETTINGS_INTERVAL: Duration = Duration::from_secs(4);
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(8);
const PROGRAM_POLL: Duration = Duration::from_millis(5);

/// The settings that the next start would use.
#[derive(Debug, Clone, Default)]
struct Settings {
    /// The values by lowercase name.
    values: BTreeMap<String, String>,
    /// Those that are wanted, but are not in the files because the server has failed to start with them.
    withheld: BTreeMap<String, String>,
    /// Those whose value comes from a file of the operator.
    from_operator: BTreeMap<String, String>,
}

impl Settings {
    fn read(data_dir: &Path) -> Settings {
        // Skip the file that blocks logins during a major upgrade, because the library that it names does not exist.
        let mut lines = pg_conf_files::server_lines(data_dir);
        lines.retain(|line| !line.file.ends_with(crate::LOGIN_BLOCK_FILE));
        let last = BTreeMap::from_iter(lines.into_iter().map(|line| (line.name.clone(), line)));
        let is_agents = |file: &Path| {
            file.file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with("pgctl."))
        };
        let operators = last.values().filter(|line| !is_agents(&line.file));
        Settings {
            from_operator: operators
                .map(|line| (line.name.clone(), line.value.clone()))
                .collect(),
            values: last.into_values().map(|line| (line.name, line.value)).collect(),
            withheld: BTreeMap::new(),
        }
    }

    /// Returns the value of `name`, unless it is unset or empty.
    fn get(&self, name: &str) -> Option<&str> {
        self.values
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| same_value("on", value))
    }
}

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
            // Every check after the first, that of the binaries, needs the data directory.
            for check in &Self::CHECKS[1..] {
                readiness.record(
                    *check,
                    Err(Problem::unknown("the data directory is not complete yet")),
                );
            }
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
        // A primary has no other profile to meet. It must keep the libraries and locales that its own catalog scan has
        // found.
        let is_primary = matches!(server, Server::Primary(_));
        let own_profile = is_primary.then(|| ServerProfile {
            libraries: self.catalogs.libraries(),
            locales: self.catalogs.locales(),
            ..ServerProfile::default()
        });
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
        settings.withheld = self.withheld_settings();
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

    /// Returns the operator's settings that the files lack because the server has failed to start with them.
    fn withheld_settings(&self) -> BTreeMap<String, String> {
        let Some(conf) = self.instance.conf_state().last_conf() else {
            return BTreeMap::new();
        };
        let (config, applied) = (
            self.instance.config(),
            self.instance.user_settings().operator_settings(&conf),
        );
        let wanted = OperatorSettings::merged(&conf.settings, &config.parameters, &config.hba).parameters;
        let withheld = wanted
            .into_iter()
            .filter(|(name, value)| applied.parameters.get(name) != Some(value));
        withheld
            .map(|(name, value)| (name.to_ascii_lowercase(), value))
            .collect()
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

/// Why a program has produced no result.
#[derive(Debug, thiserror::Error)]
enum NotRun {
    #[error("could not start a PostgreSQL program: {0}")]
    Spawn(std::io::Error),
    #[error("could not wait for a PostgreSQL program: {0}")]
    Wait(#[from] std::io::Error),
    #[error("a PostgreSQL program did not finish in time")]
    TimedOut,
}

impl From<NotRun> for Problem {
    fn from(error: NotRun) -> Problem {
        Problem::unknown(error.to_string())
    }
}

/// Returns a command that runs a PostgreSQL program with the account and the environment of the server.
fn server_command(instance: &Instance, program: &str) -> Command {
    let account = instance.account();
    let mut command = account.command(&instance.binaries().program(program), |_| {});
    command.envs(account.environment.variables());
    command
}

/// Runs a program with untranslated messages, and kills it if it takes too long.
fn run_program(command: &mut Command) -> Result<Output, NotRun> {
    command
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(NotRun::Spawn)?;
    let begun = Instant::now();
    while child.try_wait()?.is_none() {
        if begun.elapsed() >= PROGRAM_TIMEOUT {
            child.kill()?;
            child.wait()?;
            return Err(NotRun::TimedOut);
        }
        std::thread::sleep(PROGRAM_POLL);
    }
    Ok(child.wait_with_output()?)
}

//! A temporary server that gets the real one's roles, tablespaces, libraries and schema, but no rows. Schema changes
//! and major upgrades are tried on it.

use crate::processes::program::Program;
use crate::sql::schema_server::{AGENT_APPLICATION, DUMP_STALL_TIMEOUT, login_sql_error};
use crate::sql::session::{DEFAULT_DATABASE, Session, TEMPLATE_DATABASE};
use crate::{ClientPrograms, Instance, LocalServer, PgError};
use agent_ports::ScratchServer;
use agent_ports::{SqlError, SqlSession};
use futures::future::BoxFuture;
use pg_client::settings::OF_USER;
use pg_temp_server::{PORT, Purpose, TempServer};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const SQL_TIMEOUT: Duration = Duration::from_secs(10);

/// Selects the statements that create each tablespace in the directory `$DIR` and its OID.
const TABLESPACES: &str = "SELECT format('CREATE TABLESPACE %I OWNER %s LOCATION %L;', spcname, spcowner::regrole, $DIR || oid) \
      || concat((SELECT string_agg(format('GRANT CREATE ON TABLESPACE %I TO %s;', spcname, \
        CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END), '') FROM aclexplode(spcacl))) \
    FROM pg_tablespace WHERE oid >= 16384";

/// Selects a statement for the settings of `ALTER ROLE ALL`, which no dump has.
const SETTINGS_OF_ALL: &str = "SELECT format('INSERT INTO pg_db_role_setting VALUES (0, 0, %L);', setconfig) \
    FROM pg_db_role_setting WHERE (setdatabase, setrole) = (0, 0)";

/// A temporary server. Dropping it stops the server and removes its files.
pub struct TrialServer {
    instance: Instance,
    server: TempServer,
    bin_dir: PathBuf,
    /// The connection to the temporary server.
    pub local: LocalServer,
    /// The server that it imitates.
    real: LocalServer,
}

/// Creates the directory of a temporary server.
pub(crate) async fn create(instance: &Instance, dir: PathBuf) -> Result<TempServer, PgError> {
    let report = |error: &_| tracing::warn!(%error, "could not remove a temporary server");
    instance
        .run_blocking(move |_| Ok(TempServer::create(&dir, report)?))
        .await
}

/// Shuts `server` down if it is running, and starts `postgres`. The `limit` keeps a hung server from blocking later
/// plans.
async fn restart_within(limit: Duration, server: &mut TempServer, postgres: Command) -> Result<(), PgError> {
    let too_slow = |action: &'static str, what: &str| {
        PgError::unexpected(action, format!("{what} after {} s", limit.as_secs()))
    };
    let stopped = tokio::time::timeout(limit, server.shut_down()).await;
    stopped.map_err(|_| too_slow("stop the temporary server", "it is still running"))??;
    let started = tokio::time::timeout(limit, server.start(postgres)).await;
    started.map_err(|_| too_slow("start the temporary server", "it accepts no connections"))??;
    Ok(())
}

impl TrialServer {
    pub(crate) fn new(instance: &Instance, server: TempServer, bin_dir: &Path) -> TrialServer {
        TrialServer {
            instance: instance.clone(),
            local: instance.pg_upgrade().server_at(server.dir(), PORT),
            real: instance.pg_upgrade().own_server(),
            server,
            bin_dir: bin_dir.to_owned(),
        }
    }

    /// Starts or restarts the server with the `arguments` of `postgres`.
    pub async fn start(&mut self, arguments: &[&str]) -> Result<(), PgError> {
        let mut postgres = self.instance.programs().postgres(&self.bin_dir);
        postgres.args(arguments);
        restart_within(DUMP_STALL_TIMEOUT, &mut self.server, postgres).await
    }

    fn programs(&self) -> ClientPrograms<'_> {
        ClientPrograms {
            server: &self.instance,
            bin_dir: &self.bin_dir,
            stall_timeout: DUMP_STALL_TIMEOUT,
        }
    }

    /// Copies the roles with the `options` of `pg_dumpall`. Unless those omit tablespaces, creates them in the server's
    /// own directory, because their real locations are in use.
    pub async fn copy_globals(&self, options: &[&str]) -> Result<(), PgError> {
        let arguments = [&["--globals-only", "--no-tablespaces"], options].concat();
        self.load_output_of("pg_dumpall", &arguments).await?;
        if !options.contains(&"--no-tablespaces") {
            self.create_tablespaces().await?;
        }
        Ok(())
    }

    /// Creates each of the real server's tablespaces in a subdirectory that is named after its OID.
    async fn create_tablespaces(&self) -> Result<(), PgError> {
        let entries = std::fs::read_dir(self.instance.data_dir().join("pg_tblspc"));
        for entry in entries.into_iter().flatten().flatten() {
            let dir = self.server.dir().join(entry.file_name());
            os_account::create_dir_all(&dir).map_err(PgError::file("create", &dir))?;
        }
        let prefix = pg_quote::literal(&format!("{}/", self.server.dir().display()));
        let query = TABLESPACES.replace("$DIR", &prefix);
        self.load_output_of("psql", &["-Atc", &query]).await
    }

    /// Returns the encoding of `database` on the real server. A script must have that encoding, whatever the server's
    /// `client_encoding` is, because the name in its `\connect` reaches the server unconverted.
    async fn real_encoding(&self, database: &str) -> Result<String, PgError> {
        let (arguments, login) = (["-Atc", "SHOW server_encoding"], self.real.login(database));
        let output = self.programs().run("psql", &arguments, login, b"").await?;
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Runs the script that `program` prints for the real server.
    async fn load_output_of(&self, program: &'static str, arguments: &[&str]) -> Result<(), PgError> {
        let encoding = self.real_encoding(DEFAULT_DATABASE).await?;
        let login = |server: &LocalServer| server.login(DEFAULT_DATABASE).with_encoding(&encoding);
        let (real, own) = (login(&self.real), login(&self.local));
        let script = self.programs().run(program, arguments, real, b"").await?.stdout;
        Ok(self.programs().load_globals(own, &script).await?)
    }

    /// Copies a database and its schema with the `options` of `pg_dump`, in place of one that `initdb` has created.
    pub async fn copy_database(&self, database: &str, options: &[&str]) -> Result<(), PgError> {
        let fixed = ["--schema-only", "--create", "--clean", "--if-exists"];
        let (programs, arguments) = (self.programs(), [&fixed, options].concat());
        let encoding = self.real_encoding(database).await?;
        let real = self.real.login(database).with_encoding(&encoding);
        let dump = programs.run("pg_dump", &arguments, real, b"").await?;
        // The script drops `database`, so it must begin in another one.
        let other = if database == DEFAULT_DATABASE {
            TEMPLATE_DATABASE
        } else {
            DEFAULT_DATABASE
        };
        let arguments = ["--set=ON_ERROR_STOP=1", "--echo-errors"];
        programs
            .run("psql", &arguments, self.local.login(other), &dump.stdout)
            .await?;
        Ok(())
    }

    /// Starts a server of the same version with the schema of `database`.
    pub(crate) async fn with_schema(instance: &Instance, database: &str) -> Result<TrialServer, PgError> {
        // The path must be short enough for a socket, and differ between the agents of a machine.
        let id = BuildHasherDefault::<DefaultHasher>::default().hash_one(instance.data_dir());
        let dir = std::env::temp_dir().join(format!("pgctl-scratch-{id:x}"));
        let mut server = create(instance, dir).await?;
        // From version 16 on, a dump can name the first superuser as the grantor of any role.
        let session = instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let first_superuser: String = session
            .value(
                "read the first superuser",
                "SELECT pg_get_userbyid(10)",
                SQL_TIMEOUT,
            )
            .await?;
        let initdb = Program::new("initdb")
            .arg("--no-sync")
            .arg("--encoding=UTF8")
            .arg("--locale=C")
            .arg("--username")
            .arg(&first_superuser)
            .arg("--pgdata");
        instance
            .programs()
            .run(initdb.arg(server.data_dir()), |_| false)
            .await?;
        server.configure(
            Purpose::Trial,
            &pg_conf_files::file_settings(instance.data_dir()),
            &[],
        )?;
        let mut trial = TrialServer::new(instance, server, instance.binaries().dir());
        trial.real.application = AGENT_APPLICATION;
        trial.start(&[]).await?;
        trial.create_agent_superuser(first_superuser).await?;
        // A provider of labels need not be loaded in the database in which the roles are created.
        trial
            .copy_globals(&["--no-role-passwords", "--no-security-labels"])
            .await?;
        trial.load_output_of("psql", &["-Atc", SETTINGS_OF_ALL]).await?;
        // Without a timeout, `pg_dump` would queue for a lock behind a schema change.
        trial
            .copy_database(database, &["--exclude-schema=pgctl", "--lock-wait-timeout=5000"])
            .await?;
        Ok(trial)
    }

    /// Logs in as `first_superuser`, which `initdb` has created, and creates the agent's superuser. All later logins use
    /// that, because the dump may take the first superuser's login away.
    async fn create_agent_superuser(&mut self, first_superuser: String) -> Result<(), PgError> {
        let superuser = std::mem::replace(&mut self.local.user, first_superuser);
        let create = format!(
            "SELECT format('CREATE ROLE %I SUPERUSER LOGIN;', {})",
            pg_quote::literal(&superuser)
        );
        self.load_output_of("psql", &["-Atc", &create]).await?;
        self.local.user = superuser;
        Ok(())
    }
}

impl ScratchServer for TrialServer {
    fn open<'a>(
        &'a self,
        database: &'a str,
        settings: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Box<dyn SqlSession>, SqlError>> {
        Box::pin(async move {
            let role = self.instance.config().rollout_role.as_deref().unwrap_or_default();
            let target = pg_client::Target::socket(self.server.dir(), PORT, role)
                .with("dbname", database)
                .with_settings(settings)
                .keeping(self.instance.major(), &OF_USER);
            let session = Session::open(&target, "the temporary server".to_owned(), SQL_TIMEOUT).await;
            Ok(Box::new(session.map_err(|error| login_sql_error(&error))?) as Box<dyn SqlSession>)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hung_server_fails_its_start_and_its_restart() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut server = TempServer::in_dir(dir.path());
        // The script never accepts connections, and ignores a fast shutdown once it has created the data directory.
        let hung = || {
            let script = r#"trap '' INT; trap exit QUIT; mkdir "$2"; while sleep 0.1; do :; done"#;
            let mut command = Command::new("sh");
            command.args(["-c", script, "postgres"]);
            command
        };
        let limit = Duration::from_millis(100);
        for expected in ["start the temporary server", "stop the temporary server"] {
            let attempt = async {
                let result = restart_within(limit, &mut server, hung()).await;
                while !server.data_dir().exists() {
                    tokio::time::sleep(limit).await;
                }
                result
            };
            let result = tokio::time::timeout(Duration::from_secs(60), attempt).await;
            let result = result.expect("the attempt should end");
            assert!(
                matches!(&result, Err(PgError::Sql { action, .. }) if *action == expected),
                "{expected}: {result:?}"
            );
        }
    }
}

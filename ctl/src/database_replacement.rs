//! Replaces a whole database, for `--clean`. The data is loaded into a new database, and one transaction then exchanges
//! the names. Until it commits, the old database is unchanged.

use crate::failure::Failure;
use crate::output::escape_control;
use crate::signal_guard::SignalGuard;
use crate::table_restore::Psql;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::io::Write;

/// The remedies for the usual reasons why `pg_restore` fails.
pub const LOAD_HINT: &str = "If a role is missing, create it or load a dump of global objects. If an object such as a \
    materialized view cannot be loaded, select the tables with --table, or write a file with --file.";

const EXCHANGE: &str = "SELECT d.oid::bigint AS oid, CASE \
    WHEN datname = 'postgres' OR datistemplate THEN 'it is a maintenance or template database' \
    WHEN NOT (rolsuper OR rolcreatedb) OR NOT pg_has_role(datdba, 'USAGE') THEN 'the role must own it and have CREATEDB' \
    WHEN EXISTS (SELECT FROM pg_replication_slots WHERE datoid = d.oid) THEN 'it has a replication slot' \
    WHEN EXISTS (SELECT FROM pg_subscription WHERE subdbid = d.oid) THEN 'it has a subscription' END AS obstacle, \
    (SELECT min(gid) FROM pg_prepared_xacts WHERE database = datname) AS prepared \
    FROM pg_database d, pg_roles WHERE datname = current_database() AND rolname = current_user";

/// The facts that decide how a database is replaced.
#[derive(Deserialize)]
pub struct Exchange {
    oid: u32,
    /// Why the database cannot be exchanged for a new one.
    pub obstacle: Option<String>,
    /// The identifier of a prepared transaction in it.
    prepared: Option<String>,
}

/// Fails if the database of `psql` cannot be replaced in either way. A prepared transaction prevents its renaming, and
/// its locks would block a load within it indefinitely.
pub fn check(psql: &Psql) -> Result<Exchange, Failure> {
    let exchange = psql.rows::<Exchange>(EXCHANGE)?.pop();
    let exchange = exchange.ok_or_else(|| Failure::local("the destination did not describe its database"))?;
    match &exchange.prepared {
        None => Ok(exchange),
        Some(gid) => Err(Failure::Refused {
            id: "local".to_owned(),
            message: format!("cannot replace the database: it has the prepared transaction \"{gid}\""),
            hint: "Nothing was changed. End each transaction in pg_prepared_xacts with COMMIT PREPARED or ROLLBACK PREPARED."
                .to_owned(),
        }),
    }
}

/// Lists the objects that users have created.
const OBJECTS: &str = "SELECT DISTINCT o::text FROM pg_depend, pg_identify_object(classid, objid, 0) o \
    WHERE objid >= 16384 AND deptype = 'n' AND coalesce(o.schema, '') !~ '^pg_(toast|temp)' \
    UNION ALL SELECT 'large object ' || oid FROM pg_largeobject_metadata;";

/// Selects the statements that restore the settings and privileges of the database for which `condition` holds.
/// `pg_restore` applies those only to a database that it creates. The SQL expression `database` is the name in the
/// statements.
pub fn properties(condition: &str, database: &str) -> String {
    let role = "CASE setrole WHEN 0 THEN '' ELSE format('ROLE %s IN ', setrole::regrole) END";
    // The elements of a list are stored with their quotes.
    let value = "CASE WHEN name !~ '^(search_path|temp_tablespaces|.*_libraries)$' THEN quote_literal(value) \
        WHEN value IN ('', '\"\"') THEN quote_literal('') ELSE value END";
    let settings = format!(
        "SELECT format('ALTER %s SET %s = %s', {role} || format('DATABASE %I', {database}), name, {value}) \
         FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) setting, \
           split_part(setting, '=', 1) name, substr(setting, length(name) + 2) value WHERE {condition}"
    );
    let revoke_defaults = format!(
        "SELECT format('REVOKE ALL ON DATABASE %I FROM PUBLIC', {database}) \
         FROM pg_database d WHERE {condition} AND datacl IS NOT NULL"
    );
    let grants = format!(
        "SELECT format('GRANT %s ON DATABASE %I TO %s%s', privilege_type, {database}, \
           CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, \
           CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END) \
         FROM pg_database d, aclexplode(datacl) WHERE {condition} AND grantee <> datdba"
    );
    format!("{settings} UNION ALL {revoke_defaults} UNION ALL {grants}")
}

/// Returns the `psql` script that creates the empty database `new_name`, modeled on the database `old_oid`.
fn create_script(old_oid: u32, new_name: &str) -> String {
    // `j` is the row of `pg_database` as JSON, because its columns differ between versions.
    let locale_provider = "CASE j ->> 'datlocprovider' \
        WHEN 'c' THEN ' LOCALE_PROVIDER libc' \
        WHEN 'i' THEN ' LOCALE_PROVIDER icu ICU_LOCALE ' \
          || quote_literal(coalesce(j ->> 'datlocale', j ->> 'daticulocale')) \
        WHEN 'b' THEN ' LOCALE_PROVIDER builtin BUILTIN_LOCALE ' || quote_literal(j ->> 'datlocale') \
        ELSE '' END";
    let icu_rules = "coalesce(' ICU_RULES ' || quote_literal(j ->> 'daticurules'), '')";
    let tablespace = "coalesce(' TABLESPACE ' || quote_ident(nullif(spcname, 'pg_default')), '')";
    format!(
        "DROP DATABASE IF EXISTS {new_name}; \
         SELECT format('CREATE DATABASE {new_name} TEMPLATE template0 OWNER %s ENCODING %s LC_COLLATE %L LC_CTYPE %L', \
           datdba::regrole, encoding, datcollate, datctype) || {locale_provider} || {icu_rules} || {tablespace}, \
           CASE WHEN datacl IS NOT NULL THEN 'REVOKE ALL ON DATABASE {new_name} FROM PUBLIC' END \
         FROM pg_database d JOIN pg_tablespace t ON t.oid = dattablespace, to_jsonb(d) j \
         WHERE d.oid = {old_oid} \\gexec"
    )
}

/// Returns the statement that renames the database `oid` to `aside`, and gives its name and properties to `new`.
fn exchange_statement(oid: u32, new: &str, aside: &str) -> String {
    let old_properties = properties(&format!("d.oid = {oid}"), "datname");
    // A client can connect between the termination and the lock that the renaming takes.
    let rename_old_with_retries = format!(
        "FOR attempt IN 1..5 LOOP BEGIN \
           PERFORM pg_stat_clear_snapshot(); \
           PERFORM pg_terminate_backend(pid) FROM pg_stat_activity WHERE datid = {oid} AND usesysid IS NOT NULL; \
           EXECUTE format('ALTER DATABASE %I RENAME TO {aside}', old.datname); \
           EXIT; \
         EXCEPTION WHEN object_in_use THEN \
           IF attempt = 5 THEN RAISE; END IF; \
         END; END LOOP;"
    );
    format!(
        "DO $do$ DECLARE old record; statement text; statements text[] := ARRAY({old_properties}); \
         BEGIN \
           SELECT *, shobj_description(oid, 'pg_database') AS comment INTO STRICT old \
             FROM pg_database WHERE oid = {oid}; \
           {rename_old_with_retries} \
           EXECUTE format('ALTER DATABASE {new} RENAME TO %I', old.datname); \
           EXECUTE format('ALTER DATABASE %I CONNECTION LIMIT %s', old.datname, old.datconnlimit); \
           EXECUTE format('COMMENT ON DATABASE %I IS %L', old.datname, old.comment); \
           FOREACH statement IN ARRAY statements LOOP EXECUTE statement; END LOOP; \
         END $do$;"
    )
}

/// An empty database that is to replace another. It is dropped unless [`Replacement::finish`] succeeds, also if
/// SIGINT, SIGTERM or SIGHUP terminates the process.
pub struct Replacement {
    old: Psql,
    old_oid: u32,
    pub new: Psql,
    new_name: String,
    maintenance: Psql,
    signals: SignalGuard,
}

impl Replacement {
    /// Creates the new database with the owner, locale and tablespace of `old`. Returns `None`, with a warning, if that
    /// one cannot be exchanged.
    pub fn begin(old: &Psql) -> Result<Option<Replacement>, Failure> {
        let in_place = |why: &str| {
            eprintln!(
                "warning: cannot exchange the database, because {why}; objects that the source lacks will remain"
            );
            Ok(None)
        };
        let Exchange {
            oid: old_oid,
            obstacle,
            ..
        } = check(old)?;
        if let Some(why) = obstacle {
            return in_place(&why);
        }
        // An interrupted attempt has left the same name.
        let new_name = format!("pgctl_restore_{old_oid}");
        let maintenance = old.in_database("postgres");
        // A signal waits for `CREATE DATABASE`, which could otherwise commit after the cleanup.
        let signals = SignalGuard::install();
        if maintenance.lines(&create_script(old_oid, &new_name)).is_err() {
            return in_place("no other database could be created");
        }
        let mut replacement = Replacement {
            old: old.clone(),
            old_oid,
            new: old.in_database(&new_name),
            new_name,
            maintenance,
            signals,
        };
        let (maintenance, name) = (replacement.maintenance.clone(), replacement.new_name.clone());
        replacement
            .signals
            .on_signal(move || discard(&maintenance, &name));
        let reached = replacement.new.lines("SELECT current_database()");
        if !reached.is_ok_and(|name| name.concat() == replacement.new_name) {
            return in_place("the role cannot connect to a new database");
        }
        eprintln!("loading into the new database \"{}\"", replacement.new_name);
        Ok(Some(replacement))
    }

    /// Terminates the sessions of the old database, and gives the new one its name and properties. Drops the old one,
    /// unless it has objects that the new one lacks.
    pub fn finish(self) -> Result<(), Failure> {
        let unrestored_object = self.first_unrestored_object()?;
        let aside = format!("pgctl_replaced_{}", self.old_oid);
        let exchange = exchange_statement(self.old_oid, &self.new_name, &aside);
        self.maintenance
            .lines(&exchange)
            .map_err(|failure| Failure::Refused {
                id: "local".to_owned(),
                message: format!("could not exchange the databases: {}", failure.message()),
                hint: format!("The database was not changed, unless a database \"{aside}\" exists now."),
            })?;
        let why = if let Some(object) = unrestored_object {
            format!(
                "the source lacks some of its objects, such as {}",
                escape_control(&object)
            )
        } else if drop_database(&self.maintenance, &aside).is_err() {
            "it could not be dropped".to_owned()
        } else {
            return Ok(());
        };
        eprintln!(
            "warning: the old database is kept, because {why}. To remove it, run: DROP DATABASE {aside}"
        );
        Ok(())
    }

    /// Returns an object that only the old database has.
    fn first_unrestored_object(&self) -> Result<Option<String>, Failure> {
        let restored = BTreeSet::from_iter(self.new.utf8_lines(OBJECTS)?);
        let existing = self.old.utf8_lines(OBJECTS)?;
        Ok(existing.into_iter().find(|it| !restored.contains(it)))
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        discard(&self.maintenance, &self.new_name);
    }
}

/// Drops the new database. After the exchange, no database has that name.
fn discard(maintenance: &Psql, name: &str) {
    if drop_database(maintenance, name).is_err() {
        // After SIGHUP, the terminal may be gone, and `eprintln!` would panic.
        let _ = writeln!(
            std::io::stderr(),
            "warning: could not drop database \"{name}\". To remove it, run: DROP DATABASE {name}"
        );
    }
}

fn drop_database(maintenance: &Psql, name: &str) -> Result<Vec<String>, Failure> {
    maintenance.lines(&format!("DROP DATABASE IF EXISTS {name} WITH (FORCE);"))
}

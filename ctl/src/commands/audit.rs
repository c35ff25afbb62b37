//! `pgctl audit`: checks a server for insecure settings, and shows the agents' audit log.

mod log;

use super::CommandContext;
use crate::checks::{self, Check, Severity, database, server};
use crate::failure::Failure;
use crate::globals::Globals;
use std::process::ExitCode;

/// Check a server for insecure settings: pg_hba.conf, passwords, roles, encryption and logging
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sudo pgctl audit                  # on the server's machine
  pgctl audit 'host=10.0.0.1 user=auditor'      # needs pg_monitor, and pg_authid for the passwords
  pgctl audit --threshold danger -o json
  pgctl audit log                               # show the agents' audit log

Exit codes:
  0  no findings at or above the threshold
  1  findings at or above the threshold, or a check could not run
  2  invalid command line")]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    common: checks::CheckArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    Log(log::Args),
}

pub async fn run(
    ctx: impl Fn() -> Result<CommandContext, Failure>,
    globals: &Globals,
    args: &Args,
) -> Result<ExitCode, Failure> {
    match &args.verb {
        Some(Verb::Log(args)) => log::run(&ctx()?, args).await.map(|()| ExitCode::SUCCESS),
        None => checks::run(globals, &args.common, CHECKS, Vec::new()).await,
    }
}

/// Prefixes a query with two subsets of `pg_hba_file_rules`:
///
/// * `fallback` is the entry that the agent writes if `postgres.hba` is empty.
/// * `editable` is every entry except the fallback and the four entries for the agents' own roles.
///
/// Those four are not reported because a joining node can have any address, and the connecting side enforces TLS. They
/// are identified by their line numbers relative to the `pgctl_upgrade` entry, because a standby cluster's role can
/// have any name. The agent writes a comment line after them only if it also writes the fallback. The `file_name`
/// column is read through JSON because it exists only from PostgreSQL 16.
macro_rules! with_editable_entries {
    ($query:literal) => {
        concat!(
            "WITH entries AS (
               SELECT *, coalesce(to_jsonb(entry) ->> 'file_name', '') AS in_file FROM pg_hba_file_rules entry),
             fallback AS (
               SELECT entry.* FROM entries entry JOIN entries upgrade ON upgrade.in_file = entry.in_file
               WHERE upgrade.user_name = '{pgctl_upgrade}' AND entry.line_number - upgrade.line_number IN (5, 6)
                 AND entry.type = 'host' AND entry.database = '{all}' AND entry.user_name = '{all}'
                 AND entry.address = 'all' AND entry.auth_method = 'scram-sha-256'
                 AND NOT EXISTS (
                   SELECT FROM entries gap WHERE gap.in_file = upgrade.in_file AND gap.line_number = upgrade.line_number + 2)),
             editable AS (
               SELECT * FROM entries entry WHERE NOT EXISTS (
                 SELECT FROM entries upgrade
                 WHERE upgrade.user_name = '{pgctl_upgrade}' AND entry.line_number - upgrade.line_number BETWEEN -2 AND 1
                   AND entry.in_file = upgrade.in_file
                   AND entry.auth_method = 'scram-sha-256' AND entry.user_name <> '{all}')
               AND NOT EXISTS (
                 SELECT FROM fallback WHERE fallback.in_file = entry.in_file AND fallback.line_number = entry.line_number)) ",
            $query
        )
    };
}

/// The security checks. Each query returns one row per finding.
const CHECKS: &[Check] = &[
    server(
        "hba-error",
        Severity::Danger,
        "SELECT format('pg_hba.conf line %s is invalid: %s', line_number, error) AS subject, 'Correct the line and reload the configuration.' AS hint
         FROM pg_hba_file_rules WHERE error IS NOT NULL",
    ),
    server(
        "hba-trust",
        Severity::Danger,
        "SELECT format('pg_hba.conf line %s accepts user %s from %s without authentication', line_number,
                       array_to_string(user_name, ','), address) AS subject,
                'Replace trust with scram-sha-256.' AS hint
         FROM pg_hba_file_rules
         WHERE auth_method = 'trust' AND type <> 'local' AND address NOT IN ('127.0.0.1', '::1', 'samehost', 'localhost')",
    ),
    server(
        "hba-trust-here",
        Severity::Warning,
        "SELECT format('pg_hba.conf line %s allows any local user to connect as %s', line_number,
                       array_to_string(user_name, ',')) AS subject,
                'Use peer for Unix-domain sockets and scram-sha-256 for TCP.' AS hint
         FROM pg_hba_file_rules
         WHERE auth_method = 'trust' AND (type = 'local' OR address IN ('127.0.0.1', '::1', 'samehost', 'localhost'))",
    ),
    server(
        "hba-weak",
        Severity::Warning,
        "SELECT format('pg_hba.conf line %s uses the weak authentication method %s, which is open to network attacks', line_number, auth_method) AS subject,
                'Use scram-sha-256 once every role has a SCRAM password.' AS hint
         FROM pg_hba_file_rules WHERE auth_method IN ('md5', 'password', 'ident')",
    ),
    server(
        "hba-fallback",
        Severity::Note,
        with_editable_entries!(
            "SELECT format('pg_hba.conf line %s accepts passwords from any address, with or without TLS, because postgres.hba is empty',
                           line_number) AS subject,
                    'List the client networks in postgres.hba, with hostssl entries to require TLS.' AS hint
             FROM fallback"
        ),
    ),
    server(
        "hba-everywhere",
        Severity::Warning,
        with_editable_entries!(
            "SELECT format('pg_hba.conf line %s matches any client address', line_number) AS subject,
                    'Restrict the entry to the client networks. In a pgctl cluster, set postgres.hba.' AS hint
             FROM editable
             WHERE auth_method <> 'reject' AND (address = 'all' OR netmask IN ('0.0.0.0', '::'))"
        ),
    ),
    server(
        "hba-unencrypted",
        Severity::Warning,
        with_editable_entries!(
            "SELECT format('pg_hba.conf line %s accepts unencrypted connections', line_number) AS subject,
                    'Use hostssl.' AS hint
             FROM editable
             WHERE current_setting('ssl')::bool AND type IN ('host', 'hostnossl') AND auth_method <> 'reject'
                   AND address NOT IN ('127.0.0.1', '::1', 'samehost', 'localhost')"
        ),
    ),
    server(
        "hba-never-reached",
        Severity::Warning,
        with_editable_entries!(
            "SELECT format('pg_hba.conf line %s is never used: line %s matches the same connections first', late.line_number,
                           min(early.line_number)) AS subject,
                    'Move the entry before that line, or remove it.' AS hint
             FROM editable late JOIN pg_hba_file_rules early ON early.line_number < late.line_number
             WHERE late.error IS NULL AND early.error IS NULL
               AND (early.type = late.type OR early.type = 'host' AND late.type LIKE 'host%')
               AND (early.user_name = '{all}' OR early.user_name @> late.user_name)
               AND (early.database @> late.database OR early.database = '{all}' AND NOT 'replication' = ANY (late.database))
               AND (late.type = 'local' OR early.address = 'all'
                    OR early.address = late.address AND early.netmask IS NOT DISTINCT FROM late.netmask)
               -- initdb's loopback entries are harmless after an entry with the same method.
               AND (late.address IN ('127.0.0.1', '::1') AND late.auth_method = early.auth_method) IS NOT TRUE
             GROUP BY late.line_number"
        ),
    ),
    server(
        "superusers",
        Severity::Warning,
        "SELECT format('%I is a superuser and can log in', rolname) AS subject, format('ALTER ROLE %I NOSUPERUSER', rolname) AS hint
         FROM pg_roles WHERE rolsuper AND rolcanlogin AND oid <> 10 AND rolname <> 'pgctl_upgrade'",
    ),
    server(
        "upgrade-role",
        Severity::Note,
        "SELECT 'the superuser pgctl_upgrade exists for a major upgrade' AS subject, 'Finish or abort the upgrade to remove the role.' AS hint
         FROM pg_roles WHERE rolname = 'pgctl_upgrade'",
    ),
    server(
        "password-md5",
        Severity::Warning,
        "SELECT format('the password of %I is stored as an MD5 hash', rolname) AS subject, format('in psql: \\password %I', rolname) AS hint
         FROM pg_authid WHERE rolpassword LIKE 'md5%'",
    ),
    server(
        "password-encryption",
        Severity::Warning,
        "SELECT format('new passwords are hashed with %s', setting) AS subject, 'password_encryption = scram-sha-256' AS hint
         FROM pg_settings WHERE name = 'password_encryption' AND setting <> 'scram-sha-256'",
    ),
    server(
        "password-endless",
        Severity::Note,
        "SELECT format('the password of %I never expires', rolname) AS subject, format('ALTER ROLE %I VALID UNTIL ''...''', rolname) AS hint
         FROM pg_authid WHERE rolcanlogin AND rolpassword IS NOT NULL AND coalesce(rolvaliduntil, 'infinity') = 'infinity'
           AND rolname <> ALL ('{pgctl_replication,pgctl_rewind,pgctl_upgrade}')",
    ),
    server(
        "no-tls",
        Severity::Warning,
        "SELECT 'passwords and data are sent unencrypted: ssl is off' AS subject, 'Set ssl = on, and configure a certificate and key.' AS hint
         WHERE NOT current_setting('ssl')::bool AND current_setting('listen_addresses') NOT IN ('', 'localhost', '127.0.0.1', '::1')",
    ),
    server(
        "old-tls",
        Severity::Warning,
        "SELECT format('insecure TLS versions are accepted (%s and newer)', coalesce(nullif(setting, ''), 'any')) AS subject,
                'ssl_min_protocol_version = TLSv1.2' AS hint
         FROM pg_settings WHERE name = 'ssl_min_protocol_version' AND setting NOT IN ('TLSv1.2', 'TLSv1.3')",
    ),
    server(
        "listens-everywhere",
        Severity::Note,
        "SELECT format('the server listens on every address of its machine (%s)', setting) AS subject, 'Listen only on the address that clients use: set postgres.listen in node.toml, or listen_addresses on a server without pgctl.' AS hint
         FROM pg_settings WHERE name = 'listen_addresses' AND setting ~ '(^|[ ,])([*]|0[.]0[.]0[.]0|::)($|[ ,])'",
    ),
    server(
        "checksums",
        Severity::Warning,
        "SELECT 'data checksums are disabled, so page corruption is not detected' AS subject,
                'Run pg_checksums --enable on each node in turn, while its server is shut down.' AS hint
         WHERE current_setting('data_checksums') <> 'on'",
    ),
    server(
        "folder-mode",
        Severity::Danger,
        "SELECT format('other users of the machine can read the data directory (%s)', setting) AS subject, 'Run chmod 700 on the data directory.' AS hint
         FROM pg_settings WHERE name = 'data_directory_mode' AND setting NOT IN ('0700', '0750')",
    ),
    server(
        "log-connections",
        Severity::Note,
        "SELECT 'connections are not logged' AS subject, 'log_connections = on' AS hint FROM pg_settings
         WHERE name = 'log_connections' AND setting IN ('off', '')",
    ),
    server(
        "no-pgaudit",
        Severity::Note,
        "SELECT 'data access is not logged: pgaudit is not loaded' AS subject, 'Install pgaudit and add it to shared_preload_libraries.' AS hint
         WHERE current_setting('shared_preload_libraries') !~ 'pgaudit'",
    ),
    server(
        "end-of-life",
        Severity::Danger,
        "SELECT format('PostgreSQL %s has had no security fixes since %s', major, ends) AS subject, 'Upgrade to a supported major version.' AS hint
         FROM (VALUES (13, date '2025-11-13'), (14, date '2026-11-12'), (15, date '2027-11-11'), (16, date '2028-11-09'),
                      (17, date '2029-11-08'), (18, date '2030-11-14'), (19, date '2031-11-13')) AS version (major, ends)
         WHERE major = current_setting('server_version_num')::int / 10000 AND ends < now()",
    ),
    database(
        "public-create",
        Severity::Warning,
        "SELECT 'any role can create objects in schema public, which can mask other objects' AS subject, 'REVOKE CREATE ON SCHEMA public FROM PUBLIC' AS hint
         FROM pg_namespace, aclexplode(coalesce(nspacl, acldefault('n', nspowner))) AS right_of
         WHERE nspname = 'public' AND right_of.grantee = 0 AND right_of.privilege_type = 'CREATE'",
    ),
    database(
        "definer-path",
        Severity::Warning,
        "SELECT format('%s runs with its owner''s privileges and its caller''s search_path', p.oid::regprocedure) AS subject,
                format('ALTER ROUTINE %s SET search_path = pg_catalog, pg_temp, and the schemas that it needs before pg_temp',
                       p.oid::regprocedure) AS hint
         FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
         WHERE p.prosecdef AND n.nspname NOT IN ('pg_catalog', 'information_schema')
           AND NOT EXISTS (SELECT FROM unnest(p.proconfig) AS setting WHERE setting LIKE 'search_path=%')
           AND NOT EXISTS (SELECT FROM pg_depend WHERE objid = p.oid AND classid = 'pg_proc'::regclass AND deptype = 'e')",
    ),
    database(
        "extensions",
        Severity::Note,
        "SELECT format('extension %I can access resources outside the database', extname) AS subject, format('If it is unused: DROP EXTENSION %I', extname) AS hint
         FROM pg_extension
         WHERE extname IN ('plpython3u', 'plperlu', 'pltclu', 'plsh', 'file_fdw', 'adminpack', 'dblink', 'postgres_fdw')",
    ),
];

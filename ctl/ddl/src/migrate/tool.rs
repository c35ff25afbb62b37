//! The migration tools that pgctl models, with their version tables and locks.
//!
//! A *version table* is the table in which a tool records the files that it has applied. The checksums and advisory
//! lock keys here must equal those that each tool computes, so their constants and formulas come from the tools.

use super::VersionTable;
use crate::model::identifier;
use sha2::{Digest, Sha256, Sha384};

/// The default version tables of the supported tools, and those of other tools, which show that files have run before.
pub const KNOWN_TABLES: [&str; 17] = [
    "schema_version",
    "schema_migrations",
    "goose_db_version",
    "_sqlx_migrations",
    "flyway_schema_history",
    "_prisma_migrations",
    "__diesel_schema_migrations",
    "__drizzle_migrations",
    "gorp_migrations",
    "atlas_schema_revisions",
    "databasechangelog",
    "alembic_version",
    "django_migrations",
    "knex_migrations",
    "pgmigrations",
    "_yoyo_migration",
    "\"__EFMigrationsHistory\"",
];

/// The tool whose conventions and version table apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    GolangMigrate,
    Goose,
    Sqlx,
    Dbmate,
    Flyway,
    Prisma,
    Diesel,
    Drizzle,
    /// Only pgctl's history records the files.
    None,
}

impl std::fmt::Display for Tool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

impl Tool {
    pub const ALL: [Tool; 9] = [
        Tool::GolangMigrate,
        Tool::Goose,
        Tool::Sqlx,
        Tool::Dbmate,
        Tool::Flyway,
        Tool::Prisma,
        Tool::Diesel,
        Tool::Drizzle,
        Tool::None,
    ];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Tool::GolangMigrate => "golang-migrate",
            Tool::Goose => "goose",
            Tool::Sqlx => "sqlx",
            Tool::Dbmate => "dbmate",
            Tool::Flyway => "flyway",
            Tool::Prisma => "prisma",
            Tool::Diesel => "diesel",
            Tool::Drizzle => "drizzle",
            Tool::None => "none",
        }
    }

    #[must_use]
    pub fn default_table(self) -> Option<&'static str> {
        match self {
            Tool::GolangMigrate | Tool::Dbmate => Some("schema_migrations"),
            Tool::Goose => Some("goose_db_version"),
            Tool::Sqlx => Some("_sqlx_migrations"),
            Tool::Flyway => Some("flyway_schema_history"),
            Tool::Prisma => Some("_prisma_migrations"),
            Tool::Diesel => Some("__diesel_schema_migrations"),
            Tool::Drizzle => Some("drizzle.__drizzle_migrations"),
            Tool::None => None,
        }
    }

    /// Returns whether `table` exists with this tool's columns.
    #[must_use]
    pub fn owns(self, table: &VersionTable) -> bool {
        let has = |name: &str| table.columns.iter().any(|column| column == name);
        match self {
            Tool::GolangMigrate => has("version") && has("dirty"),
            Tool::Goose => has("version_id") && has("is_applied"),
            Tool::Sqlx => has("version") && has("checksum") && has("success"),
            Tool::Dbmate => has("version") && !has("dirty") && !has("checksum"),
            Tool::Flyway => has("installed_rank") && has("script") && has("success"),
            Tool::Prisma => has("migration_name") && has("finished_at"),
            Tool::Diesel => has("version") && has("run_on"),
            Tool::Drizzle => has("hash") && has("created_at"),
            Tool::None => false,
        }
    }

    /// Returns the checksum of a file as it appears in the version table, if that has one.
    pub(super) fn checksum(self, bytes: &[u8]) -> Option<String> {
        match self {
            Tool::Sqlx => Some(format!("\\x{}", hex::encode(Sha384::digest(bytes)))),
            Tool::Prisma | Tool::Drizzle => Some(hex::encode(Sha256::digest(bytes))),
            Tool::Flyway => {
                // Flyway ignores a byte order mark and all line breaks.
                let mut content = bytes
                    .strip_prefix("\u{feff}".as_bytes())
                    .unwrap_or(bytes)
                    .to_vec();
                content.retain(|byte| !b"\r\n".contains(byte));
                Some(crc32fast::hash(&content).cast_signed().to_string())
            }
            _ => None,
        }
    }

    /// Returns the keys of the advisory locks that any version of the tool takes. `table` is the qualified SQL name of
    /// its version table.
    #[must_use]
    pub fn lock_keys(self, database: &str, table: &str) -> Vec<i64> {
        let (schema, table) = split_name(table);
        match self {
            // The command line tool has the slash of the URL's path in the database's name.
            Tool::GolangMigrate => vec![
                golang_migrate_lock_key(&schema, &table, database),
                golang_migrate_lock_key(&schema, &table, &format!("/{database}")),
            ],
            Tool::Goose => GOOSE_LOCK_KEYS.to_vec(),
            Tool::Sqlx => vec![SQLX_LOCK_FACTOR * i64::from(crc32fast::hash(database.as_bytes()))],
            Tool::Flyway => vec![flyway_lock_key(&schema, &table)],
            Tool::Prisma => vec![PRISMA_LOCK_KEY],
            Tool::Dbmate | Tool::Diesel | Tool::Drizzle | Tool::None => Vec::new(),
        }
    }
}

const GOOSE_LOCK_KEYS: [i64; 2] = [4_097_083_626, 5_887_940_537_704_921_958];
const PRISMA_LOCK_KEY: i64 = 72_707_369;
const SQLX_LOCK_FACTOR: i64 = 0x3d32_ad9e;
const GOLANG_MIGRATE_LOCK_FACTOR: u32 = 1_486_364_155;

fn golang_migrate_lock_key(schema: &str, table: &str, database: &str) -> i64 {
    let names = format!("{schema}\0{table}\0{database}");
    i64::from(crc32fast::hash(names.as_bytes()).wrapping_mul(GOLANG_MIGRATE_LOCK_FACTOR))
}

/// The key is the bytes of "Flyway" as a number, plus Java's `String.hashCode` of the quoted name.
fn flyway_lock_key(schema: &str, table: &str) -> i64 {
    let name = format!("\"{schema}\".\"{table}\"");
    let mut hash = 0_i32;
    for unit in name.encode_utf16() {
        hash = hash.wrapping_mul(31).wrapping_add(i32::from(unit));
    }
    i64::from_be_bytes(*b"\0\0Flyway") + i64::from(hash)
}

/// Returns the schema and the name in a qualified SQL name, without quotes.
#[must_use]
pub fn split_name(qualified: &str) -> (String, String) {
    // Split at the first dot outside double quotes.
    let mut is_quoted = false;
    let separator = qualified.split_once(|c| {
        is_quoted ^= c == '"';
        c == '.' && !is_quoted
    });
    let (schema, name) = separator.unwrap_or(("", qualified));
    (identifier::fold(schema), identifier::fold(name))
}

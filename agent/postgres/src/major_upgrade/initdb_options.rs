//! Determines the options with which `initdb` creates a database cluster like this server's.

use crate::{PgError, PgUpgrade};
use pg_client::{Row, RowError};
use std::time::Duration;

const ACTION: &str = "read the locales and encodings of the databases";
const SQL_TIMEOUT: Duration = Duration::from_secs(10);
/// The first major version whose `initdb` has `--locale-provider`.
const LOCALE_PROVIDER_VERSION: u32 = 15;
/// The first major version whose `initdb` enables data checksums by default.
const DEFAULT_CHECKSUMS_VERSION: u32 = 18;
/// The columns of the provider and its locale depend on the version.
const LOCALE_SQL: &str = "SELECT pg_encoding_to_char(encoding) AS encoding, datcollate, datctype, \
    to_jsonb(d) ->> 'datlocprovider' AS provider, \
    coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale') AS provider_locale \
    FROM pg_database d WHERE datname = 'template0'";

/// The encoding and locale of a database.
struct DatabaseLocale {
    encoding: String,
    collate: String,
    ctype: String,
    /// The letter in `datlocprovider`. `None` before version 15, which has only libc.
    provider: Option<char>,
    /// `None` for libc.
    provider_locale: Option<String>,
}

impl DatabaseLocale {
    fn from_row(row: &Row) -> Result<DatabaseLocale, RowError> {
        Ok(DatabaseLocale {
            encoding: row.get("encoding")?,
            collate: row.get("datcollate")?,
            ctype: row.get("datctype")?,
            provider: row.get("provider")?,
            provider_locale: row.get("provider_locale")?,
        })
    }

    /// Returns the options for the `initdb` of version `major`.
    fn options(&self, major: u32) -> Vec<String> {
        let mut options = vec![
            format!("--encoding={}", self.encoding),
            format!("--lc-collate={}", self.collate),
            format!("--lc-ctype={}", self.ctype),
        ];
        if major >= LOCALE_PROVIDER_VERSION {
            let provider = match self.provider {
                Some('i') => "icu",
                Some('b') => "builtin",
                _ => "libc",
            };
            options.push(format!("--locale-provider={provider}"));
            // The libc provider has no locale option of its own.
            if let Some(locale) = self.provider_locale.as_ref().filter(|_| provider != "libc") {
                options.push(format!("--{provider}-locale={locale}"));
            }
        }
        options
    }
}

impl PgUpgrade<'_> {
    /// Returns the `initdb` options that match this server's encoding, locale, checksums and segment size, as
    /// `pg_upgrade` requires. `major` is the new version.
    pub async fn matching_initdb_options(self, major: u32) -> Result<Vec<String>, PgError> {
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let mut options = match session.rows(ACTION, LOCALE_SQL, SQL_TIMEOUT).await?.optional()? {
            Some(row) => DatabaseLocale::from_row(&row)?.options(major),
            // `template0` was dropped or renamed, so the defaults of `initdb` apply.
            None => Vec::new(),
        };
        let control = self.instance.data_directory().existing_control()?;
        match control.file.checksums {
            true => options.push("--data-checksums".to_owned()),
            false if major >= DEFAULT_CHECKSUMS_VERSION => options.push("--no-data-checksums".to_owned()),
            false => {}
        }
        // `initdb` takes the size in megabytes.
        options.push(format!("--wal-segsize={}", control.segment_size >> 20));
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_provider_is_passed_to_versions_that_know_it() {
        let options = |provider: Option<char>, locale: Option<&str>, major: u32| {
            let database = DatabaseLocale {
                encoding: "UTF8".to_owned(),
                collate: "C".to_owned(),
                ctype: "C".to_owned(),
                provider,
                provider_locale: locale.map(str::to_owned),
            };
            database.options(major)[3..].join(" ")
        };
        assert_eq!(options(None, None, 14), "");
        assert_eq!(options(None, None, 15), "--locale-provider=libc");
        assert_eq!(
            options(Some('i'), Some("de"), 16),
            "--locale-provider=icu --icu-locale=de"
        );
        assert_eq!(
            options(Some('b'), Some("C"), 18),
            "--locale-provider=builtin --builtin-locale=C"
        );
    }
}

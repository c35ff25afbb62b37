//! Reads the names in `--database` and `--table`.

use crate::commands::restore::request::ExtractRequest;
use crate::failure::Failure;

/// Returns the database and its selected tables. An empty list selects the whole database.
pub(super) fn database_and_tables(request: &ExtractRequest) -> Result<(String, Vec<String>), Failure> {
    if let Some(database) = &request.database {
        return Ok((database.clone(), request.tables.clone()));
    }
    let mut selected_database: Option<String> = None;
    let mut tables = Vec::new();
    for table in &request.tables {
        let (database, rest) = split_database_name(table)
            .filter(|(_, rest)| rest.contains('.'))
            .ok_or_else(|| {
                Failure::usage(format!(
                    "invalid value for --table: {table}; use DATABASE.SCHEMA.TABLE, or SCHEMA.TABLE with \
                     --database, and quote names as in SQL"
                ))
            })?;
        if selected_database
            .as_ref()
            .is_some_and(|selected| *selected != database)
        {
            return Err(Failure::usage(
                "cannot extract tables from several databases: run the command once per database",
            ));
        }
        selected_database = Some(database);
        tables.push(rest.to_owned());
    }
    match selected_database {
        Some(database) => Ok((database, tables)),
        None => Err(Failure::usage("either --table or --database is required")),
    }
}

/// Splits at the first dot outside quotes, and returns the unquoted database name and the rest. pg_dump parses schema
/// and table names as SQL, but takes a database name literally.
fn split_database_name(table: &str) -> Option<(String, &str)> {
    let Some(quoted) = table.strip_prefix('"') else {
        let (database, rest) = table.split_once('.')?;
        return Some((database.to_owned(), rest));
    };
    let mut name = String::new();
    let mut remainder = quoted;
    loop {
        let (part, after) = remainder.split_once('"')?;
        name.push_str(part);
        // A doubled quote stands for one quote in the name. A single one ends the name.
        match after.strip_prefix('"') {
            Some(more) => {
                name.push('"');
                remainder = more;
            }
            None => return Some((name, after.strip_prefix('.')?)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_quoted_database_names() {
        for (table, database, rest) in [
            ("shop.public.orders", "shop", "public.orders"),
            ("my shop.public.orders", "my shop", "public.orders"),
            (
                r#""my shop"."My Schema"."Order Items""#,
                "my shop",
                r#""My Schema"."Order Items""#,
            ),
            (r#""a.b""c".public.t"#, r#"a.b"c"#, "public.t"),
        ] {
            assert_eq!(
                split_database_name(table),
                Some((database.to_owned(), rest)),
                "{table}"
            );
        }
        for table in ["orders", r#""shop"#, r#""shop"public.t"#] {
            assert_eq!(split_database_name(table), None, "{table}");
        }
    }
}

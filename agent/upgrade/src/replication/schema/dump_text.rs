//! Edits the output of `pg_dump` and `pg_dumpall`, so that the new cluster of a major upgrade can load it.

use agent_postgres::{UPGRADE_ROLE, quote_name};

/// Returns whether `line` creates or alters one of the agents' roles, whose name may be quoted. The new cluster has its
/// own, with other passwords.
pub(super) fn defines_agent_role(line: &str) -> bool {
    let definition = line
        .strip_prefix("CREATE ROLE ")
        .or_else(|| line.strip_prefix("ALTER ROLE "));
    let Some(definition) = definition else {
        return false;
    };
    let roles = ["pgctl_replication", "pgctl_rewind", UPGRADE_ROLE];
    roles.iter().any(|role| starts_with_name(definition, role))
}

/// Returns whether the first word of `text` is `name`, with or without quotes.
fn starts_with_name(text: &str, name: &str) -> bool {
    let rest = text
        .strip_prefix(name)
        .or_else(|| text.strip_prefix(&quote_name(name)));
    rest.is_some_and(|rest| rest.starts_with([' ', ';']))
}

/// Splits the output of `pg_dump --create` at `\connect`, into the statements that create the database and its schema.
///
/// After the database's properties, `pg_dump` connects again. That would roll back the transaction in which the schema
/// is loaded, so the second `\connect` is removed.
pub(super) fn split_at_connect(dump: &str) -> Option<(&str, String)> {
    let (create, rest) = dump.split_at(dump.find("\n\\connect ")? + 1);
    let (connect, schema) = rest.split_once('\n')?;
    // Search for the second `\connect` only from the database's properties onward.
    let (before, after) = schema.split_at(
        schema
            .find("; Type: DATABASE PROPERTIES;")
            .unwrap_or(schema.len()),
    );
    Some((
        create,
        before.to_owned() + &after.replacen(&format!("\n{connect}\n"), "\n", 1),
    ))
}

/// Prefixes of the dumped statements for the upgrade's objects outside its schema. These are created separately on the
/// new cluster.
const UPGRADE_STATEMENTS: [&str; 4] = [
    "CREATE EVENT TRIGGER pgctl_upgrade_",
    "ALTER EVENT TRIGGER pgctl_upgrade_",
    "CREATE PUBLICATION pgctl_upgrade ",
    "ALTER PUBLICATION pgctl_upgrade ",
];

/// Removes `WITH SCHEMA` for extensions that require a fixed schema, so that the server chooses it. The schema can
/// differ between versions, as with `pg_cron`.
pub(super) fn omit_fixed_extension_schemas(schema: &str, fixed_schema: &[String]) -> String {
    let has_fixed_schema = |name: &str| {
        fixed_schema
            .iter()
            .any(|extension| quote_name(extension) == name || extension == name)
    };
    let lines = schema
        .split_inclusive('\n')
        .map(|line| match created_extension(line) {
            Some(name) if has_fixed_schema(name) => format!("CREATE EXTENSION IF NOT EXISTS {name};\n"),
            _ => line.to_owned(),
        });
    lines.collect()
}

/// Returns the name, as the dump writes it, of the extension that `line` creates in an explicit schema.
fn created_extension(line: &str) -> Option<&str> {
    let definition = line.strip_prefix("CREATE EXTENSION IF NOT EXISTS ")?;
    let (name, _) = definition.split_once(" WITH SCHEMA ")?;
    Some(name)
}

/// Makes `GRANT` and `REVOKE` on missing functions succeed, because a newer version of an extension can lack a
/// function. The comparison before the cutover reports such a privilege.
pub(super) fn tolerate_missing_functions(schema: &str) -> String {
    // `pg_dump` starts each entry with a `-- Name:` comment, which shows whether it holds a function's privileges.
    let mut in_function_acl = false;
    let lines = schema.split_inclusive('\n').map(|line| {
        if line.starts_with("-- Name: ") {
            in_function_acl = line.starts_with("-- Name: FUNCTION ") && line.contains("; Type: ACL; ");
        }
        let is_statement =
            (line.starts_with("GRANT ") || line.starts_with("REVOKE ")) && line.ends_with(";\n");
        match in_function_acl && is_statement {
            true => format!("DO $pgctl$ BEGIN {line}EXCEPTION WHEN undefined_function THEN END $pgctl$;\n"),
            false => line.to_owned(),
        }
    });
    lines.collect()
}

/// Removes the statements that begin with one of `UPGRADE_STATEMENTS`. They can span several lines.
pub(super) fn without_upgrade_objects(schema: &str) -> String {
    let mut kept = String::with_capacity(schema.len());
    let mut in_removed_statement = false;
    for line in schema.split_inclusive('\n') {
        in_removed_statement |= UPGRADE_STATEMENTS.iter().any(|own| line.starts_with(own));
        if !in_removed_statement {
            kept.push_str(line);
        }
        in_removed_statement &= !line.trim_end().ends_with(';');
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_the_upgrades_own_objects() {
        let dump = "CREATE EVENT TRIGGER mine ON sql_drop\n   EXECUTE FUNCTION f();\n\
                    CREATE EVENT TRIGGER pgctl_upgrade_drop ON sql_drop\n   EXECUTE FUNCTION pgctl_upgrade.freeze();\n\
                    ALTER PUBLICATION pgctl_upgrade OWNER TO postgres;\nSELECT 1;\n";
        let kept = "CREATE EVENT TRIGGER mine ON sql_drop\n   EXECUTE FUNCTION f();\nSELECT 1;\n";
        assert_eq!(without_upgrade_objects(dump), kept);
    }

    #[test]
    fn omits_schema_of_fixed_schema_extensions() {
        let dump = "CREATE EXTENSION IF NOT EXISTS pg_cron WITH SCHEMA public;\n\
                    CREATE EXTENSION IF NOT EXISTS hstore WITH SCHEMA app;\n";
        let moved = "CREATE EXTENSION IF NOT EXISTS pg_cron;\nCREATE EXTENSION IF NOT EXISTS hstore WITH SCHEMA app;\n";
        assert_eq!(omit_fixed_extension_schemas(dump, &["pg_cron".to_owned()]), moved);
    }

    #[test]
    fn only_privileges_on_functions_may_fail() {
        let grant = "GRANT ALL ON FUNCTION f() TO app;\n";
        let body = format!("-- Name: g(); Type: FUNCTION; Schema: public\n{grant}");
        assert_eq!(tolerate_missing_functions(&body), body);
        let acl = format!("-- Name: FUNCTION f(); Type: ACL; Schema: public\n{grant}");
        assert!(tolerate_missing_functions(&acl).contains(&format!("BEGIN {grant}EXCEPTION")));
    }

    #[test]
    fn splits_dump_at_connect() {
        let dump = "CREATE DATABASE app;\n\\unrestrict x\n\\connect app\n\\restrict x\nCREATE TABLE a ();\n";
        let (create, schema) = split_at_connect(dump).expect("the dump has a connect command");
        assert_eq!(create, "CREATE DATABASE app;\n\\unrestrict x\n");
        assert_eq!(schema, "\\restrict x\nCREATE TABLE a ();\n");
        assert_eq!(split_at_connect("CREATE TABLE a ();"), None);
    }

    #[test]
    fn only_the_reconnect_after_the_database_properties_is_removed() {
        let properties = "-- Name: app; Type: DATABASE PROPERTIES;\nALTER DATABASE app SET a TO b;\n";
        let comment = "COMMENT ON TABLE t IS '\n\\connect app\n';\n";
        let schema = |body: String| split_at_connect(&format!("\n\\connect app\n{body}")).unwrap().1;
        assert_eq!(
            schema(format!("{properties}\\connect app\n{comment}")),
            format!("{properties}{comment}")
        );
        assert_eq!(schema(comment.to_owned()), comment);
    }

    #[test]
    fn recognizes_the_agents_roles() {
        for line in [
            "CREATE ROLE pgctl_replication;",
            "ALTER ROLE pgctl_replication WITH NOSUPERUSER PASSWORD 'x';",
            "ALTER ROLE \"pgctl_rewind\" SET a TO b;",
        ] {
            assert!(defines_agent_role(line), "{line}");
        }
        for line in [
            "CREATE ROLE pgctl_replication2;",
            "CREATE ROLE app;",
            "GRANT pgctl_rewind TO app;",
        ] {
            assert!(!defines_agent_role(line), "{line}");
        }
    }
}

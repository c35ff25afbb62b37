//! Finds the relations in the destination that a load of selected tables would replace, and refuses the load if a
//! relation that the user has named exists and cannot be replaced.

use super::{Load, Pattern};
use crate::failure::Failure;
use crate::table_restore::Psql;
use serde::Deserialize;

/// The number of existing relations that are listed by name.
const LISTED_RELATIONS: usize = 50;

/// A relation of the destination that matches a pattern, or is a partition or child of one.
#[derive(Deserialize)]
struct Relation {
    name: String,
    /// Whether the user has named it, so that the load is certain to include it.
    is_named: bool,
    is_partition: bool,
    /// Why it cannot be dropped.
    obstacle: Option<String>,
}

impl Relation {
    fn describe(&self) -> String {
        let name = &self.name;
        if self.is_named {
            name.clone()
        } else if self.is_partition {
            format!("{name}, if the source has it; otherwise it is dropped with its parent")
        } else {
            format!("{name}, if the source has it")
        }
    }
}

impl Load<'_> {
    /// Returns a description of each relation that `--clean` replaces.
    pub(super) fn replaced_relations(
        &self,
        psql: &Psql,
        patterns: &[Pattern],
    ) -> Result<Vec<String>, Failure> {
        let existing: Vec<Relation> = psql.utf8_rows(&existing_relations(patterns))?;
        for relation in existing.iter().filter(|relation| relation.is_named) {
            self.check_can_replace(relation)?;
        }
        if !self.clean {
            return Ok(Vec::new());
        }
        let mut lines = Vec::from_iter(existing.iter().take(LISTED_RELATIONS).map(Relation::describe));
        if existing.len() > LISTED_RELATIONS {
            lines.push(format!("up to {} more", existing.len() - LISTED_RELATIONS));
        }
        Ok(lines)
    }

    fn check_can_replace(&self, relation: &Relation) -> Result<(), Failure> {
        let name = &relation.name;
        let refused = |message, hint: &str| Failure::Refused {
            id: "local".to_owned(),
            message,
            hint: hint.to_owned(),
        };
        if !self.clean {
            return Err(refused(
                format!("{name} already exists in the destination"),
                "Nothing was changed. Replace it with --clean, or load into another database.",
            ));
        }
        if let Some(why) = &relation.obstacle {
            return Err(refused(
                format!("cannot replace {name}: {why}"),
                "Nothing was changed. Remove the cause, or load into another database.",
            ));
        }
        Ok(())
    }
}

/// Returns the query for each [`Relation`].
fn existing_relations(patterns: &[Pattern]) -> String {
    let patterns = Vec::from_iter(patterns.iter().map(Pattern::row)).join(", ");
    let matches = format!(
        "SELECT c.oid, is_exact FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
         JOIN (VALUES {patterns}) p (schema, name, is_exact) ON nspname ~ p.schema AND relname ~ p.name \
         WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND nspname !~ '^(pg_|information_schema$)'"
    );
    let children = "SELECT inhrelid, is_named FROM matched JOIN pg_inherits ON inhparent = matched.oid";
    let may_drop = "pg_has_role(relowner, 'USAGE') OR pg_has_role(nspowner, 'USAGE') OR relispartition";
    let prepared_locks = "SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database \
        WHERE datname = current_database() AND relation = c.oid AND pid IS NULL AND mode <> 'SIReadLock'";
    // A view or a foreign key is no obstacle if it is replaced too.
    let first_dependent = "SELECT min(pg_describe_object(classid, objid, 0)) || ' depends on it' FROM pg_depend \
        LEFT JOIN pg_rewrite r ON classid = 'pg_rewrite'::regclass AND r.oid = objid \
        LEFT JOIN pg_constraint k ON classid = 'pg_constraint'::regclass AND k.oid = objid \
        WHERE refclassid = 'pg_class'::regclass AND refobjid = c.oid AND deptype = 'n' \
        AND coalesce(r.ev_class, k.conrelid) NOT IN (SELECT oid FROM matched)";
    format!(
        "WITH RECURSIVE matched (oid, is_named) AS ( {matches} UNION {children}) \
         SELECT pg_describe_object('pg_class'::regclass, c.oid, 0) AS name, is_named, \
           relispartition AS is_partition, \
           CASE WHEN NOT ({may_drop}) THEN 'the role does not own it' \
             WHEN EXISTS ({prepared_locks}) THEN 'a prepared transaction has locked it' \
             ELSE ({first_dependent}) END AS obstacle \
         FROM (SELECT oid, bool_or(is_named) AS is_named FROM matched GROUP BY oid) m \
         JOIN pg_class c ON c.oid = m.oid JOIN pg_namespace n ON n.oid = relnamespace ORDER BY 1"
    )
}

//! Determines the cost of changing a column's type, from PostgreSQL's binary-coercible type pairs and length rules.

use super::{Catalog, Domain};
use crate::model::TypeName;

/// The work that `ALTER COLUMN ... TYPE` causes. "Free" means that the table is not rewritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TypeChangeCost {
    /// Only the system catalog changes. If `same_operators` is true, indexes on the column are not rebuilt.
    Free { same_operators: bool },
    /// Between timestamp and timestamptz. No rewrite is needed if the session's time zone is UTC, but indexes are
    /// rebuilt.
    FreeInUtc,
    /// The table is rewritten.
    Rewrite,
    /// The old type is unknown, and a change to the new type often needs no rewrite.
    UnknownOftenFree,
    /// The old type is unknown, and a change to the new type almost always needs a rewrite.
    UnknownLikelyRewrite,
}

/// Looks up domain definitions for `type_change`.
pub trait Domains {
    fn domain(&self, ty: &TypeName) -> Option<&Domain>;
}

impl Domains for Catalog {
    fn domain(&self, ty: &TypeName) -> Option<&Domain> {
        self.domain_of(ty)
    }
}

/// Returns the cost of changing a column from `old` (if known) to `new` without a USING clause.
#[must_use]
pub fn type_change(domains: &impl Domains, old: Option<&TypeName>, new: &TypeName) -> TypeChangeCost {
    let Some(old) = old else {
        return cost_from_unknown_type(new);
    };
    // A domain is stored like its base type, so only its constraints need to be checked.
    if let Some(domain) = domains.domain(new) {
        if domain.constrained {
            return if old.base == new.base {
                FREE
            } else {
                TypeChangeCost::Rewrite
            };
        }
        return type_change(domains, Some(old), &domain.base);
    }
    if let Some(domain) = domains.domain(old) {
        return type_change(domains, Some(&domain.base), new);
    }
    if old.array || new.array {
        // The server coerces an array element by element, even if the elements are binary-coercible.
        let free =
            old.array == new.array && old.base == new.base && (old.mods == new.mods || new.mods.is_empty());
        return if free { FREE } else { TypeChangeCost::Rewrite };
    }
    scalar_cost(old, new)
}

const FREE: TypeChangeCost = TypeChangeCost::Free { same_operators: true };
const FREE_OTHER_OPERATORS: TypeChangeCost = TypeChangeCost::Free {
    same_operators: false,
};

fn same_type(old: &TypeName, new: &TypeName) -> bool {
    old.base == new.base && old.mods == new.mods
}

fn scalar_cost(old: &TypeName, new: &TypeName) -> TypeChangeCost {
    if same_type(old, new) {
        return FREE;
    }
    if old.base == new.base {
        return if modifiers_keep_values(old, new) {
            FREE
        } else {
            TypeChangeCost::Rewrite
        };
    }
    let fits = limit_not_reduced(old, new);
    match (old.base.as_str(), new.base.as_str()) {
        ("varchar", "text") | ("cidr", "inet") => FREE,
        ("text" | "citext", "varchar") if fits => FREE,
        ("timestamp", "timestamptz") | ("timestamptz", "timestamp") if new.mods.is_empty() => {
            TypeChangeCost::FreeInUtc
        }
        ("citext" | "xml", "text") | ("text" | "varchar", "citext") | ("bit", "varbit") if fits => {
            FREE_OTHER_OPERATORS
        }
        ("int4", "oid") | ("oid", "int4") => FREE_OTHER_OPERATORS,
        ("regclass" | "regproc" | "regtype", "oid" | "int4") => FREE_OTHER_OPERATORS,
        ("oid" | "int4", "regclass" | "regproc" | "regtype") => FREE_OTHER_OPERATORS,
        _ => TypeChangeCost::Rewrite,
    }
}

/// Returns whether the server can change only the modifiers of a type without touching the stored values.
fn modifiers_keep_values(old: &TypeName, new: &TypeName) -> bool {
    const MAX_TIME_PRECISION: i64 = 6;
    match new.base.as_str() {
        "varchar" | "varbit" => limit_not_reduced(old, new),
        "numeric" => limit_not_reduced(old, new) && (new.mods.is_empty() || scale(old) == scale(new)),
        "timestamp" | "timestamptz" | "time" | "timetz" | "interval" => {
            limit_not_reduced(old, new) || new.mods.first() == Some(&MAX_TIME_PRECISION)
        }
        _ => false,
    }
}

/// Compares the first type modifiers, such as the 10 in `varchar(10)`. A type without a modifier has no limit.
fn limit_not_reduced(old: &TypeName, new: &TypeName) -> bool {
    match (old.mods.first(), new.mods.first()) {
        (_, None) => true,
        (Some(old), Some(new)) => new >= old,
        (None, Some(_)) => false,
    }
}

/// Returns the scale of `numeric(precision, scale)`, which is zero if it is omitted.
fn scale(numeric: &TypeName) -> i64 {
    numeric.mods.get(1).copied().unwrap_or(0)
}

fn cost_from_unknown_type(new: &TypeName) -> TypeChangeCost {
    if new.array {
        return TypeChangeCost::UnknownLikelyRewrite;
    }
    match (new.base.as_str(), new.mods.as_slice()) {
        ("text" | "varchar" | "numeric" | "varbit" | "citext" | "inet", []) => {
            TypeChangeCost::UnknownOftenFree
        }
        _ => TypeChangeCost::UnknownLikelyRewrite,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::StatementKind;
    use crate::parse;

    /// Parses a type name.
    fn ty(written: &str) -> TypeName {
        let script = parse::script(&format!("CREATE TABLE t (c {written})"));
        match &script.statements[0].kind {
            StatementKind::CreateTable { columns, .. } => columns[0].ty.clone(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn classifies_type_change_costs() {
        use TypeChangeCost::{FreeInUtc, Rewrite};
        for (old, new, expected) in [
            ("varchar(10)", "varchar(20)", FREE),
            ("varchar(10)", "character varying", FREE),
            ("varchar(10)", "text", FREE),
            ("varchar(20)", "varchar(10)", Rewrite),
            ("text", "varchar", FREE),
            ("text", "varchar(10)", Rewrite),
            ("numeric(10,2)", "numeric(12,2)", FREE),
            ("numeric(10,2)", "numeric", FREE),
            ("numeric(10,2)", "numeric(12,3)", Rewrite),
            ("numeric", "numeric(10,2)", Rewrite),
            ("int", "integer", FREE),
            ("int", "bigint", Rewrite),
            ("timestamp", "timestamptz", FreeInUtc),
            ("timestamptz", "timestamptz(3)", Rewrite),
            ("timestamp(3) with time zone", "timestamptz", FREE),
            ("char(5)", "text", Rewrite),
            ("char(5)", "char(9)", Rewrite),
            ("json", "jsonb", Rewrite),
            ("varchar(3)[]", "text[]", Rewrite),
            ("varchar(3)[]", "varchar[]", FREE),
            ("int[]", "bigint[]", Rewrite),
            ("cidr", "inet", FREE),
        ] {
            assert_eq!(
                type_change(&Catalog::default(), Some(&ty(old)), &ty(new)),
                expected,
                "{old} to {new}"
            );
        }
    }
}

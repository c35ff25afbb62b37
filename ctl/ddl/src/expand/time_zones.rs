//! Checks whether a type change in `pgctl ddl expand` depends on the time zone. A plain `ALTER` converts values in the
//! session's zone. With `expand`, triggers convert them in both directions (`up` to the new type, and `down` to the old
//! one), and use UTC so that all writers get the same result.

use super::change::ColumnChange;
use super::facts::ColumnFacts;
use super::validate::TableValidator;
use crate::model::quote;

impl TableValidator<'_> {
    /// Rejects a change between types with and without a time zone unless both conversions name the zone. Adds a note
    /// for other conversions that may depend on it.
    pub(super) fn check_time_zone(&mut self, column: &ColumnFacts, change: &ColumnChange) {
        let new_type = change.ty.as_deref().unwrap_or_default().to_ascii_lowercase();
        let conversions = [change.up.as_deref(), change.down.as_deref()];
        if conversions.iter().all(|sql| sql.is_some_and(names_zone)) {
            return;
        }
        let copies_values = change.up.is_none() && change.down.is_none();
        let name = quote(&column.name);
        match (TimeKind::of(&column.ty), TimeKind::of(&new_type)) {
            (TimeKind::WithZone, TimeKind::WithoutZone) | (TimeKind::WithoutZone, TimeKind::WithZone) => {
                let new_name = quote(change.rename.as_deref().unwrap_or(&column.name));
                self.reject(format!(
                    "converting column {name} requires a time zone in both directions; add USING {} and, above the \
                     statement, -- pgctl:down {name} = {}, where <zone> is the quoted zone of the values that have none (a plain \
                     ALTER uses the one from SHOW timezone)",
                    at_zone(&name, &column.ty),
                    at_zone(&new_name, &new_type)
                ));
            }
            (TimeKind::NotTemporal, TimeKind::NotTemporal) => {}
            (old, new) if old == new && copies_values => {}
            _ => self.notes.push(format!(
                "{}: column {name} is converted in UTC, not in the session's time zone as by a plain ALTER; use AT TIME \
                 ZONE if the result depends on the zone",
                self.name
            )),
        }
    }
}

/// Whether a type is a date or time type, and if so, whether it has a time zone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimeKind {
    WithZone,
    WithoutZone,
    NotTemporal,
}

impl TimeKind {
    fn of(ty: &str) -> TimeKind {
        let ty = ty.strip_prefix("pg_catalog.").unwrap_or(ty);
        match ty.split([' ', '(', '[']).next().unwrap_or_default() {
            "timestamptz" | "timetz" => TimeKind::WithZone,
            "timestamp" | "time" | "date" if ty.contains("with time zone") => TimeKind::WithZone,
            "timestamp" | "time" | "date" => TimeKind::WithoutZone,
            _ => TimeKind::NotTemporal,
        }
    }
}

fn names_zone(sql: &str) -> bool {
    let sql: String = sql.to_lowercase().split_whitespace().collect();
    sql.contains("attimezone") || sql.contains("timezone(")
}

/// Without a cast, `AT TIME ZONE` first converts a date to `timestamptz`, and so shifts it in the wrong direction.
fn at_zone(column: &str, ty: &str) -> String {
    let cast = if ty == "date" { "::timestamp" } else { "" };
    format!("{column}{cast} AT TIME ZONE <zone>")
}

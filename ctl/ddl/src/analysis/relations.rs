//! Analyzes `CREATE TABLE`, `CREATE INDEX` and `DROP` for the DDL linter.
//!
//! Nothing is executed: `lock` and `scan` only record what the statement would do to a relation. The methods then
//! report findings with `danger` or `add_finding` and their variants. A finding has a lint rule ID such as `H45` (see
//! `docs/ddl-rules.md`), a message, and safer SQL to suggest, which is empty if there is none.
//!
//! `danger_with_fix` also offers that SQL as an automatic fix, which replaces the statement. Its last argument, the
//! blocker, is the reason why the statement cannot be replaced, if there is one.

mod create_index;
mod create_table;
mod drop;

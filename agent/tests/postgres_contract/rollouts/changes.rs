//! Generates random, syntactically valid changes to the test schema, for the tests of rollouts (schema changes that
//! pgctl executes in steps). A test runs each script twice, without and with agent crashes, and compares the results.

use rand::RngExt;
use rand::rngs::StdRng;
use std::fmt::Write;

/// The objects that a random change can still drop or detach.
struct Remaining {
    indexes: Vec<&'static str>,
    partitions: Vec<&'static str>,
    /// A counter for unique object names.
    name_counter: u32,
}

const TABLES: [&str; 2] = ["customers", "orders"];

/// Returns a script of a few random statements.
pub fn random(rng: &mut StdRng) -> String {
    let mut remaining = Remaining {
        indexes: vec!["orders_state", "orders_amount"],
        partitions: vec!["parts_1", "parts_2", "parts_3"],
        name_counter: 0,
    };
    let mut script = String::new();
    for _ in 0..rng.random_range(2..7) {
        if rng.random_ratio(1, 6) {
            let (first, second) = (
                transactional_statement(rng, &mut remaining),
                transactional_statement(rng, &mut remaining),
            );
            let _ = writeln!(script, "BEGIN; {first}; {second}; COMMIT;");
        } else if rng.random_ratio(1, 2) {
            let _ = writeln!(script, "{};", transactional_statement(rng, &mut remaining));
        } else {
            let _ = writeln!(script, "{};", standalone_statement(rng, &mut remaining));
        }
    }
    script
}

/// Returns a statement that may run inside a transaction block.
fn transactional_statement(rng: &mut StdRng, remaining: &mut Remaining) -> String {
    remaining.name_counter += 1;
    let number = remaining.name_counter;
    let table = TABLES[rng.random_range(0..TABLES.len())];
    match rng.random_range(0..10) {
        0 => format!("ALTER TABLE {table} ADD COLUMN c{number} int DEFAULT {number}"),
        1 => format!("ALTER TABLE {table} ADD COLUMN c{number} text"),
        2 => format!("CREATE TABLE t{number} (id int PRIMARY KEY, customer int REFERENCES customers)"),
        3 => format!("CREATE VIEW v{number} AS SELECT id, touched FROM {table}"),
        4 => format!("ALTER TABLE {table} ALTER COLUMN touched SET DEFAULT {number}"),
        5 => format!("CREATE SEQUENCE s{number}"),
        6 => format!("CREATE FUNCTION f{number}() RETURNS int LANGUAGE sql AS 'SELECT {number}'"),
        7 => format!("ALTER TABLE {table} SET (fillfactor = {})", 50 + number),
        8 => format!(
            "INSERT INTO customers (id, name) VALUES ({}, 'new')",
            1000 + number
        ),
        _ => format!(
            "ALTER TABLE orders ADD COLUMN d{number} date, ALTER COLUMN amount SET STATISTICS {number}"
        ),
    }
}

/// Returns a statement that is used only outside a transaction block.
fn standalone_statement(rng: &mut StdRng, remaining: &mut Remaining) -> String {
    remaining.name_counter += 1;
    let number = remaining.name_counter;
    let table = TABLES[rng.random_range(0..TABLES.len())];
    match rng.random_range(0..13) {
        0 => format!("CREATE INDEX i{number} ON {table} (touched, id)"),
        1 => format!("CREATE UNIQUE INDEX CONCURRENTLY i{number} ON {table} (id DESC) WHERE touched >= 0"),
        // The column has duplicates, so the server rejects this in both runs.
        2 if rng.random_ratio(1, 3) => format!("CREATE UNIQUE INDEX i{number} ON orders (customer)"),
        2 => format!("CREATE INDEX ON {table} ((id + {number}))"),
        3 => format!("ALTER TABLE {table} ADD CONSTRAINT k{number} CHECK (touched >= 0)"),
        4 => format!(
            "ALTER TABLE orders ADD CONSTRAINT k{number} FOREIGN KEY (customer) REFERENCES customers (id)"
        ),
        5 => format!("ALTER TABLE customers ADD CONSTRAINT k{number} UNIQUE (mail, id)"),
        6 => format!(
            "UPDATE {table} SET touched = touched + 1 WHERE id % {} = 0",
            rng.random_range(1..4)
        ),
        7 => "UPDATE parts SET touched = touched + 1".to_owned(),
        8 => format!("REINDEX TABLE CONCURRENTLY {table}"),
        9 => format!("VACUUM (ANALYZE) {table}"),
        10 if !remaining.indexes.is_empty() => {
            let index = remaining
                .indexes
                .remove(rng.random_range(0..remaining.indexes.len()));
            format!("DROP INDEX CONCURRENTLY {index}")
        }
        11 if !remaining.partitions.is_empty() => {
            let partition = remaining
                .partitions
                .remove(rng.random_range(0..remaining.partitions.len()));
            format!("ALTER TABLE parts DETACH PARTITION {partition} CONCURRENTLY")
        }
        12 => format!("ALTER TYPE mood ADD VALUE 'mood {number}'"),
        _ => "ALTER TABLE orders ALTER COLUMN state SET NOT NULL".to_owned(),
    }
}

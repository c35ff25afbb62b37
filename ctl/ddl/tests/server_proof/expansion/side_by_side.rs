//! Tests an old and a new application writing concurrently through shared connections, from before `pgctl ddl expand`
//! until after `pgctl ddl contract`. The old application uses the tables, with amounts in cents. The new one uses the
//! views in `app_v2`, with decimal amounts.

use super::super::on_each_version;
use super::{Fixture, error_message, query_value};
use ddl::expand::{Keep, State};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use test_support::wait_until_async;
use tokio::sync::{Mutex, mpsc};
use tokio_postgres::Client;

/// The old schema, with 1,500 orders. Order `n` has an amount of `n` cents, except that order 1 starts at zero.
pub const SETUP: &str = "
CREATE TABLE customers (id int PRIMARY KEY);
INSERT INTO customers SELECT generate_series(1, 10);
CREATE TABLE orders (id serial PRIMARY KEY, customer int NOT NULL REFERENCES customers,
    amount int NOT NULL DEFAULT 0 CONSTRAINT positive CHECK (amount >= 0), note text, parcel int UNIQUE);
CREATE INDEX orders_amount ON orders (amount) WHERE amount > 10;
CREATE INDEX orders_customer ON orders (customer, abs(amount));
COMMENT ON COLUMN orders.amount IS 'what''s owed';
INSERT INTO orders (customer, amount, note) SELECT 1 + n % 10, n, 'n' || n FROM generate_series(1, 1500) n;
UPDATE orders SET amount = 0 WHERE id = 1;
GRANT SELECT, INSERT, UPDATE ON orders TO program; GRANT USAGE ON SEQUENCE orders_id_seq TO program;
";

/// The change to the new schema. Each `pgctl:down` comment says how to convert a new value back to the old version.
pub const CHANGE: &str = "
-- pgctl:down amount = round(amount * 100)
ALTER TABLE orders ALTER COLUMN amount TYPE numeric(12,2) USING amount / 100.0, ALTER COLUMN amount SET DEFAULT 0;
ALTER TABLE orders ALTER COLUMN id TYPE bigint, ALTER COLUMN customer TYPE bigint, ALTER COLUMN parcel TYPE text;
-- pgctl:down parcel = parcel::int
ALTER TABLE orders RENAME COLUMN note TO remark;
";

/// Simulates a transaction pooler: each transaction gets any free connection.
struct Pool {
    free: Mutex<mpsc::UnboundedReceiver<Client>>,
    release: mpsc::UnboundedSender<Client>,
}

impl Pool {
    /// Runs `sql` in a transaction, and returns the first column of the last row, or an empty string if there is none.
    async fn transaction(&self, sql: &str) -> String {
        let client = self
            .free
            .lock()
            .await
            .recv()
            .await
            .expect("a connection should be available");
        let answer = client.simple_query(&format!("BEGIN; {sql}; COMMIT")).await;
        let answer = answer.unwrap_or_else(|error| panic!("{sql}: {}", error_message(&error)));
        self.release
            .send(client)
            .unwrap_or_else(|_| panic!("the pool was closed"));
        let value = answer.iter().rev().find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        });
        value.unwrap_or_default()
    }
}

/// How many seconds the old version must have been unused before it may be removed.
const REQUIRED_IDLE_SECONDS: u64 = 2;

/// An application that uses either the old or the new version.
struct Application {
    /// Whether the application uses the new version.
    new: bool,
    pool: Arc<Pool>,
    stop: Arc<AtomicBool>,
    transactions: Arc<AtomicU64>,
}

impl Application {
    fn search_path_sql(&self) -> &'static str {
        if self.new {
            "SET LOCAL search_path = app_v2, public; "
        } else {
            ""
        }
    }

    /// Formats an amount in this version's unit.
    fn format_amount(&self, cents: u64) -> String {
        if self.new {
            format!("{}.{:02}", cents / 100, cents % 100)
        } else {
            cents.to_string()
        }
    }

    async fn transaction(&self, sql: &str) -> String {
        let answer = self
            .pool
            .transaction(&format!("{}{sql}", self.search_path_sql()))
            .await;
        self.transactions.fetch_add(1, Ordering::Relaxed);
        answer
    }

    /// Writes until stopped. Each round inserts a row, updates and upserts one of the application's own rows, and adds
    /// 100 cents to row 1, which both applications share.
    ///
    /// Returns the expected amount in cents and the note of each own row by ID, and the number of rounds.
    async fn work(self) -> (BTreeMap<u64, (u64, String)>, u64) {
        let note = if self.new { "remark" } else { "note" };
        let mut own_rows: BTreeMap<u64, (u64, String)> = BTreeMap::new();
        let mut round = 0;
        while !self.stop.load(Ordering::Relaxed) {
            round += 1;
            // Insert a row with an arbitrary amount that varies by round.
            let cents = 1 + round * 37 % 9_999;
            let insert = format!(
                "INSERT INTO orders (customer, amount, {note}) VALUES ({}, {}, 'r{round}') RETURNING id",
                1 + round % 10,
                self.format_amount(cents)
            );
            let id: u64 = self
                .transaction(&insert)
                .await
                .parse()
                .expect("the ID should be a number");
            own_rows.insert(id, (cents, format!("r{round}")));
            // Add 7 cents to one of this application's rows, and append to its note.
            let (chosen, (expected_cents, expected_note)) = own_rows
                .iter_mut()
                .nth(usize::try_from(round / 2).expect("the round number should fit in usize"))
                .expect("the chosen row should exist");
            *expected_cents += 7;
            expected_note.push('x');
            let update = format!(
                "UPDATE orders SET amount = amount + {}, {note} = {note} || 'x' WHERE id = {chosen} RETURNING amount",
                self.format_amount(7)
            );
            assert_eq!(
                self.transaction(&update).await,
                self.format_amount(*expected_cents),
                "row {chosen}"
            );

            // Add another 100 cents to the same row through an upsert.
            *expected_cents += 100;
            let upsert = format!(
                "INSERT INTO orders (id, customer, amount) VALUES ({chosen}, 1, {}) ON CONFLICT (id) DO UPDATE SET amount = \
                 excluded.amount",
                self.format_amount(*expected_cents)
            );
            self.transaction(&upsert).await;
            let increment_shared_row = format!(
                "UPDATE orders SET amount = amount + {} WHERE id = 1",
                self.format_amount(100)
            );
            self.transaction(&increment_shared_row).await;
        }
        (own_rows, round)
    }
}

#[test]
fn concurrent_old_and_new_applications_lose_no_writes() {
    on_each_version(async |server| {
        let fixture = Fixture::new(&server, SETUP).await;
        let (release_sender, free) = mpsc::unbounded_channel();
        for _ in 0..3 {
            let client = server.connect().await.expect("a connection should be available");
            client
                .batch_execute("SET ROLE program")
                .await
                .expect("SET ROLE should succeed");
            release_sender
                .send(client)
                .unwrap_or_else(|_| panic!("the pool was closed"));
        }
        let pool = Arc::new(Pool {
            free: Mutex::new(free),
            release: release_sender,
        });
        // Starts the new or the old application, and returns its task, its stop flag and its transaction counter.
        let start_application = |new: bool| {
            let (stop, transactions) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
            let application = Application {
                new,
                pool: Arc::clone(&pool),
                stop: Arc::clone(&stop),
                transactions: Arc::clone(&transactions),
            };
            (tokio::spawn(application.work()), stop, transactions)
        };
        // The old application keeps writing through every step of the expansion.
        let (old, stop_old, old_transactions) = start_application(false);
        wait_until_async("the old application is writing", || {
            old_transactions.load(Ordering::Relaxed) > 20
        })
        .await;
        let plan = fixture.plan(CHANGE).await;
        for step in &plan {
            fixture
                .step(step)
                .await
                .unwrap_or_else(|error| panic!("{:?}: {}", step.sql, error_message(&error)));
            let before = old_transactions.load(Ordering::Relaxed);
            wait_until_async("the old application makes progress", || {
                old_transactions.load(Ordering::Relaxed) > before + 8
            })
            .await;
        }
        // Both applications write concurrently.
        let (new, stop_new, new_transactions) = start_application(true);
        let before = old_transactions.load(Ordering::Relaxed);
        wait_until_async("both applications make progress", || {
            new_transactions.load(Ordering::Relaxed) > 200
                && old_transactions.load(Ordering::Relaxed) > before + 200
        })
        .await;
        // Until the contraction, the `pgctl_new_` columns hold the new version's values, which must match the old ones.
        let mismatch_count_sql = "SELECT count(*) FROM orders WHERE amount IS DISTINCT FROM round(pgctl_new_amount * 100) \
                      OR id <> pgctl_new_id OR customer <> pgctl_new_customer";
        assert_eq!(
            fixture.query_value(mismatch_count_sql).await,
            "0",
            "the versions differ"
        );

        // Use of the old version is detected, first from its writes and then from a read-only session.
        let premature_contraction = fixture
            .contraction(Keep::New, Some(REQUIRED_IDLE_SECONDS))
            .await
            .expect("the steps should be planned");
        let refused = fixture
            .run(&premature_contraction)
            .await
            .expect_err("contraction should fail while the old version is in use");
        assert!(
            error_message(&refused).contains("old version"),
            "{}",
            error_message(&refused)
        );
        stop_old.store(true, Ordering::Relaxed);
        let (old_rows, old_rounds) = old.await.expect("the old application should not panic");
        // Let the last write grow older than the required two seconds, so that only the reader counts as usage.
        tokio::time::sleep(Duration::from_millis(3_500)).await;
        let reader = server.connect().await.expect("a connection should be available");
        reader
            .batch_execute("BEGIN; SELECT count(*) FROM orders")
            .await
            .expect("the reader's statement should succeed");
        let refused = fixture
            .run(&premature_contraction)
            .await
            .expect_err("contraction should fail while the old version is in use");
        assert!(
            error_message(&refused).contains("uses public.orders"),
            "{}",
            error_message(&refused)
        );
        reader
            .batch_execute("COMMIT")
            .await
            .expect("the reader should commit");
        // Once the old version is unused, the contraction succeeds while the new application keeps writing.

        let contraction = fixture
            .contraction(Keep::New, Some(REQUIRED_IDLE_SECONDS))
            .await
            .expect("the steps should be planned");
        for step in &contraction {
            fixture
                .step(step)
                .await
                .unwrap_or_else(|error| panic!("{:?}: {}", step.sql, error_message(&error)));
        }
        let before = new_transactions.load(Ordering::Relaxed);
        wait_until_async("the new application makes progress", || {
            new_transactions.load(Ordering::Relaxed) > before + 100
        })
        .await;
        stop_new.store(true, Ordering::Relaxed);
        let (new_rows, new_rounds) = new.await.expect("the new application should not panic");

        assert_eq!(fixture.versions().await[0].state, State::Contracted);
        // Every write of both applications must be in the contracted table.
        for (id, (cents, note)) in old_rows.iter().chain(&new_rows) {
            let row = query_value(
                &fixture.admin,
                &format!(
                    "SELECT format('%s %s', round(amount * 100), remark) FROM public.orders WHERE id = {id}"
                ),
            )
            .await;
            assert_eq!(row, format!("{cents} {note}"), "row {id}");
        }
        // Each round added 100 cents, which is 1 in the new unit, to row 1.
        let shared_amount = fixture
            .query_value("SELECT round(amount)::text FROM public.orders WHERE id = 1")
            .await;
        assert_eq!(
            shared_amount,
            (old_rounds + new_rounds).to_string(),
            "every increment of the shared row must be counted"
        );
        let untouched = "SELECT count(*) FROM orders WHERE id BETWEEN 2 AND 1500 AND amount <> id / 100.0";
        assert_eq!(
            fixture.query_value(untouched).await,
            "0",
            "rows that were never updated must have their converted values"
        );
        assert_final_schema(&fixture).await;

        // A second contraction drops the new version's views, which leaves only the tables.
        fixture
            .run(
                &fixture
                    .contraction(Keep::Tables, None)
                    .await
                    .expect("the steps should be planned"),
            )
            .await
            .expect("the views should be dropped");
        assert_eq!(
            fixture
                .query_value("SELECT count(*) FROM pg_namespace WHERE nspname = 'app_v2'")
                .await,
            "0"
        );
    });
}

/// Asserts that the tables look as if they had been created with the new schema.
async fn assert_final_schema(fixture: &Fixture) {
    for (sql, expected) in [
        (
            "SELECT string_agg(format('%s %s', attname, format_type(atttypid, atttypmod)), ', ' ORDER BY attname) FROM pg_attribute \
          WHERE attrelid = 'orders'::regclass AND attnum > 0 AND NOT attisdropped",
            "amount numeric(12,2), customer bigint, id bigint, parcel text, remark text",
        ),
        (
            "SELECT string_agg(attname, ' ' ORDER BY attname) FROM pg_attribute WHERE attrelid = 'orders'::regclass AND attnum > 0 \
          AND attnotnull",
            "amount customer id",
        ),
        (
            "SELECT string_agg(c.relname || CASE WHEN i.indisvalid THEN '' ELSE ' invalid' END, ' ' ORDER BY c.relname) FROM pg_index i \
          JOIN pg_class c ON c.oid = i.indexrelid WHERE indrelid = 'orders'::regclass",
            "orders_amount orders_customer orders_parcel_key orders_pkey",
        ),
        (
            "SELECT string_agg(conname, ' ' ORDER BY conname) FROM pg_constraint WHERE conrelid = 'orders'::regclass AND convalidated \
          AND contype <> 'n'",
            "orders_customer_fkey orders_parcel_key orders_pkey positive",
        ),
        (
            "SELECT count(*) FROM pg_trigger WHERE tgrelid = 'orders'::regclass AND NOT tgisinternal",
            "0",
        ),
        (
            "SELECT col_description('orders'::regclass, attnum) FROM pg_attribute WHERE attrelid = 'orders'::regclass AND attname = 'amount'",
            "what's owed",
        ),
        (
            "SELECT pg_get_serial_sequence('orders', 'id')",
            "public.orders_id_seq",
        ),
        (
            "SELECT format_type(seqtypid, NULL) FROM pg_sequence WHERE seqrelid = 'orders_id_seq'::regclass",
            "bigint",
        ),
        (
            "SELECT count(*) FROM pg_proc WHERE pronamespace = 'app_v2'::regnamespace",
            "0",
        ),
    ] {
        assert_eq!(fixture.query_value(sql).await, expected, "{sql}");
    }
}

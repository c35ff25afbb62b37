//! Tests statements that applications prepared before `pgctl ddl expand` opens a new schema version (the views in
//! `app_v2`) or `pgctl ddl contract` removes a version.

use super::super::on_each_version;
use super::side_by_side::{CHANGE, SETUP};
use super::{Fixture, error_message};
use ddl::expand::Keep;
use tokio_postgres::Client;

/// The error after any ADD COLUMN, when a prepared statement's result columns change.
const CHANGED: &str = "cached plan must not change result type";

async fn assert_executes(client: &Client, names: &[&str]) {
    for name in names {
        client
            .simple_query(&format!("EXECUTE {name}"))
            .await
            .unwrap_or_else(|error| panic!("{name}: {}", error_message(&error)));
    }
}

async fn assert_result_type_changed(client: &Client, name: &str) {
    let error = client
        .simple_query(&format!("EXECUTE {name}"))
        .await
        .expect_err("the prepared statement should fail because its result type changed");
    assert_eq!(error_message(&error), CHANGED, "{name}");
}

#[test]
fn prepared_statements_survive_except_select_star_on_tables() {
    on_each_version(async |server| {
        let fixture = Fixture::new(&server, SETUP).await;
        let old_app = server
            .connect()
            .await
            .expect("connecting to the server should succeed");
        old_app
            .batch_execute(
                "SET ROLE program; PREPARE named AS SELECT id, amount, note FROM orders WHERE id = 1; \
             PREPARE written AS UPDATE orders SET amount = amount + 1 WHERE id = 2 RETURNING id, amount; \
             PREPARE star AS SELECT * FROM orders WHERE id = 1",
            )
            .await
            .expect("the statements should be prepared");
        assert_executes(&old_app, &["named", "written", "star"]).await;
        // The expansion adds columns to the table, which breaks only the old application's `SELECT *`.
        fixture
            .run(&fixture.plan(CHANGE).await)
            .await
            .expect("the new version should open");
        assert_executes(&old_app, &["named", "written"]).await;
        assert_result_type_changed(&old_app, "star").await;

        // The new application uses the views, whose columns the contraction does not change.
        let new_app = server
            .connect()
            .await
            .expect("connecting to the server should succeed");
        new_app
            .batch_execute(
                "SET ROLE program; SET search_path = app_v2, public; \
             PREPARE named AS SELECT id, amount, remark FROM orders WHERE id = 1; \
             PREPARE written AS INSERT INTO orders (customer, amount) VALUES (1, 2.5) RETURNING *; \
             PREPARE changed AS UPDATE orders SET amount = amount + 0.01 WHERE id = 2 RETURNING id, amount; \
             PREPARE star AS SELECT * FROM orders WHERE id = 1",
            )
            .await
            .expect("the statements should be prepared");
        assert_executes(&new_app, &["named", "written", "changed", "star"]).await;
        let contraction = fixture
            .contraction(Keep::New, None)
            .await
            .expect("the steps should be planned");
        fixture
            .run(&contraction)
            .await
            .expect("the contraction should succeed");
        assert_executes(&new_app, &["named", "written", "changed", "star"]).await;
        // The old application should be gone by now. If it is still running, it gets an error.
        assert_result_type_changed(&old_app, "written").await;
        // Without the views, the new application uses the table, whose column order differs.
        fixture
            .run(
                &fixture
                    .contraction(Keep::Tables, None)
                    .await
                    .expect("the steps should be planned"),
            )
            .await
            .expect("the views should be dropped");
        assert_executes(&new_app, &["named", "changed"]).await;
        assert_result_type_changed(&new_app, "star").await;
    });
}

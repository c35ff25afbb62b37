//! Tests statements that applications prepared before a version is opened or contracted.

use super::super::on_each_version;
use super::side_by_side::{CHANGE, SETUP};
use super::{Stage, said};
use ddl::expand::Keep;
use tokio_postgres::Client;

/// The error after any ADD COLUMN, when a prepared statement's result columns change.
const CHANGED: &str = "cached plan must not change result type";

async fn works(client: &Client, names: &[&str]) {
    for name in names {
        client
            .simple_query(&format!("EXECUTE {name}"))
            .await
            .unwrap_or_else(|error| panic!("{name}: {}", said(&error)));
    }
}

async fn fails(client: &Client, name: &str) {
    let error = client
        .simple_query(&format!("EXECUTE {name}"))
        .await
        .expect_err("its result has changed");
    assert_eq!(said(&error), CHANGED, "{name}");
}

#[test]
fn prepared_statements_outlive_both_ends_of_a_version_but_for_stars_on_the_tables() {
    on_each_version(async |server| {
        let stage = Stage::set(&server, SETUP).await;
        let old = server.connect().await.expect("a connection");
        old.batch_execute(
            "SET ROLE program; PREPARE named AS SELECT id, amount, note FROM orders WHERE id = 1; \
             PREPARE written AS UPDATE orders SET amount = amount + 1 WHERE id = 2 RETURNING id, amount; \
             PREPARE star AS SELECT * FROM orders WHERE id = 1",
        )
        .await
        .expect("statements");
        works(&old, &["named", "written", "star"]).await;
        stage.run(&stage.plan(CHANGE).await).await.expect("it opens");
        works(&old, &["named", "written"]).await;
        fails(&old, "star").await;

        let new = server.connect().await.expect("a connection");
        new.batch_execute(
            "SET ROLE program; SET search_path = app_v2, public; \
             PREPARE named AS SELECT id, amount, remark FROM orders WHERE id = 1; \
             PREPARE written AS INSERT INTO orders (customer, amount) VALUES (1, 2.5) RETURNING *; \
             PREPARE changed AS UPDATE orders SET amount = amount + 0.01 WHERE id = 2 RETURNING id, amount; \
             PREPARE star AS SELECT * FROM orders WHERE id = 1",
        )
        .await
        .expect("statements");
        works(&new, &["named", "written", "changed", "star"]).await;
        let contraction = stage.contraction(Keep::New, None).await.expect("steps");
        stage.run(&contraction).await.expect("it is contracted");
        works(&new, &["named", "written", "changed", "star"]).await;
        // The old application should be gone by now. If it is still running, it gets an error.
        fails(&old, "written").await;
        stage
            .run(&stage.contraction(Keep::Tables, None).await.expect("steps"))
            .await
            .expect("the views go");
        works(&new, &["named", "changed"]).await;
        fails(&new, "star").await;
    });
}

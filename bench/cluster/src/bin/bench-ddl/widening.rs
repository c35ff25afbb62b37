//! The baseline for widening a key: the online steps as an experienced administrator writes them in SQL.

use anyhow::Result;
use tokio_postgres::Client;

/// About as many rows as take the 50 ms for which pgctl's batches hold their row locks.
const BATCH_ROWS: u64 = 5_000;

const EXPAND: &str = "
    ALTER TABLE big ADD id_new bigint;
    ALTER TABLE child ADD big_id_new bigint;
    CREATE FUNCTION copy_id() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.id_new := NEW.id; RETURN NEW; END $$;
    CREATE FUNCTION copy_big_id() RETURNS trigger LANGUAGE plpgsql
      AS $$ BEGIN NEW.big_id_new := NEW.big_id; RETURN NEW; END $$;
    CREATE TRIGGER copy_id BEFORE INSERT OR UPDATE ON big FOR EACH ROW EXECUTE FUNCTION copy_id();
    CREATE TRIGGER copy_big_id BEFORE INSERT OR UPDATE ON child FOR EACH ROW EXECUTE FUNCTION copy_big_id()";

/// Each entry is one transaction.
const FINISH: [&str; 10] = [
    "CREATE UNIQUE INDEX CONCURRENTLY big_id_new ON big (id_new)",
    "ALTER TABLE big ADD CONSTRAINT filled CHECK (id_new IS NOT NULL) NOT VALID",
    "ALTER TABLE big VALIDATE CONSTRAINT filled",
    "ALTER TABLE child ADD CONSTRAINT filled CHECK (big_id_new IS NOT NULL) NOT VALID",
    "ALTER TABLE child VALIDATE CONSTRAINT filled",
    "ALTER TABLE child ADD CONSTRAINT key_new FOREIGN KEY (big_id_new) REFERENCES big (id_new) NOT VALID",
    "ALTER TABLE child VALIDATE CONSTRAINT key_new",
    "LOCK big, child;
     ALTER TABLE big ALTER id_new SET NOT NULL;
     ALTER TABLE child ALTER big_id_new SET NOT NULL;
     DROP FUNCTION copy_id, copy_big_id CASCADE;
     ALTER TABLE child DROP big_id, DROP CONSTRAINT filled;
     ALTER TABLE big DROP id, DROP CONSTRAINT filled;
     ALTER TABLE big RENAME id_new TO id;
     ALTER TABLE child RENAME big_id_new TO big_id;
     ALTER TABLE big ADD CONSTRAINT big_pkey PRIMARY KEY USING INDEX big_id_new;
     ALTER TABLE child RENAME CONSTRAINT key_new TO child_big_id_fkey",
    "ANALYZE big (id)",
    "ANALYZE child (big_id)",
];

/// Widens `big.id` and `child.big_id`. Both tables have keys below `rows`, and `child` has every fifth.
pub async fn run_online_steps(owner: &Client, rows: u64) -> Result<()> {
    owner.batch_execute(EXPAND).await?;
    for (update, keys) in [
        ("UPDATE big SET id_new = id", BATCH_ROWS),
        ("UPDATE child SET big_id_new = big_id", 5 * BATCH_ROWS),
    ] {
        for first in (0..rows).step_by(keys.try_into()?) {
            let batch = format!("{update} WHERE id >= {first} AND id < {}", first + keys);
            owner.batch_execute(&batch).await?;
        }
    }
    for sql in FINISH {
        owner.batch_execute(sql).await?;
    }
    Ok(())
}

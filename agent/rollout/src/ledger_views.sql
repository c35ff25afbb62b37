-- The ledger for a database with a FOR ALL TABLES publication: writable views with the names and columns of the tables.
-- Each view keeps its rows in its own comment, as a JSON array in the order of their last change. A comment is
-- transactional and WAL-logged, but logical decoding skips system catalogs.
BEGIN;
CREATE SCHEMA IF NOT EXISTS pgctl;

-- The triggers of a view cannot be enabled for session_replication_role = replica, so rows would vanish without an
-- error. Every step inserts a row before it commits anything, and that row's default calls this function.
DROP FUNCTION IF EXISTS pgctl.step_time(), pgctl.store_row();
CREATE FUNCTION pgctl.step_time() RETURNS timestamptz LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF current_setting('session_replication_role') = 'replica' THEN
        RAISE 'cannot record a rollout step in this database while "session_replication_role" is "replica"'
            USING HINT = 'Set the parameter after BEGIN, and reset it before COMMIT.';
    END IF;
    RETURN clock_timestamp();
END $$;
GRANT EXECUTE ON FUNCTION pgctl.step_time() TO PUBLIC;

CREATE VIEW pgctl.rollout_steps AS
SELECT * FROM jsonb_to_recordset(obj_description(to_regclass('pgctl.rollout_steps'), 'pg_class')::jsonb)
    AS r (rollout text, step int, epoch bigint, at timestamptz, complete boolean, "position" text[], bound text[],
          rows bigint);
ALTER VIEW pgctl.rollout_steps ALTER at SET DEFAULT pgctl.step_time(), ALTER rows SET DEFAULT 0;
COMMENT ON VIEW pgctl.rollout_steps IS '[]';

CREATE VIEW pgctl.versions AS
SELECT * FROM jsonb_to_recordset(obj_description(to_regclass('pgctl.versions'), 'pg_class')::jsonb)
    AS r (version text, state text, expansion jsonb, begun timestamptz, changed timestamptz);
ALTER VIEW pgctl.versions ALTER begun SET DEFAULT clock_timestamp(), ALTER changed SET DEFAULT clock_timestamp();
COMMENT ON VIEW pgctl.versions IS '[]';

-- The arguments are the key columns. The time zone makes equal rows equal as JSON, and the replication role keeps
-- ordinary event triggers from firing for every batch of a backfill.
CREATE FUNCTION pgctl.store_row() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET timezone = 'UTC' SET session_replication_role = replica AS $$
DECLARE
    stored jsonb;
    row_key jsonb;
    old_index int;
BEGIN
    IF TG_RELID NOT IN ('pgctl.rollout_steps'::regclass, 'pgctl.versions'::regclass) THEN
        RAISE insufficient_privilege;
    END IF;
    SELECT description::jsonb INTO stored FROM pg_description
    WHERE objoid = TG_RELID AND classoid = 'pg_class'::regclass AND objsubid = 0 FOR UPDATE;
    stored := coalesce(stored, '[]');
    IF TG_OP <> 'INSERT' THEN
        SELECT n - 1 INTO old_index FROM jsonb_array_elements(stored) WITH ORDINALITY e (r, n) WHERE r = to_jsonb(OLD);
        IF NOT FOUND THEN
            RAISE serialization_failure USING MESSAGE = format('a row of %s changed concurrently', TG_RELID::regclass);
        END IF;
        stored := stored - old_index;
    END IF;
    IF TG_OP <> 'DELETE' THEN
        SELECT jsonb_object_agg(k, to_jsonb(NEW) -> k) INTO row_key FROM unnest(TG_ARGV) k;
        IF stored @> jsonb_build_array(row_key) THEN
            RAISE unique_violation USING MESSAGE = format('key %s already exists in %s', row_key, TG_RELID::regclass);
        END IF;
        IF TG_TABLE_NAME = 'rollout_steps' THEN
            -- Every role can read comments, and a finished backfill no longer needs its key values.
            IF NEW.complete AND NEW.bound IS NOT NULL THEN
                NEW.position := NULL;
                NEW.bound := NULL;
            END IF;
            -- Each change rewrites all rows, and only the current rollout is ever read. Keep it and its predecessor.
            SELECT coalesce(jsonb_agg(r ORDER BY n), '[]') INTO stored
            FROM jsonb_array_elements(stored) WITH ORDINALITY e (r, n)
            WHERE TG_OP = 'UPDATE' OR r ->> 'rollout' IN (NEW.rollout, (
                SELECT p ->> 'rollout' FROM jsonb_array_elements(stored) WITH ORDINALITY e (p, m)
                WHERE p ->> 'rollout' <> NEW.rollout ORDER BY m DESC LIMIT 1));
        END IF;
        stored := stored || to_jsonb(NEW);
    END IF;
    EXECUTE format('COMMENT ON VIEW %s IS %L', TG_RELID::regclass, stored);
    RETURN coalesce(NEW, OLD);
END $$;
REVOKE ALL ON FUNCTION pgctl.store_row() FROM PUBLIC;

CREATE TRIGGER store_row INSTEAD OF INSERT OR UPDATE OR DELETE ON pgctl.rollout_steps
FOR EACH ROW EXECUTE FUNCTION pgctl.store_row('rollout', 'step');
CREATE TRIGGER store_row INSTEAD OF INSERT OR UPDATE OR DELETE ON pgctl.versions
FOR EACH ROW EXECUTE FUNCTION pgctl.store_row('version');
COMMIT

WITH RECURSIVE
-- The permanent user tables without a usable replica identity, except those of extensions. The identity is NOTHING
-- (n), the default (d) without a primary key that is not deferrable, or an index (i) that no longer exists.
unidentified AS (
    SELECT c.*
    FROM pg_class c
    JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind = 'r' AND c.relpersistence = 'p'
      AND n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'pgctl', 'pgctl_upgrade')
      AND (c.relreplident = 'n'
           OR c.relreplident = 'd' AND NOT EXISTS (
               SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary AND i.indimmediate)
           OR c.relreplident = 'i' AND NOT EXISTS (
               SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisreplident))
      AND NOT EXISTS (
          SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')
),
-- The type of each stored column of the tables without a usable primary key, and every type that it consists of.
parts (relid, attname, typid, typmod, collid) AS (
    SELECT c.oid, attname, atttypid, atttypmod, attcollation
    FROM pg_class c
    JOIN pg_attribute ON attrelid = c.oid
    WHERE relkind = 'r' AND relpersistence = 'p' AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
      AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate)
    UNION
    SELECT relid, parts.attname, p.*
    FROM parts
    JOIN pg_type t ON t.oid = typid,
    LATERAL (
        -- The base type of a domain
        SELECT typbasetype, typtypmod, collid WHERE typtype = 'd'
        UNION ALL
        -- The element type of an array
        SELECT typelem, typmod, collid WHERE typlen = -1 AND typelem <> 0
        UNION ALL
        -- The field types of a composite type
        SELECT atttypid, atttypmod, attcollation
        FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0 AND NOT attisdropped
        UNION ALL
        -- The subtype of a range
        SELECT rngsubtype, -1, rngcollation FROM pg_range WHERE typtype = 'r' AND rngtypid = t.oid
        UNION ALL
        -- The range type of a multirange. Version 13 lacks the column.
        SELECT rngtypid, -1, collid FROM pg_range r
        WHERE typtype = 'm' AND to_jsonb(r) ->> 'rngmultitypid' = t.oid::text
    ) p
),
-- The base types among them that have no default B-tree or hash operator class, even through an implicit binary cast.
incomparable AS (
    SELECT DISTINCT relid, attname, typid
    FROM parts
    JOIN pg_type t ON t.oid = typid
    WHERE typtype = 'b' AND NOT (typlen = -1 AND typelem <> 0)
      AND NOT EXISTS (
          SELECT FROM pg_opclass o
          JOIN pg_am m ON m.oid = opcmethod
          WHERE opcdefault AND amname IN ('btree', 'hash')
            AND (opcintype = typid OR opcintype IN (
                SELECT casttarget FROM pg_cast WHERE castsource = typid AND castmethod = 'b' AND castcontext = 'i')))
)

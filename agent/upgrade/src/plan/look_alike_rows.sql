-- Continues keyless_tables.sql. With REPLICA IDENTITY FULL, a subscriber changes the first row whose columns are equal
-- to the old row's. That can be the wrong row if equal values can differ, as 1.0 and 1.00 do.
,
-- The B-tree operator classes whose "equalimage" support function (4) declares that equal values are identical. The
-- declaration is wrong for bpchar, which ignores trailing spaces, and for interval, which has it in older catalogs.
exact_classes AS (
    SELECT o.oid, opcintype, opcdefault
    FROM pg_opclass o
    JOIN pg_amproc ON amprocfamily = opcfamily AND amproclefttype = opcintype AND amprocnum = 4
    WHERE amproc IN ('pg_catalog.btequalimage'::regproc, 'pg_catalog.btvarstrequalimage'::regproc)
      AND opcintype NOT IN ('pg_catalog.bpchar'::regtype, 'pg_catalog.interval'::regtype)
),
-- The types that such a class compares by default: their own, or else one that an implicit binary cast leads to.
exact_types (typid) AS (
    SELECT opcintype FROM exact_classes WHERE opcdefault
    UNION
    SELECT castsource
    FROM pg_cast
    JOIN exact_classes ON opcintype = casttarget AND opcdefault
    WHERE castmethod = 'b' AND castcontext = 'i'
      AND NOT EXISTS (SELECT FROM pg_opclass o JOIN pg_am m ON m.oid = opcmethod
                      WHERE o.opcdefault AND amname = 'btree' AND o.opcintype = castsource)
),
-- The parts of columns for which equal values are not known to be identical. A container depends on its own parts.
inexact AS (
    SELECT relid, attname, typid,
           CASE WHEN NOT collisdeterministic THEN 'collation ' || quote_ident(collname)
                ELSE 'type ' || typid::regtype::text END AS cause
    FROM parts
    JOIN pg_type t ON t.oid = typid
    LEFT JOIN pg_collation l ON l.oid = collid
    WHERE NOT collisdeterministic OR NOT CASE
        WHEN typtype IN ('c', 'd', 'e', 'm') OR typlen = -1 AND typelem <> 0 THEN true
        WHEN typtype = 'r' THEN typid IN (SELECT rngtypid FROM pg_range JOIN exact_classes e ON e.oid = rngsubopc)
        -- A fixed scale or length leaves one way to store each value.
        WHEN typid IN ('pg_catalog.numeric'::regtype, 'pg_catalog.bpchar'::regtype) THEN typmod >= 0
        ELSE typid IN (SELECT typid FROM exact_types) END
),
-- The tables in which a unique index rules out two equal rows. Each key must be a stored column that admits at most one
-- NULL, and the index must not distinguish values that the column's own equality does not.
distinct_rows (relid) AS (
    SELECT indrelid
    FROM pg_index i
    CROSS JOIN generate_series(0, indnkeyatts - 1) k
    JOIN pg_attribute a ON attrelid = indrelid AND attnum = indkey[k]
    JOIN pg_opclass o ON o.oid = indclass[k]
    JOIN pg_type t ON t.oid = opcintype
    LEFT JOIN inexact x ON (x.relid, x.attname) = (attrelid, a.attname)
    LEFT JOIN parts own ON (own.relid, own.attname, own.typid) = (attrelid, a.attname, opcintype)
    WHERE indisunique AND indimmediate AND indisvalid AND indexprs IS NULL AND indpred IS NULL
    GROUP BY indrelid, indexrelid
    HAVING bool_and(
        attgenerated = ''
        AND (attnotnull OR to_jsonb(i) ->> 'indnullsnotdistinct' IS NOT DISTINCT FROM 'true')
        AND (x.relid IS NULL
             OR opcdefault AND indcollation[k] = attcollation AND (typtype = 'p' OR own.relid IS NOT NULL)))
),
-- The columns in which two equal rows of a replicated table can differ.
look_alike AS (
    SELECT *
    FROM inexact x
    WHERE NOT EXISTS (SELECT FROM distinct_rows d WHERE d.relid = x.relid)
      AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = relid AND deptype = 'e')
)

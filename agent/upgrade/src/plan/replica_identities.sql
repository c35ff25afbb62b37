-- Returns an ALTER TABLE statement for each table that needs a replica identity and can have one. It prefers the
-- primary key, then the narrowest unique index, then the whole row. The caller defines "unidentified",
-- "incomparable" and "look_alike", and replaces $TO by the new major version.
SELECT format('ALTER TABLE %I.%I REPLICA IDENTITY %s', nspname, relname, identity)
FROM unidentified t
JOIN pg_namespace n ON n.oid = t.relnamespace
CROSS JOIN coalesce(
    (SELECT CASE WHEN indisprimary THEN 'DEFAULT' ELSE format('USING INDEX %I', i.relname) END
     FROM pg_index JOIN pg_class i ON i.oid = indexrelid
     WHERE indrelid = t.oid AND indisunique AND indimmediate AND indisvalid AND indexprs IS NULL AND indpred IS NULL
       AND NOT EXISTS (
           SELECT FROM pg_attribute
           WHERE attrelid = t.oid AND attnum = ANY (indkey)
             AND (attgenerated <> '' OR NOT attnotnull AND attnum = ANY (indkey[0:indnkeyatts - 1])))
     ORDER BY NOT indisprimary, indnkeyatts, indexrelid
     LIMIT 1),
    (SELECT 'FULL'
     WHERE t.oid NOT IN (SELECT relid FROM incomparable) AND t.oid NOT IN (SELECT DISTINCT relid FROM look_alike)
       AND NOT EXISTS (
           SELECT FROM pg_attribute WHERE attrelid = t.oid AND attgenerated <> '' AND NOT attisdropped AND $TO >= 18))
) AS identity
WHERE identity IS NOT NULL
ORDER BY 1

-- The owners, privileges and comments of large objects. The columns are those of globals.sql.
SET LOCAL search_path = pg_catalog;
SELECT 1, 'owner:large object ' || oid, lomowner::regrole::text, format('ALTER LARGE OBJECT %s OWNER TO %s', oid, lomowner::regrole), NULL
FROM pg_largeobject_metadata
UNION ALL
SELECT 2, format('privilege:large object %s:%s:%s', oid, lower(privilege_type), role), bool_or(is_grantable)::text,
    format('GRANT %s ON LARGE OBJECT %s TO %s %s', privilege_type, oid, role, CASE WHEN bool_or(is_grantable) THEN 'WITH GRANT OPTION' END),
    format('REVOKE %s ON LARGE OBJECT %s FROM %s', privilege_type, oid, role)
FROM pg_largeobject_metadata, aclexplode(lomacl), coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') role
WHERE grantee <> lomowner GROUP BY oid, privilege_type, role
UNION ALL
SELECT 2, 'comment:large object ' || objoid, md5(description), format('COMMENT ON LARGE OBJECT %s IS %L', objoid, description),
    format('COMMENT ON LARGE OBJECT %s IS NULL', objoid)
FROM pg_description WHERE classoid = 'pg_largeobject'::regclass

-- The owners, privileges and comments of large objects. The columns are those of globals.sql.
SET LOCAL search_path = pg_catalog;
SELECT 1 AS rank, 'owner:large object ' || oid AS name, lomowner::regrole::text AS definition,
    format('ALTER LARGE OBJECT %s OWNER TO %s', oid, lomowner::regrole) AS establish, NULL AS remove
FROM pg_largeobject_metadata
UNION ALL
-- objects.sql explains the owner's and the delegated privileges.
SELECT 2, format('owner-lacks:large object %s:%s', oid, lower(privilege)), '',
    format('REVOKE %s ON LARGE OBJECT %s FROM %s', privilege, oid, lomowner::regrole),
    format('GRANT %s ON LARGE OBJECT %s TO %s', privilege, oid, lomowner::regrole)
FROM pg_largeobject_metadata, unnest('{SELECT,UPDATE}'::text[]) privilege
WHERE lomacl IS NOT NULL AND NOT EXISTS (
    SELECT FROM unnest(lomacl) item, aclexplode(ARRAY[item]) WHERE (grantee, privilege_type) = (lomowner, privilege))
UNION ALL
SELECT CASE WHEN delegate IS NULL THEN 2 ELSE 3 END,
    concat(format('privilege:large object %s:%s:%s', oid, lower(privilege_type), role), ':by:' || delegate), is_grantable::text,
    concat('SET LOCAL ROLE ' || delegate || '; ',
        format('GRANT %s ON LARGE OBJECT %s TO %s %s', privilege_type, oid, role, CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END)),
    concat('SET LOCAL ROLE ' || delegate || '; ', format('REVOKE %s ON LARGE OBJECT %s FROM %s', privilege_type, oid, role))
FROM pg_largeobject_metadata, unnest(lomacl) item, aclexplode(ARRAY[item]), coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') role,
    cast(nullif(grantor, lomowner)::regrole AS text) delegate
WHERE grantee <> lomowner
UNION ALL
SELECT 2, 'comment:large object ' || objoid, md5(description), format('COMMENT ON LARGE OBJECT %s IS %L', objoid, description),
    format('COMMENT ON LARGE OBJECT %s IS NULL', objoid)
FROM pg_description WHERE classoid = 'pg_largeobject'::regclass

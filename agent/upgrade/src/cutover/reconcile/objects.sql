-- The objects of one database, with their owners, privileges and comments. The columns are those of globals.sql.
-- Definitions hold only what every supported version reports alike, so they omit expressions and view queries.
-- A NULL definition exempts an item: the members of an extension differ between its versions.
SET LOCAL search_path = pg_catalog; SET LOCAL jit = off;
WITH candidates (classid, objid, relid, owner, acl, definition) AS (
    SELECT 'pg_class'::regclass, c.oid, coalesce(i.indrelid, c.oid), CASE WHEN i.indrelid IS NULL THEN relowner END, relacl,
        concat_ws(' ', relkind, relrowsecurity, relforcerowsecurity, CASE relkind WHEN 'r' THEN relreplident END, i.indisunique,
            CASE WHEN i.indrelid IS NULL THEN (
                SELECT md5(string_agg(concat_ws(' ', attname, format_type(atttypid, atttypmod)), ',' ORDER BY attnum))
                FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) END)
    FROM pg_class c LEFT JOIN pg_index i ON i.indexrelid = c.oid
    -- pg_dump leaves invalid indexes out.
    WHERE c.oid >= 16384 AND relkind <> 't' AND relpersistence <> 't' AND i.indisvalid IS NOT false
    UNION ALL
    SELECT 'pg_namespace'::regclass, oid, NULL, nspowner, nspacl, '' FROM pg_namespace
    WHERE nspname !~ '^pg_' AND nspname NOT IN ('information_schema', 'pgctl', 'pgctl_upgrade')
    UNION ALL
    SELECT 'pg_proc'::regclass, oid, NULL, proowner, coalesce(proacl, acldefault('f', proowner)),
        concat_ws(' ', md5(prosrc), prosecdef, provolatile) FROM pg_proc WHERE oid >= 16384
    UNION ALL
    SELECT 'pg_type'::regclass, t.oid, NULL, typowner, coalesce(typacl, acldefault('T', typowner)),
        concat_ws(' ', typtype, (SELECT md5(string_agg(enumlabel, ',' ORDER BY enumsortorder)) FROM pg_enum WHERE enumtypid = t.oid))
    FROM pg_type t WHERE t.oid >= 16384 AND typtype <> 'm'
    UNION ALL
    SELECT 'pg_constraint'::regclass, oid, conrelid, NULL, NULL, contype::text FROM pg_constraint
    WHERE oid >= 16384 AND contype NOT IN ('n', 't') AND conparentid = 0 AND coninhcount = 0
        AND NOT EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid, d.deptype) = ('pg_type'::regclass, contypid, 'e'))
    UNION ALL
    SELECT 'pg_trigger'::regclass, oid, tgrelid, NULL, NULL, concat_ws(' ', tgenabled, tgtype, tgfoid::regprocedure) FROM pg_trigger
    WHERE NOT tgisinternal AND tgparentid = 0
    UNION ALL
    SELECT 'pg_policy'::regclass, oid, polrelid, NULL, NULL, concat_ws(' ', polcmd, polpermissive,
        (SELECT string_agg(r::regrole::text, ',' ORDER BY r::regrole::text) FROM unnest(polroles) r)) FROM pg_policy
    UNION ALL
    SELECT 'pg_extension'::regclass, oid, NULL, NULL, NULL, '' FROM pg_extension
    UNION ALL
    SELECT 'pg_event_trigger'::regclass, oid, NULL, evtowner, NULL, evtenabled::text FROM pg_event_trigger
    WHERE evtname NOT LIKE 'pgctl\_upgrade%'
    UNION ALL
    SELECT 'pg_publication'::regclass, oid, NULL, pubowner, NULL, concat_ws(' ', puballtables, pubinsert, pubupdate, pubdelete)
    FROM pg_publication WHERE pubname <> 'pgctl_upgrade'
    UNION ALL
    SELECT 'pg_foreign_server'::regclass, oid, NULL, srvowner, srvacl, md5(array(SELECT unnest(srvoptions) ORDER BY 1)::text)
    FROM pg_foreign_server
), objects AS (
    SELECT c.*, o.type, o.identity,
        EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid, d.deptype) = (c.classid, c.objid, 'e'))
        OR EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid, d.deptype) = ('pg_class'::regclass, c.relid, 'e')) AS exempt
    FROM candidates c, pg_identify_object(c.classid, c.objid, 0) o
    WHERE coalesce(o.schema, '') !~ '^(pg_|pgctl$|pgctl_upgrade$|information_schema$)'
        AND NOT EXISTS (SELECT FROM pg_class r JOIN pg_namespace n ON n.oid = r.relnamespace
            WHERE r.oid = c.relid AND n.nspname ~ '^(pg_|pgctl$|pgctl_upgrade$)')
        -- Row types, array types and similar types are created and dropped with another object.
        AND NOT EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid, d.objsubid, d.deptype) = (c.classid, c.objid, 0, 'i'))
), acls AS (
    SELECT o.*, concat(keyword, ' ', identity) AS object, kind::"char"
    FROM (
        SELECT exempt, type, identity, owner, acl, '' FROM objects WHERE acl IS NOT NULL
        UNION ALL SELECT exempt, 'table', identity, owner, attacl, format(' (%I)', attname)
        FROM objects JOIN pg_attribute ON attrelid = objid WHERE classid = 'pg_class'::regclass AND attacl IS NOT NULL AND NOT attisdropped
    ) o (exempt, type, identity, owner, acl, columns), LATERAL (
        SELECT keyword, kind FROM (VALUES ('{function,procedure,aggregate}'::text[], 'ROUTINE', 'f'), ('{server}', 'FOREIGN SERVER', 'S'),
            ('{sequence}', 'SEQUENCE', 's'), ('{schema}', 'SCHEMA', 'n'), ('{type}', 'TYPE', 'T'), (NULL, 'TABLE', 'r')) k (types, keyword, kind)
        WHERE type = ANY (types) OR types IS NULL ORDER BY types LIMIT 1) k
), items (exempt, rank, name, definition, establish, remove) AS (
    SELECT exempt, 0, replace(type, ' ', '-') || ':' || identity, definition, NULL, NULL FROM objects
    UNION ALL
    SELECT exempt, 1, format('owner:%s %s', type, identity), owner::regrole::text,
        format('ALTER %s %s OWNER TO %s', type, identity, owner::regrole), NULL
    FROM objects WHERE owner IS NOT NULL
    UNION ALL
    -- An owner starts with every privilege, so only those that it lacks are listed.
    SELECT exempt, 2, format('owner-lacks:%s:%s', identity, lower(privilege_type)), '',
        format('REVOKE %s ON %s FROM %s', privilege_type, object, owner::regrole),
        format('GRANT %s ON %s TO %s', privilege_type, object, owner::regrole)
    FROM acls, aclexplode(acldefault(kind, owner)) initial
    WHERE columns = '' AND initial.grantee = owner AND privilege_type <> 'MAINTAIN' AND NOT EXISTS (
        SELECT FROM unnest(acl) item, aclexplode(ARRAY[item]) held
        WHERE (held.grantee, held.privilege_type) = (owner, initial.privilege_type))
    UNION ALL
    -- An extension grants only to PUBLIC and predefined roles, so other grants on its members are the operator's.
    -- Only its grantor can give or take a privilege that was passed on with a grant option.
    SELECT exempt AND role ~ '^(PUBLIC$|pg_)', CASE WHEN delegate IS NULL THEN 2 ELSE 3 END,
        concat(format('privilege:%s:%s:%s', identity, lower(privilege), role), ':by:' || delegate), is_grantable::text,
        concat('SET LOCAL ROLE ' || delegate || '; ', format(CASE WHEN is_grantable THEN 'GRANT %1$s ON %2$s TO %3$s WITH GRANT OPTION'
            ELSE 'GRANT %1$s ON %2$s TO %3$s; REVOKE GRANT OPTION FOR %1$s ON %2$s FROM %3$s' END, privilege, object, role)),
        concat('SET LOCAL ROLE ' || delegate || '; ', format('REVOKE %s ON %s FROM %s', privilege, object, role))
    FROM acls, unnest(acl) item, aclexplode(ARRAY[item]), coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') role,
        concat(privilege_type, columns) privilege, cast(nullif(grantor, owner)::regrole AS text) delegate
    -- MAINTAIN is new in version 17.
    WHERE (grantee <> owner OR columns <> '') AND privilege_type <> 'MAINTAIN'
    UNION ALL
    SELECT exempt, 2, 'comment:' || object, md5(description), format('COMMENT ON %s IS %L', object, description),
        format('COMMENT ON %s IS NULL', object)
    FROM objects JOIN pg_description ON (classoid, objoid) = (classid, objid),
        concat(CASE WHEN objsubid > 0 THEN 'column' ELSE regexp_replace(type, '.* constraint', 'constraint') END, ' ',
            CASE type WHEN 'domain constraint' THEN (SELECT format('%I ON DOMAIN %s', conname, contypid::regtype) FROM pg_constraint WHERE oid = objid)
            ELSE (pg_identify_object(classid, objid, objsubid)).identity END) object
    WHERE type <> 'extension'
    UNION ALL
    SELECT false, 0, format('default-privilege:%s:%s:%s:%s:%s', defaclrole::regrole, defaclnamespace::regnamespace, defaclobjtype,
        lower(privilege_type), role), is_grantable::text, NULL, NULL
    FROM pg_default_acl, aclexplode(defaclacl), coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') role
    WHERE privilege_type <> 'MAINTAIN' AND grantee <> defaclrole
)
SELECT rank, name, CASE WHEN NOT exempt THEN definition END AS definition, establish, remove FROM items

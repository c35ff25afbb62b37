-- The objects that all databases share. $TARGET is the major version of the server that receives the statements.
-- The caller also replaces the condition for a valid database.
-- Columns: rank, name, definition, the statement that establishes the item, and the one that removes it.
SET LOCAL search_path = pg_catalog; SET LOCAL timezone = 'UTC'; SET LOCAL datestyle = 'ISO, YMD';
WITH roles AS (
    -- Each cluster's agents have their own passwords.
    SELECT * FROM pg_authid WHERE rolname !~ '^pg_' AND rolname NOT IN ('pgctl_replication', 'pgctl_rewind', 'pgctl_upgrade')
), databases AS (
    SELECT * FROM pg_database WHERE datname <> 'template0' AND $VALID_DATABASE
), acls (object, owner, acl, kind) AS (
    SELECT format('DATABASE %I', datname), datdba, coalesce(datacl, acldefault('d', datdba)), 'd'::"char" FROM databases
    UNION ALL SELECT format('TABLESPACE %I', spcname), spcowner, spcacl, 't' FROM pg_tablespace WHERE spcacl IS NOT NULL
)
SELECT 1 AS rank, 'role:' || rolname AS name, attributes AS definition,
    format('DO %L; ALTER ROLE %I %s', format('BEGIN CREATE ROLE %I; EXCEPTION WHEN duplicate_object THEN END', rolname),
        rolname, attributes) AS establish,
    format('DROP ROLE %I', rolname) AS remove
FROM roles, format('%sSUPERUSER %sINHERIT %sCREATEROLE %sCREATEDB %sLOGIN %sREPLICATION %sBYPASSRLS CONNECTION LIMIT %s PASSWORD %L',
    CASE WHEN NOT rolsuper THEN 'NO' END, CASE WHEN NOT rolinherit THEN 'NO' END, CASE WHEN NOT rolcreaterole THEN 'NO' END,
    CASE WHEN NOT rolcreatedb THEN 'NO' END, CASE WHEN NOT rolcanlogin THEN 'NO' END,
    CASE WHEN NOT rolreplication THEN 'NO' END, CASE WHEN NOT rolbypassrls THEN 'NO' END, rolconnlimit, rolpassword) attributes
UNION ALL
SELECT 2, 'role-expiry:' || rolname, rolvaliduntil::text, format('ALTER ROLE %I VALID UNTIL %L', rolname, rolvaliduntil),
    format('ALTER ROLE %I VALID UNTIL ''infinity''', rolname)
FROM roles WHERE rolvaliduntil <> 'infinity'
UNION ALL
SELECT 2, format('membership:%s:%s', member, granted), concat(admin, inherits, sets),
    CASE WHEN $TARGET >= 16 THEN format('GRANT %s TO %s WITH ADMIN %s, INHERIT %s, SET %s', granted, member, admin::text,
            inherits::text, sets::text)
        -- Before version 16, a membership always allows SET ROLE, and the member decides about inheritance.
        WHEN inherits <> rolinherit OR NOT sets THEN NULL
        WHEN admin THEN format('GRANT %s TO %s WITH ADMIN OPTION', granted, member)
        ELSE format('GRANT %1$s TO %2$s; REVOKE ADMIN OPTION FOR %1$s FROM %2$s', granted, member) END,
    CASE WHEN $TARGET >= 16 THEN revoke_each ELSE format('REVOKE %s FROM %s', granted, member) END
FROM (
    SELECT m.roleid::regrole AS granted, m.member::regrole AS member, r.rolinherit, bool_or(m.admin_option) AS admin,
        bool_or(coalesce((to_jsonb(m) ->> 'inherit_option')::bool, r.rolinherit)) AS inherits,
        bool_or(coalesce((to_jsonb(m) ->> 'set_option')::bool, true)) AS sets,
        string_agg(format('REVOKE %s FROM %s GRANTED BY %s CASCADE', m.roleid::regrole, m.member::regrole, m.grantor::regrole),
            ';' ORDER BY m.grantor) AS revoke_each
    FROM pg_auth_members m JOIN roles r ON r.oid = m.member
    -- From version 16 on, a role's creator gets a grant that only lets it manage the role. CREATEROLE did that before.
    WHERE NOT ($TARGET < 16 AND r.rolcreaterole AND to_jsonb(m) @> '{"inherit_option": false, "set_option": false}')
    GROUP BY 1, 2, 3) memberships
UNION ALL
SELECT 0, 'database:' || datname, concat_ws(' ', pg_encoding_to_char(encoding), datcollate, datctype, datallowconn), NULL, NULL
FROM databases
UNION ALL
SELECT 2, 'database-properties:' || datname, concat_ws(' ', datdba::regrole, datconnlimit, datistemplate),
    format('ALTER DATABASE %1$I OWNER TO %2$s; ALTER DATABASE %1$I CONNECTION LIMIT %3$s IS_TEMPLATE %4$s', datname,
        datdba::regrole, datconnlimit, datistemplate::text), NULL
FROM databases
UNION ALL
SELECT 2, 'tablespace:' || spcname, spcowner::regrole::text, format('ALTER TABLESPACE %I OWNER TO %s', spcname, spcowner::regrole), NULL
FROM pg_tablespace WHERE spcname !~ '^pg_'
UNION ALL
-- objects.sql explains the owner's and the delegated privileges.
SELECT 3, format('owner-lacks:%s:%s', lower(object), lower(privilege_type)), '',
    format('REVOKE %s ON %s FROM %s', privilege_type, object, owner::regrole), format('GRANT %s ON %s TO %s', privilege_type, object, owner::regrole)
FROM acls, aclexplode(acldefault(kind, owner)) initial
WHERE initial.grantee = owner AND NOT EXISTS (
    SELECT FROM unnest(acl) item, aclexplode(ARRAY[item]) held WHERE (held.grantee, held.privilege_type) = (owner, initial.privilege_type))
UNION ALL
SELECT CASE WHEN delegate IS NULL THEN 3 ELSE 4 END,
    concat(format('privilege:%s:%s:%s', lower(object), lower(privilege_type), role), ':by:' || delegate), is_grantable::text,
    concat('SET LOCAL ROLE ' || delegate || '; ', format(CASE WHEN is_grantable THEN 'GRANT %1$s ON %2$s TO %3$s WITH GRANT OPTION'
        ELSE 'GRANT %1$s ON %2$s TO %3$s; REVOKE GRANT OPTION FOR %1$s ON %2$s FROM %3$s' END, privilege_type, object, role)),
    concat('SET LOCAL ROLE ' || delegate || '; ', format('REVOKE %s ON %s FROM %s', privilege_type, object, role))
FROM acls, unnest(acl) item, aclexplode(ARRAY[item]), coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') role,
    cast(nullif(grantor, owner)::regrole AS text) delegate
WHERE grantee <> owner
UNION ALL
-- The elements of a few list settings are stored as quoted identifiers, and must be passed as separate literals.
SELECT 3, format('default:%s:%s:%s', coalesce(d.datname, 'all'), coalesce(r.rolname, 'all'), lower(name)), literal,
    format('ALTER %s SET %I TO %s', target, name, literal), format('ALTER %s RESET %I', target, name)
FROM pg_db_role_setting s LEFT JOIN pg_database d ON d.oid = s.setdatabase LEFT JOIN roles r ON r.oid = s.setrole,
    unnest(s.setconfig) setting, split_part(setting, '=', 1) name, substr(setting, strpos(setting, '=') + 1) value,
    LATERAL (SELECT
        CASE WHEN s.setrole = 0 AND s.setdatabase <> 0 THEN format('DATABASE %I', d.datname)
            ELSE concat('ROLE ', coalesce(quote_ident(r.rolname), 'ALL'), ' IN DATABASE ' || quote_ident(d.datname)) END AS target,
        CASE WHEN lower(name) IN ('search_path', 'temp_tablespaces', 'session_preload_libraries', 'local_preload_libraries')
            THEN (SELECT coalesce(string_agg(quote_literal(coalesce(replace(item[1], '""', '"'), item[2])), ', ' ORDER BY n),
                    quote_literal(''))
                FROM regexp_matches(value, '"((?:[^"]|"")*)"|([^", ]+)', 'g') WITH ORDINALITY items (item, n))
            ELSE quote_literal(value) END AS literal) parts
WHERE (s.setrole = 0 OR r.oid IS NOT NULL) AND (s.setdatabase = 0 OR $VALID_DATABASE)
UNION ALL
SELECT 3, 'comment:' || lower(object), md5(description), format('COMMENT ON %s IS %L', object, description),
    format('COMMENT ON %s IS NULL', object)
FROM pg_shdescription JOIN (
    SELECT 'pg_authid'::regclass, oid, format('ROLE %I', rolname) FROM roles
    UNION ALL SELECT 'pg_database'::regclass, oid, format('DATABASE %I', datname) FROM databases
) o (classoid, objoid, object) USING (classoid, objoid)

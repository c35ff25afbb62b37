-- The body of the PL/pgSQL block in compatibility.rs, which declares `tables` and `source`.
--
-- A type is compared by its `form` and its `parts`, each of which is a name and a type in the notation of pg_dump.
    identifier constant text := '(?:"[^"]*"|[^" ])+';
    -- A part ends at the first key word, such as DEFAULT. Only key words are in upper case outside quotes and modifiers.
    part_pattern constant text := '^(?:"[^"]*"|\([^)]*\)|[^"[:upper:];\n])*';
    used record;
    entry record;
    form text;
    parts text[];
    source_form text;
    source_parts text[];
    body text;
    problems text[] := '{}';
BEGIN
    FOR used IN
        WITH RECURSIVE columns AS (
            SELECT attrelid, attnum, atttypid, attgenerated FROM pg_attribute
            WHERE attrelid = ANY (tables) AND attnum > 0 AND NOT attisdropped
        ), reached (class, id) AS (
            SELECT 'pg_type'::regclass::oid, atttypid FROM columns
            UNION
            -- The load computes stored generated columns. Before version 15, the column has the dependencies.
            SELECT d.refclassid, d.refobjid
            FROM columns JOIN pg_attrdef e ON (adrelid, adnum) = (attrelid, attnum),
                LATERAL (VALUES (e.tableoid, e.oid, 0), ('pg_class'::regclass::oid, attrelid, attnum)) v (class, id, sub)
                JOIN pg_depend d ON (d.classid, d.objid, d.objsubid) = (v.class, v.id, v.sub)
            WHERE attgenerated = 's'
            UNION
            SELECT inner_object.* FROM reached r, LATERAL (
                SELECT t.tableoid, unnest(
                    ARRAY[t.typbasetype, t.typelem]
                    || ARRAY(SELECT rngsubtype FROM pg_range WHERE rngtypid = t.oid)
                    || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0)
                    || ARRAY(SELECT refobjid FROM pg_depend
                             WHERE t.typtype = 'm' AND (classid, objid, refclassid) = (t.tableoid, t.oid, t.tableoid)))
                FROM pg_type t WHERE (t.tableoid, t.oid) = (r.class, r.id)
                UNION ALL
                SELECT refclassid, refobjid FROM pg_depend
                WHERE (classid, objid) = (r.class, r.id) AND r.class IN ('pg_proc'::regclass, 'pg_operator'::regclass)
            ) inner_object
        )
        SELECT class, id, nspname,
            coalesce(t.typname::text, p.proname || '(' || oidvectortypes(p.proargtypes) || ')') AS name,
            CASE WHEN p.oid IS NULL THEN 'type ' || id::regtype ELSE 'function ' || id::regprocedure END AS label,
            p.oid IS NOT NULL AS is_function, p.prosrc, t.typtype, t.typbasetype, t.typtypmod, t.typrelid, t.typinput,
            -- A dump has no definitions of arrays, multiranges and the members of extensions.
            t.typtype = 'm' OR EXISTS (SELECT FROM pg_type WHERE oid = t.typelem AND typarray = t.oid) OR EXISTS (
                SELECT FROM pg_depend WHERE deptype = 'e'
                AND (classid, objid) IN ((class, id), ('pg_class'::regclass::oid, t.typrelid))) AS is_implicit
        FROM reached
            LEFT JOIN pg_type t ON (t.tableoid, t.oid) = (class, id)
            LEFT JOIN pg_proc p ON (p.tableoid, p.oid) = (class, id)
            JOIN pg_namespace s ON s.oid = coalesce(t.typnamespace, p.pronamespace)
        WHERE id >= 16384 ORDER BY label
    LOOP
        -- Quotes are ignored throughout, because the key words depend on the version.
        SELECT * INTO entry FROM jsonb_to_recordset(source) s (kind text, nsp text, name text, definition text)
        WHERE nsp = used.nspname AND replace(name, '"', '') = replace(used.name, '"', '')
            AND (kind = 'FUNCTION') = used.is_function;
        IF NOT FOUND THEN
            IF used.is_implicit IS NOT TRUE THEN
                problems := problems || format('The source has no definition of %s.', used.label);
            END IF;
            CONTINUE;
        END IF;
        -- This transaction has created the object.
        CONTINUE WHEN entry.definition = '';

        IF used.is_function THEN
            body := '$' || used.prosrc || '$';
            IF used.prosrc = '' AND current_setting('server_version_num')::int >= 140000 THEN
                body := pg_get_function_sqlbody(used.id) || ';';
            END IF;
            IF (strpos(entry.definition, body) > 0 OR strpos(entry.definition, ', ' || quote_literal(used.prosrc) || ';') > 0)
                AND strpos(replace(entry.definition, '"', ''),
                           replace(' RETURNS ' || pg_get_function_result(used.id) || E'\n', '"', '')) > 0
            THEN
                CONTINUE;
            END IF;
            problems := problems || format('A generated column uses %s, which differs from the source''s.', used.label);
            CONTINUE;
        END IF;

        -- The lines between the parentheses of the definition.
        source_parts := regexp_split_to_array(
            split_part(substring(entry.definition, '\((\n.*)'), E'\n)', 1), '(^|,)\n(\t|    )');
        source_form := CASE
            WHEN entry.kind = 'DOMAIN' THEN 'domain'
            WHEN entry.definition ~ ('^CREATE TYPE ' || identifier || ' AS ENUM ') THEN 'enum'
            WHEN entry.definition ~ ('^CREATE TYPE ' || identifier || ' AS RANGE ') THEN 'range'
            WHEN entry.definition ~ ('^CREATE TYPE ' || identifier || ' AS \(') THEN 'composite'
            WHEN entry.definition ~ ('^CREATE TYPE ' || identifier || ' \(') THEN 'base'
            WHEN entry.definition ~ ('^CREATE (UNLOGGED |FOREIGN )?TABLE ' || identifier || ' \(')
                AND entry.definition !~ '\nINHERITS \(' THEN 'composite'
        END;
        IF source_form IS NULL THEN
            problems := problems || format('The columns of %s cannot be compared; select that relation with --table too.', used.label);
            CONTINUE;
        END IF;
        source_parts := CASE source_form
            WHEN 'domain' THEN ARRAY['as ' || substring(entry.definition, '^CREATE DOMAIN ' || identifier || ' AS (.*)')]
            WHEN 'base' THEN ARRAY['input ' || substring(entry.definition, '\n    INPUT = ([^\n]*),\n')]
            -- A label either loads unchanged or fails the load.
            WHEN 'enum' THEN '{}'
            WHEN 'range' THEN ARRAY(SELECT regexp_replace(part, ' = ', ' ') FROM unnest(source_parts) part
                                    WHERE part !~ '^(multirange_type_name|subtype_diff) ')
            ELSE source_parts
        END;
        source_parts := array_remove(ARRAY(SELECT rtrim(substring(part, part_pattern)) FROM unnest(source_parts) part), '');

        form := CASE used.typtype WHEN 'd' THEN 'domain' WHEN 'e' THEN 'enum' WHEN 'r' THEN 'range'
            WHEN 'm' THEN 'multirange' WHEN 'c' THEN 'composite' ELSE 'base' END;
        parts := CASE form
            WHEN 'domain' THEN ARRAY['as ' || format_type(used.typbasetype, used.typtypmod)]
            WHEN 'base' THEN ARRAY['input ' || used.typinput::text]
            WHEN 'range' THEN (
                SELECT array_remove(ARRAY[
                    'subtype ' || format_type(rngsubtype, NULL),
                    (SELECT format('subtype_opclass %s.%I', opcnamespace::regnamespace, opcname) FROM pg_opclass
                     WHERE oid = rngsubopc AND NOT opcdefault),
                    (SELECT format('collation %s.%I', collnamespace::regnamespace, collname) FROM pg_collation
                     WHERE oid = rngcollation AND oid <> t.typcollation),
                    'canonical ' || nullif(rngcanonical::text, '-')], NULL)
                FROM pg_range JOIN pg_type t ON t.oid = rngsubtype WHERE rngtypid = used.id)
            ELSE ARRAY(SELECT format('%I %s', attname, format_type(atttypid, atttypmod)) FROM pg_attribute
                       WHERE attrelid = used.typrelid AND attnum > 0 AND NOT attisdropped ORDER BY attnum)
        END;

        CONTINUE WHEN form = source_form AND NOT EXISTS (
            SELECT FROM unnest(source_parts, parts) p (was, has),
                regexp_match(was, '^(' || identifier || ') (.*)') w, regexp_match(has, '^(' || identifier || ') (.*)') h,
                replace(w[2], '"', '') old_type, replace(h[2], '"', '') new_type
            -- These changes of a type either keep a value or fail the load.
            WHERE (replace(w[1], '"', '') = replace(h[1], '"', '') AND (
                old_type = new_type
                OR ARRAY[old_type, new_type] <@ ARRAY['smallint', 'integer', 'bigint']
                OR old_type ~ '^(text|character varying(\(\d+\))?)$' AND new_type IN ('text', 'character varying')
                OR substring(old_type, '^character varying\((\d+)\)$')::int
                    <= substring(new_type, '^character varying\((\d+)\)$')::int
                OR old_type ~ '^numeric\(\d+,\d+\)$' AND new_type = 'numeric'
                OR substring(old_type, '^numeric\(\d+,(\d+)\)$')::int <= substring(new_type, '^numeric\(\d+,(\d+)\)$')::int
            )) IS NOT TRUE);
        problems := problems || format('The source defines %s as %s (%s), but the target database as %s (%s).', used.label,
            source_form, regexp_replace(array_to_string(source_parts, ', '), '^as ', ''),
            form, regexp_replace(array_to_string(parts, ', '), '^as ', ''));
    END LOOP;
    IF problems <> '{}' THEN
        RAISE 'cannot load the rows: types or functions of the target database could change their values'
            USING DETAIL = array_to_string(problems, E'\n'),
            HINT = 'Rename these objects in the target database. A restore with --table then creates them from the source. Or load into an empty database.';
    END IF;
END

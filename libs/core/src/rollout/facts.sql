-- Returns the table metadata for an expansion, including every object that depends on the columns. The caller replaces
-- two placeholders that start with a colon: an array of table names, and the role that executes schema changes.
-- The partitions of each table are included, parents first.
-- The caller starts the WITH clause with `digests`, from column_digests.sql, and sets search_path to pg_catalog.
asked AS (
  SELECT n.written, coalesce(to_regclass(n.written), to_regclass('public.' || n.written))::oid AS oid
  FROM unnest(:tables) n(written)
), wanted AS (
  SELECT a.written, a.oid, NULL::oid AS root, 0 AS level FROM asked a
  UNION ALL SELECT '', p.relid, a.oid, p.level FROM asked a CROSS JOIN LATERAL pg_partition_tree(a.oid) p WHERE p.level > 0
)
SELECT json_build_object(
'server_version', current_setting('server_version_num')::int,
'may_create', has_database_privilege(:role, current_database(), 'CREATE'),
'knows_partitions', true,
'knows_properties', true,
'schemas', (SELECT json_agg(n.nspname ORDER BY n.nspname) FROM pg_namespace n),
'tables', coalesce((SELECT json_agg(json_build_object(
  'written', w.written,
  'schema', n.nspname,
  'name', c.relname,
  'kind', c.relkind,
  'owned', pg_has_role(:role, c.relowner, 'USAGE'),
  'related', c.relispartition OR EXISTS (SELECT FROM pg_inherits h WHERE c.oid IN (h.inhrelid, h.inhparent)),
  'partition', c.relispartition,
  'root', (SELECT json_build_array(rn.nspname, r.relname) FROM pg_class r
    JOIN pg_namespace rn ON rn.oid = r.relnamespace WHERE r.oid = w.root),
  'partition_key', coalesce((SELECT json_agg(a.attname) FROM pg_attribute a WHERE a.attrelid = c.oid
    AND c.relkind = 'p' AND a.attnum > 0 AND EXISTS (SELECT FROM pg_depend o WHERE o.deptype = 'i' AND o.objid = c.oid
      AND o.classid = 'pg_class'::regclass AND o.objsubid = a.attnum AND o.refclassid = o.classid
      AND o.refobjid = c.oid AND o.refobjsubid = 0)), '[]'),
  'row_security', c.relrowsecurity,
  'forced_row_security', c.relforcerowsecurity,
  'bytes', CASE WHEN c.relkind = 'r' AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary)
    THEN pg_total_relation_size(c.oid) END,
  'keyed', EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary),
  'publications', coalesce((SELECT json_agg(p.pubname ORDER BY p.pubname) FROM pg_publication_tables p
    WHERE p.schemaname = n.nspname AND p.tablename = c.relname AND NOT EXISTS (SELECT FROM pg_publication_rel l JOIN pg_publication u ON u.oid = l.prpubid
      WHERE u.pubname = p.pubname AND to_jsonb(l) ->> 'prattrs' IS NOT NULL
      AND (l.prrelid = c.oid OR l.prrelid IN (SELECT up.relid FROM pg_partition_ancestors(c.oid) up)))), '[]'),
  'grants', coalesce((SELECT json_agg(json_build_object('to', coalesce(quote_ident(r.rolname), 'PUBLIC'),
      'privilege', x.privilege_type, 'grantable', x.is_grantable) ORDER BY r.rolname, x.privilege_type)
    FROM aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) x LEFT JOIN pg_roles r ON r.oid = x.grantee), '[]'),
  'columns', coalesce((SELECT json_agg(json_build_object(
      'number', a.attnum, 'name', a.attname, 'type', format_type(a.atttypid, a.atttypmod),
      'not_null', a.attnotnull, 'identity', a.attidentity, 'generated', a.attgenerated <> '',
      'default', CASE WHEN a.attgenerated = '' THEN pg_get_expr(d.adbin, d.adrelid) END,
      'comment', col_description(c.oid, a.attnum), 'statistics', a.attstattarget,
      'digest', (SELECT g.digest FROM digests g WHERE g.attrelid = c.oid AND g.attname = a.attname),
      'altered', EXISTS (SELECT FROM pg_trigger t WHERE t.tgrelid = c.oid AND t.tgname ~ '^~pgctl_'
        AND (age(a.xmin) BETWEEN 0 AND age(t.xmin) - 1 OR age(d.xmin) BETWEEN 0 AND age(t.xmin) - 1)),
      'collation', nullif(a.attcollation, 0)::regcollation::text, 'options', array_to_string(a.attoptions, ', '),
      'storage', array_remove(ARRAY[
        'STORAGE ' || CASE a.attstorage WHEN 'p' THEN 'PLAIN' WHEN 'm' THEN 'MAIN' WHEN 'e' THEN 'EXTERNAL' ELSE 'EXTENDED' END,
        'COMPRESSION ' || CASE to_jsonb(a) ->> 'attcompression' WHEN 'p' THEN 'pglz' WHEN 'l' THEN 'lz4' END], NULL),
      'not_null_constraint', CASE WHEN nn.oid IS NOT NULL THEN json_build_array(nn.conname, obj_description(nn.oid, 'pg_constraint')) END,
      'sequence', s.oid::regclass::text, 'sequence_comment', obj_description(s.oid, 'pg_class'),
      -- A bound that is the limit of the old type becomes the limit of the new type.
      'sequence_options', (SELECT concat_ws(' ', 'START ' || q.seqstart, 'INCREMENT BY ' || q.seqincrement, 'CACHE ' || q.seqcache,
          CASE WHEN q.seqmin <> -b.max - 1 OR q.seqincrement > 0 THEN 'MINVALUE ' || q.seqmin END,
          CASE WHEN q.seqmax <> b.max OR q.seqincrement < 0 THEN 'MAXVALUE ' || q.seqmax END, CASE WHEN q.seqcycle THEN 'CYCLE' END)
        FROM pg_sequence q, LATERAL (SELECT 2::numeric ^ (8 * a.attlen - 1) - 1) b(max) WHERE q.seqrelid = s.oid AND a.attidentity <> ''),
      'sequence_grants', ARRAY(SELECT json_build_object('to', coalesce(quote_ident(r.rolname), 'PUBLIC'),
          'privilege', x.privilege_type, 'grantable', x.is_grantable)
        FROM aclexplode(coalesce(s.relacl, acldefault('s', s.relowner))) WITH ORDINALITY x
        LEFT JOIN pg_roles r ON r.oid = x.grantee WHERE a.attidentity <> '' ORDER BY x.ordinality),
      'narrow_sequences', ARRAY(SELECT q.seqrelid::regclass::text FROM pg_sequence q WHERE q.seqtypid <> 'int8'::regtype AND a.attidentity = ''
        AND q.seqrelid = ANY (s.oid || ARRAY(SELECT o.refobjid FROM pg_depend o WHERE o.classid = 'pg_attrdef'::regclass AND o.objid = d.oid))),
      'unsupported', array_remove(ARRAY[
        CASE WHEN EXISTS (SELECT FROM pg_seclabel l WHERE l.classoid = 'pg_class'::regclass AND l.objoid = c.oid AND l.objsubid = a.attnum)
          THEN 'a security label' END,
        CASE WHEN EXISTS (SELECT FROM aclexplode(a.attacl || CASE WHEN a.attidentity <> '' THEN s.relacl END) x WHERE x.grantor <> c.relowner)
          THEN 'a privilege granted by a role other than the owner' END,
        CASE WHEN NOT nn.convalidated OR nn.connoinherit THEN 'a NOT NULL constraint that is NOT VALID or NO INHERIT' END,
        CASE WHEN s.owned > 1 THEN 'several owned sequences' END,
        CASE WHEN a.attidentity <> '' AND s.relpersistence <> c.relpersistence THEN 'an identity sequence with its own persistence' END,
        (SELECT 'an identity sequence used by ' || min(pg_describe_object(o.classid, o.objid, 0)) FROM pg_depend o
          WHERE a.attidentity <> '' AND o.refclassid = 'pg_class'::regclass AND o.refobjid = s.oid AND o.deptype = 'n' AND NOT EXISTS (
            SELECT FROM pg_attrdef vd JOIN pg_class v ON v.oid = vd.adrelid WHERE vd.oid = o.objid AND v.relkind = 'v')),
        (SELECT 'values stored through the row type in ' || min(pg_describe_object(o.classid, o.objid, o.objsubid))
          FROM pg_type y JOIN pg_depend o ON o.refclassid = 'pg_type'::regclass AND o.refobjid IN (y.oid, y.typarray)
          WHERE y.oid = c.reltype AND o.deptype = 'n' AND o.classid IN ('pg_class'::regclass, 'pg_type'::regclass))], NULL),
      'grants', ARRAY(SELECT json_build_object('to', coalesce(quote_ident(r.rolname), 'PUBLIC'),
          'privilege', x.privilege_type, 'grantable', x.is_grantable)
        FROM aclexplode(a.attacl) WITH ORDINALITY x LEFT JOIN pg_roles r ON r.oid = x.grantee ORDER BY x.ordinality)
    ) ORDER BY a.attnum) FROM pg_attribute a LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
    LEFT JOIN pg_constraint nn ON nn.conrelid = c.oid AND nn.contype = 'n' AND nn.conkey = ARRAY[a.attnum]
    LEFT JOIN LATERAL (SELECT s.*, count(*) OVER () AS owned FROM pg_depend o JOIN pg_class s ON s.oid = o.objid AND s.relkind = 'S'
      WHERE o.classid = 'pg_class'::regclass AND o.refclassid = o.classid AND o.refobjid = c.oid AND o.refobjsubid = a.attnum
      AND o.deptype IN ('a', 'i') LIMIT 1) s ON true
    WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped), '[]'),
  'indexes', coalesce((SELECT json_agg(json_build_object(
      'name', ic.relname, 'unique', i.indisunique, 'primary', i.indisprimary, 'exclusion', i.indisexclusion,
      'above', (SELECT json_build_array(an.nspname, above.relname) FROM pg_inherits h
        JOIN pg_class above ON above.oid = h.inhparent JOIN pg_namespace an ON an.oid = above.relnamespace
        WHERE h.inhrelid = i.indexrelid),
      'valid', i.indisvalid, 'replica_identity', i.indisreplident, 'constraint', k.conname,
      'deferrable', coalesce(k.condeferrable, false), 'deferred', coalesce(k.condeferred, false),
      'definition', substr(def.text, position(' USING ' IN def.text) + 1),
      'columns', used.numbers, 'column_names', coalesce(used.names, '{}'), 'predicate', pg_get_expr(i.indpred, c.oid),
      'keys', ARRAY(SELECT json_build_array(pg_get_indexdef(ic.oid, place + 1, false),
          concat('COLLATE ' || nullif(i.indcollation[place], 0)::regcollation || ' ', 'OPERATOR(', e.oprnamespace::regnamespace, '.', e.oprname, ')'))
        FROM generate_series(0, i.indnkeyatts - 1) place JOIN pg_opclass oc ON oc.oid = i.indclass[place]
        JOIN pg_amop m ON (m.amopfamily, m.amoplefttype, m.amoprighttype, m.amopstrategy) = (oc.opcfamily, oc.opcintype, oc.opcintype, 3)
        JOIN pg_operator e ON e.oid = m.amopopr WHERE i.indisunique ORDER BY place),
      'comment', obj_description(ic.oid, 'pg_class'), 'constraint_comment', obj_description(k.oid, 'pg_constraint'),
      'clustered', i.indisclustered, 'tablespace', (SELECT t.spcname FROM pg_tablespace t WHERE t.oid = ic.reltablespace),
      'unsupported', array_remove(ARRAY[
        CASE WHEN EXISTS (SELECT FROM pg_attribute x WHERE x.attrelid = ic.oid AND x.attstattarget >= 0) THEN 'a statistics target' END,
        CASE WHEN EXISTS (SELECT FROM pg_depend o WHERE o.classid = 'pg_class'::regclass AND o.objid = ic.oid AND o.deptype = 'x')
          THEN 'DEPENDS ON EXTENSION' END], NULL)
    ) ORDER BY ic.relname) FROM pg_index i JOIN pg_class ic ON ic.oid = i.indexrelid
    LEFT JOIN pg_constraint k ON k.conindid = i.indexrelid AND k.conrelid = c.oid AND k.contype IN ('p', 'u', 'x')
    CROSS JOIN LATERAL (SELECT array_agg(a.attnum ORDER BY a.attnum) AS numbers, array_agg(a.attname ORDER BY a.attnum) AS names
      FROM pg_attribute a WHERE a.attrelid = c.oid AND a.attnum > 0 AND (a.attnum = ANY (i.indkey::int2[]) OR a.attnum IN (
        SELECT o.refobjsubid FROM pg_depend o WHERE o.classid = 'pg_class'::regclass AND o.objid = ic.oid AND o.refobjid = c.oid))) used
    CROSS JOIN LATERAL (SELECT pg_get_indexdef(i.indexrelid) AS text) def WHERE i.indrelid = c.oid), '[]'),
  'constraints', coalesce((SELECT json_agg(json_build_object(
      'name', k.conname, 'kind', k.contype, 'definition', pg_get_constraintdef(k.oid), 'columns', k.conkey,
      'validated', k.convalidated, 'inherited', k.coninhcount > 0 OR k.conparentid <> 0,
      'parent', p.oid::regclass::text, 'target', (SELECT ARRAY[pn.nspname, p.relname] FROM pg_namespace pn WHERE pn.oid = p.relnamespace),
      'referenced', coalesce(referenced.names, '{}'), 'referenced_sql', coalesce(referenced.list, ''),
      'comment', obj_description(k.oid, 'pg_constraint'),
      'unsupported', array_remove(ARRAY[
        CASE WHEN EXISTS (SELECT FROM pg_trigger t WHERE t.tgconstraint = k.oid AND t.tgenabled <> 'O') THEN 'disabled or replica triggers' END,
        CASE WHEN 'd' IN (k.confupdtype, k.confdeltype) AND (p.relkind <> 'r' OR NOT pg_has_role(:role, p.relowner, 'USAGE'))
          THEN 'a SET DEFAULT action from a partitioned table or a table of another owner' END], NULL)
    ) ORDER BY k.conname) FROM pg_constraint k LEFT JOIN pg_class p ON p.oid = k.confrelid
    CROSS JOIN LATERAL (SELECT array_agg(a.attname) AS names, string_agg(quote_ident(a.attname), ', ' ORDER BY u.place) AS list
      FROM unnest(k.confkey) WITH ORDINALITY u(number, place) JOIN pg_attribute a ON a.attrelid = p.oid AND a.attnum = u.number) referenced
    WHERE k.conrelid = c.oid AND k.contype IN ('c', 'f')), '[]'),
  'referenced_by', coalesce((SELECT json_agg(json_build_object(
      'table', k.conrelid::regclass::text, 'constraint', k.conname, 'columns', k.confkey,
      'schema', rn.nspname, 'name', r.relname, 'index', (SELECT x.relname FROM pg_class x WHERE x.oid = k.conindid),
      'referencing', ARRAY(SELECT a.attname FROM unnest(k.conkey) WITH ORDINALITY u(number, place)
        JOIN pg_attribute a ON a.attrelid = r.oid AND a.attnum = u.number ORDER BY u.place)) ORDER BY k.conname)
    FROM pg_constraint k JOIN pg_class r ON r.oid = k.conrelid JOIN pg_namespace rn ON rn.oid = r.relnamespace
    WHERE k.confrelid = c.oid AND k.contype = 'f' AND k.conparentid = 0), '[]'),
  'dependents', coalesce((SELECT json_agg(DISTINCT jsonb_build_object(
      'column', o.refobjsubid, 'what', pg_describe_object(o.classid, o.objid, o.objsubid),
      'view_schema', vn.nspname, 'view', v.relname, 'publication', pu.pubname))
    FROM pg_depend o
    LEFT JOIN pg_rewrite r ON o.classid = 'pg_rewrite'::regclass AND r.oid = o.objid
    LEFT JOIN pg_class v ON v.oid = r.ev_class LEFT JOIN pg_namespace vn ON vn.oid = v.relnamespace
    LEFT JOIN pg_publication_rel pr ON o.classid = 'pg_publication_rel'::regclass AND pr.oid = o.objid
    LEFT JOIN pg_publication pu ON pu.oid = pr.prpubid
    LEFT JOIN pg_attrdef d ON o.classid = 'pg_attrdef'::regclass AND d.oid = o.objid
    WHERE o.refclassid = 'pg_class'::regclass AND o.refobjid = c.oid AND o.refobjsubid > 0
    AND NOT CASE o.classid
      WHEN 'pg_constraint'::regclass THEN true
      WHEN 'pg_class'::regclass THEN o.objsubid = 0
      WHEN 'pg_attrdef'::regclass THEN d.adrelid = c.oid AND d.adnum = o.refobjsubid
      WHEN 'pg_trigger'::regclass THEN EXISTS (SELECT FROM pg_trigger t WHERE t.oid = o.objid AND t.tgname ~ '^~pgctl_')
      ELSE false END), '[]'),
  'update_rules', ARRAY(SELECT json_build_array(r.rulename, r.ev_enabled) FROM pg_rewrite r
    WHERE r.ev_class = c.oid AND r.ev_type = '2' ORDER BY r.rulename),
  'triggers', coalesce((SELECT json_agg(json_build_object('name', t.tgname, 'source', p.prosrc, 'inherited', t.tgparentid <> 0,
      'enabled', t.tgenabled, 'before_row_write', t.tgtype & 3 = 3 AND t.tgtype & 20 <> 0,
      -- With a BEFORE UPDATE trigger such as pgctl's, every update counts as one of all generated columns.
      'at_any_update', t.tgtype & 16 <> 0 AND (cardinality(t.tgattr::int2[]) = 0 OR EXISTS (SELECT FROM pg_attribute a
        WHERE a.attrelid = c.oid AND a.attnum = ANY (t.tgattr::int2[]) AND a.attgenerated <> ''))) ORDER BY t.tgname)
    FROM pg_trigger t JOIN pg_proc p ON p.oid = t.tgfoid
    WHERE t.tgrelid = c.oid AND NOT t.tgisinternal AND t.tgenabled <> 'D' AND t.tgname !~ '^[!~]pgctl_'), '[]')
) ORDER BY w.written DESC, w.level, n.nspname, c.relname)
FROM wanted w JOIN pg_class c ON c.oid = w.oid
JOIN pg_namespace n ON n.oid = c.relnamespace), '[]'))::text

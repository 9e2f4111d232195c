SELECT json_build_object(
  'id', c.oid::int8,
  'schema', n.nspname,
  'name', c.relname,
  'user', current_user,
  'max_name_bytes', current_setting('max_identifier_length')::int,
  'is_view', c.relkind = 'v',
  'lacks_partitions', c.relkind = 'p' AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid),
  'has_rules', c.relhasrules,
  'has_triggers', EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgtype & 7 = 7),
  'has_row_security', row_security_active(c.oid),
  'has_policies', EXISTS (SELECT FROM pg_policy WHERE polrelid = c.oid AND polcmd IN ('a', '*')),
  'hides_overwrites', c.relkind = 'r' AND NOT (c.relhassubclass OR c.relispartition OR c.relhasrules)
    AND NOT row_security_active(c.oid) AND c.relchecks = 0
    -- Foreign keys have triggers too.
    AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid)
    AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid
      AND (indexprs IS NOT NULL OR indpred IS NOT NULL))
    AND NOT EXISTS (SELECT FROM pg_publication),
  'ancestors', ARRAY(
    WITH RECURSIVE up(id) AS (
      SELECT c.oid UNION SELECT inhparent FROM pg_inherits JOIN up ON inhrelid = id)
    SELECT id::int8 FROM up),
  'columns', ARRAY(
    SELECT json_build_object(
      'name', attname,
      'type_name', format_type(b.oid, -1),
      'stored_type', format_type(b.oid, greatest(atttypmod, t.typtypmod)),
      'has_equality', EXISTS (SELECT FROM pg_opclass WHERE opcintype = b.oid AND opcdefault
        AND opcmethod = (SELECT oid FROM pg_am WHERE amname = 'btree')),
      'kind', CASE
        WHEN coalesce(e.typname, b.typname) ~ '^(ts|tstz|date)(multi)?range$' THEN 'TimeRange'
        ELSE (SELECT proname FROM pg_proc WHERE oid = coalesce(e.typoutput, b.typoutput)) END,
      'is_array', e.oid IS NOT NULL,
      'is_required', attnotnull,
      'safe_bytes', CASE
        WHEN t.typtype = 'd' OR e.typtype = 'd' THEN 0
        WHEN attlen < 0 AND EXISTS (
          SELECT FROM pg_index WHERE indrelid = c.oid AND attnum = ANY (indkey)) THEN 0
        WHEN atttypmod < 0 OR b.typcategory IN ('N', 'D', 'T') THEN NULL
        WHEN b.typcategory = 'S' THEN greatest(atttypmod - 4, 0)
        ELSE 0 END,
      'has_default', atthasdef OR attidentity <> '' OR t.typdefault IS NOT NULL OR c.relkind = 'v',
      'default', (
        -- With the table as its argument, this function would wait for a lock on it.
        SELECT pg_get_expr(adbin, 0) FROM pg_attrdef
        WHERE adrelid = c.oid AND adnum = attnum AND c.relkind <> 'v' AND attgenerated = ''),
      'has_trigger', EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND attnum = ANY (tgattr)),
      'is_serial', attidentity <> '' OR s.oid IS NOT NULL,
      'sequence', s.oid::int8,
      'is_generated', attgenerated <> '',
      'denied_sequence',
        CASE WHEN NOT has_sequence_privilege(s.oid, 'USAGE, UPDATE') THEN s.oid::regclass END,
      'privileges', ARRAY(
        SELECT p FROM unnest('{SELECT,INSERT,UPDATE}'::text[]) p
        WHERE has_column_privilege(c.oid, attnum, p)))
    FROM pg_attribute
    JOIN pg_type t ON t.oid = atttypid
    JOIN pg_type b ON b.oid = (
      WITH RECURSIVE up(id, base) AS (
        SELECT t.oid, t.typbasetype
        UNION SELECT base, (SELECT typbasetype FROM pg_type WHERE oid = base) FROM up WHERE base <> 0)
      SELECT id FROM up WHERE base = 0)
    LEFT JOIN pg_type e ON e.oid = b.typelem AND b.typcategory = 'A'
    LEFT JOIN LATERAL (
      SELECT seqrelid AS oid FROM pg_attrdef d
      JOIN pg_depend ON classid = d.tableoid AND objid = d.oid
      JOIN pg_sequence ON seqrelid = refobjid
      WHERE adrelid = c.oid AND adnum = attnum LIMIT 1) s ON true
    WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
    ORDER BY attnum),
  'indexes', ARRAY(
    SELECT json_build_object(
      'id', indexrelid::int8,
      'name', (SELECT relname FROM pg_class WHERE oid = indexrelid),
      'is_unique', indisunique,
      'is_immediate', indimmediate,
      -- Servers before version 15 lack this column.
      'matches_nulls', to_jsonb(pg_index) -> 'indnullsnotdistinct' IS NOT DISTINCT FROM 'true',
      -- WITHOUT OVERLAPS of version 18 makes an index both unique and exclusive.
      'is_temporal', indisunique AND indisexclusion,
      'is_plain', indisvalid AND NOT indisexclusion AND indexprs IS NULL AND indpred IS NULL,
      'columns', ARRAY(
        SELECT attname FROM pg_attribute
        WHERE attrelid = c.oid AND attnum = ANY (indexed.numbers)
        ORDER BY attnum),
      'inputs', ARRAY(
        SELECT attname FROM pg_attribute a
        WHERE attrelid = c.oid AND attgenerated = '' AND (attnum = ANY (indexed.numbers) OR EXISTS (
          SELECT FROM pg_attrdef
          WHERE adrelid = c.oid AND adnum = ANY (indexed.numbers)
            AND adbin::text LIKE '%:varattno ' || a.attnum || ' %'))
        ORDER BY attnum))
    FROM pg_index, LATERAL (
      SELECT array_agg(attnum) FROM pg_attribute
      WHERE attrelid = c.oid AND (attnum = ANY (indkey[0:indnkeyatts - 1])
        OR indexprs::text LIKE '%:varattno ' || attnum || ' %')) indexed(numbers)
    WHERE indrelid = c.oid AND (indisunique OR indisexclusion)
    ORDER BY indexrelid)
)::text
FROM pg_class c
JOIN pg_namespace n ON n.oid = relnamespace
WHERE c.oid = to_regclass($1) AND relkind IN ('r', 'p', 'v', 'f')

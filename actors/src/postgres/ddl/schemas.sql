-- Describes each table of `subject (id)` as JSON, in the format that the engine's `delivery::schemas` parses.
-- It locks no table: pg_get_expr() gets no relation, which a default does not need.
SELECT jsonb_strip_nulls(jsonb_build_object(
    'oid', c.oid::bigint, 'schema', nspname, 'table', relname, 'full_identity', relreplident = 'f',
    'partition', relispartition,
    'columns', coalesce((
        SELECT jsonb_agg(jsonb_build_object(
            'name', attname,
            'number', attnum,
            'type_oid', atttypid::bigint,
            'type_name', format_type(atttypid, atttypmod),
            'type_modifier', base.modifier,
            'base_type_oid', base.id::bigint,
            'array', base.is_array,
            'enum_labels', (SELECT jsonb_agg(enumlabel ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = base.id),
            'not_null', attnotnull AND NOT EXISTS (
                SELECT FROM pg_constraint
                WHERE conrelid = c.oid AND contype = 'n' AND conkey = ARRAY[attnum] AND NOT convalidated),
            'generated', attgenerated <> '',
            -- Whether every publication of the table sends this generated column.
            'published', CASE WHEN attgenerated = 's' THEN (
                SELECT bool_and(CASE jsonb_typeof(to_jsonb(r) -> 'prattrs')
                    WHEN 'array' THEN to_jsonb(r) -> 'prattrs' @> to_jsonb(attnum)
                    ELSE to_jsonb(p) ->> 'pubgencols' = 's' END)
                FROM pg_publication p LEFT JOIN pg_publication_rel r ON prpubid = p.oid AND prrelid = c.oid
                WHERE puballtables OR prrelid = c.oid) END,
            'default_expression', (
                SELECT pg_get_expr(adbin, 0) FROM pg_attrdef WHERE adrelid = c.oid AND adnum = attnum AND attgenerated = ''),
            'existing_rows_value', (
                SELECT array_to_string(stored.attmissingval, '') FROM pg_attribute stored
                WHERE stored.attrelid = heap.id AND stored.attname = a.attname AND stored.atthasmissing),
            'key_position', (
                SELECT array_position((indkey::int2[])[0:indnkeyatts - 1], attnum) FROM pg_index
                WHERE indrelid = c.oid AND indisvalid AND indimmediate
                AND CASE relreplident WHEN 'i' THEN indisreplident WHEN 'n' THEN false ELSE indisprimary END)
        ) ORDER BY attnum)
        FROM pg_attribute a, LATERAL (
            -- Follows domains and one array, down to the type of a single value.
            WITH RECURSIVE step (depth, id, modifier, is_array) AS (
                SELECT 0, atttypid, atttypmod, false
                UNION ALL
                SELECT depth + 1, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
                    CASE typtype WHEN 'd' THEN typtypmod ELSE modifier END, is_array OR typtype <> 'd'
                FROM step JOIN pg_type t ON t.oid = step.id
                WHERE typtype = 'd' OR NOT is_array AND typsend = 'array_send'::regproc)
            SELECT id, modifier, is_array FROM step ORDER BY depth DESC LIMIT 1
        ) base
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped), '[]'))) AS description
FROM subject JOIN pg_class c ON c.oid = subject.id JOIN pg_namespace n ON n.oid = relnamespace
-- A partitioned table stores no value for existing rows. All its partitions get the same one, so any will do.
LEFT JOIN LATERAL (
    WITH RECURSIVE tree (id) AS (SELECT c.oid UNION ALL SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.id)
    SELECT tree.id FROM tree WHERE (SELECT leaf.relkind = 'r' FROM pg_class leaf WHERE leaf.oid = tree.id)
    LIMIT 1 -- noqa: AM09
) heap ON true

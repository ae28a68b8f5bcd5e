-- Corrections: statements that a replica runs after a replayed statement whose effect can differ from the source's.

-- DETACH PARTITION … CONCURRENTLY turns the bounds into a check. Replicas detach in a transaction, which does not.
-- Returns the statement that adds the newest check of the partition where it is missing.
CREATE OR REPLACE FUNCTION pgcapture.detach_correction(words text)
RETURNS text LANGUAGE sql STABLE SET DateStyle = 'ISO, MDY' AS $function$
    SELECT format('DO %L', format(
        'BEGIN ALTER TABLE %s ADD CONSTRAINT %I %s; EXCEPTION WHEN duplicate_object THEN NULL; END',
        conrelid::regclass, conname, pg_get_constraintdef(oid)))
    FROM pg_constraint WHERE conrelid = pgcapture.detached_partition(words) AND contype = 'c'
    ORDER BY oid DESC LIMIT 1
$function$;

-- Before PostgreSQL 18, DROP NOT NULL also removes the children's own constraints, and from 18 on it does not. Returns the
-- statement that gives a replica of the other kind the source's result, parents first. NULL for a table without children.
CREATE OR REPLACE FUNCTION pgcapture.not_null_correction()
RETURNS text LANGUAGE plpgsql AS $function$
DECLARE
    is_18 constant boolean := current_setting('server_version_num')::int >= 180000;
BEGIN
    RETURN (
        WITH RECURSIVE tree (root, relid, depth) AS (
            SELECT objid, objid, 0 FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_class'::regclass
            UNION SELECT root, inhrelid, depth + 1 FROM tree JOIN pg_inherits ON inhparent = relid)
        SELECT format('DO %L', format(
            'BEGIN IF (pg_catalog.current_setting(''server_version_num'')::int >= 180000) = %L THEN RETURN; END IF; ', is_18)
            || string_agg(format(
            'IF EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = pg_catalog.to_regclass(%L) AND attname = %L'
                || ' AND attnotnull = %L) THEN ALTER TABLE %s ALTER %I %s NOT NULL; END IF; ',
            relid::regclass, a.attname, NOT a.attnotnull, relid::regclass, a.attname,
            CASE WHEN a.attnotnull THEN 'SET' ELSE 'DROP' END), '' ORDER BY depth) || 'END')
        FROM tree JOIN pg_class c ON c.oid = relid JOIN pg_attribute a ON a.attrelid = relid
        JOIN pg_attribute above ON above.attrelid = root AND above.attname = a.attname
        WHERE depth > 0 AND relpersistence <> 't' AND a.attnum > 0 AND NOT a.attisdropped AND NOT above.attnotnull
        AND CASE WHEN is_18 THEN a.attnotnull ELSE NOT a.attnotnull AND pgcapture.is_own_write(a.xmin) END
        HAVING count(*) > 0);
END
$function$;

-- PostgreSQL numbers generated index names (t_id_idx, t_id_idx1) in the order in which the original indexes were created.
-- The initial copy and REINDEX CONCURRENTLY change that order. Returns the statement that swaps the new indexes' names
-- until they match the source's, or NULL if no name is numbered.
--
-- An index is identified by the topmost index that it is attached to, or else by its definition. If a name cannot be
-- corrected, the fingerprint or `verify` reports it.
CREATE OR REPLACE FUNCTION pgcapture.index_names_correction(changes_type boolean)
RETURNS text LANGUAGE plpgsql SET quote_all_identifiers = off AS $function$
DECLARE
    describe constant text := $query$
        SELECT *, row_number() OVER (PARTITION BY relation, origin ORDER BY name) AS rank FROM (
            SELECT indrelid::regclass::text AS relation, relname::text AS name, CASE
                WHEN relispartition THEN pg_partition_root(indexrelid)::text
                ELSE indisunique || substring(pg_get_indexdef(indexrelid) FROM ' USING .*') END AS origin
            FROM pg_index JOIN pg_class ON oid = indexrelid WHERE indexrelid = ANY (%s)) described$query$;
    indexes oid[];
    wanted jsonb;
BEGIN
    WITH RECURSIVE tree (relid, is_named) AS (
        SELECT objid, true FROM pg_event_trigger_ddl_commands() WHERE object_type IN ('table', 'table column')
        UNION SELECT inhrelid, false FROM tree JOIN pg_inherits i ON inhparent = relid
        WHERE changes_type OR NOT is_named OR pgcapture.is_recent(i.xmin))
    SELECT array_agg(indexrelid) INTO indexes
    FROM tree JOIN pg_index i ON indrelid = relid JOIN pg_class c ON c.oid = indexrelid
    WHERE relpersistence <> 't' AND pgcapture.is_own_write(c.xmin)
    HAVING count(*) > 1 AND bool_or(relname ~ '_(idx|key|excl)[0-9]+$');
    IF indexes IS NULL THEN
        RETURN NULL;
    END IF;
    EXECUTE format('SELECT jsonb_agg(described) FROM (%s) described', format(describe, '$1')) INTO wanted USING indexes;
    RETURN format('DO %L', format($block$
        DECLARE
            renames text;
        BEGIN
            PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
            WITH wanted AS (
                SELECT *, to_regclass(schema || '.' || quote_ident(name))::oid AS holder
                FROM jsonb_to_recordset(%L) a (relation text, name text, origin text, rank int),
                LATERAL (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(relation)) b (schema))
            SELECT string_agg(format('ALTER INDEX %%s.%%I RENAME TO %%I; ', schema, actual.name, spare), '')
                || string_agg(format('ALTER INDEX %%s.%%I RENAME TO %%I; ', schema, spare, wanted.name), '')
            INTO renames FROM (%s) actual JOIN wanted USING (relation, origin, rank),
            LATERAL (SELECT 'pgcapture_' || holder) c (spare) WHERE actual.name <> wanted.name AND holder IS NOT NULL;
            EXECUTE coalesce(renames, '');
        EXCEPTION WHEN duplicate_table OR duplicate_object OR insufficient_privilege THEN NULL;
        END$block$, wanted, format(describe, 'ARRAY(SELECT holder FROM wanted)')));
END
$function$;

-- In ddl_command_end of CREATE TABLE or ALTER TABLE: returns the corrections above that the statement needs.
CREATE OR REPLACE FUNCTION pgcapture.table_corrections(words text)
RETURNS text LANGUAGE plpgsql AS $function$
DECLARE
    corrections text[];
BEGIN
    IF words ~* '[[:<:]]detach[[:>:]].*(concurrently|finalize)[[:space:]]*$' THEN
        corrections := corrections || pgcapture.detach_correction(words);
    END IF;
    IF words ~* '[[:<:]]drop[[:space:]]+not[[:space:]]+null[[:>:]]' THEN
        corrections := corrections || pgcapture.not_null_correction();
    END IF;
    IF words ~* '[[:<:]](partition[[:space:]]+of|attach|including|type)[[:>:]]' THEN
        corrections := corrections || pgcapture.index_names_correction(words ~* '[[:<:]]type[[:>:]]');
    END IF;
    RETURN nullif(array_to_string(corrections, '; '), '');
END
$function$;

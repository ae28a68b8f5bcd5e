-- Statements that a replica runs around a replayed statement whose effect can differ from the source's: preparations
-- before it, and corrections after it.
--
-- Each major version quotes only its own keywords. Text that a replica runs is therefore printed with all names in quotes.
-- Definitions that it compares with its own have no quotes at all, because newer versions never quote some type names.

-- Returns a DO statement that runs `body` with a safe search_path, and then restores the author's.
CREATE OR REPLACE FUNCTION pgcapture.replica_block(body text)
RETURNS text LANGUAGE sql STRICT AS $function$
    SELECT format('DO %L', 'DECLARE authors_path text := pg_catalog.current_setting(''search_path''); BEGIN '
        || 'PERFORM pg_catalog.set_config(''search_path'', ''pg_catalog, pg_temp'', true); '
        || body || '; PERFORM set_config(''search_path'', authors_path, true); END')
$function$;

-- Returns a statement that has the effect of `statement` with standard_conforming_strings on, whatever the author has set.
CREATE OR REPLACE FUNCTION pgcapture.with_standard_strings(statement text)
RETURNS text LANGUAGE sql STRICT AS $function$
    SELECT CASE strpos(statement, chr(92)) WHEN 0 THEN statement ELSE pgcapture.replica_block(format($block$
        DECLARE
            authors_value text := current_setting('standard_conforming_strings');
        BEGIN
            SET LOCAL standard_conforming_strings = on;
            EXECUTE %L;
            PERFORM set_config('standard_conforming_strings', authors_value, true);
        END$block$, statement)) END
$function$;

-- Returns the statement that gives a replica the source's dates and times in the new defaults of some tables. The replica
-- would read 'now' at another time. The caller has set the output formats.
CREATE OR REPLACE FUNCTION pgcapture.clock_correction(ids oid[])
RETURNS text LANGUAGE sql SET quote_all_identifiers = on AS $function$
    SELECT pgcapture.with_standard_strings(string_agg(format('ALTER TABLE ONLY %s ALTER COLUMN %I SET DEFAULT %s',
        adrelid::regclass, attname, pg_get_expr(adbin, adrelid)), '; '))
    FROM unnest(ids) id JOIN pg_attrdef d ON adrelid = id JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum
    WHERE pgcapture.is_recent(d.xmin) AND attgenerated = ''
    AND pg_get_expr(adbin, adrelid) ~ '[0-9]{2,}[-:][0-9]{2}[-:][0-9]{2}'
$function$;

-- Returns the statement that detaches a partition on a replica, unless a preparation has detached it already.
CREATE OR REPLACE FUNCTION pgcapture.detach_once(parent regclass, child regclass)
RETURNS text LANGUAGE sql STRICT SET quote_all_identifiers = on AS $function$
    SELECT pgcapture.replica_block(format(
        'IF EXISTS (SELECT FROM pg_inherits WHERE inhparent = %L::regclass AND inhrelid = to_regclass(%L)) '
            || 'THEN ALTER TABLE %1$s DETACH PARTITION %2$s; END IF', parent, child))
$function$;

-- DETACH PARTITION ... CONCURRENTLY turns the bounds into a check. Replicas detach in a transaction, which does not.
-- Returns the statement that adds the newest check of the partition where it is missing.
CREATE OR REPLACE FUNCTION pgcapture.detach_correction(child oid)
RETURNS text LANGUAGE sql STABLE
SET DateStyle = 'ISO, MDY' SET extra_float_digits = 3 SET quote_all_identifiers = on AS $function$
    SELECT format('DO %L', format(
        'BEGIN ALTER TABLE %s ADD CONSTRAINT %I %s; EXCEPTION WHEN duplicate_object THEN NULL; END',
        conrelid::regclass, conname, pg_get_constraintdef(oid)))
    FROM pg_constraint WHERE conrelid = child AND contype = 'c'
    ORDER BY oid DESC LIMIT 1
$function$;

-- In PostgreSQL 14 a detached partition can lose a foreign key to a partitioned table, which later versions keep. Returns
-- the statement that drops such keys on a replica, or NULL if the partition has all keys of its parent.
CREATE OR REPLACE FUNCTION pgcapture.lost_keys_correction(parent oid, child regclass)
RETURNS text LANGUAGE sql STABLE STRICT SET quote_all_identifiers = off AS $function$
    SELECT pgcapture.replica_block(format($block$
        DECLARE
            lost record;
        BEGIN
            FOR lost IN SELECT conrelid::regclass AS relation, conname FROM pg_constraint
                WHERE conrelid = to_regclass(%L) AND conparentid = 0
                AND replace(pg_get_constraintdef(oid), '"', '') = ANY (%L::text[])
            LOOP
                EXECUTE format('ALTER TABLE %%s DROP CONSTRAINT %%I', lost.relation, lost.conname);
            END LOOP;
        END$block$, child, array_agg(replace(definition, '"', ''))))
    FROM (
        SELECT pg_get_constraintdef(k.oid) FROM pg_constraint k JOIN pg_class c ON c.oid = confrelid
        WHERE conrelid = parent AND relkind = 'p'
        EXCEPT SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = child AND contype = 'f') lost (definition)
    HAVING count(*) > 0
$function$;

-- Before PostgreSQL 18, DROP NOT NULL also removes the children's own constraints, and from 18 on it does not. Returns the
-- statement that gives a replica of the other kind the source's result, parents first. NULL for a table without children.
CREATE OR REPLACE FUNCTION pgcapture.not_null_correction()
RETURNS text LANGUAGE plpgsql SET quote_all_identifiers = on AS $function$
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
-- The initial copy and REINDEX CONCURRENTLY change that order. A copied index is also named after the original's columns
-- as they were called when that was created. Returns the statement that gives the new indexes the source's names, or NULL
-- if they cannot differ.
--
-- An index is identified by the topmost index that it is attached to, or else by its definition. If a name cannot be
-- corrected, the fingerprint or `verify` reports it.
CREATE OR REPLACE FUNCTION pgcapture.index_names_correction(changes_type boolean)
RETURNS text LANGUAGE plpgsql SET quote_all_identifiers = off AS $function$
DECLARE
    describe constant text := $query$
        SELECT *, row_number() OVER (PARTITION BY relation, origin ORDER BY name) AS rank FROM (
            SELECT indrelid::regclass::text AS relation, relname::text AS name, replace(CASE
                WHEN relispartition THEN pg_partition_root(indexrelid)::text
                ELSE indisunique || substring(pg_get_indexdef(indexrelid) FROM ' USING .*') END, '"', '') AS origin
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
    HAVING CASE WHEN changes_type THEN count(*) > 1 AND bool_or(relname ~ '_(idx|key|excl)[0-9]+$')
        ELSE NOT bool_and(indisprimary AND relname !~ '_pkey[0-9]+$') END;
    IF indexes IS NULL THEN
        RETURN NULL;
    END IF;
    EXECUTE format('SELECT jsonb_agg(described) FROM (%s) described', format(describe, '$1')) INTO wanted USING indexes;
    RETURN pgcapture.replica_block(format($block$
        DECLARE
            renames text;
        BEGIN
            WITH wanted AS (
                SELECT *, to_regclass(schema || '.' || quote_ident(name))::oid AS holder
                FROM jsonb_to_recordset(%L) a (relation text, name text, origin text, rank int),
                LATERAL (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(relation)) b (schema))
            SELECT string_agg(format('ALTER INDEX %%s.%%I RENAME TO %%I; ', schema, actual.name, spare), '')
                || string_agg(format('ALTER INDEX %%s.%%I RENAME TO %%I; ', schema, spare, wanted.name), '')
            INTO renames FROM (%s) actual JOIN wanted USING (origin, rank),
            LATERAL (SELECT 'pgcapture_' || to_regclass(schema || '.' || quote_ident(actual.name))::oid) c (spare)
            WHERE to_regclass(actual.relation) = to_regclass(wanted.relation) AND actual.name <> wanted.name;
            EXECUTE coalesce(renames, '');
        EXCEPTION WHEN duplicate_table OR duplicate_object OR insufficient_privilege THEN NULL;
        END$block$, wanted, format(describe, format($candidates$ARRAY(SELECT holder FROM wanted
            UNION SELECT indexrelid FROM wanted JOIN pg_index ON indrelid = to_regclass(relation)
            JOIN pg_class c ON c.oid = indexrelid WHERE holder IS NULL AND relname <> ALL (%L::name[])
            AND age(c.xmin) <= age(pg_current_xact_id()::xid))$candidates$,
            ARRAY(SELECT relname FROM pg_index JOIN pg_class ON oid = indexrelid
                WHERE indrelid IN (SELECT indrelid FROM pg_index WHERE indexrelid = ANY (indexes)))))));
END
$function$;

-- Returns a CREATE INDEX with the numbered name that PostgreSQL has generated, or NULL for any other. The number depends
-- on the indexes of open transactions, which can commit later or never.
CREATE OR REPLACE FUNCTION pgcapture.exact_index(statement text)
RETURNS text LANGUAGE plpgsql AS $function$
DECLARE
    head constant text := substring(statement FROM '(?i)^(create[[:space:]]+(?:unique[[:space:]]+)?index)[[:space:]]+on[[:space:]"]');
BEGIN
    RETURN (SELECT head || ' ' || quote_ident(relname) || substr(statement, length(head) + 1)
        FROM pg_event_trigger_ddl_commands() JOIN pg_class c ON c.oid = objid
        WHERE object_type = 'index' AND relname ~ '_idx[0-9]+$' LIMIT 1);
END
$function$;

-- Returns the statement that gives the new sequences of columns their numbered names (t_id_seq1), or NULL if there are none.
-- A replica without the whole schema may lack the sequence that has taken the unnumbered name.
CREATE OR REPLACE FUNCTION pgcapture.sequence_names_correction()
RETURNS text LANGUAGE sql SET quote_all_identifiers = off AS $function$
    SELECT string_agg(pgcapture.replica_block(format($block$
        BEGIN
            EXECUTE format('ALTER SEQUENCE %%s RENAME TO %%I', pg_get_serial_sequence(%L, %L), %L);
        EXCEPTION WHEN duplicate_table THEN NULL;
        END$block$, attrelid::regclass, attname, relname)), '; ')
    FROM pg_event_trigger_ddl_commands() made JOIN pg_class c ON c.oid = made.objid
    JOIN pg_depend d ON (d.classid, d.objid, refclassid) = (c.tableoid, c.oid, c.tableoid) AND deptype IN ('a', 'i')
    JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
    WHERE command_tag = 'CREATE SEQUENCE' AND relname ~ '_seq[0-9]+$'
$function$;

-- A foreign key to a partitioned table has a hidden constraint for each partition. Before 18 their names are numbered like
-- generated ones (t_a_fkey1), so versions choose different names for the next key. Returns the statement that gives the
-- statement's new keys the source's names. It does so too for the keys of a `detached` partition, because pg_dump restores
-- an inherited key under its parent's name.
CREATE OR REPLACE FUNCTION pgcapture.key_names_correction(detached oid)
RETURNS text LANGUAGE plpgsql SET quote_all_identifiers = off AS $function$
DECLARE
    wanted constant jsonb := (
        SELECT jsonb_agg(jsonb_build_object('relation', conrelid::regclass, 'name', conname,
            'definition', replace(pg_get_constraintdef(k.oid), '"', '')) ORDER BY k.oid)
        FROM pg_constraint k WHERE contype = 'f' AND conparentid = 0 AND (conrelid = detached OR conname ~ '_fkey[0-9]+$')
        AND conrelid IN (SELECT objid FROM pg_event_trigger_ddl_commands() WHERE object_type = 'table' UNION SELECT detached)
        AND pgcapture.is_own_write(k.xmin));
BEGIN
    IF wanted IS NULL THEN
        RETURN NULL;
    END IF;
    RETURN pgcapture.replica_block(format($block$
        DECLARE
            names constant jsonb := %L;
            wanted record;
            actual name;
            holder oid;
        BEGIN
            FOR wanted IN SELECT to_regclass(relation) AS relation, name, definition
                FROM jsonb_to_recordset(names) a (relation text, name name, definition text)
            LOOP
                SELECT conname INTO actual FROM pg_constraint
                WHERE conrelid = wanted.relation AND conparentid = 0
                AND replace(pg_get_constraintdef(oid), '"', '') = wanted.definition
                AND (conname = wanted.name
                    OR NOT names @> jsonb_build_array(jsonb_build_object('name', conname, 'definition', wanted.definition)))
                ORDER BY conname = wanted.name DESC, oid DESC LIMIT 1;
                CONTINUE WHEN coalesce(actual = wanted.name, true);
                SELECT oid INTO holder FROM pg_constraint WHERE conrelid = wanted.relation AND conname = wanted.name
                AND (conparentid <> 0
                    OR names @> jsonb_build_array(jsonb_build_object('definition', replace(pg_get_constraintdef(oid), '"', ''))));
                IF FOUND THEN
                    EXECUTE format('ALTER TABLE %%s RENAME CONSTRAINT %%I TO %%I',
                        wanted.relation, wanted.name, left(wanted.name, 50) || '_' || holder);
                END IF;
                EXECUTE format('ALTER TABLE %%s RENAME CONSTRAINT %%I TO %%I', wanted.relation, actual, wanted.name);
            END LOOP;
        -- The parent's owner may not own the partition. A cutover reports a name that stays different.
        EXCEPTION WHEN duplicate_object OR insufficient_privilege THEN NULL;
        END$block$, wanted));
END
$function$;

-- LIKE ... INCLUDING does not lock out CREATE INDEX, CREATE STATISTICS and COMMENT on the original table, which may commit
-- first. Returns the statement that removes what only the replica has copied.
CREATE OR REPLACE FUNCTION pgcapture.like_correction()
RETURNS text LANGUAGE plpgsql AS $function$
DECLARE
    made constant regclass := (SELECT objid FROM pg_event_trigger_ddl_commands()
        WHERE command_tag = 'CREATE TABLE' AND object_type = 'table' LIMIT 1);
BEGIN
    RETURN pgcapture.replica_block(format($block$
        DECLARE
            made constant regclass := %L;
            statement text;
        BEGIN
            FOR statement IN SELECT format('DROP INDEX %%s', oid::regclass) FROM pg_class JOIN pg_index ON indexrelid = oid
                WHERE indrelid = made AND relname <> ALL (%L::name[])
                AND NOT EXISTS (SELECT FROM pg_constraint WHERE conindid = indexrelid)
                UNION ALL SELECT format('DROP STATISTICS %%s.%%I', stxnamespace::regnamespace, stxname)
                FROM pg_statistic_ext WHERE stxrelid = made AND stxname <> ALL (%L::name[])
                UNION ALL SELECT format('COMMENT ON COLUMN %%s.%%I IS %%L', made, attname, comments ->> attname)
                FROM pg_attribute, (SELECT %L::jsonb) a (comments) WHERE attrelid = made AND attnum > 0
                AND col_description(made, attnum) IS DISTINCT FROM comments ->> attname
            LOOP
                EXECUTE statement;
            END LOOP;
        END$block$, made,
        ARRAY(SELECT relname FROM pg_class JOIN pg_index ON indexrelid = oid WHERE indrelid = made),
        ARRAY(SELECT stxname FROM pg_statistic_ext WHERE stxrelid = made),
        (SELECT jsonb_strip_nulls(jsonb_object_agg(attname, col_description(made, attnum)))
            FROM pg_attribute WHERE attrelid = made AND attnum > 0)));
END
$function$;

-- Returns the statement that renames the NOT NULL constraints of a newer replica that have a name which `words` uses.
CREATE OR REPLACE FUNCTION pgcapture.not_null_preparation(words text)
RETURNS text LANGUAGE plpgsql AS $function$
BEGIN
    RETURN pgcapture.replica_block(replace($block$
/* not_null_names.sql */
        $block$, '/* names */', (
        SELECT quote_literal(jsonb_agg(DISTINCT jsonb_build_array(objid::regclass,
            coalesce(replace(name[1], '""', '"'), lower(name[2])))))
        FROM pg_event_trigger_ddl_commands(),
            regexp_matches(words, '"((?:[^"]|"")*_not_null[0-9]*)"|([[:alnum:]_$]*_not_null[0-9]*)', 'gi') name
        WHERE object_type IN ('table', 'table column'))));
END
$function$;

-- A partition whose concurrent detach has not finished no longer follows its parent's DDL. Returns the statements that
-- detach such partitions of the statement's tables on a replica.
CREATE OR REPLACE FUNCTION pgcapture.detach_preparation()
RETURNS text LANGUAGE plpgsql AS $function$
BEGIN
    RETURN (
        SELECT string_agg(concat_ws('; ', pgcapture.detach_once(inhparent, inhrelid), pgcapture.detach_correction(inhrelid)), '; ')
        FROM pg_inherits WHERE inhdetachpending AND pgcapture.with_ancestors(inhparent) && ARRAY(
            SELECT coalesce((SELECT indrelid FROM pg_index WHERE indexrelid = objid), objid)
            FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_class'::regclass));
END
$function$;

-- Gives a replica's session the values that the SET ... FROM CURRENT clauses of a routine have read.
CREATE OR REPLACE FUNCTION pgcapture.settings_preparation(words text)
RETURNS text LANGUAGE sql AS $function$
    SELECT string_agg(format('SELECT pg_catalog.set_config(%L, %L, true)', option_name, option_value), '; ')
    FROM pg_event_trigger_ddl_commands() JOIN pg_proc p ON p.tableoid = classid AND p.oid = objid, pg_options_to_table(proconfig)
    WHERE position(' ' || lower(option_name) || ' from current'
        IN regexp_replace(lower(replace(words, '"', '')), '[[:space:]]+', ' ', 'g')) > 0
$function$;

-- In ddl_command_end of CREATE TABLE, ALTER TABLE or CREATE INDEX: returns the preparations and corrections that the
-- statement needs. `earlier` is a correction that comes first.
CREATE OR REPLACE FUNCTION pgcapture.replay_adjustments(tag text, words text, earlier text)
RETURNS jsonb LANGUAGE plpgsql AS $function$
DECLARE
    target record;
    detached oid;
    preparations text[];
    corrections text[] := ARRAY[earlier];
    exact text;
BEGIN
    SELECT c.oid, relkind INTO target FROM pg_event_trigger_ddl_commands() JOIN pg_class c ON c.oid = objid
    WHERE classid = 'pg_class'::regclass AND relkind IN ('r', 'p', 'I') AND relpersistence <> 't' LIMIT 1;
    IF NOT FOUND THEN
        RETURN '{}';
    END IF;
    IF tag = 'ALTER TABLE' AND words ~* '[[:<:]]detach[[:>:]]' THEN
        detached := pgcapture.detached_partition(words);
        corrections := corrections || pgcapture.lost_keys_correction(target.oid, detached);
    END IF;
    IF tag = 'ALTER TABLE' AND words ~* '[[:<:]]detach[[:>:]].*(concurrently|finalize)[[:space:]]*$' THEN
        exact := pgcapture.detach_once(target.oid, detached);
        corrections := corrections || pgcapture.detach_correction(detached);
    ELSIF tag <> 'CREATE TABLE' AND target.relkind <> 'r' THEN
        preparations := preparations || pgcapture.detach_preparation();
    END IF;
    IF tag = 'ALTER TABLE' AND words ~* '_not_null' AND current_setting('server_version_num')::int < 180000 THEN
        preparations := preparations || pgcapture.not_null_preparation(words);
    END IF;
    IF words ~* '[[:<:]]drop[[:space:]]+not[[:space:]]+null[[:>:]]' THEN
        corrections := corrections || pgcapture.not_null_correction();
        -- PostgreSQL 18 stops at a column that is already nullable. An older replica would alter the children too, which
        -- the author may not own.
        IF current_setting('server_version_num')::int >= 180000 AND words !~ ','
            AND words ~* 'drop[[:space:]]+not[[:space:]]+null[[:space:]]*$'
            AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = target.oid AND pgcapture.is_own_write(xmin))
        THEN
            exact := pgcapture.replica_block('NULL');
        END IF;
    END IF;
    IF words ~* '[[:<:]](partition[[:space:]]+of|attach|including)[[:>:]]'
        -- A replica without the whole schema may lack the table whose index has taken the unnumbered name.
        OR words ~* '[[:<:]](unique|primary|exclude)[[:>:]]' AND EXISTS (
            SELECT FROM pg_index JOIN pg_class c ON c.oid = indexrelid
            WHERE indrelid = target.oid AND relname ~ '_(p?key|excl)[0-9]+$' AND pgcapture.is_own_write(c.xmin))
    THEN
        corrections := corrections || pgcapture.index_names_correction(false);
    ELSIF words ~* '[[:<:]]type[[:>:]]' THEN
        corrections := corrections || pgcapture.index_names_correction(true);
    END IF;
    IF words ~* 'serial|identity|including' THEN
        corrections := corrections || pgcapture.sequence_names_correction();
    END IF;
    IF tag = 'CREATE TABLE' AND words ~* '[[:<:]]including[[:space:]]+(all|indexes|statistics|comments)[[:>:]]' THEN
        corrections := corrections || pgcapture.like_correction();
    END IF;
    IF words ~* '[[:<:]]references[[:>:]]' OR detached IS NOT NULL THEN
        corrections := corrections || pgcapture.key_names_correction(detached);
    END IF;
    RETURN jsonb_build_object('exact', exact, 'preparations', nullif(array_to_string(preparations, '; '), ''),
        'corrections', nullif(array_to_string(corrections, '; '), ''));
END
$function$;

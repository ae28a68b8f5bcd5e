-- The temporary functions that run a statement as a table's owner, in a security-restricted operation.
--
-- SQL has no command that starts such an operation. ANALYZE starts one, and evaluates the predicates of partial indexes
-- in it. So each owner gets a temporary table of one row, with an index whose predicate runs the pending statement.

-- Carries the row count out of the operation, which reverts all settings. -1: a statement is pending; -2: it is running.
CREATE TEMPORARY SEQUENCE pgcapture_row_count MINVALUE -2;
GRANT SELECT, UPDATE ON pg_temp.pgcapture_row_count TO public;

CREATE FUNCTION pg_temp.pgcapture_run_pending() RETURNS boolean LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET array_nulls = on SET xmloption = content AS $$
DECLARE
    written bigint;
BEGIN
    IF currval('pg_temp.pgcapture_row_count') = -1 THEN
        PERFORM setval('pg_temp.pgcapture_row_count', -2);
        EXECUTE current_setting('pgcapture.pending_statement');
        GET DIAGNOSTICS written = ROW_COUNT;
        PERFORM setval('pg_temp.pgcapture_row_count', written);
    END IF;
    RETURN true;
END $$;

-- An index predicate must be declared immutable. The argument keeps the call from being evaluated at another time.
CREATE FUNCTION pg_temp.pgcapture_predicate(integer) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN pg_temp.pgcapture_run_pending();
END $$;
GRANT EXECUTE ON FUNCTION pg_temp.pgcapture_run_pending(), pg_temp.pgcapture_predicate(integer) TO public;

-- Runs a query with a small result, and opens the cursor pgcapture_result on that result. A cursor on the query itself could
-- not use parallel workers. `columns` lists the names and types of the result.
CREATE FUNCTION pg_temp.pgcapture_store_result(query text, columns text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    result refcursor := 'pgcapture_result';
    stored json;
BEGIN
    EXECUTE format('SELECT json_agg(found) FROM (%s) AS found', query) INTO stored;
    OPEN result FOR EXECUTE format('SELECT * FROM json_to_recordset($1) AS found (%s)', columns) USING stored;
END $$;
GRANT EXECUTE ON FUNCTION pg_temp.pgcapture_store_result TO public;

CREATE FUNCTION pg_temp.pgcapture_admit(owner_id oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    entry text := 'pg_temp.pgcapture_owner_' || owner_id;
BEGIN
    IF EXISTS (SELECT FROM pg_class WHERE oid = to_regclass(entry) AND relowner = owner_id) THEN
        RETURN;
    ELSIF to_regclass(entry) IS NOT NULL THEN
        EXECUTE 'DROP TABLE ' || entry;
    END IF;
    PERFORM setval('pg_temp.pgcapture_row_count', 0);
    EXECUTE format('CREATE TABLE %1$s (n integer); ALTER TABLE %1$s ALTER n SET STATISTICS 0; INSERT INTO %1$s VALUES (1);
        CREATE INDEX ON %1$s (n) WHERE pg_temp.pgcapture_predicate(n); ALTER TABLE %1$s OWNER TO %2$s',
        entry, owner_id::regrole);
END $$;

-- Returns how many rows the session has written to each permanent table that the transaction may have written to, except
-- `target` and its partitions. Each item is the count and the table's name.
CREATE FUNCTION pg_temp.pgcapture_other_writes(target oid) RETURNS text[] LANGUAGE plpgsql AS $$
BEGIN
    RETURN ARRAY(
        SELECT written || ' ' || relation::regclass FROM pg_locks, LATERAL (
            SELECT pg_stat_get_xact_tuples_inserted(relation) + pg_stat_get_xact_tuples_updated(relation)
                + pg_stat_get_xact_tuples_deleted(relation)
        ) AS counted (written)
        WHERE CASE WHEN pid = pg_backend_pid() AND mode = 'RowExclusiveLock' AND relation >= 16384 AND relation <> target THEN
            written > 0 AND (SELECT relkind = 'r' AND relpersistence = 'p' FROM pg_class WHERE oid = relation)
            AND target NOT IN (SELECT relid::oid FROM pg_partition_ancestors(relation))
        END);
END $$;

-- The source has run the same code, and the rows that it wrote there arrive in the stream. Only the replica's own triggers
-- and rules may write more. Those of the source are disabled.
CREATE PROCEDURE pg_temp.pgcapture_reject_other_writes(target oid, writes_before text[]) LANGUAGE plpgsql AS $$
DECLARE
    write text := (SELECT min(w) FROM unnest(pg_temp.pgcapture_other_writes(target)) AS w WHERE w <> ALL (writes_before));
BEGIN
    IF write IS NULL THEN
        RETURN;
    END IF;
    IF NOT EXISTS (
        SELECT FROM (SELECT target UNION SELECT relid FROM pg_partition_tree(target)) AS tree (id)
        WHERE EXISTS (SELECT FROM pg_trigger WHERE tgrelid = id AND tgenabled IN ('A', 'R'))
            OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = id AND ev_enabled IN ('A', 'R'))
    ) THEN
        RAISE integrity_constraint_violation USING MESSAGE = format(
            'a function of table %s wrote to table %s, which it must skip while session_replication_role is replica',
            target::regclass, substr(write, strpos(write, ' ') + 1));
    END IF;
END $$;

-- Returns the number of rows that the statement has written to `target`, which is NULL if the statement is DDL.
--
-- A security-restricted operation still allows DDL, and PL/pgSQL can replace a cursor in it. Either could make the session
-- run the owner's code later, with its own rights. Both are errors here. If the statement itself is DDL, the caller must
-- detect other DDL.
CREATE FUNCTION pg_temp.pgcapture_run_as(owner_id oid, statement text, target oid) RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
    entry text := 'pg_temp.pgcapture_owner_' || owner_id;
    catalogs CONSTANT regclass[] := '{pg_class, pg_attribute, pg_type, pg_proc, pg_depend, pg_constraint, pg_trigger,
        pg_rewrite, pg_operator, pg_namespace}';
    changes_before numeric;
    cursors_before text[];
    writes_before text[];
    written bigint;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_class WHERE oid = to_regclass(entry) AND relowner = owner_id) THEN
        -- The administrator has run DROP OWNED or REASSIGN OWNED.
        PERFORM pg_temp.pgcapture_admit(owner_id);
    END IF;
    SELECT sum(pg_stat_get_xact_tuples_inserted(c) + pg_stat_get_xact_tuples_updated(c)),
        ARRAY(SELECT ROW(k.name, k.statement, extract(epoch FROM k.creation_time))::text FROM pg_cursors k WHERE k.name <> '')
    INTO changes_before, cursors_before FROM unnest(catalogs) c;
    writes_before := pg_temp.pgcapture_other_writes(target);

    PERFORM set_config('pgcapture.pending_statement', statement, true) IS NULL, setval('pg_temp.pgcapture_row_count', -1);
    EXECUTE 'ANALYZE ' || entry;
    written := currval('pg_temp.pgcapture_row_count');
    PERFORM set_config('pgcapture.pending_statement', '', true), setval('pg_temp.pgcapture_row_count', 0);

    IF written < 0 THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = format('a statement did not run as role %s', owner_id::regrole);
    END IF;
    IF (SELECT sum(pg_stat_get_xact_tuples_inserted(c) + pg_stat_get_xact_tuples_updated(c)) <> changes_before
        AND target IS NOT NULL OR cursors_before <> '{}' AND NOT cursors_before
            <@ ARRAY(SELECT ROW(k.name, k.statement, extract(epoch FROM k.creation_time))::text FROM pg_cursors k)
        FROM unnest(catalogs) c)
    THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = format(
            'a function of a table of role %s changed the schema or closed a cursor while rows were written',
            owner_id::regrole);
    END IF;
    CALL pg_temp.pgcapture_reject_other_writes(target, writes_before);
    RETURN written;
END $$;

-- Returns a type with the same binary and text forms that contains no domain, so that reading a value runs no check.
CREATE FUNCTION pg_temp.pgcapture_shadow(type_id oid) RETURNS oid LANGUAGE plpgsql AS $$
DECLARE
    shadow text := 'pg_temp.pgcapture_shadow_' || type_id;
    t pg_type;
    r pg_range;
    part oid;
    members text;
BEGIN
    SELECT * INTO STRICT t FROM pg_type WHERE oid = type_id;
    IF type_id < 16384 THEN
        RETURN type_id;
    ELSIF t.typtype = 'd' THEN
        RETURN pg_temp.pgcapture_shadow(t.typbasetype);
    ELSIF t.typinput = 'array_in'::regproc THEN
        part := pg_temp.pgcapture_shadow(t.typelem);
        IF (SELECT typarray = 0 FROM pg_type WHERE oid = part) THEN
            -- An array can be the element of another array only as a domain.
            IF to_regtype(shadow) IS NULL THEN
                EXECUTE format('CREATE DOMAIN %s AS %s', shadow, format_type(part, -1));
            END IF;
            part := to_regtype(shadow);
        END IF;
        RETURN (SELECT typarray FROM pg_type WHERE oid = part);
    ELSIF to_regtype(shadow) IS NOT NULL THEN
        RETURN to_regtype(shadow);
    ELSIF t.typtype = 'c' THEN
        -- A type without domains is copied too, because its owner could add an attribute with one.
        SELECT string_agg(format('%I %s', attname, format_type(pg_temp.pgcapture_shadow(atttypid), -1)), ', ' ORDER BY attnum)
        INTO members FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0 AND NOT attisdropped;
        EXECUTE format('CREATE TYPE %s AS (%s)', shadow, members);
    ELSIF t.typtype = 'm' THEN
        part := pg_temp.pgcapture_shadow((SELECT rngtypid FROM pg_range WHERE rngmultitypid = type_id));
        RETURN (SELECT rngmultitypid FROM pg_range WHERE rngtypid = part);
    ELSIF t.typtype = 'r' THEN
        SELECT * INTO STRICT r FROM pg_range WHERE rngtypid = type_id;
        part := pg_temp.pgcapture_shadow(r.rngsubtype);
        IF part <> r.rngsubtype THEN
            EXECUTE format('CREATE TYPE %s AS RANGE (subtype = %s, multirange_type_name = %s, subtype_opclass = %s%s)',
                shadow, format_type(part, -1), 'pg_temp.pgcapture_multirange_' || type_id,
                (SELECT format('%s.%I', opcnamespace::regnamespace, opcname) FROM pg_opclass WHERE oid = r.rngsubopc),
                ', collation = ' || nullif(r.rngcollation, 0)::regcollation);
        END IF;
    END IF;
    RETURN coalesce(to_regtype(shadow)::oid, type_id);
END $$;

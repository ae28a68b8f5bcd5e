-- Creates the event triggers that reject the DDL of untrusted roles while pgcapture writes to this database.
--
-- The names of the triggers have the prefixes that schema comparisons and initial copies ignore.
CREATE FUNCTION pgcapture.guard_ddl() RETURNS event_trigger LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET pgcapture.is_copying = off AS $$
DECLARE
    is_trusted constant boolean := /* is trusted */;
    call_stack text;
    is_harmless boolean;
BEGIN
    IF is_trusted OR tg_tag IN (
        'GRANT', 'REVOKE', 'ALTER DEFAULT PRIVILEGES', 'COMMENT', 'REFRESH MATERIALIZED VIEW', 'REINDEX'
    ) THEN
        RETURN;
    END IF;
    CASE tg_event
        WHEN 'ddl_command_start' THEN
            -- A concurrent statement commits a part of its work before the other triggers fire. It is never nested.
            GET DIAGNOSTICS call_stack = pg_context;
            is_harmless := current_query() !~* '\mconcurrently\M' OR strpos(call_stack, E'\n') > 0;
        WHEN 'sql_drop' THEN
            is_harmless := NOT EXISTS (SELECT FROM pg_event_trigger_dropped_objects() WHERE original AND NOT is_temporary);
        ELSE
            -- A temporary domain, statistics object or row type can add code to a permanent table. A temporary child keeps
            -- other sessions from altering its parent.
            is_harmless := NOT EXISTS (
                SELECT FROM pg_event_trigger_ddl_commands() AS command
                -- A statement also changes the children of its table.
                LEFT JOIN LATERAL (
                    WITH RECURSIVE tree (id) AS (
                        SELECT command.objid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = id
                    )
                    SELECT y.tableoid AS catalog, y.oid, typarray, typrelid FROM tree JOIN pg_type AS y ON typrelid = id
                ) AS t ON command.classid = 'pg_class'::regclass
                WHERE schema_name IS DISTINCT FROM 'pg_temp'
                    OR object_type NOT IN ('table', 'table column', 'view', 'index', 'sequence', 'function', 'procedure')
                    OR EXISTS (
                        SELECT FROM pg_depend WHERE refclassid = t.catalog AND refobjid IN (t.oid, typarray) AND deptype = 'n'
                    )
                    OR EXISTS (
                        SELECT FROM pg_inherits JOIN pg_class AS c ON c.oid = inhparent
                        WHERE inhrelid = typrelid AND relpersistence <> 't'
                    )
            );
    END CASE;
    IF is_harmless THEN
        RETURN;
    ELSIF current_setting('pgcapture.is_copying')::boolean THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('role %I may not run DDL until pgcapture has finished the initial copy', current_user),
            HINT = 'Wait for the copy, or run the statement as a superuser.';
    -- The shared lock keeps an applier from starting until this transaction has ended.
    ELSIF NOT pg_try_advisory_xact_lock_shared(/* lock key */) THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('role %I may not run DDL while pgcapture applies changes to this database', current_user),
            HINT = 'Run the statement on the source. To change only this database, use a superuser, '
                || 'or run pgcapture replica pause first.';
    END IF;
END $$;

CREATE EVENT TRIGGER pgcapture_start_guard ON ddl_command_start WHEN TAG IN ('CREATE INDEX', 'DROP INDEX', 'ALTER TABLE')
EXECUTE FUNCTION pgcapture.guard_ddl();
CREATE EVENT TRIGGER pgcapture_drop_guard ON sql_drop EXECUTE FUNCTION pgcapture.guard_ddl();
CREATE EVENT TRIGGER pgcapture_end_guard ON ddl_command_end EXECUTE FUNCTION pgcapture.guard_ddl();

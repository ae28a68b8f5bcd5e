-- Creates the event triggers that keep a schema's owner from replacing the objects that pgcapture writes to. PostgreSQL lets
-- that owner drop any object in the schema, or rename the schema. It could then create its own object under the same name.
--
-- The function is STABLE, so its queries use the snapshot of the DDL statement and still see the dropped objects.
CREATE FUNCTION pgcapture.guard_ddl() RETURNS event_trigger LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp SET pgcapture.is_copying = off AS $$
DECLARE
    is_trusted constant boolean := /* is trusted */;
    rejected text;
BEGIN
    IF is_trusted THEN
        RETURN;
    ELSIF tg_event = 'sql_drop' THEN
        SELECT format('drop %s %s', object_type, object_identity) INTO rejected
        FROM pg_event_trigger_dropped_objects()
        LEFT JOIN pg_roles AS o ON o.oid = CASE classid
            WHEN 'pg_class'::regclass THEN (SELECT relowner FROM pg_class WHERE oid = objid)
            WHEN 'pg_type'::regclass THEN (SELECT typowner FROM pg_type WHERE oid = objid)
            WHEN 'pg_proc'::regclass THEN (SELECT proowner FROM pg_proc WHERE oid = objid)
            ELSE (SELECT oprowner FROM pg_operator WHERE oid = objid)
        END
        WHERE classid = ANY ('{pg_class, pg_type, pg_proc, pg_operator}'::regclass[])
            AND NOT is_temporary AND object_type NOT IN ('index', 'toast table')
            -- An object that is newer than the snapshot has no visible owner.
            AND coalesce(rolsuper OR rolname ~ /* stand-in pattern */, original OR normal)
        ORDER BY original DESC, classid <> 'pg_class'::regclass LIMIT 1;
    ELSE
        -- A rename takes no lock, so the applier could create a table in an empty schema before the rename commits.
        rejected := 'alter a schema';
    END IF;
    IF rejected IS NULL THEN
        RETURN;
    ELSIF current_setting('pgcapture.is_copying')::boolean THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('role %I may not %s until pgcapture has finished the initial copy', current_user, rejected),
            HINT = 'Wait for the copy, or run the statement as a superuser.';
    -- The shared lock keeps an applier from starting until this transaction has ended.
    ELSIF NOT pg_try_advisory_xact_lock_shared(/* lock key */) THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('role %I may not %s while pgcapture applies changes to this database', current_user, rejected),
            HINT = 'Run the statement as a superuser, or run pgcapture replica pause first.';
    END IF;
END $$;

CREATE EVENT TRIGGER pgcapture_drop_guard ON sql_drop EXECUTE FUNCTION pgcapture.guard_ddl();
CREATE EVENT TRIGGER pgcapture_end_guard ON ddl_command_end WHEN TAG IN ('ALTER SCHEMA')
EXECUTE FUNCTION pgcapture.guard_ddl();

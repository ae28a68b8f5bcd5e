-- Creates the event triggers that keep a schema's owner from replacing the objects that pgcapture writes to. PostgreSQL lets
-- that owner drop any object in the schema, or rename the schema. It could then create its own object under the same name.
--
-- The function is STABLE, so its queries use the snapshot of the DDL statement and still see the dropped objects.
CREATE FUNCTION pgcapture.guard_ddl() RETURNS event_trigger LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp SET pgcapture.is_copying = off AS $$
DECLARE
    is_trusted constant boolean := /* is trusted */;
    is_copying constant boolean := current_setting('pgcapture.is_copying');
    rejected text;
    is_newer boolean;
BEGIN
    IF is_trusted THEN
        RETURN;
    ELSIF tg_event = 'sql_drop' THEN
        SELECT format('drop %s %s', object_type, object_identity), o.oid IS NULL INTO rejected, is_newer
        FROM pg_event_trigger_dropped_objects() AS dropped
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
            -- A superuser owns the constructors of any range type, and the members of any trusted extension. Once a copy has
            -- finished, a statement on a table uses a member only through a column, which would be dropped too.
            AND (classid = 'pg_class'::regclass OR NOT EXISTS (
                SELECT FROM pg_depend AS d WHERE (d.classid, d.objid) = (dropped.classid, dropped.objid)
                    AND (deptype = 'i' OR deptype = 'e' AND NOT is_copying)
            ))
        ORDER BY original DESC, classid <> 'pg_class'::regclass LIMIT 1;
    ELSE
        -- A rename takes no lock, so the applier could create a table in an empty schema before the rename commits.
        SELECT 'rename a schema' INTO rejected FROM pg_event_trigger_ddl_commands() WHERE NOT EXISTS (
            SELECT FROM pg_namespace WHERE oid = objid AND quote_ident(nspname) = object_identity
        );
    END IF;
    -- The shared lock keeps an applier from starting until this transaction has ended.
    IF rejected IS NULL OR NOT is_copying AND pg_try_advisory_xact_lock_shared(/* lock key */) THEN
        RETURN;
    END IF;
    RAISE insufficient_privilege USING
        MESSAGE = format('role %I may not %s %s', current_user, rejected, CASE
            WHEN is_copying THEN 'until pgcapture has finished the initial copy'
            ELSE 'while pgcapture applies changes to this database' END),
        HINT = CASE
            WHEN is_newer THEN 'Another session has just created the object. If you own it, repeat the transaction.'
            WHEN is_copying THEN 'Wait for the copy, or run the statement as a superuser.'
            ELSE 'Run the statement as a superuser, or run pgcapture replica pause first.' END;
END $$;

CREATE EVENT TRIGGER pgcapture_drop_guard ON sql_drop EXECUTE FUNCTION pgcapture.guard_ddl();
CREATE EVENT TRIGGER pgcapture_end_guard ON ddl_command_end WHEN TAG IN ('ALTER SCHEMA')
EXECUTE FUNCTION pgcapture.guard_ddl();

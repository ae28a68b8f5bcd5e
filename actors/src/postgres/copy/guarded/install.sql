-- The temporary procedures that restore an entry of an archive as its owner. They use those of guard/install.sql.
--
-- The owner may lack privileges that the entry requires, because they are restored later or have been revoked. The owner
-- borrows them until the last guarded entry. The statements that return them are kept in a setting: unlike a table, a
-- setting cannot be changed for longer than the security-restricted operation.
SET LOCAL pgcapture.undo = '';

-- Has a row for each DDL command. The code that an entry evaluates must not run DDL: it could use the borrowed privileges,
-- or add code to an object that the replica's role restores later. Only a superuser can create the event trigger.
CREATE TEMPORARY TABLE pgcapture_commands (n integer);
GRANT INSERT ON pg_temp.pgcapture_commands TO public;

CREATE FUNCTION pg_temp.pgcapture_count_command() RETURNS event_trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO pg_temp.pgcapture_commands DEFAULT VALUES;
END $$;

DO $$ BEGIN
    IF current_setting('is_superuser')::boolean THEN
        SET LOCAL track_counts = on;
        CREATE EVENT TRIGGER pgcapture_restore ON ddl_command_start EXECUTE FUNCTION pg_temp.pgcapture_count_command();
        ALTER EVENT TRIGGER pgcapture_restore ENABLE ALWAYS;
    END IF;
END $$;

CREATE PROCEDURE pg_temp.pgcapture_change(change text, undo text) LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE change;
    PERFORM set_config('pgcapture.undo', undo || ';' || current_setting('pgcapture.undo'), true);
END $$;

CREATE PROCEDURE pg_temp.pgcapture_lend(owner_id regrole, needs json) LANGUAGE plpgsql AS $$
DECLARE
    privilege_on text;
BEGIN
    FOR privilege_on IN
        SELECT DISTINCT concat(privilege, ' (' || quote_ident(attname) || ')', ' ON ', kind, ' ', name) FROM (
            SELECT privilege, kind, CASE kind WHEN 'TYPE' THEN pg_temp.pgcapture_grantable_type(name) ELSE name END AS name,
                attname
            FROM json_to_recordset(needs) AS n (privilege text, kind text, name text, attname text)
            UNION ALL
            -- A function's body may name any schema. The tables of a new schema are still empty.
            SELECT 'USAGE', 'SCHEMA', quote_ident(nspname), NULL FROM pg_namespace
            WHERE xmin = pg_current_xact_id()::xid AND nspname !~ '^pg_'
        ) AS need
        WHERE NOT CASE
            WHEN privilege = 'OWNER' THEN true
            WHEN attname IS NOT NULL THEN has_column_privilege(owner_id, to_regclass(name), attname, privilege)
            WHEN kind = 'TABLE' THEN has_table_privilege(owner_id, to_regclass(name), privilege)
            WHEN kind = 'SCHEMA' THEN has_schema_privilege(owner_id, to_regnamespace(name), privilege)
            WHEN kind = 'ROUTINE' THEN has_function_privilege(owner_id, pg_temp.pgcapture_find(kind, name), privilege)
            WHEN kind = 'TYPE' THEN has_type_privilege(owner_id, pg_temp.pgcapture_find(kind, name), privilege)
            -- The script does not use a tablespace that the replica lacks.
            WHEN kind = 'TABLESPACE' THEN has_tablespace_privilege(
                owner_id, nullif(current_setting('default_tablespace'), ''), privilege)
            ELSE has_server_privilege(owner_id, (parse_ident(name))[1], privilege)
        END
    LOOP
        CALL pg_temp.pgcapture_change(
            format('GRANT %s TO %s', privilege_on, owner_id), format('REVOKE %s FROM %s', privilege_on, owner_id));
    END LOOP;
END $$;

-- Returns NULL for an object that does not exist yet. Before PostgreSQL 16, a missing argument type is an error.
CREATE FUNCTION pg_temp.pgcapture_find(kind text, name text) RETURNS oid LANGUAGE plpgsql AS $$
BEGIN
    RETURN CASE kind WHEN 'TABLE' THEN to_regclass(name)::oid WHEN 'ROUTINE' THEN to_regprocedure(name)::oid
        ELSE to_regtype(name)::oid END;
EXCEPTION WHEN undefined_object OR invalid_schema_name THEN
    RETURN NULL;
END $$;

-- An array has the privileges of its element type. From PostgreSQL 17 on, a multirange has those of its range type.
CREATE FUNCTION pg_temp.pgcapture_grantable_type(name text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    id oid := pg_temp.pgcapture_find('TYPE', name);
BEGIN
    id := coalesce((SELECT typelem FROM pg_type WHERE oid = id AND typsubscript = 'array_subscript_handler'::regproc), id);
    IF current_setting('server_version_num')::int >= 170000 THEN
        id := coalesce((SELECT rngtypid FROM pg_range WHERE rngmultitypid = id), id);
    END IF;
    RETURN coalesce(id::regtype::text, name);
END $$;

-- Everyone may call a new routine until its privileges are restored. Until then, it must not give its caller more rights.
CREATE PROCEDURE pg_temp.pgcapture_restrict_routines() LANGUAGE plpgsql AS $$
DECLARE
    routine record;
BEGIN
    FOR routine IN
        SELECT * FROM (
            SELECT p.oid, p.oid::regprocedure AS name, prosecdef,
                NOT lanpltrusted AND provolatile <> 'i' AND prokind <> 'a'
                AND has_function_privilege('public', p.oid, 'EXECUTE') AS is_untrusted
            FROM pg_proc AS p INNER JOIN pg_language AS l ON l.oid = prolang
            WHERE p.oid >= 16384 AND p.xmin = pg_current_xact_id()::xid AND pg_has_role(proowner, 'USAGE')
        ) AS r
        WHERE (prosecdef OR is_untrusted)
            AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_proc'::regclass AND objid = r.oid AND deptype = 'e')
    LOOP
        IF routine.prosecdef THEN
            CALL pg_temp.pgcapture_change(format('ALTER ROUTINE %s SECURITY INVOKER', routine.name),
                format('ALTER ROUTINE %s SECURITY DEFINER', routine.name));
        END IF;
        IF routine.is_untrusted THEN
            CALL pg_temp.pgcapture_change(format('REVOKE EXECUTE ON ROUTINE %s FROM PUBLIC', routine.name),
                format('GRANT EXECUTE ON ROUTINE %s TO PUBLIC', routine.name));
        END IF;
    END LOOP;
END $$;

-- Gives the owner the default privileges of the session's role, which creates all other objects.
CREATE PROCEDURE pg_temp.pgcapture_lend_defaults(owner_id regrole) LANGUAGE plpgsql AS $$
DECLARE
    session_id CONSTANT regrole := quote_ident(current_user);
    difference record;
BEGIN
    FOR difference IN
        WITH defaults AS (
            SELECT id, schema_id, objects, grantee, privilege_type, is_grantable
            FROM unnest(ARRAY[session_id, owner_id]) AS id,
                (VALUES ('r', 'TABLES'), ('S', 'SEQUENCES'), ('f', 'ROUTINES'), ('T', 'TYPES')) AS k (kind, objects),
                (SELECT 0::oid UNION SELECT defaclnamespace FROM pg_default_acl) AS s (schema_id),
                aclexplode(nullif(coalesce(
                    (SELECT defaclacl FROM pg_default_acl
                        WHERE defaclrole = id AND defaclnamespace = schema_id AND defaclobjtype = kind::"char"),
                    CASE WHEN schema_id = 0 THEN acldefault(replace(kind, 'S', 's')::"char", id) END), '{}'))
            WHERE grantee NOT IN (id, owner_id)
        )
        SELECT bool_or(id = session_id) AS is_missing,
            concat('ALTER DEFAULT PRIVILEGES FOR ROLE ', owner_id, ' IN SCHEMA ' || nullif(schema_id, 0)::regnamespace) AS head,
            format('%s ON %s', privilege_type, objects) AS privilege_on,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS holder,
            CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END AS grant_option
        FROM defaults GROUP BY schema_id, objects, grantee, privilege_type, is_grantable HAVING count(*) = 1 ORDER BY 1
    LOOP
        DECLARE
            give text := concat_ws(' ', difference.head, 'GRANT', difference.privilege_on, 'TO', difference.holder,
                difference.grant_option);
            take text := concat_ws(' ', difference.head, 'REVOKE', difference.privilege_on, 'FROM', difference.holder);
        BEGIN
            IF difference.is_missing THEN
                CALL pg_temp.pgcapture_change(give, take);
            ELSE
                CALL pg_temp.pgcapture_change(take, give);
            END IF;
        END;
    END LOOP;
END $$;

-- `needs` is a column of entries.sql. An object that the stand-in role creates is given to the session's role, because a
-- later entry may require that it has the same owner as another object.
CREATE PROCEDURE pg_temp.pgcapture_restore(owner_name text, is_stand_in boolean, needs json, commands integer, entry text)
LANGUAGE plpgsql AS $$
DECLARE
    owner_id regrole := to_regrole(quote_ident(owner_name));
    owned record;
    give_back text := '';
    expected bigint;
BEGIN
    IF owner_id IS NULL AND is_stand_in THEN
        EXECUTE format('CREATE ROLE %I NOLOGIN', owner_name);
    END IF;
    IF is_stand_in AND NOT pg_has_role(owner_name, 'USAGE') THEN
        EXECUTE format('GRANT %I TO CURRENT_USER', owner_name);
    END IF;
    owner_id := quote_ident(owner_name);
    IF is_stand_in AND NOT current_setting('is_superuser')::boolean
        AND NOT has_database_privilege(owner_id, current_database(), 'TEMP')
    THEN
        CALL pg_temp.pgcapture_change(format('GRANT TEMP ON DATABASE %I TO %s', current_database(), owner_id),
            format('REVOKE TEMP ON DATABASE %I FROM %s', current_database(), owner_id));
    END IF;
    -- Only a role that is not a superuser can be unable to lend this privilege.
    IF EXISTS (
        SELECT FROM pg_tablespace, json_to_recordset(needs) AS n (kind text)
        WHERE kind = 'TABLESPACE' AND spcname = current_setting('default_tablespace')
            AND NOT has_tablespace_privilege(owner_id, oid, 'CREATE')
            AND NOT has_tablespace_privilege(oid, 'CREATE WITH GRANT OPTION')
    ) THEN
        EXECUTE entry;
        RETURN;
    END IF;
    PERFORM pg_temp.pgcapture_admit(owner_id);
    CALL pg_temp.pgcapture_restrict_routines();
    CALL pg_temp.pgcapture_lend(owner_id, needs);
    IF EXISTS (SELECT FROM pg_default_acl) THEN
        CALL pg_temp.pgcapture_lend_defaults(owner_id);
    END IF;
    FOR owned IN
        SELECT kind, name, CASE kind
            WHEN 'TABLE' THEN (SELECT relowner FROM pg_class WHERE oid = id)
            WHEN 'DOMAIN' THEN (SELECT typowner FROM pg_type WHERE oid = id)
        END::regrole AS holder
        FROM json_to_recordset(needs) AS n (privilege text, kind text, name text), pg_temp.pgcapture_find(kind, name) AS id
        WHERE privilege = 'OWNER'
    LOOP
        IF owned.holder <> owner_id THEN
            EXECUTE format('ALTER %s %s OWNER TO %s', owned.kind, owned.name, owner_id);
        END IF;
        IF coalesce(owned.holder <> owner_id, is_stand_in) THEN
            give_back := give_back
                || format('ALTER %s %s OWNER TO %s;', owned.kind, owned.name, coalesce(owned.holder::text, 'CURRENT_USER'));
        END IF;
    END LOOP;

    -- The statistics counter also includes the rows that were deleted or rolled back.
    expected := pg_stat_get_xact_tuples_inserted('pg_temp.pgcapture_commands'::regclass) + commands;
    PERFORM pg_temp.pgcapture_run_as(owner_id, entry, target => NULL);
    IF pg_stat_get_xact_tuples_inserted('pg_temp.pgcapture_commands'::regclass) > expected THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = format(
            'a function changed the schema while %s %s was restored', lower(owned.kind), owned.name);
    END IF;
    EXECUTE give_back;
END $$;

CREATE PROCEDURE pg_temp.pgcapture_end_restore() LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE current_setting('pgcapture.undo');
    DROP FUNCTION pg_temp.pgcapture_count_command() CASCADE;
    -- The code may have inserted rows. The planner must not evaluate check constraints when they are deleted.
    SET LOCAL constraint_exclusion = off;
END $$;

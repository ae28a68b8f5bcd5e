-- The body of a DO block that creates stand-ins and schemas. The caller inserts a JSON object with their names, and
-- the condition in shared_schema.sql.
DECLARE
    setup constant jsonb := /* setup */;
    all_stand_ins constant text := setup ->> 'group';
    missing_schemas constant jsonb := (
        SELECT jsonb_object_agg(key, value) FROM jsonb_each(setup -> 'new_schemas')
        WHERE NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = key::name));
    role_name text;
    schema_name text;
BEGIN
    FOREACH role_name IN ARRAY all_stand_ins || ARRAY(
        SELECT jsonb_array_elements_text(setup -> 'roles') UNION SELECT value FROM jsonb_each_text(missing_schemas) ORDER BY 1)
    LOOP
        -- Roles belong to the server, so the applier of another database may be doing the same.
        BEGIN
            IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = role_name::name) THEN
                EXECUTE format('CREATE ROLE %I NOLOGIN', role_name);
            END IF;
            IF NOT pg_has_role(role_name, all_stand_ins, 'MEMBER') THEN
                EXECUTE format('GRANT %I TO %I', all_stand_ins, role_name);
            END IF;
            -- A superuser has the privileges of every role.
            IF role_name <> all_stand_ins AND NOT pg_has_role(role_name, 'USAGE') THEN
                EXECUTE format('GRANT %I TO CURRENT_USER', role_name);
            END IF;
        EXCEPTION WHEN duplicate_object OR unique_violation THEN
            NULL;
        END;
    END LOOP;
    -- Only a superuser can give a temporary object to a role without this privilege.
    IF NOT (current_setting('is_superuser')::boolean OR has_database_privilege(all_stand_ins, current_database(), 'TEMP')) THEN
        EXECUTE format('GRANT TEMP ON DATABASE %I TO %I', current_database(), all_stand_ins);
    END IF;
    FOR schema_name, role_name IN SELECT * FROM jsonb_each_text(missing_schemas) LOOP
        EXECUTE format('CREATE SCHEMA %I AUTHORIZATION %I', schema_name, role_name);
    END LOOP;
    FOR schema_name IN SELECT nspname FROM pg_namespace n
        WHERE nspname !~ '^(pg_|pgcapture$)' AND NOT has_schema_privilege(all_stand_ins, n.oid, 'USAGE')
        AND pg_has_role(nspowner, 'USAGE') AND (
            (setup -> 'used_schemas' ? nspname OR n.oid IN (SELECT extnamespace FROM pg_extension)) AND /* is shared */
            OR pg_get_userbyid(nspowner) ~ (setup ->> 'name_pattern')
            OR has_schema_privilege(to_regrole(setup ->> 'replay_role'), n.oid, 'USAGE'))
    LOOP
        EXECUTE format('GRANT USAGE ON SCHEMA %I TO %I', schema_name, all_stand_ins);
    END LOOP;
END

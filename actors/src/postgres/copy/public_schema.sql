-- Returns a statement that gives schema public in another database the owner, grants and comment that it has in this one.
--
-- pg_dump writes only how the schema differs from the defaults of the source's major version, and those changed in 15.
-- A role that does not own the other database's schema leaves it as it is; the schema comparison then names it.
SELECT format('DO %L;', format($body$
DECLARE
    holder text;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'public' AND pg_has_role(nspowner, 'USAGE')) THEN
        RETURN;
    END IF;
    %s
END$body$, coalesce((
    SELECT concat(
        CASE WHEN nspowner NOT IN (10, 'pg_database_owner'::regrole)
            THEN format('ALTER SCHEMA public OWNER TO %s;', nspowner::regrole) END,
        format('COMMENT ON SCHEMA public IS %L;', obj_description(n.oid, 'pg_namespace')),
        $revoke$
        FOR holder IN SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
            FROM pg_namespace, aclexplode(nullif(nspacl, '{}')) WHERE nspname = 'public' AND grantee <> nspowner
        LOOP
            EXECUTE 'REVOKE ALL ON SCHEMA public FROM ' || holder || ' CASCADE';
        END LOOP;
        $revoke$,
        (SELECT string_agg(concat(
                'SET LOCAL ROLE ' || nullif(grantor, nspowner)::regrole || ';',
                'GRANT ', privilege_type, ' ON SCHEMA public TO ',
                CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
                CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END, ';',
                CASE WHEN grantor <> nspowner THEN 'RESET ROLE;' END), '' ORDER BY place)
            FROM aclexplode(nullif(nspacl, '{}')) WITH ORDINALITY a (grantor, grantee, privilege_type, is_grantable, place)
            WHERE grantee <> nspowner))
    FROM pg_namespace n WHERE nspname = 'public'),
    'BEGIN DROP SCHEMA public; EXCEPTION WHEN dependent_objects_still_exist THEN NULL; END;')))

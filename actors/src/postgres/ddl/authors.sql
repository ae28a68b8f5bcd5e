-- Records the rights with which a statement ran. A replica without the source's roles gives them to the author's stand-in.

-- Returns the roles that `author` is a member of, the owners of the statement's schemas, and the privileges on the objects
-- that the statement involves. The lists are limited, and may be incomplete: a replica then asks the source.
--
-- The objects are known only if `has_ended`, which means in ddl_command_end.
CREATE OR REPLACE FUNCTION pgcapture.author_rights(author text, words text, has_ended boolean)
RETURNS jsonb LANGUAGE plpgsql SET quote_all_identifiers = off AS $function$
#variable_conflict use_column
DECLARE
    roles_max constant int := 32;
    privileges_max constant int := 1000;
    names_owner constant boolean := words ~* '[[:<:]](owner|authorization)[[:>:]]';
    may_set_role constant text := CASE WHEN current_setting('server_version_num')::int >= 160000 THEN 'SET' ELSE 'MEMBER' END;
    author_id oid;
    is_superuser boolean;
BEGIN
    SELECT oid, rolsuper INTO author_id, is_superuser FROM pg_roles WHERE rolname = author;
    RETURN (
        WITH commands AS (
            SELECT classid, objid FROM pg_event_trigger_ddl_commands() WHERE has_ended
        ), parts AS (
            TABLE commands
            UNION SELECT part.* FROM commands made, LATERAL (
                SELECT classid, objid FROM pg_depend WHERE refclassid = made.classid AND refobjid = made.objid
                AND (deptype = 'i' OR deptype = 'a' AND classid = ANY ('{pg_attrdef, pg_constraint}'::regclass[])) OFFSET 0) part
        ), models (id) AS (
            -- LIKE leaves no dependency.
            SELECT pgcapture.find_relation(clause[1], current_setting('pgcapture.caller_schemas')::text[])
            FROM regexp_matches(words, '[(,][[:space:]]*like[[:space:]]*((?:"[^"]*"|[^[:space:]",)])+)', 'gi') clause
        ), involved (class, id) AS (
            TABLE commands
            UNION SELECT used.* FROM parts part, LATERAL (
                SELECT refclassid, refobjid FROM pg_depend WHERE classid = part.classid AND objid = part.objid OFFSET 0) used
            UNION SELECT 'pg_class'::regclass, id FROM models
            UNION SELECT tableoid, oid FROM pg_database WHERE datname = current_database()
        ), securables AS NOT MATERIALIZED (
/* securables.sql */
        ), objects AS (
            SELECT s.* FROM involved, LATERAL (SELECT * FROM securables WHERE classid = class AND objid = id OFFSET 0) s
        ), subjects AS (
            SELECT * FROM objects WHERE kind <> 'SCHEMA'
            UNION ALL SELECT s.* FROM (SELECT DISTINCT schema_id AS id FROM objects) schemas, LATERAL (
                SELECT * FROM securables WHERE classid = 'pg_namespace'::regclass AND objid = id OFFSET 0) s
        ), memberships AS (
            -- A superuser is a member of every role. The author must be able to become a new owner, but need not inherit from it.
            SELECT oid, rolname FROM pg_roles, LATERAL (SELECT oid IN (SELECT owner_id FROM subjects)) a (is_owner)
            WHERE oid <> author_id AND CASE WHEN is_superuser THEN is_owner
                ELSE pg_has_role(author_id, oid, 'USAGE') OR names_owner AND pg_has_role(author_id, oid, may_set_role) END
            ORDER BY is_owner DESC LIMIT roles_max
        ), holders (role_id) AS (
            -- A new owner needs privileges too.
            SELECT author_id UNION SELECT oid FROM memberships WHERE names_owner
        )
        SELECT jsonb_build_object(
            'roles', ARRAY(SELECT rolname FROM memberships),
            'roles_version', (
/* roles_version.sql */
            ),
            'models', ARRAY(
                SELECT id::regclass::text FROM models JOIN pg_class c ON c.oid = id
                WHERE relrowsecurity AND has_table_privilege(author_id, id, 'SELECT')),
            'schemas', (SELECT jsonb_object_agg(name, pg_get_userbyid(owner_id)) FROM subjects WHERE kind = 'SCHEMA'),
            'privileges', (SELECT jsonb_agg(privilege_row) FROM (
/* privileges.sql */
                LIMIT privileges_max) privilege_row)));
EXCEPTION WHEN OTHERS THEN
    -- The statement must still be recorded.
    RAISE LOG 'pgcapture could not record the rights of %, so replicas read them from this database: %', author, SQLERRM;
    RETURN NULL;
END
$function$;

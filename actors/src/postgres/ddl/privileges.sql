-- The privileges that roles can use on the objects of other roles, and on schemas and the database. The enclosing query
-- defines `holders`, with the column `role_id`, and `subjects`, with rows of securables.sql.
--
-- A replica may lack a table's policies, so a role that is subject to row security gets no privilege on the rows.
-- A common object counts only if it is restricted here, so that a restriction on only the replica stays in force.
WITH gates AS MATERIALIZED (
    SELECT role_id, gate_id FROM holders, (SELECT DISTINCT gate_id FROM subjects) AS g
    WHERE CASE gate_id WHEN 0 THEN TRUE ELSE has_schema_privilege(role_id, gate_id, 'USAGE') END
)
SELECT pg_get_userbyid(role_id) AS role, kind, name, privilege,
    CASE kind WHEN 'DATABASE' THEN '' ELSE (pg_identify_object(classid, objid, 0)).identity END AS identity
FROM gates INNER JOIN subjects USING (gate_id), unnest(privileges) AS privilege
WHERE CASE
    WHEN kind = 'DATABASE' THEN has_database_privilege(role_id, objid, privilege)
    WHEN kind = 'SCHEMA' THEN has_schema_privilege(role_id, objid, privilege)
    WHEN role_id = owner_id AND NOT is_common THEN FALSE
    WHEN kind = 'TYPE' THEN has_type_privilege(role_id, objid, privilege)
    WHEN kind = 'LANGUAGE' THEN has_language_privilege(role_id, objid, privilege)
        AND NOT has_language_privilege('public', objid, privilege)
    WHEN kind = 'ROUTINE' THEN has_function_privilege(role_id, objid, privilege)
        AND NOT (is_common AND has_function_privilege('public', objid, privilege))
    WHEN kind = 'SEQUENCE' THEN has_sequence_privilege(role_id, objid, privilege)
    WHEN privilege = 'REFERENCES' THEN has_any_column_privilege(role_id, objid, privilege)
    WHEN has_table_privilege(role_id, objid, privilege) THEN privilege = 'TRIGGER' OR (
        SELECT NOT relrowsecurity OR rolsuper OR rolbypassrls
            OR pg_has_role(role_id, owner_id, 'USAGE') AND NOT relforcerowsecurity
        FROM pg_class AS c, pg_roles AS r WHERE c.oid = objid AND r.oid = role_id
    )
END

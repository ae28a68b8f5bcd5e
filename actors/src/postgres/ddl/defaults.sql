-- How the default privileges of a role differ from PostgreSQL's own. The caller defines `author (id)`.
SELECT
    coalesce(n.nspname, '')::text AS schema_name,
    CASE d.defaclobjtype
        WHEN 'r' THEN 'TABLES' WHEN 'S' THEN 'SEQUENCES' WHEN 'f' THEN 'FUNCTIONS' WHEN 'T' THEN 'TYPES' ELSE 'SCHEMAS'
    END AS objects,
    CASE WHEN a.grantee = 0 THEN '' ELSE pg_get_userbyid(a.grantee)::text END AS grantee_name,
    a.privilege_type,
    a.is_grantable,
    a.is_revoked
FROM author
INNER JOIN pg_default_acl AS d ON author.id = d.defaclrole AND d.defaclobjtype IN ('r', 'S', 'f', 'T', 'n')
LEFT JOIN pg_namespace AS n ON d.defaclnamespace = n.oid
CROSS JOIN LATERAL (
    WITH chosen AS (
        SELECT grantee, privilege_type, is_grantable FROM aclexplode(nullif(d.defaclacl, '{}'))
    ), built_in AS (
        SELECT grantee, privilege_type, is_grantable
        FROM aclexplode(acldefault(replace(d.defaclobjtype::text, 'S', 's')::"char", author.id))
        WHERE d.defaclnamespace = 0
    )
    SELECT *, false AS is_revoked FROM chosen
    WHERE (grantee, privilege_type) NOT IN (SELECT grantee, privilege_type FROM built_in)
    UNION ALL
    SELECT *, true AS is_revoked FROM built_in
    WHERE (grantee, privilege_type) NOT IN (SELECT grantee, privilege_type FROM chosen)
) AS a

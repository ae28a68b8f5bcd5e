-- Selects a row if the stand-ins may get privileges on the schema `n`. Any other schema is private to the replica, even if the
-- source has one with its name: a role of the source could otherwise open it by creating that name.
SELECT WHERE n.nspname = 'public'
OR pg_get_userbyid(n.nspowner) ~ '/* roles */'
OR EXISTS (SELECT FROM aclexplode(nullif(n.nspacl, '{}')) WHERE pg_get_userbyid(grantee) ~ '/* roles */')
-- A stand-in can create a trusted extension in any schema.
OR EXISTS (SELECT FROM pg_extension WHERE extnamespace = n.oid AND pg_get_userbyid(extowner) !~ '/* roles */')
OR EXISTS (
    SELECT FROM pg_depend AS d INNER JOIN pg_shdepend AS o USING (classid, objid)
    WHERE d.refclassid = 'pg_namespace'::regclass AND d.refobjid = n.oid AND d.classid <> 'pg_extension'::regclass
        AND o.deptype = 'o' AND o.dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND pg_get_userbyid(o.refobjid) ~ '/* roles */'
)

-- A number that changes with the roles and their memberships. Those changes fire no event trigger.
SELECT sum(hashtext(fact))::bigint AS version FROM (
    SELECT concat_ws(' ', oid, rolname, rolsuper, rolinherit, rolbypassrls) FROM pg_roles
    UNION ALL
    SELECT m::text FROM pg_auth_members AS m
) AS facts (fact)

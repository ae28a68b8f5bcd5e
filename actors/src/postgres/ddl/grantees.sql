-- Finds the roles that may have been intermediate owners between two checks of owners.sql.
--
-- After REASSIGN OWNED from A to B and from B to C, the privileges of B on the objects of A belong to C. The catalog does
-- not show that B has owned them. A replica cannot infer it from the missing privileges, because it may have its own grants.
--
-- State of kind `grantee` therefore has a witness for each pair of owner and grantee: an object on which the grantee has a
-- privilege. A row without an object stands for a role whose witnesses may be incomplete until the node's next check.

-- For the node: replaces the witnesses, unless a change of owners has not been reported yet.
CREATE OR REPLACE FUNCTION pgcapture.remember_grantees()
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    outdated tid[];
BEGIN
    -- This is one statement, so that the check for unreported changes and the witnesses use the same snapshot.
    WITH dependencies AS (
        SELECT classid, objid, min(refobjid) FILTER (WHERE deptype = 'o') AS owner_id,
            array_agg(refobjid) FILTER (WHERE deptype = 'a') AS grantee_ids
        FROM pg_shdepend WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND classid <> ALL ('{pg_default_acl, pg_largeobject}'::regclass[]) GROUP BY classid, objid),
    wanted AS (
        SELECT DISTINCT ON (owner_id, grantee_id) pg_get_userbyid(grantee_id)::text AS grantee, classid, objid
        FROM dependencies, unnest(grantee_ids) grantee_id ORDER BY owner_id, grantee_id, objid),
    added AS (
        INSERT INTO pgcapture.ddl_state (kind, name, relation, object) SELECT 'grantee', grantee, classid, objid FROM wanted
        EXCEPT SELECT kind, name, relation::oid, object FROM pgcapture.ddl_state WHERE kind = 'grantee')
    SELECT array_agg(ctid) INTO outdated FROM pgcapture.ddl_state
    WHERE kind = 'grantee' AND (object IS NULL OR (name, relation::oid, object) NOT IN (TABLE wanted))
    AND NOT EXISTS (SELECT FROM pgcapture.ddl_state
        WHERE kind = 'owner' AND NOT pgcapture.owns_object(name, relation, object, owned_since));
    PERFORM pgcapture.forget_rows(outdated);
END
$function$;

-- Notes the roles that the running statement may have paired with another owner. Finding the pairs would scan the catalog.
CREATE OR REPLACE FUNCTION pgcapture.note_grantees(tag text, words text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    roles text[];
BEGIN
    IF current_setting('transaction_isolation') = 'serializable' THEN
        RETURN;
    ELSIF tag = 'GRANT' THEN
        SELECT array_agg(rolname) INTO roles FROM pg_roles WHERE position(lower(rolname) IN lower(words)) > 0;
    ELSIF tag ~ '^(CREATE|SELECT INTO)' THEN
        SELECT array_agg(DISTINCT pg_get_userbyid(grantee)) INTO roles
        FROM pg_default_acl, aclexplode(defaclacl)
        WHERE pg_get_userbyid(defaclrole) = current_setting('pgcapture.caller_role', true) AND grantee NOT IN (0, defaclrole);
    ELSIF words ~* '[[:<:]]owner[[:space:]]+to[[:>:]]' THEN
        -- A sequence changes its owner with its table.
        SELECT array_agg(DISTINCT pg_get_userbyid(grantee_id)) INTO roles
        FROM pg_event_trigger_ddl_commands() c, LATERAL (SELECT c.classid, c.objid UNION ALL
            SELECT d.classid, d.objid FROM pg_depend d WHERE refclassid = c.classid AND refobjid = c.objid AND deptype <> 'n') part,
            LATERAL (SELECT refobjid AS grantee_id FROM pg_shdepend d
                WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
                AND d.classid = part.classid AND d.objid = part.objid AND deptype = 'a' OFFSET 0) granted;
    END IF;
    IF roles IS NOT NULL THEN
        -- A role's earlier row is replaced and not reused, because the node could delete it before this transaction commits.
        PERFORM pgcapture.forget_rows(ARRAY(
            SELECT ctid FROM pgcapture.ddl_state WHERE kind = 'grantee' AND object IS NULL AND name = ANY (roles)));
        INSERT INTO pgcapture.ddl_state (kind, name) SELECT 'grantee', unnest(roles);
    END IF;
END
$function$;

-- Lists the roles that have lost their privileges on a witness, or that may lack a witness.
CREATE OR REPLACE FUNCTION pgcapture.former_grantees()
RETURNS text[] LANGUAGE sql STABLE AS $function$
    SELECT ARRAY(SELECT DISTINCT name FROM pgcapture.ddl_state WHERE kind = 'grantee' AND NOT EXISTS (
        SELECT FROM pg_shdepend WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND classid = relation AND objid = object AND deptype = 'a' AND pg_get_userbyid(refobjid) = name OFFSET 0))
$function$;

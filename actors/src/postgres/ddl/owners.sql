-- Notices REASSIGN OWNED, which fires no event trigger.
--
-- After it a role owns nothing but default privileges and user mappings. State of kind `owner` lists the roles that own
-- something, each with the oldest transaction that was running when it was listed. The list is checked before every
-- statement and by the node.
--
-- Serializable transactions leave the list alone: reading it could make them fail.

-- Lists the owners of all objects, or of those that the running statement has touched.
CREATE OR REPLACE FUNCTION pgcapture.remember_owners(of_all boolean)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    here constant oid := (SELECT oid FROM pg_database WHERE datname = current_database());
    owners oid[];
BEGIN
    IF current_setting('transaction_isolation') = 'serializable' THEN
        RETURN;
    ELSIF of_all THEN
        owners := ARRAY(SELECT DISTINCT refobjid FROM pg_shdepend WHERE dbid = here AND deptype = 'o'
            AND classid NOT IN ('pg_default_acl'::regclass, 'pg_user_mapping'::regclass));
    ELSE
        owners := ARRAY(SELECT refobjid FROM pg_event_trigger_ddl_commands() c, LATERAL (
            SELECT refobjid FROM pg_shdepend d
            WHERE dbid = here AND d.classid = c.classid AND d.objid = c.objid AND deptype = 'o' OFFSET 0) a
            WHERE classid NOT IN ('pg_default_acl'::regclass, 'pg_user_mapping'::regclass));
    END IF;
    INSERT INTO pgcapture.ddl_state (kind, name, value)
    SELECT 'owner', rolname, pg_snapshot_xmin(pg_current_snapshot()) FROM pg_roles
    WHERE oid = ANY (owners) AND NOT EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'owner' AND name = rolname);
END
$function$;

-- If a listed role owns nothing any more, tells replicas who owns the objects that have changed since it was listed.
CREATE OR REPLACE FUNCTION pgcapture.check_owners()
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    here constant oid := (SELECT oid FROM pg_database WHERE datname = current_database());
    former text[];
    oldest numeric;
    changed jsonb;
BEGIN
    IF current_setting('transaction_isolation') = 'serializable' THEN
        RETURN;
    END IF;
    SELECT array_agg(DISTINCT name), min(value::numeric) INTO former, oldest FROM pgcapture.ddl_state
    WHERE kind = 'owner' AND NOT EXISTS (
        SELECT FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND dbid = here AND deptype = 'o'
        AND classid NOT IN ('pg_default_acl'::regclass, 'pg_user_mapping'::regclass)
        AND refobjid = (SELECT oid FROM pg_roles WHERE rolname = name) OFFSET 0);
    IF former IS NULL THEN
        RETURN;
    END IF;
    oldest := pg_current_xact_id()::text::numeric - oldest;
    SELECT jsonb_agg(jsonb_build_object('keyword', keyword, 'identity', (pg_identify_object(classid, objid, 0)).identity,
        'owner', pg_get_userbyid(owner_id)))
    INTO changed FROM (
/* owned.sql */
    ) owned WHERE age(written) <= oldest OR oldest > 2e9;
    IF changed IS NOT NULL THEN
        PERFORM pgcapture.write_notice(jsonb_build_object('former_owners', former, 'owners', changed), NULL::text);
    END IF;
    -- Another transaction that has noticed the same may commit later than this one, so both write the notice.
    BEGIN
        DELETE FROM pgcapture.ddl_state WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM pgcapture.ddl_state WHERE kind = 'owner' AND name = ANY (former) FOR UPDATE SKIP LOCKED));
    EXCEPTION WHEN serialization_failure THEN
        NULL; -- The other transaction has deleted them.
    END;
    PERFORM pgcapture.remember_owners(true);
END
$function$;

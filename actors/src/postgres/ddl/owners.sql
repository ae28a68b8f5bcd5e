-- Notices REASSIGN OWNED, which fires no event trigger.
--
-- State of kind `owner` has witnesses: a role, an object that it owns with that object's catalog, and the oldest
-- transaction that was running when the row was written. REASSIGN OWNED gives the role's witnesses another owner. They are
-- checked before every statement, after every drop, and by the node.
--
-- A role keeps its oldest witness and its newest. A concurrent REASSIGN OWNED moves the oldest but may not see the newest,
-- which is then the witness for the next one.
--
-- Serializable transactions leave the witnesses alone: reading them could make these transactions fail.

-- Tells whether a role has owned an object without interruption since transaction `since`, which is NULL if unknown.
CREATE OR REPLACE FUNCTION pgcapture.owns_object(role_name text, class oid, id oid, since xid)
RETURNS boolean LANGUAGE plpgsql STABLE AS $function$
BEGIN
    RETURN EXISTS (SELECT FROM pg_shdepend WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND classid = class AND objid = id AND deptype = 'o' AND pg_get_userbyid(refobjid) = role_name
        AND xmin = coalesce(since, xmin));
END
$function$;

-- Returns the transaction that gave an object its owner. NULL for the bootstrap superuser, who has no dependencies.
CREATE OR REPLACE FUNCTION pgcapture.owner_set_by(class oid, id oid)
RETURNS xid LANGUAGE sql STABLE AS $function$
    SELECT xmin FROM pg_shdepend WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND classid = class AND objid = id AND deptype = 'o'
$function$;

-- Deletes those of these rows of the state that no other transaction is deleting.
CREATE OR REPLACE FUNCTION pgcapture.forget_rows(ids tid[])
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    DELETE FROM pgcapture.ddl_state WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM pgcapture.ddl_state WHERE ctid = ANY (ids) FOR UPDATE SKIP LOCKED));
EXCEPTION WHEN serialization_failure THEN
    NULL; -- Another transaction has deleted them.
END
$function$;

-- Finds a witness for every owner that has none, or takes the objects of the running statement as the newest witnesses.
CREATE OR REPLACE FUNCTION pgcapture.remember_owners(of_all boolean)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    here constant oid := (SELECT oid FROM pg_database WHERE datname = current_database());
    unfit constant regclass[] := '{pg_default_acl, pg_user_mapping, pg_largeobject}';
    witness record;
BEGIN
    IF current_setting('transaction_isolation') = 'serializable' THEN
        RETURN;
    ELSIF of_all THEN
        -- Another transaction may be deleting the rows that have an xmax.
        INSERT INTO pgcapture.ddl_state (kind, name, relation, object, value, owned_since)
        SELECT 'owner', rolname, classid, objid, pg_snapshot_xmin(pg_current_snapshot()), since FROM (
            SELECT DISTINCT ON (refobjid) refobjid, classid, objid, xmin AS since FROM pg_shdepend
            WHERE dbid = here AND deptype = 'o' AND classid <> ALL (unfit)
            AND objid NOT IN (SELECT oid FROM pg_class WHERE relpersistence = 't')
            ORDER BY refobjid, xmax <> '0'::xid, objid) oldest
        JOIN pg_roles ON oid = refobjid
        WHERE rolname NOT IN (SELECT name FROM pgcapture.ddl_state
            WHERE kind = 'owner' AND xmax = '0'::xid AND owned_since IS NOT NULL
            AND pgcapture.owns_object(name, relation, object, owned_since));
        RETURN;
    END IF;
    FOR witness IN SELECT DISTINCT ON (refobjid) pg_get_userbyid(refobjid) AS owner, classid, objid, since
        FROM pg_event_trigger_ddl_commands() c, LATERAL (SELECT refobjid, xmin AS since FROM pg_shdepend d
            WHERE dbid = here AND d.classid = c.classid AND d.objid = c.objid AND deptype = 'o' OFFSET 0) a
        WHERE classid <> ALL (unfit)
    LOOP
        -- One that has changed its owner stays for check_owners().
        PERFORM pgcapture.forget_rows(ARRAY(SELECT ctid FROM pgcapture.ddl_state
            WHERE kind = 'owner' AND name = witness.owner AND pgcapture.owns_object(name, relation, object, owned_since)
            ORDER BY value::numeric, object OFFSET 1));
        INSERT INTO pgcapture.ddl_state (kind, name, relation, object, value, owned_since)
        VALUES ('owner', witness.owner, witness.classid, witness.objid, pg_snapshot_xmin(pg_current_snapshot()), witness.since);
    END LOOP;
END
$function$;

-- Tells whether the current transaction wrote a catalog row. No other running transaction's rows are visible.
CREATE OR REPLACE FUNCTION pgcapture.is_own_write(written xid)
RETURNS boolean LANGUAGE plpgsql AS $function$
DECLARE
    full_id xid8;
BEGIN
    IF NOT pgcapture.is_recent(written) THEN
        RETURN false;
    END IF;
    full_id := (pg_current_xact_id()::text::numeric + age(pg_current_xact_id()::xid) - age(written))::text::xid8;
    RETURN CASE WHEN full_id >= pg_snapshot_xmax(pg_current_snapshot()) THEN true
        ELSE pg_xact_status(full_id) = 'in progress' END;
END
$function$;

-- If a witness has another owner, tells replicas who owns the objects that have changed since. A witness that was dropped
-- is replaced.
--
-- Until this transaction commits, another one may give a listed object to the former owner. That one sees the same witness
-- and reports first, so replicas know this report for a repetition. It does not see a change that this transaction has
-- made, so then only the objects that this transaction has written are listed.
CREATE OR REPLACE FUNCTION pgcapture.check_owners()
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    witness record;
    changed_by xid;
    reassignments xid[];
    is_own boolean := true;
    lost tid[];
    former text[];
    oldest numeric;
    changed jsonb;
BEGIN
    IF current_setting('transaction_isolation') = 'serializable' THEN
        RETURN;
    END IF;
    FOR witness IN SELECT ctid, name, relation, object, value FROM pgcapture.ddl_state
        WHERE kind = 'owner' AND NOT pgcapture.owns_object(name, relation, object, owned_since)
    LOOP
        lost := lost || witness.ctid;
        EXECUTE format('SELECT xmin FROM %s WHERE oid = $1', witness.relation) INTO changed_by USING witness.object;
        IF changed_by IS NOT NULL THEN
            former := array_remove(former, witness.name) || witness.name;
            reassignments := reassignments || coalesce(pgcapture.owner_set_by(witness.relation, witness.object), changed_by);
            oldest := least(oldest, witness.value::numeric);
            is_own := is_own AND pgcapture.is_own_write(changed_by);
        END IF;
    END LOOP;
    IF lost IS NULL THEN
        RETURN;
    ELSIF former IS NOT NULL THEN
        oldest := pg_current_xact_id()::text::numeric - oldest;
        SELECT jsonb_agg(jsonb_build_object('keyword', keyword, 'identity', identity, 'owner', pg_get_userbyid(owner_id),
            'version', written::text,
            -- An open transaction may have run GRANT on an object that was not reassigned.
            'grantees', CASE WHEN coalesce(pgcapture.owner_set_by(classid, objid), written) = ANY (reassignments) THEN grantees END))
        INTO changed FROM (
/* owned.sql */
        ) owned, pg_identify_object(classid, objid, 0)
        WHERE CASE WHEN is_own THEN pgcapture.is_own_write(written) ELSE age(written) <= oldest OR oldest > 2e9 END
        AND identity IS NOT NULL;
    END IF;
    IF changed IS NOT NULL THEN
        PERFORM pgcapture.write_notice(jsonb_build_object('former_owners', former, 'owners', changed,
            'former_grantees', pgcapture.former_grantees()), NULL::text);
    END IF;
    PERFORM pgcapture.forget_rows(lost);
    PERFORM pgcapture.remember_owners(true);
END
$function$;

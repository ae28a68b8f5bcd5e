-- Handles locks that would make a statement of the application fail on a captured table.

-- Waits until no other transaction holds a publication: for lock_timeout, but 10 seconds at most. It polls, because
-- waiting for the lock itself could make the other transaction the victim of a deadlock.
CREATE OR REPLACE FUNCTION pgcapture.await_publication(publication oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    deadline constant timestamptz := clock_timestamp()
        + least(nullif(current_setting('lock_timeout')::interval, '0'), '10 s');
BEGIN
    WHILE clock_timestamp() < deadline AND publication = ANY (pgcapture.locked_publications()) LOOP
        PERFORM pg_sleep(0.05);
    END LOOP;
END
$function$;

-- Tells whether delete_membership() may be used for a table that this transaction is altering.
CREATE OR REPLACE FUNCTION pgcapture.may_delete_membership(id oid)
RETURNS boolean LANGUAGE sql AS $function$
    SELECT (SELECT rolsuper FROM pg_roles WHERE rolname = current_user)
        AND EXISTS (SELECT FROM pg_class WHERE oid = id AND relkind IN ('r', 'p'))
        AND EXISTS (SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation = id AND mode = 'AccessExclusiveLock')
$function$;

-- Removes a table from a publication that another transaction has locked. This deletes the same catalog rows as DROP
-- TABLE, under the same table lock. The statement that alters the table and its partitions makes other sessions reload them.
CREATE OR REPLACE FUNCTION pgcapture.delete_membership(id oid, publication oid)
RETURNS void LANGUAGE sql AS $function$
    WITH deleted AS (DELETE FROM pg_publication_rel WHERE prrelid = id AND prpubid = publication RETURNING oid)
    DELETE FROM pg_depend WHERE classid = 'pg_publication_rel'::regclass AND objid IN (TABLE deleted)
$function$;

-- Locks a published table before an ALTER TABLE that would wait for the same sessions. Our own statements wait only 50 ms,
-- which is too short to cancel an autovacuum. Readers are not blocked if a wait for the publication may follow.
CREATE OR REPLACE FUNCTION pgcapture.lock_for_removal(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    IF EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = id) THEN
        EXECUTE format('LOCK TABLE ONLY %s IN %s EXCLUSIVE MODE', id::regclass,
            CASE WHEN (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) THEN 'ACCESS' ELSE 'SHARE UPDATE' END);
    END IF;
EXCEPTION WHEN insufficient_privilege OR undefined_table THEN
    NULL; -- ALTER PUBLICATION takes the lock, or the statement reports the missing table.
END
$function$;

-- Lists the tables whose own privileges a GRANT or REVOKE changes. Privileges on columns do not count.
CREATE OR REPLACE FUNCTION pgcapture.granted_tables(words text)
RETURNS SETOF oid LANGUAGE plpgsql STABLE AS $function$
DECLARE
    parts constant text[] := regexp_match(words, '(?i)^[[:space:]]*?(?:grant|revoke)(.*?)[[:<:]]on[[:space:]]+(.*?)'
        || '[[:space:]]+(?:to|from)[[:>:]]');
    schemas constant text := substring(parts[2] FROM '(?i)^all[[:space:]]+tables[[:space:]]+in[[:space:]]+schema(.*)$');
    names constant text[] := ARRAY(SELECT btrim(item[1], E' \t\n\r') FROM regexp_matches(
        coalesce(schemas, regexp_replace(parts[2], '(?i)^table[[:space:]]', '')), '(?:"[^"]*"|[^,"])+', 'g') item);
BEGIN
    IF regexp_replace(parts[1], '[(][^)]*[)]', '()', 'g') !~ '[^)[:space:]][[:space:]]*(,|$)' THEN
        RETURN;
    ELSIF schemas IS NULL THEN
        RETURN QUERY SELECT pgcapture.find_relation(name, current_setting('pgcapture.caller_schemas')::text[]) FROM unnest(names) name;
    ELSE
        RETURN QUERY SELECT oid FROM pg_class WHERE relnamespace IN (SELECT to_regnamespace(name) FROM unnest(names) name);
    END IF;
END
$function$;

-- Lists the tables on which a DROP OWNED revokes privileges.
CREATE OR REPLACE FUNCTION pgcapture.revoked_tables(words text)
RETURNS SETOF oid LANGUAGE sql STABLE AS $function$
    SELECT objid FROM regexp_matches(substring(words FROM '(?i)^[[:space:]]*drop[[:space:]]+owned[[:space:]]+by(.*)$'),
        '(?:"[^"]*")+|[^[:space:],;"]+', 'g') item
    JOIN pg_shdepend ON refclassid = 'pg_authid'::regclass AND refobjid = to_regrole(CASE
        WHEN item[1] ~* '^current_(user|role)$' THEN quote_ident(current_setting('pgcapture.caller_role'))
        WHEN item[1] ~* '^session_user$' THEN quote_ident(session_user) ELSE item[1] END)
    WHERE classid = 'pg_class'::regclass AND deptype = 'a'
    AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
$function$;

-- GRANT, REVOKE and DROP OWNED update a table's catalog row without locking the table, and fail if another transaction
-- updates it first. A lock on pgcapture.ddl_patterns keeps them apart from the node, which calls this before it updates
-- such a row. Returns false while a transaction that has run one of these statements is open.
CREATE OR REPLACE FUNCTION pgcapture.block_grants()
RETURNS boolean LANGUAGE plpgsql AS $function$
BEGIN
    LOCK TABLE pgcapture.ddl_patterns IN EXCLUSIVE MODE NOWAIT;
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    PERFORM set_config('pgcapture.postponed', 'on', true);
    RETURN false;
END
$function$;

-- The application's side of block_grants(). If the node does not finish within the session's lock_timeout, or 10 seconds
-- at most, the statement runs without the lock.
CREATE OR REPLACE FUNCTION pgcapture.await_node(session_timeout text)
RETURNS void LANGUAGE plpgsql SET lock_timeout = '10s' AS $function$
BEGIN
    PERFORM set_config('lock_timeout', session_timeout, true) WHERE session_timeout::interval BETWEEN '1 ms' AND '10 s';
    LOCK TABLE pgcapture.ddl_patterns IN ROW SHARE MODE;
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
    NULL;
END
$function$;

-- GRANT, REVOKE and DROP OWNED wait for an open transaction that has changed the table's catalog row, and can then fail.
-- keep_writable() changes that row for statements that otherwise would not. Waiting here lets them succeed.
CREATE OR REPLACE FUNCTION pgcapture.await_granted_tables(words text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    horizon constant xid8 := pg_snapshot_xmax(pg_current_snapshot());
    altered record;
BEGIN
    PERFORM pgcapture.await_node(current_setting('lock_timeout'));
    FOR altered IN SELECT oid::regclass AS name, xmax AS writer FROM pg_class
        WHERE oid = ANY (CASE WHEN words ~* '^[[:space:]]*drop' THEN ARRAY(SELECT pgcapture.revoked_tables(words))
            ELSE ARRAY(SELECT pgcapture.granted_tables(words)) END)
        AND relkind IN ('r', 'p') AND NOT xmax = '0'::xid
    LOOP
        BEGIN
            CONTINUE WHEN pg_xact_status((horizon::text::numeric + age(horizon::xid) - age(altered.writer))::text::xid8)
                IS DISTINCT FROM 'in progress';
            EXECUTE format('LOCK TABLE ONLY %s IN ACCESS SHARE MODE', altered.name);
            -- The rollback releases the lock, which the statement would not hold.
            RAISE no_data_found;
        EXCEPTION WHEN no_data_found OR insufficient_privilege OR undefined_table OR invalid_schema_name OR data_exception THEN
            NULL; -- The last one means that `writer` was no transaction ID.
        END;
    END LOOP;
END
$function$;

-- Who may read, write and call the objects of schema pgcapture, and the functions that the node calls.

-- Refuses rows from other roles. Privileges are not enough: members of pg_write_all_data may write every table.
CREATE OR REPLACE FUNCTION pgcapture.guard_rows()
RETURNS trigger LANGUAGE plpgsql AS $function$
BEGIN
    IF NOT pg_has_role(current_user, (SELECT relowner FROM pg_class WHERE oid = TG_RELID), 'USAGE') THEN
        RAISE insufficient_privilege USING MESSAGE = format('only pgcapture writes %s', TG_RELID::regclass);
    END IF;
    RETURN NULL;
END
$function$;

-- After a GRANT, which may come from a script for all schemas: revokes the privileges with which a role could make the event
-- triggers run its code. CREATE on our schema stays if the statement names it, because a login of pgcapture can need it.
CREATE OR REPLACE FUNCTION pgcapture.revoke_excess(words text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    excess record;
BEGIN
    FOR excess IN SELECT privilege, string_agg(DISTINCT object, ', ') AS objects,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role_name
        FROM (
            SELECT 'TRIGGER ON TABLE', c.oid::regclass::text, grantee
            FROM pg_depend JOIN pg_class c ON c.oid = objid, aclexplode(relacl)
            WHERE (classid, refclassid, refobjid) = ('pg_class'::regclass, 'pg_namespace'::regclass, 'pgcapture'::regnamespace)
            AND privilege_type = 'TRIGGER' AND grantee <> relowner AND pgcapture.is_recent(c.xmin) AND pg_has_role(relowner, 'USAGE')
            UNION ALL SELECT 'CREATE ON SCHEMA', nspname::text, grantee FROM pg_namespace n, aclexplode(nspacl)
            WHERE nspname = 'pgcapture' AND privilege_type = 'CREATE' AND grantee <> nspowner AND pgcapture.is_recent(n.xmin)
            AND words ~* '^[[:space:]]*grant[[:space:]]+all[[:space:]]+(privileges[[:space:]]+)?on[[:space:]]+schema[[:>:]].*pgcapture'
            AND lower(CASE grantee WHEN 0 THEN 'public' ELSE pg_get_userbyid(grantee) END) IN (
                SELECT btrim(name[1], '"') FROM regexp_matches(
                    substring(lower(words) FROM '[[:space:]"]to[[:space:]]*(.*)$'), '"[^"]*"|[^[:space:]",]+', 'g') name)
        ) granted (privilege, object, grantee) GROUP BY privilege, grantee
    LOOP
        IF pgcapture.run_own(format('REVOKE %s %s FROM %s CASCADE', excess.privilege, excess.objects, excess.role_name), false) THEN
            PERFORM pgcapture.notify_client('WARNING'::text,
                format('pgcapture has revoked %s %s from %s, because that role could otherwise act as %I',
                    excess.privilege, excess.objects, excess.role_name, current_user),
                'Leave the schema pgcapture out of grants on all schemas.'::text);
        ELSE
            PERFORM pgcapture.notify_client('WARNING'::text,
                format('pgcapture could not revoke %s %s from %s, so that role can act as %I',
                    excess.privilege, excess.objects, excess.role_name, current_user),
                'Revoke that privilege.'::text);
        END IF;
    END LOOP;
END
$function$;

-- Lets the roles that can dump the database read our tables, which pg_dump locks like all others: the owner of the
-- database, and each role that may read all other tables. Other roles may not, because statements can hold secrets.
-- State of kind `reader` lists the grants of these roles, which this function takes back.
CREATE OR REPLACE FUNCTION pgcapture.update_readers()
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    readers name[];
    reader name;
    ours regclass;
BEGIN
    WITH others AS MATERIALIZED (
        SELECT oid, relowner, relacl FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p') AND relpersistence <> 't'
        AND relnamespace <> 'pgcapture'::regnamespace
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = pg_class.tableoid AND objid = oid AND deptype = 'e'))
    SELECT array_agg(rolname) INTO readers FROM pg_roles r WHERE rolname = 'pg_database_owner' OR NOT rolsuper
        AND r.oid IN (SELECT relowner FROM others UNION SELECT grantee FROM others, aclexplode(relacl))
        AND NOT EXISTS (SELECT FROM others WHERE NOT has_table_privilege(r.oid, others.oid, 'SELECT'));
    FOR reader, ours IN SELECT wanted, oid FROM unnest(readers) wanted, pg_class
        WHERE relnamespace = 'pgcapture'::regnamespace AND relkind IN ('r', 'S') AND pg_has_role(relowner, 'USAGE')
        AND NOT has_table_privilege(wanted, oid, 'SELECT')
    LOOP
        EXIT WHEN NOT pgcapture.block_grants();
        IF pgcapture.run_own(format('GRANT SELECT ON %s TO %I', ours, reader), false) THEN
            INSERT INTO pgcapture.ddl_state (kind, relation, name) VALUES ('reader', ours, reader);
        END IF;
    END LOOP;
    -- A crash or a failover empties the state, and a role can be renamed.
    INSERT INTO pgcapture.ddl_state (kind, relation, name) SELECT 'reader', oid, pg_get_userbyid(grantee)::text
    FROM pg_class, aclexplode(relacl) WHERE relnamespace = 'pgcapture'::regnamespace AND relname ~ '^ddl_'
    AND privilege_type = 'SELECT' AND grantee <> relowner AND pg_get_userbyid(grantee) = ANY (readers)
    EXCEPT SELECT kind, relation::oid, name FROM pgcapture.ddl_state WHERE kind = 'reader';
    FOR reader, ours IN DELETE FROM pgcapture.ddl_state WHERE kind = 'reader' AND name <> ALL (readers)
        RETURNING name, relation
    LOOP
        -- A role must not be able to keep its grant by leaving a transaction open.
        PERFORM pgcapture.block_grants();
        PERFORM pgcapture.run_own(format('REVOKE SELECT ON %s FROM %I', ours, reader), false)
        FROM pg_roles, pg_class c WHERE rolname = reader AND c.oid = ours;
    END LOOP;
END
$function$;

-- Revokes the grants that update_readers() has made to these roles. They would make DROP ROLE fail.
CREATE OR REPLACE FUNCTION pgcapture.forget_readers(names name[])
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    granted record;
BEGIN
    -- Reading the state without need could make a serializable transaction fail.
    IF names = '{}' THEN
        RETURN;
    END IF;
    FOR granted IN SELECT s.ctid, name, relation FROM pgcapture.ddl_state s JOIN pg_class c ON c.oid = relation
        WHERE kind = 'reader' AND name = ANY (names)
    LOOP
        IF pgcapture.run_own(format('REVOKE SELECT ON %s FROM %I', granted.relation, granted.name), false) THEN
            PERFORM pgcapture.forget_rows(ARRAY[granted.ctid]);
        END IF;
    END LOOP;
END
$function$;

-- Lists the roles with a grant on our tables, and whether they have a privilege on any other table.
CREATE OR REPLACE FUNCTION pgcapture.readers(OUT reader name, OUT has_tables boolean)
RETURNS SETOF record LANGUAGE sql STABLE AS $function$
    SELECT rolname, EXISTS (SELECT FROM pg_shdepend JOIN pg_class c ON c.oid = objid
        WHERE refclassid = 'pg_authid'::regclass AND refobjid = r.oid AND classid = 'pg_class'::regclass
        AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND relkind IN ('r', 'p') AND relnamespace <> 'pgcapture'::regnamespace OFFSET 0)
    FROM pg_roles r WHERE rolname <> 'pg_database_owner' AND r.oid IN (
        SELECT grantee FROM pg_class, aclexplode(relacl) WHERE oid = 'pgcapture.ddl_state'::regclass AND grantee <> relowner)
$function$;

-- Returns a publication that sends our rows and that the caller owns; NULL for any other.
CREATE OR REPLACE FUNCTION pgcapture.callers_publication(publication_name text)
RETURNS oid LANGUAGE sql STABLE AS $function$
    SELECT oid FROM pg_publication p WHERE pubname = publication_name AND pg_has_role(session_user, pubowner, 'USAGE')
    AND (puballtables OR EXISTS (
        SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = 'pgcapture.ddl_logs'::regclass))
$function$;

-- Returns a publication that sends our rows, if the caller may read it through a slot; NULL otherwise.
CREATE OR REPLACE FUNCTION pgcapture.replicated_publication(publication_name text)
RETURNS oid LANGUAGE sql STABLE AS $function$
    SELECT oid FROM pg_publication WHERE pubname = publication_name AND (puballtables OR oid = ANY (pgcapture.ddl_publications()))
    AND EXISTS (SELECT FROM pg_roles
        WHERE rolname = session_user AND rolreplication OR rolname = 'rds_replication' AND pg_has_role(session_user, oid, 'USAGE'))
$function$;

-- For the node: says which new tables a publication gets, as an array of [is_excluded, schema_like, table_like].
-- Writes nothing when nothing differs.
CREATE OR REPLACE FUNCTION pgcapture.set_patterns(publication_name text, patterns jsonb)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER AS $function$
DECLARE
    id constant oid := pgcapture.callers_publication(publication_name);
BEGIN
    IF id IS NOT NULL THEN
        DELETE FROM pgcapture.ddl_patterns WHERE publication NOT IN (SELECT oid FROM pg_publication)
            OR publication = id AND NOT jsonb_build_array(is_excluded, schema_like, table_like)
                IN (SELECT jsonb_array_elements(patterns));
        INSERT INTO pgcapture.ddl_patterns SELECT id, (p ->> 0)::boolean, p ->> 1, p ->> 2
        FROM jsonb_array_elements(patterns) p ON CONFLICT DO NOTHING;
        PERFORM pgcapture.note_files(ARRAY(SELECT prrelid FROM pg_publication_rel WHERE prpubid = id));
    END IF;
END
$function$;

-- For a switchover: replaces what this database knew about its tables with the state of the source. `identities` maps
-- the tables to which keep_writable() has given REPLICA IDENTITY FULL to their former setting.
CREATE OR REPLACE FUNCTION pgcapture.take_over(publication_name text, identities jsonb)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER AS $function$
BEGIN
    IF pgcapture.callers_publication(publication_name) IS NOT NULL THEN
        DELETE FROM pgcapture.ddl_state WHERE kind IN ('file', 'identity', 'keyless', 'owner', 'unpublished');
        PERFORM pgcapture.remember_owners(true);
        PERFORM pgcapture.remember_grantees();
        INSERT INTO pgcapture.ddl_state (kind) SELECT 'intact' EXCEPT SELECT kind FROM pgcapture.ddl_state;
        INSERT INTO pgcapture.ddl_state (kind, relation, value) SELECT 'identity', c.oid, value
        FROM jsonb_each_text(identities) JOIN pg_class c ON c.oid = to_regclass(key)
        WHERE pg_has_role(session_user, relowner, 'USAGE');
    END IF;
END
$function$;

-- For the node: a crash or failover empties pgcapture.ddl_state, which the absence of the kind `intact` shows. Whatever is newer
-- than a slot's catalog_xmin may then be unreported. That limit moves with the slot, so the node calls this before it reads.
CREATE OR REPLACE FUNCTION pgcapture.recover_state()
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET jit = off SET lock_timeout = '1s' AS $function$
DECLARE
    since xid;
BEGIN
    IF NOT EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'intact') THEN
        SELECT catalog_xmin INTO since FROM pg_replication_slots WHERE database = current_database()
        ORDER BY age(catalog_xmin) DESC NULLS LAST LIMIT 1;
        PERFORM pgcapture.recover_files(since), pgcapture.recover_migrations(since);
        INSERT INTO pgcapture.ddl_state (kind) VALUES ('intact');
    END IF;
END
$function$;

-- For the node: catches up with changes that fire no event trigger. If a lock was in the way, pgcapture.postponed is on
-- afterwards.
CREATE OR REPLACE FUNCTION pgcapture.maintain(publication_name text, has_replicas boolean)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET jit = off SET lock_timeout = '1s' AS $function$
DECLARE
    id constant oid := coalesce(pgcapture.callers_publication(publication_name), pgcapture.replicated_publication(publication_name));
    members oid[];
    kept record;
BEGIN
    IF id IS NULL THEN
        RETURN;
    END IF;
    -- Replicas need the statements that this runs, also when a switchover calls it.
    PERFORM set_config('pgcapture.replaying', 'off', true);
    FOR kept IN DELETE FROM pgcapture.ddl_state WHERE kind = 'lost' RETURNING name LOOP
        PERFORM pgcapture.write_row('-- not recorded', kept.name, NULL::int, NULL::text, NULL::jsonb);
    END LOOP;
    PERFORM pgcapture.check_owners();
    PERFORM pgcapture.remember_owners(true);
    PERFORM pgcapture.remember_grantees();
    PERFORM pgcapture.update_readers();
    -- A partition whose concurrent detach has not finished is no longer published with its parent.
    PERFORM pgcapture.publish_table(inhrelid) FROM pg_inherits WHERE inhdetachpending;
    -- An interrupted DROP INDEX CONCURRENTLY leaves the index of a replica identity invalid.
    FOR kept IN SELECT oid FROM pg_class c WHERE relreplident = 'i' AND pgcapture.is_our_publication(id)
        AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisreplident AND indisvalid)
        AND EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = id AND prrelid = ANY (pgcapture.with_ancestors(c.oid)))
    LOOP
        EXIT WHEN NOT pgcapture.block_grants();
        -- Without the lock, keep_writable() would stop capturing the table. The first lock fails while the drop runs.
        PERFORM pgcapture.keep_writable(kept.oid)
        WHERE pgcapture.run_own(format('LOCK TABLE ONLY %s IN SHARE UPDATE EXCLUSIVE MODE NOWAIT; LOCK TABLE ONLY %1$s',
            kept.oid::regclass), false);
    END LOOP;
    PERFORM pgcapture.recover_state();
    members := pgcapture.published_parents(id);
    PERFORM pgcapture.check_files(members, has_replicas);
    PERFORM pgcapture.note_files(members);
    PERFORM pgcapture.finish_type_changes();
    FOR kept IN SELECT DISTINCT kind, relation::oid, c.oid IS NULL OR kind = 'file' AND NOT relispartition AS is_gone,
            kind = 'file' AND value <> relfilenode::text AS has_new_file
        FROM pgcapture.ddl_state LEFT JOIN pg_class c ON c.oid = relation WHERE relation IS NOT NULL ORDER BY 2
    LOOP
        IF kept.is_gone THEN
            -- A partition may have been truncated before it was dropped or detached.
            INSERT INTO pgcapture.ddl_state (kind, value)
            SELECT 'truncated', extract(epoch FROM clock_timestamp()) WHERE kept.kind = 'file';
            PERFORM pgcapture.send_stale(kept.relation, ''::text, has_replicas) WHERE kept.has_new_file;
            PERFORM pgcapture.forget_table(kept.kind, kept.relation);
        ELSIF kept.kind = 'identity' THEN
            PERFORM pgcapture.keep_writable(kept.relation) WHERE pgcapture.block_grants();
        ELSIF kept.kind = 'keyless' THEN
            PERFORM pgcapture.resume_table(kept.relation, id) WHERE pgcapture.is_our_publication(id) AND pgcapture.block_grants();
        ELSIF kept.kind = 'unpublished' THEN
            PERFORM pgcapture.republish_table(kept.relation);
        END IF;
    END LOOP;
    PERFORM pgcapture.forget_rows(ARRAY(
        SELECT ctid FROM pgcapture.ddl_state WHERE kind = 'truncated' ORDER BY value::numeric DESC OFFSET 1));
END
$function$;

-- For an applier that finds a key taken: tells whether a partition may have been truncated whose report has not been
-- written yet, or was written after `since` (seconds since 1970).
CREATE OR REPLACE FUNCTION pgcapture.may_have_truncated(since numeric)
RETURNS boolean LANGUAGE sql STABLE SECURITY DEFINER AS $function$
    SELECT EXISTS (SELECT FROM pgcapture.ddl_state LEFT JOIN pg_class c ON c.oid = relation WHERE CASE kind
        WHEN 'file' THEN value IS DISTINCT FROM relfilenode::text WHEN 'truncated' THEN value::numeric > since END)
    OR NOT EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'intact')
$function$;

-- For the node: lists the tables that wait to be published, and their partitions.
CREATE OR REPLACE FUNCTION pgcapture.waiting_tables(publication_name text)
RETURNS SETOF oid LANGUAGE sql STABLE SECURITY DEFINER AS $function$
    WITH RECURSIVE tree (relid) AS (
        SELECT relation::oid FROM pgcapture.ddl_state
        WHERE kind = 'unpublished' AND pgcapture.callers_publication(publication_name) IS NOT NULL
        UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = relid
        JOIN pg_class c ON c.oid = inhrelid WHERE relispartition)
    TABLE tree
$function$;

DO $do$
DECLARE
    object text;
    grantee_name text;
    definer constant regrole := (SELECT proowner FROM pg_proc WHERE oid = 'pgcapture.record_ddl'::regproc);
BEGIN
    -- When another role updates the functions, their owner must be able to use the new objects.
    FOR object IN SELECT 'FUNCTION ' || oid::regprocedure FROM pg_proc
        WHERE pronamespace = 'pgcapture'::regnamespace AND proowner <> definer AND pgcapture.is_recent(xmin)
        AND pg_get_userbyid(proowner) = current_user
        UNION ALL SELECT 'SEQUENCE ' || oid::regclass FROM pg_class
        WHERE relnamespace = 'pgcapture'::regnamespace AND relname IN ('ddl_own', 'ddl_nested') AND relowner <> definer
    LOOP
        EXECUTE format('ALTER %s OWNER TO %s', object, definer);
    END LOOP;
    -- note_caller() must see the caller's search_path, and is_recent() is inlined. Both qualify every name.
    FOR object IN SELECT oid::regprocedure FROM pg_proc WHERE pronamespace = 'pgcapture'::regnamespace
        AND proname NOT IN ('note_caller', 'is_recent') AND pg_has_role(proowner, 'USAGE')
    LOOP
        EXECUTE format('ALTER FUNCTION %s SET search_path = pg_catalog, pg_temp', object);
    END LOOP;
    -- The session's settings must not change the names that we compare.
    FOR object IN SELECT oid::regprocedure FROM pg_proc WHERE pronamespace = 'pgcapture'::regnamespace
        AND prosecdef AND pg_has_role(proowner, 'USAGE')
    LOOP
        EXECUTE format('ALTER FUNCTION %s SET quote_all_identifiers = off', object);
    END LOOP;
    -- Default privileges may have given other roles the right to change our tables. An administrator may have
    -- allowed a role to prune the recorded statements.
    FOR object, grantee_name IN SELECT DISTINCT
            privilege_type || CASE relkind WHEN 'S' THEN ' ON SEQUENCE ' ELSE ' ON ' END || oid::regclass,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_class, aclexplode(relacl)
        WHERE relnamespace = 'pgcapture'::regnamespace AND relname ~ '^ddl_' AND grantee <> relowner AND privilege_type <> 'SELECT'
        AND (relname <> 'ddl_logs' OR privilege_type NOT IN ('DELETE', 'TRUNCATE') OR pgcapture.is_new_table(oid))
    LOOP
        EXECUTE format('REVOKE %s FROM %s CASCADE', object, grantee_name);
    END LOOP;
    -- Replicas heed logical messages about stale tables only before this position.
    IF obj_description('pgcapture.write_notice'::regproc, 'pg_proc') IS NULL THEN
        EXECUTE format('COMMENT ON FUNCTION pgcapture.write_notice IS %L', pg_current_wal_insert_lsn());
    END IF;
END
$do$;

REVOKE ALL ON ALL FUNCTIONS IN SCHEMA pgcapture FROM public;
-- The owner's pg_dump must still work after a script has revoked PUBLIC's privileges on every schema.
GRANT USAGE ON SCHEMA pgcapture TO public, pg_database_owner;
GRANT EXECUTE ON FUNCTION pgcapture.set_patterns(text, jsonb) TO public;
GRANT EXECUTE ON FUNCTION pgcapture.take_over(text, jsonb) TO public;
GRANT EXECUTE ON FUNCTION pgcapture.recover_state() TO public;
GRANT EXECUTE ON FUNCTION pgcapture.maintain(text, boolean) TO public;
GRANT EXECUTE ON FUNCTION pgcapture.empty_spares(text) TO public;
GRANT EXECUTE ON FUNCTION pgcapture.waiting_tables(text) TO public;
GRANT EXECUTE ON FUNCTION pgcapture.may_have_truncated(numeric) TO public;

CREATE OR REPLACE TRIGGER guard_rows BEFORE INSERT OR UPDATE ON pgcapture.ddl_logs
FOR EACH STATEMENT EXECUTE FUNCTION pgcapture.guard_rows();
CREATE OR REPLACE TRIGGER guard_rows BEFORE INSERT OR UPDATE OR DELETE ON pgcapture.ddl_patterns
FOR EACH STATEMENT EXECUTE FUNCTION pgcapture.guard_rows();
CREATE OR REPLACE TRIGGER guard_rows BEFORE INSERT OR UPDATE OR DELETE ON pgcapture.ddl_state
FOR EACH STATEMENT EXECUTE FUNCTION pgcapture.guard_rows();

DO $do$
BEGIN
    -- Earlier versions wrote no such row. Their other rows show that the state has not been lost.
    INSERT INTO pgcapture.ddl_state (kind)
    SELECT 'intact' FROM pgcapture.ddl_state WHERE kind = 'owner' EXCEPT SELECT kind FROM pgcapture.ddl_state;
    PERFORM pgcapture.recover_state();
    PERFORM pgcapture.update_readers();
    DELETE FROM pgcapture.ddl_state WHERE kind = 'owner' AND object IS NULL;
    PERFORM pgcapture.remember_owners(true);
    PERFORM pgcapture.remember_grantees();
END
$do$;

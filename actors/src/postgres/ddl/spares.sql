-- Spare publications take new tables while another transaction has locked our publication. The node reads them together
-- with that publication, and moves their tables into it.

-- Lists the spares of a publication. The node uses the same rule.
CREATE OR REPLACE FUNCTION pgcapture.spares(publication oid)
RETURNS SETOF oid LANGUAGE plpgsql STABLE AS $function$
BEGIN
    RETURN QUERY SELECT spare.oid FROM pg_publication main JOIN pg_publication spare
        ON spare.oid < main.oid AND spare.pubname ~ '^_spare[1-7]_' AND substr(spare.pubname, 9) = main.pubname
    WHERE main.oid = publication;
END
$function$;

-- Returns the publication that a spare belongs to. Any other publication belongs to itself.
CREATE OR REPLACE FUNCTION pgcapture.main_publication(publication oid)
RETURNS oid LANGUAGE plpgsql STABLE AS $function$
BEGIN
    RETURN coalesce((
        SELECT main.oid FROM pg_publication spare JOIN pg_publication main
            ON spare.oid < main.oid AND spare.pubname ~ '^_spare[1-7]_' AND main.pubname = substr(spare.pubname, 9)::name
        WHERE spare.oid = publication), publication);
END
$function$;

-- Tells whether a publication is ours, or a spare of ours. In a restored database it has another OID than its patterns.
-- It is then recognized by its name, as long as no slot can be reading it.
CREATE OR REPLACE FUNCTION pgcapture.is_our_publication(id oid)
RETURNS boolean LANGUAGE plpgsql STABLE AS $function$
DECLARE
    main constant oid := pgcapture.main_publication(id);
BEGIN
    IF EXISTS (SELECT FROM pgcapture.ddl_patterns WHERE publication = main) THEN
        RETURN true;
    END IF;
    RETURN EXISTS (SELECT FROM pg_publication p JOIN pg_publication_rel ON prpubid = p.oid
            WHERE p.oid = main AND pubname ~ '^pgcapture_' AND prrelid = 'pgcapture.ddl_logs'::regclass)
        AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database());
END
$function$;

-- Lists the publications that other transactions have locked.
CREATE OR REPLACE FUNCTION pgcapture.locked_publications()
RETURNS oid[] LANGUAGE plpgsql AS $function$
BEGIN
    RETURN ARRAY(
        SELECT objid FROM pg_locks WHERE classid = 'pg_publication'::regclass AND granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND mode = 'AccessExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid());
END
$function$;

-- Lists the spares that send a table exactly as their publication would.
CREATE OR REPLACE FUNCTION pgcapture.usable_spares(publication oid)
RETURNS oid[] LANGUAGE plpgsql STABLE AS $function$
BEGIN
    RETURN ARRAY(
        SELECT spare.oid FROM pg_publication main, pgcapture.spares(publication) id JOIN pg_publication spare ON spare.oid = id
        WHERE main.oid = publication AND main.pubviaroot
        AND to_jsonb(spare) - '{oid, pubname}'::text[] = to_jsonb(main) - '{oid, pubname}'::text[]);
END
$function$;

-- Adds a table to a publication, or to a spare if another transaction has locked the publication. Returns whether that
-- worked. A transaction keeps using the spare that it has locked.
CREATE OR REPLACE FUNCTION pgcapture.add_table(id oid, publication oid)
RETURNS boolean LANGUAGE plpgsql AS $function$
DECLARE
    setting constant text := 'pgcapture.spare_' || publication;
    target oid := publication;
    usable oid[];
    locked oid[];
    is_repeated boolean := false;
BEGIN
    -- Every role can set the setting.
    IF current_setting(setting, true) <> '' THEN
        target := coalesce((SELECT spare FROM unnest(pgcapture.usable_spares(publication)) spare
            WHERE spare::text = current_setting(setting)), publication);
    END IF;
    FOR attempt IN 1..10 LOOP
        IF pgcapture.run_own(format('ALTER PUBLICATION %I ADD TABLE ONLY %s',
            (SELECT pubname FROM pg_publication WHERE oid = target), id::regclass), false)
        THEN
            PERFORM set_config(setting, coalesce(nullif(target, publication)::text, ''), true);
            RETURN true;
        END IF;
        usable := pgcapture.usable_spares(publication);
        EXIT WHEN usable = '{}';
        locked := pgcapture.locked_publications();
        IF target <> ALL (locked) THEN
            -- The lock was released just now, or the failure has another cause.
            EXIT WHEN is_repeated;
            is_repeated := true;
            CONTINUE;
        END IF;
        -- A locked spare keeps its tables longer, so empty ones come first. Sessions try the rest in different orders.
        SELECT candidate INTO target FROM unnest(usable || publication) candidate WHERE candidate <> ALL (locked)
        ORDER BY EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = candidate), hashtext(candidate || ' ' || pg_backend_pid())
        LIMIT 1;
        EXIT WHEN NOT FOUND;
    END LOOP;
    RETURN false;
END
$function$;

-- Moves a table from a spare into its publication, or changes nothing. State of kind `moved` holds the spare and the LSN
-- until no slot can need that spare for the table's rows.
CREATE OR REPLACE FUNCTION pgcapture.move_table(id oid, spare pg_publication, main pg_publication)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    is_ready boolean := true;
BEGIN
    -- make_acceptable() may have changed the spare for this table.
    IF to_jsonb(spare) ->> 'pubgencols' = 's' AND to_jsonb(main) ->> 'pubgencols' <> 's' THEN
        is_ready := pgcapture.run_own(
            format('ALTER PUBLICATION %I SET (publish_generated_columns = stored)', main.pubname), false);
    END IF;
    IF is_ready AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = id AND prpubid = main.oid) THEN
        is_ready := pgcapture.run_own(format('ALTER PUBLICATION %I ADD TABLE ONLY %s', main.pubname, id::regclass), false);
    END IF;
    IF is_ready THEN
        is_ready := pgcapture.run_own(format('ALTER PUBLICATION %I DROP TABLE ONLY %s', spare.pubname, id::regclass), false);
    END IF;
    IF NOT is_ready THEN
        RAISE lock_not_available;
    END IF;
    INSERT INTO pgcapture.ddl_state (kind, relation, name, object, value)
    VALUES ('moved', id, main.pubname, spare.oid, pg_current_wal_insert_lsn());
EXCEPTION WHEN lock_not_available THEN
    NULL; -- The table stays in the spare.
END
$function$;

-- Moves tables from the spares into their publication. The locks last until commit, so this stops after `budget`.
CREATE OR REPLACE FUNCTION pgcapture.move_tables(publication oid, budget interval)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    deadline constant timestamptz := clock_timestamp() + budget;
    held record;
BEGIN
    -- The order is random, so that tables which stay locked cannot keep the others waiting.
    FOR held IN SELECT prrelid, spare, main
        FROM pg_publication main, pgcapture.spares(publication) id JOIN pg_publication spare ON spare.oid = id
        JOIN pg_publication_rel ON prpubid = id
        WHERE main.oid = publication AND NOT ARRAY[publication, id] && (SELECT pgcapture.locked_publications())
        ORDER BY hashtext(prrelid || ' ' || deadline)
    LOOP
        PERFORM pgcapture.move_table(held.prrelid, held.spare, held.main);
        EXIT WHEN clock_timestamp() > deadline;
    END LOOP;
END
$function$;

-- Moves the tables before a user's statement on their publication. The node locks the publication for a moment while it tries
-- the same, so this first waits for that lock, as the statement itself would.
CREATE OR REPLACE FUNCTION pgcapture.gather_tables(publication oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    budget constant interval := '2 s';
    deadline constant timestamptz :=
        clock_timestamp() + least(budget, nullif(current_setting('lock_timeout')::interval, '0'::interval));
BEGIN
    WHILE EXISTS (SELECT FROM pg_publication_rel WHERE prpubid IN (SELECT pgcapture.spares(publication)))
        AND publication = ANY (pgcapture.locked_publications()) AND clock_timestamp() < deadline
    LOOP
        PERFORM pg_sleep(0.01::float8);
    END LOOP;
    PERFORM pgcapture.move_tables(publication, budget);
END
$function$;

-- For the node: empties the spares of a publication. Returns whether they are empty.
CREATE OR REPLACE FUNCTION pgcapture.empty_spares(publication_name text)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET jit = off SET lock_timeout = '1s' AS $function$
DECLARE
    id constant oid := pgcapture.callers_publication(publication_name);
    spares constant oid[] := ARRAY(SELECT pgcapture.spares(id));
    needed_from constant pg_lsn := (
        SELECT min(restart_lsn) FROM pg_replication_slots WHERE database = current_database() AND plugin = 'pgoutput');
    moved record;
BEGIN
    IF id IS NULL THEN
        RETURN true;
    END IF;
    FOR moved IN SELECT ctid, relation, value::pg_lsn >= needed_from AS is_needed, object = ANY (spares) AS has_spare
        FROM pgcapture.ddl_state WHERE kind = 'moved' AND name = publication_name
    LOOP
        CONTINUE WHEN moved.is_needed AND moved.has_spare;
        -- A reader that starts after the spare was dropped skips the rows that only the spare published. It may have
        -- passed them already.
        IF NOT moved.has_spare THEN
            PERFORM pgcapture.report_stale(moved.relation::oid, publication_name);
        END IF;
        PERFORM pgcapture.forget_rows(ARRAY[moved.ctid]);
    END LOOP;
    PERFORM pgcapture.move_tables(id, '200 ms'::interval);
    PERFORM pgcapture.run_own(format('ALTER PUBLICATION %I SET (publish_generated_columns = %s)', spare.pubname,
        CASE to_jsonb(main) ->> 'pubgencols' WHEN 's' THEN 'stored' ELSE 'none' END), false)
    FROM pg_publication main, pg_publication spare
    WHERE main.oid = id AND spare.oid = ANY (spares) AND to_jsonb(spare) -> 'pubgencols' <> to_jsonb(main) -> 'pubgencols'
    AND spare.oid <> ALL (pgcapture.locked_publications())
    AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = spare.oid);
    RETURN NOT EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = ANY (spares));
END
$function$;

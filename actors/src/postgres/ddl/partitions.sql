-- Reports the rows that a partitioned table gains or loses without a change in the stream: when a partition is
-- attached, detached or truncated.

-- Lists the partitions with rows of their own at and below some tables. Unlike pg_partition_tree(), it locks none.
CREATE OR REPLACE FUNCTION pgcapture.leaves(ids oid[], OUT id oid, OUT file text)
RETURNS SETOF record LANGUAGE sql STABLE AS $function$
    WITH RECURSIVE tree (relid) AS (
        SELECT unnest(ids) UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = relid)
    SELECT relid, relfilenode::text FROM tree JOIN pg_class c ON c.oid = relid WHERE relkind = 'r' AND relispartition
$function$;

-- PostgreSQL does not publish the TRUNCATE of a single partition, but gives it a new file. State of kind `file` holds the
-- file of each partition; this adds those that are missing.
CREATE OR REPLACE FUNCTION pgcapture.note_files(ids oid[])
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    INSERT INTO pgcapture.ddl_state (kind, relation, value) SELECT 'file', id, file FROM pgcapture.leaves(ids)
    WHERE NOT EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'file' AND relation = id);
END
$function$;

-- Reports the partitions that have a new file, and forgets their old one. VACUUM FULL and a TRUNCATE of the whole table
-- look the same, so consumers get the report only where there are replicas. The notice for replicas is always written,
-- because all sources of the database share this state. State of kind `truncated` holds the time of a report.
CREATE OR REPLACE FUNCTION pgcapture.check_files(ids oid[], reports boolean)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    changed oid;
    parents oid[];
BEGIN
    FOR changed IN SELECT DISTINCT id FROM pgcapture.leaves(ids)
        JOIN pgcapture.ddl_state ON kind = 'file' AND relation = id WHERE value <> file
    LOOP
        PERFORM pgcapture.send_stale(changed, ''::text, reports);
        INSERT INTO pgcapture.ddl_state (kind, value) VALUES ('truncated', extract(epoch FROM clock_timestamp()));
        parents := parents || (pgcapture.with_ancestors(changed))[2:];
        PERFORM pgcapture.forget_table('file', changed);
    END LOOP;
    -- A TRUNCATE of the parent leaves out a partition whose concurrent detach has not finished, except on replicas.
    IF parents IS NOT NULL THEN
        PERFORM pgcapture.send_stale(inhrelid, ''::text, reports)
        FROM pg_inherits WHERE inhdetachpending AND inhparent = ANY (parents);
    END IF;
END
$function$;

-- Returns the tables whose partitions a publication may send under their parent's name.
CREATE OR REPLACE FUNCTION pgcapture.published_parents(publication oid)
RETURNS oid[] LANGUAGE plpgsql STABLE AS $function$
DECLARE
    schemas constant oid[] := pgcapture.published_schemas(publication);
BEGIN
    RETURN ARRAY(SELECT prrelid FROM pg_publication_rel WHERE prpubid = publication
        UNION SELECT partrelid FROM pg_publication p, pg_partitioned_table JOIN pg_class c ON c.oid = partrelid
        WHERE p.oid = publication AND pubviaroot AND (puballtables OR relnamespace = ANY (schemas)));
END
$function$;

-- Replaces lost state of kind `file`. The former files are unknown, so this gives an impossible one to each partition that may
-- have been truncated since the transaction `since`.
CREATE OR REPLACE FUNCTION pgcapture.recover_files(since xid)
RETURNS void LANGUAGE sql AS $function$
    INSERT INTO pgcapture.ddl_state (kind, relation, value)
    SELECT DISTINCT 'file', id, '' FROM unnest(pgcapture.source_publications()) publication,
        pgcapture.leaves(pgcapture.published_parents(publication)) JOIN pg_class c ON c.oid = id
    WHERE age(c.xmin) BETWEEN 0 AND age(since)
$function$;

-- Tells consumers that the table under whose name a partition is published has rows which the stream lacks. They cannot
-- find that table by the partition's name once it has been renamed.
CREATE OR REPLACE FUNCTION pgcapture.report_parents(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    parent oid;
BEGIN
    FOR parent IN SELECT relid FROM pg_partition_ancestors(id) WITH ORDINALITY ancestor (relid, depth) WHERE relid <> id
        AND EXISTS (SELECT FROM pg_publication WHERE pubviaroot AND relid::oid = ANY (pgcapture.published_parents(oid)))
        ORDER BY depth DESC LIMIT 1
    LOOP
        -- One statement can report thousands of partitions.
        CONTINUE WHEN current_setting('pgcapture.reported_parent', true) = parent::regclass::text;
        PERFORM set_config('pgcapture.reported_parent', parent::regclass::text, true);
        PERFORM pgcapture.tell_of_table('table_stale', parent, ''::text);
    END LOOP;
END
$function$;

-- Reports the partitions that the running statement has attached to a published table.
CREATE OR REPLACE FUNCTION pgcapture.report_attached(parent oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    attached oid;
BEGIN
    FOR attached IN SELECT inhrelid FROM pg_inherits
        WHERE inhparent = parent AND pgcapture.is_recent(xmin) AND pgcapture.is_own_write(xmin)
    LOOP
        -- A replica may still have former rows of a table that is empty now. Consumers have none under the parent's name.
        PERFORM pgcapture.send_stale(leaf.relid::oid, pubname::text, pg_relation_size(leaf.relid) > 0)
        FROM pg_partition_tree(attached) leaf, pg_publication p
        WHERE p.oid IN (SELECT pgcapture.listing_publications(pgcapture.with_ancestors(parent))
            EXCEPT SELECT pgcapture.listing_publications(ARRAY[attached]))
        AND leaf.isleaf AND (pg_relation_size(leaf.relid) > 0 OR NOT pgcapture.is_new_table(leaf.relid::oid));
        PERFORM pgcapture.report_relabelled(parent, attached), pgcapture.report_parents(attached)
        WHERE EXISTS (SELECT FROM pg_partition_tree(attached) WHERE pg_relation_size(relid) > 0);
    END LOOP;
END
$function$;

-- Reports an attached or detached table that a publication sends both as a partition and on its own. Consumers have its
-- earlier changes under the other name. Replicas replay the statement, so they lack nothing unless another row filter
-- or column list now applies.
CREATE OR REPLACE FUNCTION pgcapture.report_relabelled(parent oid, child oid)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM CASE WHEN pgcapture.has_filter(p.oid, child || pgcapture.with_ancestors(parent))
        THEN pgcapture.report_stale(child, pubname::text) ELSE pgcapture.tell_of_table('table_stale', child, pubname::text) END
    FROM pg_publication p
    WHERE pubviaroot AND (puballtables OR p.oid IN (SELECT pgcapture.listing_publications(pgcapture.with_ancestors(parent))
        INTERSECT SELECT pgcapture.listing_publications(ARRAY[child])));
END
$function$;

-- Lists the publications that name one of some tables, or its schema.
CREATE OR REPLACE FUNCTION pgcapture.listing_publications(ids oid[])
RETURNS SETOF oid LANGUAGE sql STABLE AS $function$
    SELECT pgcapture.main_publication(prpubid) FROM pg_publication_rel WHERE prrelid = ANY (ids)
    UNION SELECT publication FROM unnest(pgcapture.ddl_publications()) publication
    WHERE pgcapture.published_schemas(publication) && ARRAY(SELECT relnamespace FROM pg_class WHERE oid = ANY (ids))
$function$;

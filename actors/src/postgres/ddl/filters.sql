-- Handles statements that change which row filter or column list applies to a partition, without adding it to a publication.
-- With publish_via_partition_root, those of its highest published ancestor apply. Otherwise its own do.

-- Returns one entry for each partition to which a source's publication applies a row filter or a column list. An entry has the
-- OIDs of the publication, of the partition, and of the row of pg_publication_rel that applies.
CREATE OR REPLACE FUNCTION pgcapture.partition_filters()
RETURNS text[] LANGUAGE plpgsql STABLE AS $function$
BEGIN
    IF current_setting('server_version_num')::int < 150000 THEN
        RETURN '{}';
    END IF;
    RETURN ARRAY(SELECT concat_ws(' ', p.oid, leaf.id, r.oid)
        FROM pg_publication_rel r JOIN pg_publication p ON p.oid = prpubid, pgcapture.leaves(ARRAY[prrelid]) leaf
        WHERE (prqual IS NOT NULL OR prattrs IS NOT NULL) AND p.oid = ANY (pgcapture.source_publications())
        AND CASE WHEN pubviaroot
            THEN p.oid NOT IN (SELECT pgcapture.listing_publications(array_remove(pgcapture.with_ancestors(prrelid), prrelid)))
            ELSE leaf.id = prrelid END);
END
$function$;

-- After ALTER PUBLICATION: reports the published partitions whose entries differ from those that before_ddl() has saved.
CREATE OR REPLACE FUNCTION pgcapture.check_partition_filters()
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    before constant text[] := nullif(current_setting('pgcapture.partition_filters', true), '')::text[];
    after constant text[] := pgcapture.partition_filters();
BEGIN
    IF before IS NULL OR before = after THEN
        RETURN;
    END IF;
    PERFORM pgcapture.report_stale(id, pubname::text)
    FROM (SELECT DISTINCT split_part(entry, ' ', 1)::oid AS publication, split_part(entry, ' ', 2)::oid AS id
        FROM unnest(before || after) entry GROUP BY entry HAVING count(*) = 1) changed
    JOIN pg_publication p ON p.oid = publication
    -- A table that the statement has added is reported anyway, together with its partitions.
    WHERE publication IN (SELECT pgcapture.listing_publications(pgcapture.with_ancestors(id))) AND NOT EXISTS (
        SELECT FROM pg_event_trigger_ddl_commands() JOIN pg_publication_rel r ON classid = r.tableoid AND objid = r.oid
        WHERE prpubid = publication AND prrelid = ANY (pgcapture.with_ancestors(id)));
END
$function$;

-- Tells whether a publication has a row filter or a column list for one of some tables.
CREATE OR REPLACE FUNCTION pgcapture.has_filter(publication oid, ids oid[])
RETURNS boolean LANGUAGE plpgsql STABLE AS $function$
BEGIN
    IF current_setting('server_version_num')::int < 150000 THEN
        RETURN false;
    END IF;
    RETURN EXISTS (SELECT FROM pg_publication_rel
        WHERE prpubid = publication AND prrelid = ANY (ids) AND (prqual IS NOT NULL OR prattrs IS NOT NULL));
END
$function$;

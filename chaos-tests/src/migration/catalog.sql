-- The objects that templates choose from. Only catalog tables are read, so no lock of another session blocks this.
-- Names are printed for the session's search_path. Columns whose names end in "oid" are not placeholders.
WITH relations AS (
    SELECT oid, oid::regclass::text AS name, relkind, relispartition,
        -- Majors differ in which statements need the ownership of inheriting tables too.
        CASE WHEN relkind = 'r' AND relhassubclass THEN 'postgres' ELSE relowner::regrole::text END AS owner,
        relpersistence = 't' AS is_temporary
    FROM pg_class
    WHERE oid >= 16384 AND relnamespace <> 'fixed'::regnamespace AND NOT pg_is_other_temp_schema(relnamespace)
), tables AS (
    SELECT oid AS table_oid, name AS "table", owner, relkind = 'p' AS is_partitioned, relispartition AS is_partition,
        EXISTS (SELECT FROM pg_index WHERE indrelid = r.oid AND indisprimary) AS has_key,
        EXISTS (
            SELECT FROM pg_constraint WHERE conrelid = r.oid AND contype IN ('p', 'u', 'f') AND NOT connoinherit
        ) AS has_partition_constraint
    FROM relations r WHERE relkind IN ('r', 'p') AND NOT is_temporary
), unlocked_tables AS (
    SELECT * FROM tables WHERE table_oid NOT IN (
        SELECT relation FROM pg_locks WHERE locktype = 'relation' AND mode = 'AccessExclusiveLock' AND pid <> pg_backend_pid()
    )
), roots AS (
    SELECT * FROM tables WHERE NOT is_partition
), others AS (
    SELECT table_oid AS other_oid, "table" AS other, is_partitioned AS other_is_partitioned, has_key AS other_has_key
    FROM roots
), partitions AS (
    SELECT tables.*, inhparent::regclass::text AS parent FROM tables JOIN pg_inherits ON inhrelid = table_oid WHERE is_partition
), temporary_tables AS (
    SELECT name AS temporary FROM relations WHERE relkind = 'r' AND is_temporary
), columns AS (
    SELECT roots.*, attname::text AS "column", left(attname, 1) AS class, atttypid AS type_oid, attinhcount > 0 AS is_inherited,
        -- PostgreSQL 18 may fail to change the type of such a column.
        attnotnull AND NOT is_partitioned AND table_oid IN (SELECT inhparent FROM pg_inherits) AS passes_not_null
    FROM roots JOIN pg_attribute ON attrelid = table_oid WHERE attnum > 0 AND NOT attisdropped
), constraints AS (
    SELECT roots.*, quote_ident(conname) AS "constraint", contype, convalidated
    FROM roots JOIN pg_constraint ON conrelid = table_oid WHERE contype IN ('p', 'u', 'c', 'f') AND conparentid = 0
), indexes AS (
    SELECT roots.*, indexrelid::regclass::text AS index, quote_ident(relname) AS index_name, indisunique
    FROM roots JOIN pg_index ON indrelid = table_oid JOIN pg_class ON oid = indexrelid
    WHERE NOT EXISTS (SELECT FROM pg_constraint WHERE conindid = indexrelid AND conrelid = table_oid)
), triggers AS (
    SELECT roots.*, tgname::text AS trigger FROM roots JOIN pg_trigger ON tgrelid = table_oid WHERE NOT tgisinternal
), policies AS (
    SELECT roots.*, polname::text AS policy FROM roots JOIN pg_policy ON polrelid = table_oid
), views AS (
    SELECT name AS view, owner FROM relations WHERE relkind = 'v' AND NOT is_temporary
), materialized_views AS (
    SELECT name AS view, owner FROM relations WHERE relkind = 'm'
), sequences AS (
    SELECT name AS sequence, owner FROM relations WHERE relkind = 'S' AND name ~ '\mq\d+$'
), types AS (
    SELECT oid AS type_oid, oid::regtype::text AS type, typtype FROM pg_type
    WHERE oid >= 16384 AND typname ~ '^y\d+$'
), labels AS (
    SELECT types.*, enumlabel::text AS label FROM types JOIN pg_enum ON enumtypid = type_oid
), functions AS (
    SELECT oid::regproc::text AS function, proowner::regrole::text AS owner FROM pg_proc
    WHERE oid >= 16384 AND proname ~ '^f\d+$'
)

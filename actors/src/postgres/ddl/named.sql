-- The objects that an unqualified name can mean.
SELECT 'relation' AS kind, relnamespace AS schema_id, relname AS object_name FROM pg_class
UNION ALL
SELECT 'type', typnamespace, typname FROM pg_type
UNION ALL
SELECT 'routine', pronamespace, proname FROM pg_proc
UNION ALL
SELECT 'collation', collnamespace, collname FROM pg_collation
UNION ALL
SELECT 'statistics object', stxnamespace, stxname FROM pg_statistic_ext
UNION ALL
SELECT 'text search configuration', cfgnamespace, cfgname FROM pg_ts_config

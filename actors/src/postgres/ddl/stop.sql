-- Drops the event triggers of DDL capture
--
-- The other objects are dropped in a later transaction, because triggers that are running still need them.

SET LOCAL search_path = pg_catalog, pg_temp;

/* drop_triggers.sql */

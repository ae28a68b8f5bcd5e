-- Keeps other roles' code from running while definitions are parsed. The transaction must be rolled back.
--
-- Parsing an array, record or range constant runs the checks of the domains in it, and creating an object fires event triggers.
DO $before$
DECLARE
    statement text;
BEGIN
    EXECUTE (SELECT disable FROM (/* event triggers */) scripts);
    -- An event trigger that this role cannot disable might reject the drops.
    IF EXISTS (SELECT /* remaining triggers */) THEN
        RETURN;
    END IF;
    FOR statement IN
        SELECT format('ALTER DOMAIN %s DROP CONSTRAINT IF EXISTS %I', contypid::regtype, conname)
        FROM pg_constraint JOIN pg_type t ON t.oid = contypid
        WHERE contype = 'c' AND contypid >= 16384 AND pg_has_role(typowner, 'USAGE')
        AND has_schema_privilege(typnamespace, 'USAGE') AND NOT pg_is_other_temp_schema(typnamespace)
    LOOP
        EXECUTE statement;
    END LOOP;
EXCEPTION WHEN internal_error OR undefined_object OR invalid_schema_name THEN
    -- Callers retry after this error.
    RAISE lock_not_available USING MESSAGE = 'a concurrent transaction has changed a domain or an event trigger';
END
$before$

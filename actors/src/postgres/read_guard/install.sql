-- Returns the rows of a query, which is planned and run as the function's owner. `shape` only determines the row type.
--
-- The owner's code cannot change the role inside a SECURITY DEFINER function, but it can change the session. The inner
-- block is therefore always rolled back, which reverts settings and closes cursors, and keeps the rows. Prepared statements
-- survive a rollback, so they are compared. The transaction is read-only, which rules out temporary objects.
CREATE FUNCTION pg_temp.pgcapture_read(shape anyelement, query text) RETURNS SETOF anyelement LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    prepared_before text[] := ARRAY(SELECT ROW(name, statement, parameter_types)::text FROM pg_prepared_statements);
    is_complete boolean := false;
BEGIN
    -- The owner can alter this function from another session.
    BEGIN
        RESET ROLE;
        RAISE object_not_in_prerequisite_state USING MESSAGE = 'the function that reads as a table''s owner was altered';
    EXCEPTION WHEN insufficient_privilege THEN NULL;
    END;
    BEGIN
        RETURN QUERY EXECUTE query;
        is_complete := true;
        RAISE raise_exception;
    EXCEPTION WHEN raise_exception THEN
        IF NOT is_complete THEN
            RAISE;
        END IF;
    END;
    IF NOT prepared_before @> ARRAY(SELECT ROW(name, statement, parameter_types)::text FROM pg_prepared_statements) THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = 'a function of the table prepared a statement';
    END IF;
END $$;

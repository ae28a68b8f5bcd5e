-- The body of a DO block that frees constraint names on a replica. From 18 on a NOT NULL is a constraint with a generated
-- name, which an older source may use for another constraint. The caller inserts a JSON array of [table, name].
--
-- PostgreSQL cannot rename an inherited constraint. The statement or its fingerprint then reports the conflict.
DECLARE
    taken record;
BEGIN
    FOR taken IN SELECT conrelid::regclass AS relation, conname, (
            SELECT left(conname, 56) || n FROM generate_series(1, 1000) n WHERE NOT EXISTS (
                SELECT FROM pg_constraint other WHERE other.conrelid = k.conrelid AND other.conname = left(k.conname, 56) || n)
            LIMIT 1) AS free_name
        FROM jsonb_array_elements(/* names */) wanted
        JOIN pg_constraint k ON conrelid = to_regclass(wanted ->> 0) AND conname = (wanted ->> 1)::name AND contype = 'n'
    LOOP
        BEGIN
            EXECUTE format('ALTER TABLE %s RENAME CONSTRAINT %I TO %I', taken.relation, taken.conname, taken.free_name);
        EXCEPTION WHEN invalid_table_definition OR undefined_object OR duplicate_object THEN NULL;
        END;
    END LOOP;
END

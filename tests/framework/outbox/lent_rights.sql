-- Lists the ways in which a caller could make a routine run the caller's code with the owner's
-- rights. It checks each SECURITY DEFINER routine, and each routine that one of those can reach.
CREATE TEMPORARY TABLE reachable AS
    WITH RECURSIVE routine AS (
        SELECT * FROM pg_proc WHERE pronamespace = 'corriere_queues'::regnamespace
    ), reached AS (
        SELECT oid FROM routine WHERE prosecdef
        UNION
        SELECT callee.oid FROM reached JOIN routine AS caller USING (oid)
        JOIN routine AS callee ON caller.prosrc ~ ('\m' || callee.proname || '\M')
    )
    SELECT routine.oid, proname, prosecdef, proconfig, prosrc, lanname
    FROM reached JOIN routine USING (oid) JOIN pg_language ON pg_language.oid = prolang;
CREATE TEMPORARY TABLE problems (routine name, problem text);

INSERT INTO problems SELECT 'queue_replace', 'this script has not reached it'
WHERE 'queue_replace' NOT IN (SELECT proname FROM reachable);

INSERT INTO problems SELECT proname, 'needs `SET search_path = pg_catalog, pg_temp`' FROM reachable
WHERE (prosecdef OR proconfig::text ~ 'search_path')
    AND ('search_path=pg_catalog, pg_temp' = ANY (proconfig)) IS NOT TRUE;

INSERT INTO problems SELECT proname, 'declares a variable with an unqualified collation or table'
FROM reachable, regexp_matches(prosrc, 'DECLARE(.*?)BEGIN', 'gi') AS declarations
WHERE declarations[1] ~* 'COLLATE\s+(?!\s|pg_catalog[.])|\s\w+%ROWTYPE|\s\w+[.]\w+%TYPE';

-- No variable can have a shell type. So a routine fails to compile if it has a variable whose type
-- is found through the search path.
CREATE SCHEMA shadows;
DO $$
DECLARE
    v_name name;
    v_routine oid;
BEGIN
    FOR v_name IN
        SELECT typname FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace
    LOOP
        EXECUTE format('CREATE TYPE shadows.%I', v_name);
    END LOOP;

    FOR v_routine, v_name IN SELECT oid, proname FROM reachable WHERE lanname = 'plpgsql' LOOP
        BEGIN
            SET search_path = shadows, pg_catalog;
            PERFORM plpgsql_validator(v_routine);
            RESET search_path;
        EXCEPTION WHEN OTHERS THEN
            INSERT INTO problems VALUES (v_name, 'needs a schema before each type: ' || SQLERRM);
        END;
    END LOOP;
END $$;

SELECT * FROM problems;

-- Restricts the planner to index scans and nested loops in the listed functions, whatever the
-- statistics say. The settings apply only for the duration of each call.
DO $$
DECLARE
    v_function text;
BEGIN
    FOREACH v_function IN ARRAY ARRAY [
        'exists', 'fan_out', 'replace', 'drop_replaced', 'acknowledge', 'scheduled', 'cancel', 'end_delays', 'check_consumer',
        'settle', 'claim', 'unpark', 'contents', 'read', 'remove', 'purge', 'end_consumer', 'poll', 'publish_due',
        'sweep', 'recover', 'enlist', 'add_receipt', 'drop_replaced_retries',
        'held_up', 'names', 'count', 'in_state', 'revisions', 'search', 'run_now', 'delete', 'demand'
    ] LOOP
        EXECUTE 'ALTER FUNCTION corriere.queue_' || v_function || ' SET plan_cache_mode = force_generic_plan '
            'SET enable_seqscan = off SET enable_bitmapscan = off SET enable_hashjoin = off SET enable_mergejoin = off '
            'SET enable_sort = off SET jit = off SET max_parallel_workers_per_gather = 0';
    END LOOP;
END $$;

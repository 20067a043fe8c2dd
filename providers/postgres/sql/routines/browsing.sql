-- BROWSING AND DELETING

-- Returns every message of a queue.
CREATE OR REPLACE FUNCTION corriere.queue_contents(p_queue text)
RETURNS TABLE (id bigint, priority smallint, state corriere.queue_state)
LANGUAGE plpgsql AS $$
#variable_conflict use_column
BEGIN
    RETURN QUERY
        SELECT id, priority, state FROM corriere.queue_messages
        WHERE queue = p_queue AND state = 'ready'
        UNION ALL
        SELECT id, priority, state FROM corriere.queue_messages
        WHERE queue = p_queue AND state = 'parked'
        UNION ALL
        SELECT id, priority, state FROM corriere.queue_messages
        WHERE queue = p_queue AND state = 'claimed'
        UNION ALL
        SELECT id, priority, state FROM corriere.queue_messages
        WHERE queue = p_queue AND state IN ('scheduled', 'retrying');
END $$;

-- Returns those of the given messages that still exist, in the given order.
CREATE OR REPLACE FUNCTION corriere.queue_read(p_ids bigint[]) RETURNS SETOF corriere.queue_messages LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY SELECT * FROM corriere.queue_messages WHERE id = ANY (p_ids) ORDER BY array_position(p_ids, id);
END $$;

-- Deletes a message unless a consumer has claimed it, and returns whether the message was deleted.
-- The next message of its group takes its place.
CREATE OR REPLACE FUNCTION corriere.queue_remove(p_queue text, p_id bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    v_group bigint;
BEGIN
    PERFORM corriere.queue_lock(p_queue, true);
    DELETE FROM corriere.queue_messages WHERE id = p_id AND queue = p_queue AND consumer IS NULL
    RETURNING group_key INTO v_group;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    IF v_group IS NOT NULL THEN
        PERFORM corriere.queue_unpark(p_queue, 0, ARRAY [v_group], 1);
    END IF;
    RETURN true;
END $$;

-- Deletes every message of a queue, and returns their number.
CREATE OR REPLACE FUNCTION corriere.queue_purge(p_queue text) RETURNS bigint LANGUAGE plpgsql SET lock_timeout = '3s' AS $$
DECLARE
    v_count bigint;
BEGIN
    PERFORM corriere.queue_lock(p_queue, true);
    DELETE FROM corriere.queue_messages WHERE id = ANY (ARRAY (SELECT id FROM corriere.queue_contents(p_queue)));
    GET DIAGNOSTICS v_count = ROW_COUNT;
    RETURN v_count;
END $$;

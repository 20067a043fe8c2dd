-- SCHEDULED MESSAGES

CREATE OR REPLACE FUNCTION corriere.queue_ms_until(p_time timestamptz) RETURNS bigint LANGUAGE sql AS $$
    SELECT ceil(date_part('epoch', p_time - clock_timestamp()) * 1000)::bigint
$$;

-- Returns the scheduled messages that match, earliest first. A null matches everything.
CREATE OR REPLACE FUNCTION corriere.queue_scheduled(p_destination text, p_job_id text, p_from_ms bigint, p_until_ms bigint)
RETURNS TABLE (id bigint, due_ms bigint, headers text, body bytea) LANGUAGE plpgsql AS $$
#variable_conflict use_column
DECLARE
    v_ids bigint[];
BEGIN
    IF p_job_id IS NOT NULL THEN
        v_ids := ARRAY (SELECT id FROM corriere.queue_messages WHERE job_id = p_job_id);
    ELSIF p_destination IS NOT NULL THEN
        v_ids := ARRAY (
            SELECT id FROM corriere.queue_messages
            WHERE queue IN (p_destination, 'topics') AND state IN ('scheduled', 'retrying')
        );
    ELSE
        v_ids := ARRAY (SELECT id FROM corriere.queue_messages WHERE state IN ('scheduled', 'retrying'));
    END IF;
    RETURN QUERY
        SELECT * FROM (
            SELECT id, (extract(epoch FROM due_at) * 1000)::bigint AS due_ms, headers, body FROM corriere.queue_messages
            WHERE id = ANY (v_ids) AND scheduled_for = coalesce(p_destination, scheduled_for) AND due_at > now()
        ) AS message
        WHERE due_ms BETWEEN coalesce(p_from_ms, due_ms) AND coalesce(p_until_ms, due_ms)
        ORDER BY due_ms;
END $$;

-- Deletes what `queue_scheduled` selects, and returns the number of messages.
CREATE OR REPLACE FUNCTION corriere.queue_cancel(p_destination text, p_job_id text, p_from_ms bigint, p_until_ms bigint)
RETURNS bigint LANGUAGE plpgsql SET lock_timeout = '3s' AS $$
DECLARE
    v_count bigint;
BEGIN
    DELETE FROM corriere.queue_messages WHERE id = ANY (ARRAY (
        SELECT id FROM corriere.queue_scheduled(p_destination, p_job_id, p_from_ms, p_until_ms)
    ));
    GET DIAGNOSTICS v_count = ROW_COUNT;
    RETURN v_count;
END $$;

-- Returns the earliest time, from `p_from` on, at which a delay in the queue ends. That time is in
-- the past while a retry waits for its turn.
CREATE OR REPLACE FUNCTION corriere.queue_next_due(p_queue text, p_from timestamptz) RETURNS timestamptz LANGUAGE plpgsql AS $$
BEGIN
    RETURN least(
        (
            SELECT due_at FROM corriere.queue_messages WHERE queue = p_queue AND state = 'scheduled' AND due_at >= p_from
            ORDER BY due_at LIMIT 1
        ),
        (
            SELECT due_at FROM corriere.queue_messages WHERE queue = p_queue AND state = 'retrying' AND due_at >= p_from
            ORDER BY due_at LIMIT 1
        )
    );
END $$;

-- Moves the due scheduled messages of a queue to the state `ready`. Does the same for the
-- `p_retries` retries that have been due the longest. Delays that ended before `p_from` are
-- ignored.
--
-- Returns the lowest id that has become ready, the number of replaced messages, the end of the next
-- delay, and whether any retries are still waiting for their turn.
CREATE OR REPLACE FUNCTION corriere.queue_end_delays(
    p_queue text, p_from timestamptz, p_retries integer,
    OUT lowest bigint, OUT replaced bigint, OUT next_due timestamptz, OUT has_due_retries boolean
) LANGUAGE plpgsql AS $$
DECLARE
    v_now timestamptz := clock_timestamp();
    v_message record;
    v_retries bigint[];
BEGIN
    replaced := 0;
    has_due_retries := false;
    next_due := corriere.queue_next_due(p_queue, p_from);
    IF next_due IS NULL OR next_due > v_now THEN
        RETURN;
    END IF;
    v_retries := ARRAY (
        SELECT id FROM corriere.queue_messages WHERE queue = p_queue AND state = 'retrying' AND due_at BETWEEN p_from AND v_now
        ORDER BY due_at, id LIMIT p_retries + 1 FOR UPDATE SKIP LOCKED
    );
    has_due_retries := cardinality(v_retries) > p_retries;
    v_retries := v_retries[:p_retries];
    UPDATE corriere.queue_messages SET state = 'ready' WHERE id = ANY (v_retries);
    lowest := (SELECT min(id) FROM unnest(v_retries) AS id);
    FOR v_message IN
        SELECT id, replace_key FROM corriere.queue_messages WHERE queue = p_queue AND state = 'scheduled' AND due_at BETWEEN p_from AND v_now
        ORDER BY due_at, id LIMIT 1000 FOR UPDATE SKIP LOCKED
    LOOP
        IF v_message.replace_key IS NOT NULL THEN
            replaced := replaced + cardinality(corriere.queue_drop_replaced(ARRAY[v_message.id]));
        END IF;
        UPDATE corriere.queue_messages
        SET id = DEFAULT, state = 'ready', delayed_as = 'scheduled', enqueued_at = due_at, due_at = NULL,
            scheduled_for = NULL, job_id = NULL
        WHERE id = v_message.id;
    END LOOP;
    next_due := corriere.queue_next_due(p_queue, p_from);
END $$;

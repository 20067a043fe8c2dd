-- WHAT AN OPERATOR SEES AND CHANGES

-- Returns the single workers that wait for a retry beyond `p_until`, and so start none of the messages that they have.
CREATE OR REPLACE FUNCTION corriere.queue_held_up(p_until timestamptz) RETURNS bigint[] LANGUAGE sql STABLE AS $$
    SELECT ARRAY (
        SELECT id FROM corriere.queue_consumers AS worker WHERE is_ordered AND EXISTS (
            SELECT FROM corriere.queue_messages
            WHERE queue = worker.queue AND state = 'claimed' AND group_key IS NULL AND consumer = worker.id AND due_at > p_until
        )
    )
$$;

-- Returns `waiting`, `scheduled`, `retrying` or `running`. Only a consumer ends a delay, and a single worker keeps its
-- message until the retry, so the time says more than the row's state.
CREATE OR REPLACE FUNCTION corriere.queue_shown_state(p_state corriere.queue_state, p_due_at timestamptz, p_is_held_up boolean)
RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE
        WHEN p_due_at > now() AND p_state = 'scheduled' THEN 'scheduled'
        WHEN p_due_at > now() THEN 'retrying'
        WHEN p_state = 'claimed' AND NOT p_is_held_up THEN 'running'
        ELSE 'waiting'
    END
$$;

-- Returns all messages through the indexes, because the table stays large after a backlog.
CREATE OR REPLACE FUNCTION corriere.queue_all() RETURNS SETOF corriere.queue_messages LANGUAGE sql STABLE AS $$
    SELECT * FROM corriere.queue_messages WHERE state = 'ready'
    UNION ALL
    SELECT * FROM corriere.queue_messages WHERE state = 'parked'
    UNION ALL
    SELECT * FROM corriere.queue_messages WHERE state = 'claimed'
    UNION ALL
    SELECT * FROM corriere.queue_messages WHERE state IN ('scheduled', 'retrying')
$$;

-- Returns the census, which the first caller renews when it is too old. Somebody who `p_is_watching` never waits for more
-- than 10,000 messages to be counted. If there are more and no instance has counted them lately, the result is incomplete.
CREATE OR REPLACE FUNCTION corriere.queue_count(p_is_watching boolean, OUT parts jsonb, OUT is_complete boolean)
LANGUAGE plpgsql AS $$
DECLARE
    v_limit integer := CASE WHEN p_is_watching THEN 10000 END;
    v_census corriere.queue_census;
    v_max_age interval;
    v_total bigint;
    v_held_up bigint[];
BEGIN
    SELECT * INTO v_census FROM corriere.queue_census WHERE id = 1;
    parts := v_census.counts;
    is_complete := true;
    v_max_age := greatest(interval '10 s', 20 * v_census.took);
    IF p_is_watching THEN
        IF v_census.total >= v_limit AND EXISTS (SELECT FROM corriere.queue_all() OFFSET v_limit - 1) THEN
            v_max_age := v_max_age + interval '45 s';
        ELSE
            v_max_age := CASE WHEN v_census.is_outdated THEN interval '0' ELSE interval '1 s' END;
        END IF;
    END IF;
    IF v_census.counted_at BETWEEN now() - v_max_age AND clock_timestamp() THEN
        RETURN;
    END IF;
    IF NOT p_is_watching AND NOT pg_try_advisory_xact_lock(corriere.queue_lock_key('census')) AND parts IS NOT NULL THEN
        RETURN;
    END IF;

    v_held_up := corriere.queue_held_up(now());
    SELECT coalesce(jsonb_agg(counted), '[]'), coalesce(sum(messages), 0) INTO parts, v_total FROM (
        SELECT queue, corriere.queue_shown_state(state, due_at, consumer = ANY (v_held_up)) AS state, count(*) AS messages,
            min(CASE WHEN state = 'scheduled' AND due_at <= now() THEN due_at ELSE enqueued_at END) AS oldest
        FROM (SELECT queue, state, due_at, consumer, enqueued_at FROM corriere.queue_all() LIMIT v_limit) AS message
        GROUP BY 1, 2
    ) AS counted;
    is_complete := v_total IS DISTINCT FROM v_limit;
    IF is_complete THEN
        INSERT INTO corriere.queue_census VALUES (1, now(), clock_timestamp() - now(), false, v_total, parts)
        ON CONFLICT (id) DO UPDATE SET counted_at = now(), took = excluded.took, is_outdated = false, total = v_total, counts = parts;
    END IF;
END $$;

-- Describes the queues `p_expected`, and all that have a message, a consumer or a subscription.
CREATE OR REPLACE FUNCTION corriere.queue_overview(p_expected text[], p_is_watching boolean)
RETURNS TABLE (
    queue text, topic text, subscription text, is_consumed boolean, states text[], counts bigint[], ages_ms bigint[], is_complete boolean
) LANGUAGE sql SET jit = off AS $$
    WITH census AS (
        SELECT * FROM corriere.queue_count(p_is_watching)
    ), counted AS (
        SELECT queue, array_agg(state) AS states, array_agg(messages) AS counts,
            array_agg(-corriere.queue_ms_until(oldest)) AS ages_ms
        FROM census, jsonb_to_recordset(parts) AS part (queue text, state text, messages bigint, oldest timestamptz)
        GROUP BY queue
    ), known AS (
        SELECT queue FROM corriere.queue_consumers UNION SELECT queue FROM corriere.queue_subscriptions
        UNION SELECT queue FROM counted UNION SELECT unnest(p_expected)
    )
    SELECT queue, topic, substring(name FROM '^(?:shared|shared-durable|durable/[^/]*)/(.*)'),
        queue = 'topics' OR queue IN (SELECT queue FROM corriere.queue_consumers),
        coalesce(states, '{}'), coalesce(counts, '{}'), coalesce(ages_ms, '{}'), (SELECT is_complete FROM census)
    FROM known LEFT JOIN counted USING (queue) LEFT JOIN corriere.queue_subscriptions USING (queue)
    WHERE coalesce(topic, queue) NOT LIKE 'temp-%' ORDER BY queue
$$;

-- Returns the first `p_count` ids above `p_after` of the messages in a shown state.
CREATE OR REPLACE FUNCTION corriere.queue_in_state(p_queue text, p_state text, p_after bigint, p_count integer)
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    v_held_up bigint[] := corriere.queue_held_up(now());
BEGIN
    RETURN ARRAY (
        SELECT id FROM (
            -- The few ready messages that wait for a retry are among the oldest.
            SELECT ready.* FROM generate_series(0, 9) AS level, LATERAL (
                SELECT id, state, due_at, consumer FROM corriere.queue_messages
                WHERE queue = p_queue AND state = 'ready' AND (priority, id) > (level, p_after) AND priority <= level
                ORDER BY priority, id LIMIT p_count + 1000
            ) AS ready
            WHERE p_state IN ('waiting', 'retrying')
            UNION ALL
            SELECT id, state, due_at, consumer FROM corriere.queue_messages
            WHERE p_state = 'waiting' AND queue = p_queue AND state = 'parked'
            UNION ALL
            SELECT id, state, due_at, consumer FROM corriere.queue_messages
            WHERE p_state <> 'scheduled' AND queue = p_queue AND state = 'claimed'
            UNION ALL
            SELECT id, state, due_at, consumer FROM corriere.queue_messages
            WHERE p_state <> 'running' AND queue = p_queue AND state IN ('scheduled', 'retrying')
                AND due_at <= CASE WHEN p_state = 'waiting' THEN now() ELSE 'infinity' END
        ) AS message
        WHERE id + 0 > p_after AND corriere.queue_shown_state(state, due_at, consumer = ANY (v_held_up)) = p_state
        ORDER BY id + 0 LIMIT p_count
    );
END $$;

-- Finds up to `p_limit` messages or 8 MiB that have `p_search` as a header or in their payload. It examines up to 50,000
-- or 256 MiB. `next` is the last id that it has examined, if there are more.
CREATE OR REPLACE FUNCTION corriere.queue_search(
    p_queue text, p_state text, p_search text, p_after bigint, p_limit integer,
    OUT ids bigint[], OUT examined bigint, OUT next bigint
) LANGUAGE plpgsql AS $$
DECLARE
    v_count integer := CASE WHEN p_search IS NULL THEN p_limit ELSE 50000 END;
    v_ids bigint[] := corriere.queue_in_state(p_queue, p_state, p_after, v_count + 1);
    v_header text := to_json(p_search);
    v_bytes bytea := convert_to(p_search, 'UTF8');
    v_message record;
    v_examined_bytes bigint := 0;
    v_found_bytes bigint := 0;
BEGIN
    ids := '{}';
    examined := 0;
    FOR v_message IN SELECT id, headers, body FROM corriere.queue_messages WHERE id = ANY (v_ids[:v_count]) ORDER BY id LOOP
        IF cardinality(ids) = p_limit OR v_found_bytes >= 8 * 1024 * 1024 OR v_examined_bytes >= 256 * 1024 * 1024 THEN
            RETURN;
        END IF;
        next := v_message.id;
        examined := examined + 1;
        v_examined_bytes := v_examined_bytes + octet_length(v_message.body);
        IF p_search IS NULL OR strpos(v_message.headers, v_header) > 0 OR position(v_bytes IN v_message.body) > 0 THEN
            ids := ids || v_message.id;
            v_found_bytes := v_found_bytes + octet_length(v_message.body);
        END IF;
    END LOOP;
    next := CASE WHEN cardinality(v_ids) > v_count THEN v_ids[v_count] END;
END $$;

-- Locks and returns those of `p_ids` that are still in the queue and the shown state, and that no consumer is about to
-- start. A consumer that waits for a retry learns of the change from its next poll, for which the margin leaves time.
CREATE OR REPLACE FUNCTION corriere.queue_changeable(p_queue text, p_state text, p_ids bigint[])
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    v_margin timestamptz;
    v_held_up bigint[];
    v_ids bigint[];
    v_is_awaited boolean;
BEGIN
    PERFORM corriere.queue_lock(p_queue, true);
    v_margin := clock_timestamp() + interval '3 s';
    v_held_up := corriere.queue_held_up(v_margin);
    SELECT coalesce(array_agg(id), '{}'), bool_or(state = 'claimed' OR (state = 'ready' AND due_at > now()))
    INTO v_ids, v_is_awaited FROM (
        SELECT id, state, due_at FROM corriere.queue_messages
        WHERE id = ANY (p_ids) AND queue = p_queue
            AND corriere.queue_shown_state(state, due_at, consumer = ANY (v_held_up)) = p_state
            AND (consumer IS NULL OR consumer = ANY (v_held_up) OR due_at > v_margin)
        FOR UPDATE SKIP LOCKED
    ) AS message;
    IF v_is_awaited THEN
        UPDATE corriere.queue_consumers SET must_reload = true WHERE queue = p_queue;
    END IF;
    UPDATE corriere.queue_census SET is_outdated = true WHERE id = 1 AND NOT is_outdated;
    RETURN v_ids;
END $$;

-- Ends a delay, and returns whether it did.
CREATE OR REPLACE FUNCTION corriere.queue_run_now(p_queue text, p_state text, p_id bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    v_ids bigint[] := corriere.queue_changeable(p_queue, p_state, ARRAY [p_id]);
BEGIN
    UPDATE corriere.queue_messages SET due_at = now() WHERE id = ANY (v_ids);
    RETURN FOUND;
END $$;

-- Deletes messages, lets their groups continue, and returns their number.
CREATE OR REPLACE FUNCTION corriere.queue_delete(p_queue text, p_state text, p_ids bigint[]) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_ids bigint[] := corriere.queue_changeable(p_queue, p_state, p_ids);
    v_groups bigint[];
BEGIN
    WITH deleted AS (DELETE FROM corriere.queue_messages WHERE id = ANY (v_ids) RETURNING group_key)
    SELECT array_agg(DISTINCT group_key) INTO v_groups FROM deleted;
    PERFORM corriere.queue_unpark(p_queue, 0, v_groups, 1);
    RETURN cardinality(v_ids);
END $$;

-- Counts up to `up_to` messages of a queue that need a worker now. It is documented, and stays compatible. It only reads,
-- and needs no running instance.
CREATE OR REPLACE FUNCTION corriere.queue_demand(queue_name text, up_to integer DEFAULT 10000) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    v_queue text := 'queue://' || queue_name;
BEGIN
    RETURN count(*) FROM (
        SELECT FROM corriere.queue_messages WHERE queue = v_queue AND state = 'claimed'
        UNION ALL
        SELECT FROM corriere.queue_messages WHERE queue = v_queue AND state = 'ready'
        UNION ALL
        SELECT FROM corriere.queue_messages WHERE queue = v_queue AND state IN ('scheduled', 'retrying') AND due_at <= now()
        LIMIT up_to
    ) AS due;
END $$;

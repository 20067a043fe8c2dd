-- WHAT AN OPERATOR SEES AND CHANGES

-- Returns the name that a listener has given to a subscription, or null if it has none.
CREATE OR REPLACE FUNCTION corriere.queue_subscription_name(p_name text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT substring(p_name FROM '^(?:shared|shared-durable|durable/[^/]*)/(.*)')
$$;

-- Returns the consumers with a single worker that wait for a retry until after `p_until`. While it
-- waits, such a consumer starts none of its claimed messages.
CREATE OR REPLACE FUNCTION corriere.queue_held_up(p_until timestamptz) RETURNS bigint[] LANGUAGE sql STABLE AS $$
    SELECT ARRAY (
        SELECT id FROM corriere.queue_consumers AS worker WHERE is_ordered AND EXISTS (
            SELECT FROM corriere.queue_messages
            WHERE queue = worker.queue AND state = 'claimed' AND group_key IS NULL AND consumer = worker.id AND due_at > p_until
        )
    )
$$;

-- Returns the state that an operator sees: `waiting`, `scheduled`, `retrying` or `running`.
--
-- The shown state does not change when a delay ends, so that an action on one state never affects
-- the messages of another state. A claimed message can be shown as `retrying`, because a single
-- worker keeps its message until the retry.
CREATE OR REPLACE FUNCTION corriere.queue_shown_state(
    p_state corriere.queue_state, p_delayed_as corriere.queue_state, p_due_at timestamptz, p_is_held_up boolean
) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE
        WHEN p_state = 'scheduled' THEN 'scheduled'
        WHEN p_state = 'retrying' OR p_due_at > now() THEN 'retrying'
        WHEN p_state = 'claimed' AND NOT p_is_held_up THEN 'running'
        ELSE coalesce(p_delayed_as::text, 'waiting')
    END
$$;

-- Returns the queues that have messages. Each costs one lookup in each index, however many messages
-- it has.
CREATE OR REPLACE FUNCTION corriere.queue_names() RETURNS SETOF text LANGUAGE plpgsql STABLE AS $$
DECLARE
    v_queue text COLLATE "C" := '';
BEGIN
    LOOP
        v_queue := least(
            (SELECT queue FROM corriere.queue_messages WHERE state = 'ready' AND queue > v_queue ORDER BY queue LIMIT 1),
            (SELECT queue FROM corriere.queue_messages WHERE state = 'parked' AND queue > v_queue ORDER BY queue LIMIT 1),
            (SELECT queue FROM corriere.queue_messages WHERE state IN ('claimed', 'retrying') AND queue > v_queue ORDER BY queue LIMIT 1),
            (SELECT queue FROM corriere.queue_messages WHERE state IN ('scheduled', 'retrying') AND queue > v_queue ORDER BY queue LIMIT 1)
        );
        EXIT WHEN v_queue IS NULL;
        RETURN NEXT v_queue;
    END LOOP;
END $$;

-- Returns the cached message counts of all queues.
--
-- The counts expire when they are older than both `p_max_age` and 20 times the duration of the last
-- count. The first caller after that counts again. It reads at most 50,000 messages of a queue from
-- each index, so that a backlog neither slows the count nor hides other queues.
CREATE OR REPLACE FUNCTION corriere.queue_count(p_max_age interval) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    v_limit constant integer := 50000;
    v_census corriere.queue_census;
    v_held_up bigint[];
    v_counts jsonb;
BEGIN
    SELECT * INTO v_census FROM corriere.queue_census WHERE id = 1;
    IF v_census.counted_at BETWEEN now() - greatest(p_max_age, 20 * v_census.took) AND clock_timestamp()
        AND NOT v_census.is_outdated
    THEN
        RETURN v_census.counts;
    END IF;
    IF NOT pg_try_advisory_xact_lock(corriere.queue_lock_key('census')) AND v_census.counts IS NOT NULL THEN
        RETURN v_census.counts;
    END IF;

    v_held_up := corriere.queue_held_up(now());
    SELECT coalesce(jsonb_agg(counted), '[]') INTO v_counts FROM corriere.queue_names() AS name, LATERAL (
        SELECT name AS queue, state, count(*) FILTER (WHERE is_counted) AS messages, count(*) < v_limit AS is_complete,
            min(enqueued_at) FILTER (WHERE is_counted) AS oldest,
            count(*) FILTER (WHERE is_counted AND state <> 'running' AND (due_at > now()) IS NOT TRUE) AS due_messages,
            -- A retry that a consumer has given back has no record of when it became due.
            min(coalesce(due_at, CASE WHEN state <> 'retrying' THEN enqueued_at END))
                FILTER (WHERE is_counted AND state <> 'running') AS first_due
        FROM (
            -- The ready messages that have been delayed use up the limit here, but are counted
            -- below.
            SELECT 'waiting' AS state, delayed_as IS NULL AS is_counted, enqueued_at, NULL::timestamptz AS due_at FROM (
                (SELECT delayed_as, enqueued_at FROM corriere.queue_messages WHERE queue = name AND state = 'ready' LIMIT v_limit)
                UNION ALL
                (SELECT delayed_as, enqueued_at FROM corriere.queue_messages WHERE queue = name AND state = 'parked' LIMIT v_limit)
            ) AS waiting
            UNION ALL
            SELECT kind::text, true, enqueued_at, due_at
            FROM unnest('{scheduled,retrying}'::corriere.queue_state[]) AS kind, LATERAL (
                (
                    SELECT enqueued_at, due_at FROM corriere.queue_messages
                    WHERE delayed_as = kind AND queue >= name AND queue <= name AND state IN ('ready', 'parked')
                    ORDER BY queue, id LIMIT v_limit
                )
                UNION ALL
                (
                    SELECT enqueued_at, due_at FROM corriere.queue_messages
                    WHERE queue = name AND state = kind AND state IN ('scheduled', 'retrying') ORDER BY due_at LIMIT v_limit
                )
            ) AS delayed
            UNION ALL
            SELECT corriere.queue_shown_state(state, delayed_as, due_at, consumer = ANY (v_held_up)), true, enqueued_at, due_at
            FROM corriere.queue_messages WHERE queue = name AND state = 'claimed'
        ) AS message
        GROUP BY state
    ) AS counted;
    INSERT INTO corriere.queue_census VALUES (1, now(), clock_timestamp() - now(), false, v_counts)
    ON CONFLICT (id) DO UPDATE SET counted_at = now(), took = excluded.took, is_outdated = false, counts = v_counts;
    RETURN v_counts;
END $$;

-- Describes the queues `p_expected`, and every queue that has a message, a consumer or a
-- subscription. A queue has one row for each state in which it has messages. An empty queue has a
-- single row without a state.
CREATE OR REPLACE FUNCTION corriere.queue_overview(p_expected text[], p_max_age_ms bigint)
RETURNS TABLE (
    queue text, topic text, subscription text, is_consumed boolean,
    state text, messages bigint, is_complete boolean, age_ms bigint, due_messages bigint, due_for_ms bigint
) LANGUAGE sql SET jit = off AS $$
    WITH counted AS (
        SELECT * FROM jsonb_to_recordset(corriere.queue_count(p_max_age_ms * interval '1 millisecond')) AS part (
            queue text, state text, messages bigint, is_complete boolean, oldest timestamptz, due_messages bigint, first_due timestamptz
        )
    ), known AS (
        SELECT queue FROM corriere.queue_consumers UNION SELECT queue FROM corriere.queue_subscriptions
        UNION SELECT queue FROM counted UNION SELECT unnest(p_expected)
    )
    SELECT queue, topic, corriere.queue_subscription_name(name),
        queue = 'topics' OR queue IN (SELECT queue FROM corriere.queue_consumers),
        state, messages, is_complete, -corriere.queue_ms_until(oldest),
        due_messages, CASE WHEN first_due <= now() THEN -corriere.queue_ms_until(first_due) END
    FROM known LEFT JOIN counted USING (queue) LEFT JOIN corriere.queue_subscriptions USING (queue)
    WHERE coalesce(topic, queue) NOT LIKE 'temp-%' ORDER BY queue
$$;

-- Returns the first `p_count` ids above `p_after` of the messages in a shown state.
CREATE OR REPLACE FUNCTION corriere.queue_in_state(p_queue text, p_state text, p_after bigint, p_count integer)
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    v_held_up bigint[] := corriere.queue_held_up(now());
    v_delayed_as corriere.queue_state;
BEGIN
    IF p_state IN ('scheduled', 'retrying') THEN
        v_delayed_as := p_state;
    END IF;
    RETURN ARRAY (
        SELECT id FROM (
            SELECT ready.id FROM generate_series(0, 9) AS level, LATERAL (
                SELECT id FROM corriere.queue_messages
                WHERE queue = p_queue AND state = 'ready' AND (priority, id) > (level, p_after) AND priority <= level
                    AND delayed_as IS NULL
                ORDER BY priority, id LIMIT p_count
            ) AS ready
            WHERE p_state = 'waiting'
            UNION ALL
            SELECT id FROM corriere.queue_messages
            WHERE p_state = 'waiting' AND queue = p_queue AND state = 'parked' AND delayed_as IS NULL
            UNION ALL
            (
                SELECT id FROM corriere.queue_messages
                WHERE delayed_as = v_delayed_as AND (queue, id) > (p_queue, p_after) AND queue <= p_queue AND state IN ('ready', 'parked')
                ORDER BY queue, id LIMIT p_count
            )
            UNION ALL
            (
                SELECT id FROM corriere.queue_messages
                WHERE p_state = 'scheduled' AND (queue, id) > (p_queue, p_after) AND queue <= p_queue
                    AND state = 'scheduled' AND priority >= 0
                ORDER BY queue, id LIMIT p_count
            )
            UNION ALL
            SELECT id FROM corriere.queue_messages
            WHERE p_state = 'retrying' AND queue = p_queue AND state = v_delayed_as AND state IN ('scheduled', 'retrying')
            UNION ALL
            SELECT id FROM corriere.queue_messages
            WHERE queue = p_queue AND state = 'claimed'
                AND corriere.queue_shown_state(state, delayed_as, due_at, consumer = ANY (v_held_up)) = p_state
        ) AS message
        WHERE id + 0 > p_after ORDER BY id + 0 LIMIT p_count
    );
END $$;

-- Returns the messages among `p_ids` that still exist. A message that replaces another can inherit
-- its id, but gets a new revision. `row_revision` is null unless the message has inherited its id.
CREATE OR REPLACE FUNCTION corriere.queue_revisions(p_ids bigint[])
RETURNS TABLE (row_id bigint, row_revision bigint) LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY SELECT id, CASE WHEN revision > id THEN revision END FROM corriere.queue_messages
    WHERE id = ANY (p_ids) ORDER BY id;
END $$;

-- Finds the messages that have `p_search` as their id, correlation id or group, or in their
-- payload. With `p_may_be_escaped`, it also finds the payloads in which JSON's escapes could hide
-- the text.
--
-- The search stops when it has found `p_limit` messages or `p_max_bytes` bytes. It also stops when
-- it has examined 50,000 messages or 256 MiB. If messages remain, `next` is the last id that was
-- examined.
CREATE OR REPLACE FUNCTION corriere.queue_search(
    p_queue text, p_state text, p_search text, p_may_be_escaped boolean, p_after bigint,
    p_limit integer, p_max_bytes bigint, OUT ids bigint[], OUT examined bigint, OUT next bigint
) LANGUAGE plpgsql AS $$
DECLARE
    v_count integer := CASE WHEN p_search IS NULL THEN p_limit ELSE 50000 END;
    v_ids bigint[] := corriere.queue_in_state(p_queue, p_state, p_after, v_count + 1);
    -- The headers are JSON in ASCII, so any other text shows there as an escape sequence.
    v_header text := CASE WHEN to_json(p_search)::text ~ E'[^ -~]|\\\\' THEN E'\\'
        ELSE to_json(p_search)::text END;
    v_bytes bytea := convert_to(p_search, 'UTF8');
    v_escape bytea := convert_to(E'\\u00', 'UTF8');
    -- Also compare the hash of the group, because the headers store a group in escaped form unless
    -- it is plain ASCII.
    v_group_key bigint := ('x' || encode(sha256(v_bytes), 'hex'))::bit(64)::bigint | 1;
    v_message record;
    v_headers jsonb;
    v_examined_bytes bigint := 0;
    v_found_bytes bigint := 0;
BEGIN
    ids := '{}';
    examined := 0;
    FOR v_message IN SELECT id, group_key, headers, body FROM corriere.queue_messages WHERE id = ANY (v_ids[:v_count]) ORDER BY id LOOP
        IF cardinality(ids) = p_limit OR v_found_bytes >= p_max_bytes OR v_examined_bytes >= 256 * 1024 * 1024 THEN
            RETURN;
        END IF;
        next := v_message.id;
        examined := examined + 1;
        v_examined_bytes := v_examined_bytes + octet_length(v_message.body);
        -- Parsing is slow, so the headers are parsed only if one of them can match.
        v_headers := CASE WHEN strpos(v_message.headers, v_header) > 0 THEN corriere.json_or_null(convert_to(v_message.headers, 'UTF8')) END;
        IF p_search IS NULL OR p_search IN (v_headers ->> 'jms-message-id', v_headers ->> 'JMSXGroupID')
            OR p_search = v_headers ->> 'jms-correlation-id'
            OR v_message.group_key = v_group_key OR position(v_bytes IN v_message.body) > 0
            OR (p_may_be_escaped AND position(v_escape IN v_message.body) > 0)
        THEN
            ids := ids || v_message.id;
            v_found_bytes := v_found_bytes + octet_length(v_message.body);
        END IF;
    END LOOP;
    next := CASE WHEN cardinality(v_ids) > v_count THEN v_ids[v_count] END;
END $$;

-- Locks and returns the messages among `p_ids` that an operator may change. Such a message is still
-- in the queue and in the shown state `p_state`, and no consumer is about to start it. A message
-- that has inherited its id is left out, unless its revision is among `p_revisions`.
--
-- A consumer that waits for a retry learns of the change from its next poll. `v_margin` leaves time
-- for that poll.
CREATE OR REPLACE FUNCTION corriere.queue_changeable(p_queue text, p_state text, p_ids bigint[], p_revisions bigint[])
RETURNS bigint[] LANGUAGE plpgsql SET lock_timeout = '3s' AS $$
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
            AND corriere.queue_shown_state(state, delayed_as, due_at, consumer = ANY (v_held_up)) = p_state
            AND ((revision > id) IS NOT TRUE OR revision = ANY (p_revisions))
            AND (consumer IS NULL OR consumer = ANY (v_held_up) OR due_at > v_margin)
        FOR UPDATE SKIP LOCKED
    ) AS message;
    IF v_is_awaited THEN
        UPDATE corriere.queue_consumers SET must_reload = true WHERE queue = p_queue;
    END IF;
    UPDATE corriere.queue_census SET is_outdated = true WHERE id = 1 AND NOT is_outdated;
    RETURN v_ids;
END $$;

-- Ends the delays of messages, and returns their number. A message that is due already keeps its
-- place.
CREATE OR REPLACE FUNCTION corriere.queue_run_now(p_queue text, p_state text, p_ids bigint[], p_revisions bigint[])
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_ids bigint[] := corriere.queue_changeable(p_queue, p_state, p_ids, p_revisions);
BEGIN
    UPDATE corriere.queue_messages SET due_at = now() WHERE id = ANY (v_ids) AND due_at > now();
    RETURN cardinality(v_ids);
END $$;

-- Deletes messages, lets their groups continue, and returns their number.
CREATE OR REPLACE FUNCTION corriere.queue_delete(p_queue text, p_state text, p_ids bigint[], p_revisions bigint[])
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_ids bigint[] := corriere.queue_changeable(p_queue, p_state, p_ids, p_revisions);
    v_groups bigint[];
BEGIN
    WITH deleted AS (DELETE FROM corriere.queue_messages WHERE id = ANY (v_ids) RETURNING group_key)
    SELECT array_agg(DISTINCT group_key) INTO v_groups FROM deleted;
    PERFORM corriere.queue_unpark(p_queue, 0, v_groups, 1);
    RETURN cardinality(v_ids);
END $$;

-- Counts the messages that are running or that a new worker could run, up to a maximum of `up_to`.
-- `destination` is a queue or a topic. For a topic, the counts of all subscriptions are added up,
-- unless `subscription` names one of them.
--
-- This function is documented, and stays compatible. It only reads, and needs no running instance.
CREATE OR REPLACE FUNCTION corriere.queue_demand(destination text, up_to integer DEFAULT 10000, subscription text DEFAULT NULL)
RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    v_destination text := CASE WHEN destination LIKE '%://%' THEN destination ELSE 'queue://' || destination END;
    -- If a data source uses this schema, its tables list the paused listeners and the scheduled
    -- jobs.
    v_has_data_source boolean := to_regclass('corriere.corriere_service') IS NOT NULL;
    v_queue text;
    v_subscription text;
    v_demand bigint := 0;
BEGIN
    FOR v_queue, v_subscription IN
        SELECT v_destination, NULL WHERE v_destination LIKE 'queue:%'
        UNION ALL
        SELECT queue, corriere.queue_subscription_name(name) FROM corriere.queue_subscriptions WHERE topic = v_destination
    LOOP
        CONTINUE WHEN subscription IS NOT NULL AND subscription IS DISTINCT FROM v_subscription;
        IF v_has_data_source THEN
            CONTINUE WHEN EXISTS (
                SELECT FROM corriere.corriere_service WHERE kind = 'pause' AND corriere.json_or_null(content) -> 'database_queue'
                    = jsonb_build_object('destination', v_destination, 'subscription', v_subscription)
            );
            -- A due job counts as demand, because only a running worker sends the message for it.
            v_demand := v_demand + count(*) FROM corriere.corriere_jobs
            WHERE 'queue://' || job = v_queue AND next_run BETWEEN 1 AND extract(epoch FROM now()) * 1000;
        END IF;
        v_demand := v_demand + count(*) FROM (
            SELECT FROM corriere.queue_messages WHERE queue = v_queue AND state = 'claimed'
            UNION ALL
            SELECT FROM corriere.queue_messages WHERE queue = v_queue AND state = 'ready'
            UNION ALL
            SELECT FROM corriere.queue_messages WHERE queue = v_queue AND state IN ('scheduled', 'retrying') AND due_at <= now()
            LIMIT up_to
        ) AS due;
    END LOOP;
    IF v_destination LIKE 'topic:%' THEN
        -- Only a running instance passes a delayed message on to the subscriptions.
        v_demand := v_demand + count(*) FROM (
            SELECT FROM corriere.queue_messages
            WHERE queue = 'topics' AND state = 'scheduled' AND due_at <= now() AND scheduled_for = v_destination LIMIT up_to
        ) AS due;
    END IF;
    RETURN least(v_demand, up_to);
END $$;

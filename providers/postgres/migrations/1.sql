-- Version 1 of the queues of Corriere.
--
-- Each operation is a function, because a function takes a new snapshot after each lock within one round trip, and
-- can fix the planner's settings without changing the session.

-- TABLES

CREATE TABLE corriere.queue_versions (version integer PRIMARY KEY);

-- A connection of an application, with the lease that covers all that it holds.
CREATE TABLE corriere.queue_clients (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    process bigint NOT NULL,
    client_id text UNIQUE,
    renewed_at timestamptz NOT NULL,
    lease interval NOT NULL,
    has_ended boolean NOT NULL DEFAULT false
);

-- A client's use of one queue. Its id is the token that fences acknowledgements.
CREATE TABLE corriere.queue_consumers (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    client bigint NOT NULL REFERENCES corriere.queue_clients,
    queue text COLLATE "C" NOT NULL,
    is_exclusive boolean NOT NULL,
    is_ordered boolean NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE INDEX ON corriere.queue_consumers (queue);
CREATE INDEX ON corriere.queue_consumers (client);

-- A subscription is a queue that gets a copy of each message of its topic. A new one never reuses a queue.
CREATE TABLE corriere.queue_subscriptions (
    name text COLLATE "C" PRIMARY KEY,
    queue text COLLATE "C" NOT NULL UNIQUE,
    topic text COLLATE "C" NOT NULL,
    -- A regular expression, if the topic has wildcards.
    pattern text,
    filter text NOT NULL,
    is_durable boolean NOT NULL
);
CREATE INDEX ON corriere.queue_subscriptions (topic);
CREATE INDEX ON corriere.queue_subscriptions (pattern) WHERE pattern IS NOT NULL;

CREATE TABLE corriere.queue_temporaries (
    destination text COLLATE "C" PRIMARY KEY,
    client bigint NOT NULL REFERENCES corriere.queue_clients
);
CREATE INDEX ON corriere.queue_temporaries (client);

CREATE TABLE corriere.queue_duplicate_ids (digest bytea PRIMARY KEY, expires_at timestamptz NOT NULL);
CREATE INDEX ON corriere.queue_duplicate_ids (expires_at);

CREATE TYPE corriere.queue_state AS ENUM (
    'scheduled', -- Sent with a delay. It gets a new id, at the end of its queue, when it is due.
    'ready',
    'parked',    -- A claim has found it behind another message of its group, and no claim reads it again.
    'claimed',
    'retrying'   -- Failed. It keeps its id, and holds back its group until it is due.
);

-- Ids must increase across sessions, so none are cached.
CREATE SEQUENCE corriere.queue_message_ids CACHE 1;

CREATE TABLE corriere.queue_messages (
    id bigint PRIMARY KEY DEFAULT nextval('corriere.queue_message_ids'),
    -- The hash of the message's group.
    group_key bigint,
    consumer bigint,
    enqueued_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- The end of a delay. A ready or claimed message has one if later messages must wait for its retry.
    due_at timestamptz,
    state corriere.queue_state NOT NULL,
    failures integer NOT NULL DEFAULT 0,
    priority smallint NOT NULL,
    -- 1: redelivered. 2: has failed a conversion. 4: was held by a process that died. 8: a handler has it.
    flags smallint NOT NULL DEFAULT 0,
    -- Such as `queue://orders`. The scheduled messages of all topics wait in `topics`.
    queue text COLLATE "C" NOT NULL,
    -- The destination and the id for cancelling, while the message is scheduled.
    scheduled_for text COLLATE "C",
    job_id text COLLATE "C",
    replace_key bytea,
    body bytea NOT NULL
) WITH (
    -- The share of dead rows says nothing here: a claim passes them however long the backlog is.
    autovacuum_vacuum_scale_factor = 0,
    autovacuum_vacuum_threshold = 10000,
    autovacuum_vacuum_cost_delay = 0,
    vacuum_index_cleanup = on,
    -- Truncation takes a lock that would stop all queues.
    vacuum_truncate = off
);

-- The table is empty at one moment and huge at the next, so its statistics mean nothing. Each query below is therefore
-- written so that only one index can answer it. That is the reason for conditions such as `a >= x AND a <= x`, and for
-- `id + 0`: with the plain form, the planner may walk the primary key instead.
CREATE INDEX queue_messages_ready ON corriere.queue_messages (queue, priority, id) WHERE state = 'ready';
CREATE INDEX queue_messages_waiting_in_group ON corriere.queue_messages (queue, group_key, id)
    WHERE state IN ('ready', 'parked') AND group_key IS NOT NULL;
CREATE INDEX queue_messages_parked ON corriere.queue_messages (queue) WHERE state = 'parked';
-- A claim changes `consumer`. If it changed no column of this index, each full page would be searched for old versions.
CREATE INDEX queue_messages_held ON corriere.queue_messages (queue, group_key, consumer)
    WHERE state IN ('claimed', 'retrying');
CREATE INDEX queue_messages_due ON corriere.queue_messages (queue, due_at, id) WHERE state IN ('scheduled', 'retrying');
CREATE INDEX queue_messages_replaceable ON corriere.queue_messages (replace_key) WHERE replace_key IS NOT NULL;
CREATE INDEX queue_messages_job ON corriere.queue_messages USING hash (job_id) WHERE job_id IS NOT NULL;

-- For operators. It reads the whole table.
CREATE VIEW corriere.queue_backlog AS
    SELECT queue, state, count(*) AS messages, now() - min(enqueued_at) AS oldest
    FROM corriere.queue_messages GROUP BY queue, state;

CREATE FUNCTION corriere.queue_ms_until(p_time timestamptz) RETURNS bigint LANGUAGE sql AS $$
    SELECT ceil(date_part('epoch', p_time - clock_timestamp()) * 1000)::bigint
$$;

-- SENDING

-- Stores one message. 0 or an empty value stands for "none", because not every caller can bind a null. Returns
-- `stored`, `replaced`, `duplicate`, `no_subscriber` or `no_destination`.
CREATE FUNCTION corriere.queue_send(
    p_destination text, p_body bytea, p_priority bigint, p_group_key bigint, p_replace_key bytea,
    p_duplicate_id bytea, p_delay_ms bigint, p_job_id text
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    -- `queue_renew` relies on a transaction having its own id before it takes that of a message.
    v_transaction xid8 := pg_current_xact_id();
    v_is_topic boolean := p_destination LIKE 'topic:%' OR p_destination LIKE 'temp-topic:%';
    v_outcome text := 'stored';
BEGIN
    IF p_destination LIKE 'temp-%' THEN
        IF NOT corriere.queue_exists(p_destination) THEN
            RETURN 'no_destination';
        END IF;
    END IF;
    IF p_duplicate_id <> '' THEN
        INSERT INTO corriere.queue_duplicate_ids AS known VALUES (p_duplicate_id, now() + interval '24 hours')
        ON CONFLICT (digest) DO UPDATE SET expires_at = excluded.expires_at WHERE known.expires_at < now();
        IF NOT FOUND THEN
            RETURN 'duplicate';
        END IF;
    END IF;
    IF p_replace_key <> '' THEN
        IF corriere.queue_replace(p_replace_key) THEN
            v_outcome := 'replaced';
        END IF;
    END IF;

    IF p_delay_ms > 0 THEN
        INSERT INTO corriere.queue_messages
            (queue, state, priority, group_key, replace_key, body, due_at, scheduled_for, job_id)
        VALUES (
            CASE WHEN v_is_topic THEN 'topics' ELSE p_destination END, 'scheduled', p_priority,
            nullif(p_group_key, 0), nullif(p_replace_key, ''), p_body,
            clock_timestamp() + p_delay_ms * interval '1 millisecond', p_destination, p_job_id
        );
    ELSIF NOT v_is_topic THEN
        INSERT INTO corriere.queue_messages (queue, state, priority, group_key, replace_key, body)
        VALUES (p_destination, 'ready', p_priority, nullif(p_group_key, 0), nullif(p_replace_key, ''), p_body);
    ELSIF NOT corriere.queue_fan_out(p_destination, p_body, p_priority, nullif(p_group_key, 0)) THEN
        v_outcome := 'no_subscriber';
    END IF;
    RETURN v_outcome;
END $$;

-- Returns whether a temporary destination or the queue of a subscription exists.
CREATE FUNCTION corriere.queue_exists(p_queue text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN EXISTS (SELECT FROM corriere.queue_temporaries WHERE destination = p_queue)
        OR EXISTS (SELECT FROM corriere.queue_subscriptions WHERE queue = p_queue);
END $$;

CREATE FUNCTION corriere.queue_fan_out(p_topic text, p_body bytea, p_priority bigint, p_group_key bigint)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO corriere.queue_messages (queue, state, priority, group_key, body)
    SELECT queue, 'ready', p_priority, p_group_key, p_body FROM (
        SELECT queue FROM corriere.queue_subscriptions WHERE topic = p_topic
        UNION ALL
        SELECT queue FROM corriere.queue_subscriptions WHERE pattern IS NOT NULL AND p_topic ~ pattern
    ) AS subscription;
    RETURN FOUND;
END $$;

-- Deletes the waiting messages with a key, as far as that needs no waiting and cannot strand a parked message.
-- `queue_drop_replaced` catches the others before they are delivered.
CREATE FUNCTION corriere.queue_replace(p_key bytea) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    -- At a higher level, a claim since the snapshot would abort the application's transaction.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RETURN false;
    END IF;
    DELETE FROM corriere.queue_messages WHERE id = ANY (ARRAY (
        SELECT id FROM corriere.queue_messages
        WHERE replace_key = p_key AND consumer IS NULL AND (group_key IS NULL OR job_id IS NOT NULL)
        FOR UPDATE SKIP LOCKED
    ));
    RETURN FOUND;
END $$;

-- Deletes those of the given messages for which a later one with the same key is waiting, and returns their groups. One
-- that is claimed replaces nothing: its handler may have started before the earlier message was committed.
CREATE FUNCTION corriere.queue_drop_replaced(p_ids bigint[]) RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    v_groups bigint[];
BEGIN
    WITH dropped AS (
        DELETE FROM corriere.queue_messages AS message
        WHERE id = ANY (p_ids) AND id + 0 < (
            SELECT max(id + 0) FROM corriere.queue_messages WHERE replace_key = message.replace_key AND consumer IS NULL
        )
        RETURNING group_key
    )
    SELECT coalesce(array_agg(group_key), '{}') INTO v_groups FROM dropped;
    RETURN v_groups;
END $$;

-- Deletes a consumed message. Returns false if the consumer has lost it. The consumer's next exchange, or else its
-- end, lets the message's group continue.
CREATE FUNCTION corriere.queue_acknowledge(p_id bigint, p_consumer bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM corriere.queue_messages WHERE id = p_id AND consumer = p_consumer;
    RETURN FOUND;
END $$;

-- Applies acknowledgements and sends together, and returns the outcome of each send.
CREATE FUNCTION corriere.queue_commit(
    p_ids bigint[], p_consumers bigint[], p_destinations text[], p_bodies bytea[], p_priorities bigint[],
    p_group_keys bigint[], p_replace_keys bytea[], p_duplicate_ids bytea[], p_delays_ms bigint[], p_job_ids text[]
) RETURNS text[] LANGUAGE plpgsql SET lock_timeout = '3s' AS $$
BEGIN
    FOR i IN 1 .. cardinality(p_ids) LOOP
        IF NOT corriere.queue_acknowledge(p_ids[i], p_consumers[i]) THEN
            RAISE 'the lease on message % has ended', p_ids[i] USING ERRCODE = 'CQ001';
        END IF;
    END LOOP;
    RETURN ARRAY (
        SELECT corriere.queue_send(destination, body, priority, group_key, replace_key, duplicate_id, delay_ms, job_id)
        FROM unnest(
            p_destinations, p_bodies, p_priorities, p_group_keys, p_replace_keys, p_duplicate_ids, p_delays_ms, p_job_ids
        ) AS message (destination, body, priority, group_key, replace_key, duplicate_id, delay_ms, job_id)
    );
END $$;

-- Sends `p_notifications[i]` if `p_transactions[i]` is 0 or has committed. Returns the transactions that are still open.
CREATE FUNCTION corriere.queue_announce(p_notifications text[], p_transactions bigint[])
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    v_snapshot pg_snapshot := pg_current_snapshot();
    v_open bigint[] := '{}';
BEGIN
    FOR i IN 1 .. cardinality(p_notifications) LOOP
        IF p_transactions[i] = 0 OR pg_visible_in_snapshot(p_transactions[i]::text::xid8, v_snapshot) THEN
            PERFORM pg_notify('corriere', p_notifications[i]);
        ELSE
            v_open := v_open || p_transactions[i];
        END IF;
    END LOOP;
    RETURN v_open;
END $$;

-- SCHEDULED MESSAGES

-- Returns the scheduled messages that match, earliest first. A null matches everything.
CREATE FUNCTION corriere.queue_scheduled(p_destination text, p_job_id text, p_from_ms bigint, p_until_ms bigint)
RETURNS TABLE (id bigint, due_ms bigint, body bytea) LANGUAGE plpgsql AS $$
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
            SELECT id, (extract(epoch FROM due_at) * 1000)::bigint AS due_ms, body FROM corriere.queue_messages
            WHERE id = ANY (v_ids) AND scheduled_for = coalesce(p_destination, scheduled_for) AND due_at > now()
        ) AS message
        WHERE due_ms BETWEEN coalesce(p_from_ms, due_ms) AND coalesce(p_until_ms, due_ms)
        ORDER BY due_ms;
END $$;

-- Deletes what `queue_scheduled` selects, and returns the number of messages.
CREATE FUNCTION corriere.queue_cancel(p_destination text, p_job_id text, p_from_ms bigint, p_until_ms bigint)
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

-- Ends the delays of a queue that are over. Returns the lowest id that has become ready, the number of replaced
-- messages, and the time until the next delay ends.
CREATE FUNCTION corriere.queue_end_delays(p_queue text, OUT lowest bigint, OUT replaced bigint, OUT next_ms bigint)
LANGUAGE plpgsql AS $$
DECLARE
    v_now timestamptz := clock_timestamp();
    v_message record;
BEGIN
    replaced := 0;
    FOR v_message IN
        SELECT id, state, replace_key FROM corriere.queue_messages
        WHERE queue = p_queue AND state IN ('scheduled', 'retrying') AND due_at <= v_now
        ORDER BY due_at, id LIMIT 1000 FOR UPDATE SKIP LOCKED
    LOOP
        IF v_message.state = 'retrying' THEN
            UPDATE corriere.queue_messages SET state = 'ready', due_at = NULL WHERE id = v_message.id;
            lowest := least(lowest, v_message.id);
            CONTINUE;
        END IF;
        -- With its new id, the message would seem to be the latest of its key.
        IF v_message.replace_key IS NOT NULL THEN
            replaced := replaced + cardinality(corriere.queue_drop_replaced(ARRAY[v_message.id]));
        END IF;
        UPDATE corriere.queue_messages
        SET id = DEFAULT, state = 'ready', enqueued_at = due_at, due_at = NULL, scheduled_for = NULL, job_id = NULL
        WHERE id = v_message.id;
    END LOOP;
    SELECT corriere.queue_ms_until(due_at) INTO next_ms FROM corriere.queue_messages
    WHERE queue = p_queue AND state IN ('scheduled', 'retrying') ORDER BY due_at LIMIT 1;
END $$;

-- CONSUMING
--
-- A group belongs to the consumer that has claimed any of its messages, and to nobody while one is retrying. Whoever
-- decides about a group holds the exclusive lock of its queue, so parking cannot race with unparking. A queue without
-- groups needs only the shared lock, which keeps a consumer from ending during its claim.

CREATE FUNCTION corriere.queue_lock(p_queue text, p_is_exclusive boolean) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    v_key bigint := hashtextextended('corriere' || p_queue, 0);
BEGIN
    IF p_is_exclusive THEN
        PERFORM pg_advisory_xact_lock(v_key);
    ELSE
        PERFORM pg_advisory_xact_lock_shared(v_key);
    END IF;
END $$;

-- Fails if a consumer has ended. Returns false if it must leave the queue to another one for now.
CREATE FUNCTION corriere.queue_has_turn(p_consumer bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    v_me record;
    v_other record;
BEGIN
    SELECT consumer.*, client.process INTO v_me
    FROM corriere.queue_consumers AS consumer JOIN corriere.queue_clients AS client ON client.id = consumer.client
    WHERE consumer.id = p_consumer AND NOT client.has_ended;
    IF NOT FOUND THEN
        RAISE 'the lease of consumer % has ended', p_consumer USING ERRCODE = 'CQ001';
    END IF;
    FOR v_other IN
        SELECT consumer.id, consumer.is_exclusive,
            client.process <> v_me.process AND NOT client.has_ended AND client.renewed_at < v_me.created_at AS is_silent
        FROM corriere.queue_consumers AS consumer JOIN corriere.queue_clients AS client ON client.id = consumer.client
        WHERE consumer.queue = v_me.queue AND consumer.id <> p_consumer
    LOOP
        IF v_other.is_exclusive AND (v_other.id < p_consumer OR NOT v_me.is_exclusive) THEN
            RETURN false;
        END IF;
        -- After a crash, a single worker must not overtake the messages that its previous process had claimed.
        IF v_me.is_ordered AND v_other.is_silent THEN
            PERFORM FROM corriere.queue_messages
            WHERE queue = v_me.queue AND state = 'claimed' AND consumer = v_other.id LIMIT 1;
            IF FOUND THEN
                RETURN false;
            END IF;
        END IF;
    END LOOP;
    RETURN true;
END $$;

-- Deletes the messages `p_consumed`, and stores the new state of the messages `p_ids`. Ignores those that the consumer
-- no longer has. Returns the lowest id that has become ready.
CREATE FUNCTION corriere.queue_settle(
    p_consumer bigint, p_consumed bigint[], p_ids bigint[], p_states text[], p_failures integer[], p_flags smallint[],
    p_delays_ms bigint[]
) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_change record;
    v_lowest bigint;
BEGIN
    IF cardinality(p_consumed) > 0 THEN
        DELETE FROM corriere.queue_messages WHERE id = ANY (p_consumed) AND consumer = p_consumer;
    END IF;
    FOR v_change IN
        SELECT * FROM unnest(p_ids, p_states::corriere.queue_state[], p_failures, p_flags, p_delays_ms)
            AS change (id, state, failures, flags, delay_ms)
    LOOP
        UPDATE corriere.queue_messages
        SET state = v_change.state, failures = v_change.failures, flags = v_change.flags,
            consumer = CASE WHEN v_change.state = 'claimed' THEN p_consumer END,
            due_at = clock_timestamp() + v_change.delay_ms * interval '1 millisecond'
        WHERE id = v_change.id AND consumer = p_consumer;
        IF v_change.state = 'ready' THEN
            v_lowest := least(v_lowest, v_change.id);
        END IF;
    END LOOP;
    RETURN v_lowest;
END $$;

-- Makes the first `p_count` waiting messages of each group ready, if the very first is parked and nobody but
-- `p_consumer` holds the group. Returns the lowest id that has become ready.
CREATE FUNCTION corriere.queue_unpark(p_queue text, p_consumer bigint, p_groups bigint[], p_count integer)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_ids bigint[];
BEGIN
    -- Usually nothing is parked, which saves a look at each group.
    PERFORM FROM corriere.queue_messages WHERE queue = p_queue AND state = 'parked' LIMIT 1;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    v_ids := ARRAY (
        SELECT next.id
        FROM (
            SELECT key FROM unnest(p_groups) AS key
            WHERE 'parked' = (
                SELECT state FROM corriere.queue_messages
                WHERE queue = p_queue AND group_key >= key AND group_key <= key AND state IN ('ready', 'parked')
                ORDER BY group_key, id LIMIT 1
            )
            OFFSET 0
        ) AS stopped,
        LATERAL (
            SELECT id, state FROM corriere.queue_messages
            WHERE queue = p_queue AND group_key >= key AND group_key <= key AND state IN ('ready', 'parked')
                AND NOT EXISTS (
                    SELECT FROM corriere.queue_messages
                    WHERE queue = p_queue AND state IN ('claimed', 'retrying') AND group_key = key
                        AND consumer IS DISTINCT FROM p_consumer
                )
            ORDER BY group_key, id LIMIT p_count
        ) AS next
        WHERE next.state = 'parked'
    );
    IF cardinality(v_ids) = 0 THEN
        RETURN NULL;
    END IF;
    UPDATE corriere.queue_messages SET state = 'ready' WHERE id = ANY (v_ids);
    RETURN (SELECT min(id) FROM unnest(v_ids) AS id);
END $$;

-- Returns those of the ready messages `p_ids`, whose groups are `p_groups`, that a consumer may claim: the ungrouped
-- ones, and up to `p_group_limit` from the head of each group that is neither busy nor held by somebody else.
CREATE FUNCTION corriere.queue_claimable(
    p_queue text, p_consumer bigint, p_ids bigint[], p_groups bigint[], p_busy_groups bigint[], p_group_limit integer
) RETURNS bigint[] LANGUAGE plpgsql AS $$
BEGIN
    RETURN ARRAY (
        SELECT id FROM unnest(p_ids, p_groups) AS candidate (id, key) WHERE key IS NULL
        UNION ALL
        SELECT head.id
        FROM (
            SELECT key, array_agg(id) AS ids FROM unnest(p_ids, p_groups) AS candidate (id, key)
            WHERE key IS NOT NULL AND key NOT IN (SELECT unnest(p_busy_groups))
            GROUP BY key
        ) AS candidates,
        LATERAL (
            SELECT id, row_number() OVER (ORDER BY group_key, id ROWS UNBOUNDED PRECEDING) AS place
            FROM (
                SELECT id, group_key FROM corriere.queue_messages
                WHERE queue = p_queue AND group_key >= key AND group_key <= key AND state IN ('ready', 'parked')
                    AND NOT EXISTS (
                        SELECT FROM corriere.queue_messages
                        WHERE queue = p_queue AND state IN ('claimed', 'retrying') AND group_key = key
                            AND consumer IS DISTINCT FROM p_consumer
                    )
                ORDER BY group_key, id LIMIT least(cardinality(ids), p_group_limit)
            ) AS waiting
        ) AS head
        -- Any other waiting message would shift the places of all that follow it.
        WHERE head.id = ids[head.place]
    );
END $$;

-- Returns the lowest id from `p_floor` on of each priority that has ready messages.
CREATE FUNCTION corriere.queue_heads(p_queue text, p_floor bigint)
RETURNS TABLE (level smallint, first_id bigint) LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY
        SELECT wanted::smallint, head.id FROM generate_series(9, 0, -1) AS wanted, LATERAL (
            SELECT id FROM corriere.queue_messages
            WHERE queue = p_queue AND state = 'ready' AND (priority, id) >= (wanted, p_floor) AND priority <= wanted
            ORDER BY priority, id LIMIT 1
        ) AS head;
END $$;

-- Claims up to `p_limit` messages or about 4 MiB, and parks the messages that it has to pass. `lowest` is the lowest
-- id that may be ready afterwards. Without `has_groups`, it stops at the first group that it meets.
CREATE FUNCTION corriere.queue_claim(
    p_queue text, p_consumer bigint, p_floor bigint, p_limit integer, p_busy_groups bigint[], p_group_limit integer,
    INOUT has_groups boolean, OUT has_more boolean, OUT lowest bigint, OUT replaced bigint,
    OUT ids bigint[], OUT group_keys bigint[], OUT failure_counts integer[], OUT flag_sets smallint[],
    OUT delays_ms bigint[], OUT bodies bytea[]
) LANGUAGE plpgsql AS $$
DECLARE
    v_head record;
    v_next bigint;
    v_span integer;
    v_passed integer := 0;
    v_bytes_left bigint := 4 * 1024 * 1024;
    v_ids bigint[];
    v_groups bigint[];
    v_sizes integer[];
    -- The rows are locked, so they stay where they are. That saves a look into the index for each.
    v_rows tid[];
    v_keyed bigint[];
    v_is_grouped boolean;
    v_dropped bigint[];
    v_claimable bigint[];
    v_taken bigint[];
    v_last bigint;
    v_parked_groups bigint[];
    v_unparked bigint;
BEGIN
    ids := '{}';
    replaced := 0;
    has_more := false;
    FOR v_head IN SELECT * FROM corriere.queue_heads(p_queue, p_floor) LOOP
        lowest := least(lowest, v_head.first_id);
        v_next := v_head.first_id;
        WHILE NOT has_more LOOP
            -- The more messages it has had to pass, the further it looks.
            v_span := p_limit - cardinality(ids) + 2 * v_passed;
            SELECT array_agg(id), array_agg(group_key), array_agg(size), array_agg(ctid),
                bool_or(group_key IS NOT NULL), array_agg(id) FILTER (WHERE replace_key IS NOT NULL)
            INTO v_ids, v_groups, v_sizes, v_rows, v_is_grouped, v_keyed
            FROM (
                SELECT id, ctid, group_key, replace_key, octet_length(body) AS size FROM corriere.queue_messages
                WHERE queue = p_queue AND state = 'ready'
                    AND (priority, id) >= (v_head.level, v_next) AND priority <= v_head.level
                ORDER BY priority, id LIMIT v_span FOR UPDATE SKIP LOCKED
            ) AS candidate;
            EXIT WHEN v_ids IS NULL;
            IF v_is_grouped AND NOT has_groups THEN
                has_groups := true;
                has_more := true;
                EXIT;
            END IF;

            IF v_keyed IS NOT NULL THEN
                v_dropped := corriere.queue_drop_replaced(v_keyed);
                IF cardinality(v_dropped) > 0 THEN
                    replaced := replaced + cardinality(v_dropped);
                    lowest := least(lowest, corriere.queue_unpark(p_queue, p_consumer, v_dropped, 1));
                    has_more := true;
                    EXIT;
                END IF;
            END IF;

            v_claimable := v_ids;
            IF v_is_grouped THEN
                v_claimable := corriere.queue_claimable(p_queue, p_consumer, v_ids, v_groups, p_busy_groups, p_group_limit);
            END IF;
            SELECT coalesce(array_agg(id), '{}'), array_agg(place), v_bytes_left - coalesce(sum(size), 0)
            INTO v_taken, v_rows, v_bytes_left
            FROM (
                SELECT id, place, size, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS bytes_before
                FROM unnest(v_ids, v_rows, v_sizes) AS candidate (id, place, size)
                WHERE NOT v_is_grouped OR id IN (SELECT unnest(v_claimable))
                LIMIT p_limit - cardinality(ids)
            ) AS claimable
            WHERE bytes_before < v_bytes_left;
            WITH claimed AS (
                UPDATE corriere.queue_messages SET state = 'claimed', consumer = p_consumer WHERE ctid = ANY (v_rows)
                RETURNING id, group_key, failures, flags, due_at, body
            )
            SELECT ids || array_agg(id), group_keys || array_agg(group_key), failure_counts || array_agg(failures),
                flag_sets || array_agg(flags), delays_ms || array_agg(corriere.queue_ms_until(due_at)),
                bodies || array_agg(body)
            INTO ids, group_keys, failure_counts, flag_sets, delays_ms, bodies FROM (SELECT * FROM claimed ORDER BY id) AS sorted;

            has_more := cardinality(ids) = p_limit OR v_bytes_left <= 0;
            v_last := CASE WHEN has_more THEN v_taken[cardinality(v_taken)] ELSE v_ids[cardinality(v_ids)] END;
            IF cardinality(v_claimable) < cardinality(v_ids) THEN
                WITH parked AS (
                    UPDATE corriere.queue_messages SET state = 'parked'
                    WHERE id = ANY (ARRAY (
                        SELECT id FROM unnest(v_ids) AS id WHERE id <= v_last AND id NOT IN (SELECT unnest(v_taken))
                    ))
                    RETURNING group_key
                )
                SELECT v_passed + count(*), array_agg(DISTINCT group_key) FILTER (
                    WHERE group_key NOT IN (SELECT unnest(p_busy_groups))
                )
                INTO v_passed, v_parked_groups FROM parked;
                -- Nobody else would restart a group whose holder has gone, such as a message that was deleted by hand.
                v_unparked := corriere.queue_unpark(p_queue, 0, v_parked_groups, 1);
                lowest := least(lowest, v_unparked);
                has_more := has_more OR v_passed >= 1000 OR v_unparked IS NOT NULL;
            END IF;
            EXIT WHEN cardinality(v_ids) < v_span;
            v_next := v_last + 1;
        END LOOP;
    END LOOP;
END $$;

-- One round trip of a consumer: settles what it has finished, and claims more. It commits before it answers, so a
-- client that freezes while it reads the answer holds no lock.
--
-- `p_freed_groups` are the groups in which the consumer has settled a message, or for which it has room again. Ready
-- messages below `floor_id` are not claimed. The result is the lowest id that may still be ready, or null.
CREATE PROCEDURE corriere.queue_exchange(
    p_queue text, p_consumer bigint,
    p_consumed bigint[], p_ids bigint[], p_states text[], p_failures integer[], p_flags smallint[], p_delays_ms bigint[],
    p_freed_groups bigint[], p_busy_groups bigint[], p_limit integer, p_group_limit integer,
    INOUT floor_id bigint, INOUT has_groups boolean, INOUT has_more boolean DEFAULT true,
    INOUT next_delay_ms bigint DEFAULT NULL, INOUT replaced bigint DEFAULT NULL,
    INOUT ids bigint[] DEFAULT NULL, INOUT group_keys bigint[] DEFAULT NULL, INOUT failure_counts integer[] DEFAULT NULL,
    INOUT flag_sets smallint[] DEFAULT NULL, INOUT delays_ms bigint[] DEFAULT NULL, INOUT bodies bytea[] DEFAULT NULL
) LANGUAGE plpgsql AS $$
DECLARE
    v_has_turn boolean;
    v_delays record;
BEGIN
    PERFORM corriere.queue_lock(p_queue, has_groups);
    v_has_turn := corriere.queue_has_turn(p_consumer);
    IF cardinality(p_consumed) + cardinality(p_ids) > 0 THEN
        floor_id := least(
            floor_id, corriere.queue_settle(p_consumer, p_consumed, p_ids, p_states, p_failures, p_flags, p_delays_ms)
        );
    END IF;
    v_delays := corriere.queue_end_delays(p_queue);
    floor_id := least(floor_id, v_delays.lowest);
    next_delay_ms := v_delays.next_ms;
    IF cardinality(p_freed_groups) > 0 THEN
        floor_id := least(floor_id, corriere.queue_unpark(p_queue, p_consumer, p_freed_groups, least(p_group_limit, 32)));
    END IF;

    IF NOT v_has_turn THEN
        has_more := false;
    ELSIF p_limit > 0 THEN
        SELECT *
        INTO has_groups, has_more, floor_id, replaced, ids, group_keys, failure_counts, flag_sets, delays_ms, bodies
        FROM corriere.queue_claim(p_queue, p_consumer, floor_id, p_limit, p_busy_groups, p_group_limit, has_groups);
    END IF;
    replaced := coalesce(replaced, 0) + v_delays.replaced;
    COMMIT;
END $$;

-- CLIENTS, CONSUMERS AND SUBSCRIPTIONS

-- Returns every message of a queue.
CREATE FUNCTION corriere.queue_contents(p_queue text)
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
CREATE FUNCTION corriere.queue_read(p_ids bigint[]) RETURNS SETOF corriere.queue_messages LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY SELECT * FROM corriere.queue_messages WHERE id = ANY (p_ids) ORDER BY array_position(p_ids, id);
END $$;

-- Deletes a message that no consumer has, and returns whether it did. The next one of its group takes its place.
CREATE FUNCTION corriere.queue_remove(p_queue text, p_id bigint) RETURNS boolean LANGUAGE plpgsql AS $$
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
CREATE FUNCTION corriere.queue_purge(p_queue text) RETURNS bigint LANGUAGE plpgsql SET lock_timeout = '3s' AS $$
DECLARE
    v_count bigint;
BEGIN
    PERFORM corriere.queue_lock(p_queue, true);
    DELETE FROM corriere.queue_messages WHERE id = ANY (ARRAY (SELECT id FROM corriere.queue_contents(p_queue)));
    GET DIAGNOSTICS v_count = ROW_COUNT;
    RETURN v_count;
END $$;

-- Returns the new client, or null if another one has the client id.
CREATE FUNCTION corriere.queue_open_client(p_process bigint, p_client_id text, p_lease_ms bigint)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_client bigint;
BEGIN
    INSERT INTO corriere.queue_clients (process, client_id, renewed_at, lease)
    VALUES (p_process, p_client_id, clock_timestamp(), p_lease_ms * interval '1 millisecond')
    ON CONFLICT DO NOTHING RETURNING id INTO v_client;
    RETURN v_client;
END $$;

-- Opens a consumer of the queue `p_destination`, or of the subscription `p_name` to that topic. `consumer` is null if the
-- subscription has another topic or filter, and is in use. `discarded` counts the messages of one that was replaced.
CREATE FUNCTION corriere.queue_open_consumer(
    p_client bigint, p_destination text, p_name text, p_pattern text, p_filter text, p_is_durable boolean,
    p_is_exclusive boolean, p_is_ordered boolean, OUT consumer bigint, OUT source text, OUT discarded bigint
) LANGUAGE plpgsql AS $$
DECLARE
    v_new_queue text := 'subscription://' || p_name || '#' || pg_current_xact_id();
    v_subscription corriere.queue_subscriptions;
BEGIN
    PERFORM FROM corriere.queue_clients WHERE id = p_client AND NOT has_ended FOR SHARE;
    IF NOT FOUND THEN
        RAISE 'the lease of client % has ended', p_client USING ERRCODE = 'CQ001';
    END IF;
    source := p_destination;
    discarded := 0;
    IF p_name IS NOT NULL THEN
        INSERT INTO corriere.queue_subscriptions AS existing
        VALUES (p_name, v_new_queue, p_destination, p_pattern, p_filter, p_is_durable)
        ON CONFLICT (name) DO UPDATE SET is_durable = existing.is_durable RETURNING * INTO v_subscription;
        source := v_subscription.queue;
        IF (v_subscription.topic, v_subscription.filter) <> (p_destination, p_filter) THEN
            IF EXISTS (SELECT FROM corriere.queue_consumers WHERE queue = source) THEN
                RETURN;
            END IF;
            discarded := corriere.queue_purge(source);
            source := v_new_queue;
            UPDATE corriere.queue_subscriptions
            SET queue = source, topic = p_destination, pattern = p_pattern, filter = p_filter WHERE name = p_name;
        END IF;
    END IF;
    INSERT INTO corriere.queue_consumers (client, queue, is_exclusive, is_ordered)
    VALUES (p_client, source, p_is_exclusive, p_is_ordered) RETURNING id INTO consumer;
END $$;

-- Deletes a subscription, and returns the number of its messages, -1 if it is in use, or null if it does not exist.
CREATE FUNCTION corriere.queue_unsubscribe(p_name text) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_queue text;
BEGIN
    SELECT queue INTO v_queue FROM corriere.queue_subscriptions WHERE name = p_name FOR UPDATE;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    IF EXISTS (SELECT FROM corriere.queue_consumers WHERE queue = v_queue) THEN
        RETURN -1;
    END IF;
    DELETE FROM corriere.queue_subscriptions WHERE name = p_name;
    RETURN corriere.queue_purge(v_queue);
END $$;

-- Ends a consumer, and returns the number of messages that were deleted with its subscription. `p_ending` is
-- - `closed` if it has settled or released everything;
-- - `lost` if it has not, so that its messages may have been seen;
-- - `crashed` if its process has died, which costs the messages that a handler had an attempt.
-- The consumer stays while one of its own transactions, which may be frozen, is deleting a message.
CREATE FUNCTION corriere.queue_end_consumer(p_consumer bigint, p_ending text) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_consumer corriere.queue_consumers;
    v_subscription text;
    v_groups bigint[];
    v_is_done boolean := true;
BEGIN
    SELECT * INTO v_consumer FROM corriere.queue_consumers WHERE id = p_consumer;
    IF NOT FOUND THEN
        RETURN 0;
    END IF;
    IF p_ending <> 'closed' THEN
        PERFORM corriere.queue_lock(v_consumer.queue, true);
        WITH released AS (
            UPDATE corriere.queue_messages
            SET state = 'ready', consumer = NULL,
                failures = failures + (p_ending = 'crashed' AND flags & 8 <> 0)::integer,
                flags = flags & ~8 | CASE WHEN p_ending = 'crashed' THEN 5 ELSE 1 END
            WHERE id = ANY (ARRAY (
                SELECT id FROM corriere.queue_messages
                WHERE queue = v_consumer.queue AND state = 'claimed' AND consumer = p_consumer FOR UPDATE SKIP LOCKED
            ))
            RETURNING group_key
        )
        SELECT array_agg(DISTINCT group_key) INTO v_groups FROM released;
        PERFORM FROM corriere.queue_messages
        WHERE queue = v_consumer.queue AND state = 'claimed' AND consumer = p_consumer LIMIT 1;
        v_is_done := NOT FOUND;
        IF v_is_done THEN
            -- It may have deleted the last claimed message of any group, without unparking the next.
            v_groups := ARRAY (
                SELECT DISTINCT group_key FROM corriere.queue_messages
                WHERE queue = v_consumer.queue AND state = 'parked'
            );
        END IF;
        PERFORM corriere.queue_unpark(v_consumer.queue, 0, v_groups, 1);
    END IF;
    IF NOT v_is_done THEN
        RETURN 0;
    END IF;
    DELETE FROM corriere.queue_consumers WHERE id = p_consumer;
    SELECT name INTO v_subscription FROM corriere.queue_subscriptions WHERE queue = v_consumer.queue AND NOT is_durable;
    IF NOT FOUND THEN
        RETURN 0;
    END IF;
    RETURN greatest(corriere.queue_unsubscribe(v_subscription), 0);
END $$;

CREATE FUNCTION corriere.queue_delete_temporary(p_destination text) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM corriere.queue_temporaries WHERE destination = p_destination;
    RETURN corriere.queue_purge(p_destination);
END $$;

-- Ends a client with all that it holds: at its own request, or else only if its lease has lapsed. Returns the numbers of
-- messages that were deleted with its subscriptions and its temporary queues.
CREATE FUNCTION corriere.queue_end_client(
    p_client bigint, p_is_own boolean, OUT unsubscribed bigint, OUT temporary bigint
) LANGUAGE plpgsql AS $$
DECLARE
    v_ending text;
    v_consumer bigint;
BEGIN
    unsubscribed := 0;
    temporary := 0;
    -- No client could renew its lease while the server was down.
    UPDATE corriere.queue_clients SET has_ended = true, client_id = NULL
    WHERE id = p_client AND (p_is_own OR has_ended OR renewed_at + lease < clock_timestamp())
    RETURNING CASE WHEN p_is_own OR renewed_at < pg_postmaster_start_time() THEN 'lost' ELSE 'crashed' END INTO v_ending;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    FOR v_consumer IN SELECT id FROM corriere.queue_consumers WHERE client = p_client ORDER BY queue LOOP
        unsubscribed := unsubscribed + corriere.queue_end_consumer(v_consumer, v_ending);
    END LOOP;
    IF EXISTS (SELECT FROM corriere.queue_consumers WHERE client = p_client) THEN
        RETURN;
    END IF;
    SELECT coalesce(sum(corriere.queue_delete_temporary(destination)), 0) INTO temporary
    FROM corriere.queue_temporaries WHERE client = p_client;
    DELETE FROM corriere.queue_clients WHERE id = p_client;
END $$;

-- HOUSEKEEPING

-- Renews the leases of a process's clients. It waits for no lock on a queue or a message.
--
-- Ids commit out of order. All ids up to `last_id` belong to transactions before `own_transaction`, so they are final
-- once this or a later call reports an `oldest_transaction` that is not before that one.
CREATE FUNCTION corriere.queue_renew(
    p_clients bigint[], OUT last_id bigint, OUT own_transaction bigint, OUT oldest_transaction bigint, OUT renewed bigint[]
) LANGUAGE plpgsql AS $$
BEGIN
    SELECT CASE WHEN is_called THEN last_value ELSE 0 END INTO last_id FROM corriere.queue_message_ids;
    own_transaction := pg_current_xact_id()::text::bigint;
    oldest_transaction := pg_snapshot_xmin(pg_current_snapshot())::text::bigint;
    WITH client AS (
        UPDATE corriere.queue_clients SET renewed_at = clock_timestamp()
        WHERE id = ANY (p_clients) AND NOT has_ended RETURNING id
    )
    SELECT coalesce(array_agg(id), '{}') INTO renewed FROM client;
END $$;

CREATE FUNCTION corriere.queue_lapsed_clients() RETURNS bigint[] LANGUAGE plpgsql AS $$
BEGIN
    RETURN ARRAY (SELECT id FROM corriere.queue_clients WHERE has_ended OR renewed_at + lease < clock_timestamp());
END $$;

-- Looks for work in all queues of a process: the lowest ready id of each, and the time until its next delay ends.
CREATE FUNCTION corriere.queue_poll(p_queues text[], OUT lapsed bigint[], OUT first_ids bigint[], OUT delays_ms bigint[])
LANGUAGE plpgsql AS $$
BEGIN
    lapsed := corriere.queue_lapsed_clients();
    SELECT
        array_agg((SELECT min(first_id) FROM corriere.queue_heads(name, 0))),
        array_agg((
            SELECT corriere.queue_ms_until(due_at) FROM corriere.queue_messages
            WHERE queue = name AND state IN ('scheduled', 'retrying') ORDER BY due_at LIMIT 1
        ))
    INTO first_ids, delays_ms FROM unnest(p_queues) AS name;
END $$;

-- Publishes scheduled messages of topics that are due, and returns the topic of each.
CREATE FUNCTION corriere.queue_publish_due() RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE
    v_message corriere.queue_messages;
BEGIN
    -- One process at a time, so that the copies keep their order.
    PERFORM corriere.queue_lock('topics', true);
    FOR v_message IN
        SELECT * FROM corriere.queue_messages
        WHERE queue = 'topics' AND state IN ('scheduled', 'retrying') AND due_at <= now()
        ORDER BY due_at, id LIMIT 1000 FOR UPDATE SKIP LOCKED
    LOOP
        DELETE FROM corriere.queue_messages WHERE id = v_message.id;
        PERFORM corriere.queue_fan_out(v_message.scheduled_for, v_message.body, v_message.priority, v_message.group_key);
        RETURN NEXT v_message.scheduled_for;
    END LOOP;
END $$;

-- Counts the messages that wait for a consumer, up to a million, and returns the age of the oldest.
CREATE FUNCTION corriere.queue_measure(p_queue text, OUT messages bigint, OUT oldest_ms bigint) LANGUAGE plpgsql AS $$
BEGIN
    SELECT count(*), coalesce(extract(epoch FROM clock_timestamp() - min(enqueued_at)) * 1000, 0)
    INTO messages, oldest_ms FROM (
        SELECT enqueued_at FROM corriere.queue_messages
        WHERE queue = p_queue AND state = 'parked'
        UNION ALL
        SELECT enqueued_at FROM corriere.queue_messages WHERE queue = p_queue AND state = 'ready'
        LIMIT 1000000
    ) AS waiting;
END $$;

-- Deletes expired duplicate ids, and the messages that a transaction committed after their subscription or temporary
-- queue had been deleted. Returns whether there is more to delete.
CREATE FUNCTION corriere.queue_sweep() RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    -- The names of ordinary queues sort before all others.
    v_queue text := 'subscription:';
    v_count bigint;
BEGIN
    LOOP
        SELECT queue INTO v_queue FROM corriere.queue_messages
        WHERE state = 'ready' AND queue > v_queue ORDER BY queue LIMIT 1;
        EXIT WHEN NOT FOUND;
        IF NOT corriere.queue_exists(v_queue) THEN
            PERFORM corriere.queue_purge(v_queue);
        END IF;
    END LOOP;
    DELETE FROM corriere.queue_duplicate_ids WHERE digest = ANY (ARRAY (
        SELECT digest FROM corriere.queue_duplicate_ids WHERE expires_at < now() LIMIT 10000 FOR UPDATE SKIP LOCKED
    ));
    GET DIAGNOSTICS v_count = ROW_COUNT;
    RETURN v_count = 10000;
END $$;

-- These settings last for one call. They leave the planner only index scans and nested loops, whatever the statistics say.
DO $$
DECLARE
    v_function text;
BEGIN
    FOREACH v_function IN ARRAY ARRAY [
        'exists', 'fan_out', 'replace', 'drop_replaced', 'acknowledge', 'scheduled', 'cancel', 'end_delays', 'has_turn',
        'settle', 'claim', 'unpark', 'contents', 'read', 'remove', 'purge', 'end_consumer', 'poll', 'publish_due',
        'measure', 'sweep'
    ] LOOP
        EXECUTE 'ALTER FUNCTION corriere.queue_' || v_function || ' SET plan_cache_mode = force_generic_plan '
            'SET enable_seqscan = off SET enable_bitmapscan = off SET enable_hashjoin = off SET enable_mergejoin = off '
            'SET enable_sort = off SET jit = off SET max_parallel_workers_per_gather = 0';
    END LOOP;
END $$;

INSERT INTO corriere.queue_versions VALUES (1);

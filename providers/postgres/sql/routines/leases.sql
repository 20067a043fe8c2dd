-- CLIENTS, CONSUMERS AND SUBSCRIPTIONS

-- Returns the new client, or null if another one has the client id.
CREATE OR REPLACE FUNCTION corriere.queue_open_client(p_process bigint, p_client_id text, p_lease_ms bigint)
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
CREATE OR REPLACE FUNCTION corriere.queue_open_consumer(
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
CREATE OR REPLACE FUNCTION corriere.queue_unsubscribe(p_name text) RETURNS bigint LANGUAGE plpgsql AS $$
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
CREATE OR REPLACE FUNCTION corriere.queue_end_consumer(p_consumer bigint, p_ending text) RETURNS bigint LANGUAGE plpgsql AS $$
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

CREATE OR REPLACE FUNCTION corriere.queue_delete_temporary(p_destination text) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM corriere.queue_temporaries WHERE destination = p_destination;
    RETURN corriere.queue_purge(p_destination);
END $$;

-- Ends a client with all that it holds: at its own request, or else only if its lease has lapsed. Returns the numbers of
-- messages that were deleted with its subscriptions and its temporary queues.
CREATE OR REPLACE FUNCTION corriere.queue_end_client(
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

-- Renews the leases of a process's clients. It waits for no lock on a queue or a message.
--
-- Ids commit out of order. All ids up to `last_id` belong to transactions before `own_transaction`, so they are final
-- once this or a later call reports an `oldest_transaction` that is not before that one.
CREATE OR REPLACE FUNCTION corriere.queue_renew(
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

CREATE OR REPLACE FUNCTION corriere.queue_lapsed_clients() RETURNS bigint[] LANGUAGE plpgsql AS $$
BEGIN
    RETURN ARRAY (SELECT id FROM corriere.queue_clients WHERE has_ended OR renewed_at + lease < clock_timestamp());
END $$;

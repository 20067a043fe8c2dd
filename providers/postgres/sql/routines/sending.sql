-- SENDING

-- Stores one message. 0 or an empty value stands for "none", because not every caller can bind a
-- null. Returns `stored`, `replaced`, `duplicate`, `no_subscriber` or `no_destination`.
CREATE OR REPLACE FUNCTION corriere.queue_send(
    p_destination text, p_headers text, p_body bytea, p_priority bigint, p_group_key bigint, p_replace_key bytea,
    p_duplicate_id bytea, p_delay_ms bigint, p_job_id text
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    v_is_topic boolean := p_destination LIKE 'topic:%' OR p_destination LIKE 'temp-topic:%';
    v_outcome pg_catalog.text := 'stored';
    v_revision bigint;
    v_place bigint;
    v_has_replaced boolean;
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
        v_revision := nextval('corriere.queue_message_ids');
        SELECT * INTO v_has_replaced, v_place FROM corriere.queue_replace(p_replace_key, v_revision);
        -- In the earlier place, a message could overtake others of its group. Only a consumer can
        -- rule that out, when it drops the old one.
        IF p_group_key <> 0 THEN
            v_place := NULL;
        END IF;
        IF v_has_replaced THEN
            v_outcome := 'replaced';
        END IF;
    END IF;

    IF p_delay_ms > 0 THEN
        INSERT INTO corriere.queue_messages
            (queue, state, priority, group_key, replace_key, revision, headers, body, due_at, scheduled_for, job_id)
        VALUES (
            CASE WHEN v_is_topic THEN 'topics' ELSE p_destination END, 'scheduled', p_priority,
            nullif(p_group_key, 0), nullif(p_replace_key, ''), v_revision, p_headers, p_body,
            clock_timestamp() + p_delay_ms * interval '1 millisecond', p_destination, p_job_id
        );
    ELSIF NOT v_is_topic THEN
        INSERT INTO corriere.queue_messages (id, queue, state, priority, group_key, replace_key, revision, headers, body)
        VALUES (
            coalesce(v_place, nextval('corriere.queue_message_ids')), p_destination, 'ready', p_priority,
            nullif(p_group_key, 0), nullif(p_replace_key, ''), v_revision, p_headers, p_body
        );
    ELSIF NOT corriere.queue_fan_out(p_destination, p_headers, p_body, p_priority, nullif(p_group_key, 0), NULL) THEN
        v_outcome := 'no_subscriber';
    END IF;
    RETURN v_outcome;
END $$;

-- Returns whether a temporary destination or the queue of a subscription exists.
CREATE OR REPLACE FUNCTION corriere.queue_exists(p_queue text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN EXISTS (SELECT FROM corriere.queue_temporaries WHERE destination = p_queue)
        OR EXISTS (SELECT FROM corriere.queue_subscriptions WHERE queue = p_queue);
END $$;

-- Returns whether a queue has ever had a consumer, or a topic has a subscription.
CREATE OR REPLACE FUNCTION corriere.queue_has_receiver(p_destination text) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT EXISTS (SELECT FROM corriere.queue_consumed WHERE queue = p_destination)
        OR EXISTS (SELECT FROM corriere.queue_subscriptions WHERE topic = p_destination OR p_destination ~ pattern)
$$;

CREATE OR REPLACE FUNCTION corriere.queue_fan_out(
    p_topic text, p_headers text, p_body bytea, p_priority bigint, p_group_key bigint, p_delayed_as corriere.queue_state
) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO corriere.queue_messages (queue, state, delayed_as, priority, group_key, headers, body)
    SELECT queue, 'ready', p_delayed_as, p_priority, p_group_key, p_headers, p_body FROM (
        SELECT queue FROM corriere.queue_subscriptions WHERE topic = p_topic
        UNION ALL
        SELECT queue FROM corriere.queue_subscriptions WHERE pattern IS NOT NULL AND p_topic ~ pattern
    ) AS subscription;
    RETURN FOUND;
END $$;

-- Replaces the earlier messages that have the replace key `p_key`.
--
-- A message is deleted at once if that needs no waiting and cannot strand a parked message. The
-- other messages are recorded, so that `queue_drop_replaced` deletes them later. `place` is the
-- lowest id among the ready messages that were deleted.
CREATE OR REPLACE FUNCTION corriere.queue_replace(
    p_key bytea, p_successor bigint, OUT has_deleted boolean, OUT place bigint
) LANGUAGE plpgsql AS $$
BEGIN
    has_deleted := false;
    -- At a higher isolation level, deleting a message that was claimed after the snapshot would
    -- abort the application's transaction.
    IF current_setting('transaction_isolation') = 'read committed' THEN
        WITH deleted AS (
            DELETE FROM corriere.queue_messages WHERE id = ANY (ARRAY (
                SELECT id FROM corriere.queue_messages
                WHERE replace_key = p_key AND consumer IS NULL AND (group_key IS NULL OR job_id IS NOT NULL)
                    AND revision < p_successor
                FOR UPDATE SKIP LOCKED
            ))
            RETURNING id, state
        )
        SELECT count(*) > 0, min(id) FILTER (WHERE state = 'ready') INTO has_deleted, place FROM deleted;
    END IF;
    INSERT INTO corriere.queue_replacements (revision, successor, replace_key)
    SELECT revision, p_successor, p_key FROM corriere.queue_messages AS message
    WHERE replace_key = p_key AND revision < p_successor
        AND NOT EXISTS (SELECT FROM corriere.queue_replacements WHERE revision = message.revision OFFSET 0);
END $$;

-- Gives `p_place`, the id of a replaced message of `p_group`, to its successor. Does nothing if the
-- successor would overtake another message of the group.
--
-- Also deletes the replaced messages in between, which would each give the key another turn, and
-- returns their groups.
CREATE OR REPLACE FUNCTION corriere.queue_inherit_in_group(
    p_place bigint, p_group bigint, p_successor bigint
) RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    v_successor record;
    v_groups bigint[];
BEGIN
    SELECT queue, state, group_key, replace_key, revision INTO v_successor
    FROM corriere.queue_messages WHERE id = p_successor FOR UPDATE SKIP LOCKED;
    IF v_successor.group_key IS DISTINCT FROM p_group OR v_successor.state NOT IN ('ready', 'parked') OR EXISTS (
        SELECT FROM corriere.queue_messages
        WHERE queue = v_successor.queue AND group_key = p_group AND state IN ('ready', 'parked')
            AND replace_key IS DISTINCT FROM v_successor.replace_key
    ) OR EXISTS (
        SELECT FROM corriere.queue_messages
        WHERE queue = v_successor.queue AND group_key = p_group AND state IN ('claimed', 'retrying')
    ) THEN
        RETURN '{}';
    END IF;

    UPDATE corriere.queue_messages SET id = p_place WHERE id = p_successor;
    WITH deleted AS (
        DELETE FROM corriere.queue_messages WHERE id = ANY (ARRAY (
            SELECT id FROM corriere.queue_messages
            WHERE replace_key = v_successor.replace_key AND revision < v_successor.revision
                AND group_key = p_group AND state::text IN ('ready', 'parked')
            FOR UPDATE SKIP LOCKED
        ))
        RETURNING group_key
    )
    SELECT coalesce(array_agg(group_key), '{}') INTO v_groups FROM deleted;
    RETURN v_groups;
END $$;

-- Deletes those of the given messages that have been replaced, and returns their groups.
--
-- Concurrent senders do not see each other's messages, so a later waiting message with the same key
-- counts as a replacement too. A later message that is already claimed does not count, because its
-- handler may have started before the earlier message was committed.
CREATE OR REPLACE FUNCTION corriere.queue_drop_replaced(p_ids bigint[]) RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    v_message record;
    v_successor bigint;
    v_groups bigint[] := '{}';
BEGIN
    FOR v_message IN
        SELECT id, state, group_key, replace_key, revision FROM corriere.queue_messages WHERE id = ANY (p_ids) ORDER BY id
    LOOP
        SELECT id INTO v_successor FROM corriere.queue_messages AS later
        WHERE replace_key = v_message.replace_key AND revision > v_message.revision AND consumer IS NULL
            AND NOT EXISTS (SELECT FROM corriere.queue_replacements WHERE revision = later.revision OFFSET 0)
        LIMIT 1;
        CONTINUE WHEN NOT FOUND AND NOT EXISTS (SELECT FROM corriere.queue_replacements WHERE revision = v_message.revision);
        DELETE FROM corriere.queue_messages WHERE id = v_message.id;
        CONTINUE WHEN NOT FOUND;
        v_groups := v_groups || v_message.group_key;
        -- As in `queue_send`, the successor takes the place of the replaced message. A key that is
        -- sent often would otherwise never get its turn.
        IF v_message.state = 'ready' AND v_successor > v_message.id THEN
            UPDATE corriere.queue_messages SET id = v_message.id WHERE id = (
                SELECT id FROM corriere.queue_messages
                WHERE id = v_successor AND state::text = 'ready' AND group_key IS NULL FOR UPDATE SKIP LOCKED
            );
            IF NOT FOUND AND v_message.group_key IS NOT NULL THEN
                v_groups := v_groups
                    || corriere.queue_inherit_in_group(v_message.id, v_message.group_key, v_successor);
            END IF;
        END IF;
    END LOOP;
    RETURN v_groups;
END $$;

-- Deletes the replaced retries that share a replace key with the given messages, and returns their
-- groups. For the rest of its delay, such a retry would hold back its group, including the message
-- that replaces it.
CREATE OR REPLACE FUNCTION corriere.queue_drop_replaced_retries(p_ids bigint[])
RETURNS bigint[] LANGUAGE plpgsql AS $$
BEGIN
    RETURN corriere.queue_drop_replaced(ARRAY (
        SELECT id FROM corriere.queue_messages
        WHERE state::text = 'retrying' AND replace_key = ANY (ARRAY (
            SELECT replace_key FROM corriere.queue_messages WHERE id = ANY (p_ids)
        ))
        FOR UPDATE SKIP LOCKED
    ));
END $$;

-- Deletes consumed messages, and fails if a consumer no longer owns its message. The groups of the
-- messages continue at the consumer's next exchange, or when the consumer ends.
CREATE OR REPLACE FUNCTION corriere.queue_acknowledge(p_ids bigint[], p_consumers bigint[]) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    FOR i IN 1 .. cardinality(p_ids) LOOP
        DELETE FROM corriere.queue_messages WHERE id = p_ids[i] AND consumer = p_consumers[i];
        IF NOT FOUND THEN
            RAISE 'the lease on message % has ended', p_ids[i] USING ERRCODE = 'CQ001';
        END IF;
    END LOOP;
    RETURN true;
END $$;

-- Applies acknowledgements and sends together, and returns the outcome of each send.
CREATE OR REPLACE FUNCTION corriere.queue_commit(
    p_ids bigint[], p_consumers bigint[], p_destinations text[], p_headers text[], p_bodies bytea[], p_priorities bigint[],
    p_group_keys bigint[], p_replace_keys bytea[], p_duplicate_ids bytea[], p_delays_ms bigint[], p_job_ids text[]
) RETURNS text[] LANGUAGE plpgsql SET lock_timeout = '100ms' AS $$
BEGIN
    IF cardinality(p_ids) > 0 THEN
        PERFORM corriere.queue_acknowledge(p_ids, p_consumers);
    END IF;
    RETURN ARRAY (
        SELECT corriere.queue_send(destination, headers, body, priority, group_key, replace_key, duplicate_id, delay_ms, job_id)
        FROM unnest(
            p_destinations, p_headers, p_bodies, p_priorities, p_group_keys, p_replace_keys, p_duplicate_ids,
            p_delays_ms, p_job_ids
        ) AS message (destination, headers, body, priority, group_key, replace_key, duplicate_id, delay_ms, job_id)
    );
END $$;

-- Makes the calling transaction notify the consumers of a destination, and returns true. Returns
-- false instead if another open transaction already notifies, because two notifying transactions
-- would have to commit one after the other.
CREATE OR REPLACE FUNCTION corriere.queue_try_notify(p_destination text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF NOT pg_try_advisory_xact_lock(corriere.queue_lock_key('notifier')) THEN
        RETURN false;
    END IF;
    PERFORM pg_notify('corriere', '0 ' || p_destination);
    RETURN true;
END $$;

-- Sends `p_notifications[i]` if `p_transactions[i]` is not positive or has ended. Returns the
-- transactions that are still open.
CREATE OR REPLACE FUNCTION corriere.queue_announce(p_notifications text[], p_transactions bigint[])
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    v_snapshot pg_snapshot := pg_current_snapshot();
    v_open bigint[] := '{}';
BEGIN
    FOR i IN 1 .. cardinality(p_notifications) LOOP
        IF p_transactions[i] <= 0 OR pg_visible_in_snapshot(p_transactions[i]::text::xid8, v_snapshot) THEN
            PERFORM pg_notify('corriere', p_notifications[i]);
        ELSE
            v_open := v_open || p_transactions[i];
        END IF;
    END LOOP;
    RETURN v_open;
END $$;

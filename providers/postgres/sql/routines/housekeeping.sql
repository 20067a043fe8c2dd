-- HOUSEKEEPING

-- Looks for work in all queues of a process. For each queue, returns the lowest ready id and the
-- time until the next delay ends. A single index lookup skips all empty queues up to the next queue
-- that has messages.
CREATE OR REPLACE FUNCTION corriere.queue_poll(
    p_queues text[], OUT ending_clients bigint[], OUT first_ids bigint[], OUT delays_ms bigint[]
) LANGUAGE plpgsql AS $$
DECLARE
    v_queue text COLLATE "C";
    v_place integer;
    v_last text COLLATE "C" := (SELECT max(name COLLATE "C") FROM unnest(p_queues) AS name);
    v_next_ready text COLLATE "C" := '';
    v_next_delayed text COLLATE "C" := '';
BEGIN
    ending_clients := ARRAY (SELECT id FROM corriere.queue_clients WHERE ending IS NOT NULL);
    first_ids := array_fill(NULL::bigint, ARRAY [cardinality(p_queues)]);
    delays_ms := first_ids;
    FOR v_queue, v_place IN SELECT * FROM unnest(p_queues) WITH ORDINALITY AS polled (name, place) ORDER BY name COLLATE "C" LOOP
        IF v_next_ready < v_queue THEN
            SELECT queue INTO v_next_ready FROM corriere.queue_messages
            WHERE state = 'ready' AND queue BETWEEN v_queue AND v_last ORDER BY queue, priority, id LIMIT 1;
        END IF;
        IF v_next_delayed < v_queue THEN
            SELECT queue INTO v_next_delayed FROM corriere.queue_messages
            WHERE state IN ('scheduled', 'retrying') AND queue BETWEEN v_queue AND v_last ORDER BY queue, state, due_at LIMIT 1;
        END IF;
        IF v_next_ready = v_queue THEN
            first_ids[v_place] := (SELECT min(first_id) FROM corriere.queue_heads(v_queue, 0));
        END IF;
        IF v_next_delayed = v_queue THEN
            delays_ms[v_place] := corriere.queue_ms_until(corriere.queue_next_due(v_queue, '-infinity'));
        END IF;
    END LOOP;
END $$;

-- Publishes the due messages that were scheduled for topics, and returns the topic of each message.
CREATE OR REPLACE FUNCTION corriere.queue_publish_due() RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE
    v_message corriere.queue_messages;
BEGIN
    -- Only one process publishes at a time, so that the subscriptions get their copies in order.
    PERFORM corriere.queue_lock('topics', true);
    FOR v_message IN
        SELECT * FROM corriere.queue_messages
        WHERE queue = 'topics' AND state = 'scheduled' AND due_at <= now()
        ORDER BY due_at, id LIMIT 1000 FOR UPDATE SKIP LOCKED
    LOOP
        DELETE FROM corriere.queue_messages WHERE id = v_message.id;
        PERFORM corriere.queue_fan_out(
            v_message.scheduled_for, v_message.headers, v_message.body, v_message.priority, v_message.group_key, 'scheduled'
        );
        RETURN NEXT v_message.scheduled_for;
    END LOOP;
END $$;

-- Deletes expired duplicate ids and receipts. Also deletes the messages that were committed after
-- their subscription or temporary queue had been deleted. Returns whether there is more to delete.
CREATE OR REPLACE FUNCTION corriere.queue_sweep() RETURNS boolean LANGUAGE plpgsql AS $$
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
    DELETE FROM corriere.queue_replacements AS replaced WHERE NOT EXISTS (
        SELECT FROM corriere.queue_messages WHERE replace_key = replaced.replace_key AND revision = replaced.revision OFFSET 0
    );
    DELETE FROM corriere.queue_receipts WHERE client NOT IN (SELECT id FROM corriere.queue_clients);
    DELETE FROM corriere.queue_duplicate_ids WHERE digest = ANY (ARRAY (
        SELECT digest FROM corriere.queue_duplicate_ids WHERE expires_at < now() LIMIT 10000 FOR UPDATE SKIP LOCKED
    ));
    GET DIAGNOSTICS v_count = ROW_COUNT;
    RETURN v_count = 10000;
END $$;

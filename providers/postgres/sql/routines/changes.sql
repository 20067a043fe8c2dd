-- CHANGES OF SUBSCRIPTIONS

-- Calls `queue_open_consumer`, and also returns the changes of the subscription.
--
-- With `p_keeps_backlog`, a subscription with a different topic or filter is not replaced. It gets
-- the new settings, and keeps its messages. If that subscription is in use, `consumer` is null.
CREATE OR REPLACE FUNCTION corriere.queue_open_receiver(
    p_client bigint, p_request bigint, p_destination text, p_name text, p_pattern text, p_filter text, p_is_durable boolean,
    p_is_exclusive boolean, p_is_ordered boolean, p_keeps_backlog boolean,
    OUT consumer bigint, OUT source text, OUT discarded bigint, OUT last_ids bigint[], OUT filters text[]
) LANGUAGE plpgsql AS $$
DECLARE
    v_old corriere.queue_subscriptions;
    v_oldest_id bigint;
    v_spent integer;
BEGIN
    last_ids := '{}';
    filters := '{}';
    IF p_keeps_backlog THEN
        SELECT * INTO v_old FROM corriere.queue_subscriptions WHERE name = p_name FOR NO KEY UPDATE;
        IF FOUND AND (v_old.topic, v_old.filter) <> (p_destination, p_filter) THEN
            IF EXISTS (SELECT FROM corriere.queue_consumers WHERE queue = v_old.queue) THEN
                RETURN;
            END IF;
            -- Forget the changes that no message is older than.
            SELECT min(id) INTO v_oldest_id FROM corriere.queue_contents(v_old.queue);
            SELECT count(*) INTO v_spent FROM unnest(v_old.change_ids) AS id WHERE v_oldest_id IS NULL OR id < v_oldest_id;
            UPDATE corriere.queue_subscriptions
            SET topic = p_destination, pattern = p_pattern, filter = p_filter,
                change_ids = change_ids[v_spent + 1:] || nextval('corriere.queue_message_ids'),
                change_filters = change_filters[v_spent + 1:] || v_old.filter,
                former_topics = array_remove(former_topics || v_old.topic, p_destination)
            WHERE name = p_name;
        END IF;
    END IF;

    SELECT * INTO consumer, source, discarded FROM corriere.queue_open_consumer(
        p_client, p_request, p_destination, p_name, p_pattern, p_filter, p_is_durable, p_is_exclusive, p_is_ordered
    );
    IF p_name IS NOT NULL THEN
        SELECT change_ids, change_filters INTO last_ids, filters FROM corriere.queue_subscriptions WHERE name = p_name;
    END IF;
END $$;

-- CONSUMING
--
-- A group belongs to the consumer that has claimed any of its messages, and to nobody while one is retrying. Whoever
-- decides about a group holds the exclusive lock of its queue, so parking cannot race with unparking. A queue without
-- groups needs only the shared lock, which keeps a consumer from ending during its claim.

CREATE OR REPLACE FUNCTION corriere.queue_lock(p_queue text, p_is_exclusive boolean) RETURNS void LANGUAGE plpgsql AS $$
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
CREATE OR REPLACE FUNCTION corriere.queue_has_turn(p_consumer bigint) RETURNS boolean LANGUAGE plpgsql AS $$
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
CREATE OR REPLACE FUNCTION corriere.queue_settle(
    p_consumer bigint, p_consumed bigint[], p_ids bigint[], p_states text[], p_failures integer[], p_flags smallint[],
    p_delays_ms bigint[], p_errors text[]
) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_change record;
    v_lowest bigint;
BEGIN
    IF cardinality(p_consumed) > 0 THEN
        DELETE FROM corriere.queue_messages WHERE id = ANY (p_consumed) AND consumer = p_consumer;
    END IF;
    FOR v_change IN
        SELECT * FROM unnest(p_ids, p_states::corriere.queue_state[], p_failures, p_flags, p_delays_ms, p_errors)
            AS change (id, state, failures, flags, delay_ms, error)
    LOOP
        UPDATE corriere.queue_messages
        SET state = v_change.state, failures = v_change.failures, flags = v_change.flags,
            last_error = coalesce(v_change.error, last_error),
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
CREATE OR REPLACE FUNCTION corriere.queue_unpark(p_queue text, p_consumer bigint, p_groups bigint[], p_count integer)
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
CREATE OR REPLACE FUNCTION corriere.queue_claimable(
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
CREATE OR REPLACE FUNCTION corriere.queue_heads(p_queue text, p_floor bigint)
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
CREATE OR REPLACE FUNCTION corriere.queue_claim(
    p_queue text, p_consumer bigint, p_floor bigint, p_limit integer, p_busy_groups bigint[], p_group_limit integer,
    INOUT has_groups boolean, OUT has_more boolean, OUT lowest bigint, OUT replaced bigint,
    OUT ids bigint[], OUT group_keys bigint[], OUT failure_counts integer[], OUT flag_sets smallint[],
    OUT delays_ms bigint[], OUT header_sets text[], OUT bodies bytea[]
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
                SELECT id, ctid, group_key, replace_key, octet_length(headers) + octet_length(body) AS size
                FROM corriere.queue_messages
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
                RETURNING id, group_key, failures, flags, due_at, headers, body
            )
            SELECT ids || array_agg(id), group_keys || array_agg(group_key), failure_counts || array_agg(failures),
                flag_sets || array_agg(flags), delays_ms || array_agg(corriere.queue_ms_until(due_at)),
                header_sets || array_agg(headers), bodies || array_agg(body)
            INTO ids, group_keys, failure_counts, flag_sets, delays_ms, header_sets, bodies FROM (SELECT * FROM claimed ORDER BY id) AS sorted;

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
CREATE OR REPLACE PROCEDURE corriere.queue_exchange(
    p_queue text, p_consumer bigint,
    p_consumed bigint[], p_ids bigint[], p_states text[], p_failures integer[], p_flags smallint[], p_delays_ms bigint[],
    p_errors text[], p_freed_groups bigint[], p_busy_groups bigint[], p_limit integer, p_group_limit integer,
    INOUT floor_id bigint, INOUT has_groups boolean, INOUT has_more boolean DEFAULT true,
    INOUT next_delay_ms bigint DEFAULT NULL, INOUT replaced bigint DEFAULT NULL,
    INOUT ids bigint[] DEFAULT NULL, INOUT group_keys bigint[] DEFAULT NULL, INOUT failure_counts integer[] DEFAULT NULL,
    INOUT flag_sets smallint[] DEFAULT NULL, INOUT delays_ms bigint[] DEFAULT NULL,
    INOUT header_sets text[] DEFAULT NULL, INOUT bodies bytea[] DEFAULT NULL
) LANGUAGE plpgsql AS $$
DECLARE
    v_has_turn boolean;
    v_delays record;
BEGIN
    PERFORM corriere.queue_lock(p_queue, has_groups);
    v_has_turn := corriere.queue_has_turn(p_consumer);
    IF cardinality(p_consumed) + cardinality(p_ids) > 0 THEN
        floor_id := least(
            floor_id, corriere.queue_settle(p_consumer, p_consumed, p_ids, p_states, p_failures, p_flags, p_delays_ms, p_errors)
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
        INTO has_groups, has_more, floor_id, replaced, ids, group_keys, failure_counts, flag_sets, delays_ms, header_sets, bodies
        FROM corriere.queue_claim(p_queue, p_consumer, floor_id, p_limit, p_busy_groups, p_group_limit, has_groups);
    END IF;
    replaced := coalesce(replaced, 0) + v_delays.replaced;
    COMMIT;
END $$;

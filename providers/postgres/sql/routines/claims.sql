-- CONSUMING
--
-- A consumer claims a message by writing its id into the row. A message that must wait behind
-- another message of its group is parked, which means that claims skip it until it is unparked.
--
-- A group belongs to the consumer that has claimed any of its messages. While one of its messages
-- is retrying, the group belongs to nobody.
--
-- Parking must not race with unparking, so every decision about a group is made under the exclusive
-- lock of its queue. A queue without groups needs only the shared lock, which keeps a consumer from
-- being ended during its claim.

CREATE OR REPLACE FUNCTION corriere.queue_lock_key(p_name text) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT hashtextextended('corriere' || p_name, 0)
$$;

CREATE OR REPLACE FUNCTION corriere.queue_lock(p_name text, p_is_exclusive boolean) RETURNS void LANGUAGE sql AS $$
    SELECT CASE WHEN p_is_exclusive THEN pg_advisory_xact_lock(corriere.queue_lock_key(p_name))
        ELSE pg_advisory_xact_lock_shared(corriere.queue_lock_key(p_name)) END
$$;

-- Fails if a consumer or its epoch has ended, or if the consumer must recover first. `has_turn` is
-- false if the consumer must leave the queue to another consumer for now.
CREATE OR REPLACE FUNCTION corriere.queue_check_consumer(
    p_consumer bigint, p_epoch bigint, OUT has_turn boolean, OUT gone_ids bigint[]
) LANGUAGE plpgsql AS $$
DECLARE
    v_me record;
    v_other record;
BEGIN
    SELECT consumer.*, client.process INTO v_me
    FROM corriere.queue_consumers AS consumer JOIN corriere.queue_clients AS client ON client.id = consumer.client
    WHERE consumer.id = p_consumer AND consumer.epoch = p_epoch AND client.ending IS NULL;
    IF NOT FOUND THEN
        RAISE 'the lease of consumer % has ended', p_consumer USING ERRCODE = 'CQ001';
    END IF;
    -- A pooler can switch to another server without breaking a connection.
    IF v_me.server_started_at <> pg_postmaster_start_time() THEN
        RAISE connection_exception USING MESSAGE = 'the database has restarted or failed over';
    END IF;
    gone_ids := v_me.gone_ids;

    has_turn := false;
    FOR v_other IN
        SELECT consumer.id, consumer.arrival, consumer.is_exclusive,
            client.process <> v_me.process AND NOT client.has_ended AND NOT EXISTS (
                SELECT FROM corriere.queue_leases
                WHERE process = client.process AND renewed_at >= v_me.created_at AND client.ending IS NULL
            ) AS is_silent
        FROM corriere.queue_consumers AS consumer JOIN corriere.queue_clients AS client ON client.id = consumer.client
        WHERE consumer.queue = v_me.queue AND consumer.id <> p_consumer
    LOOP
        IF v_other.is_exclusive AND (v_other.arrival < v_me.arrival OR NOT v_me.is_exclusive) THEN
            RETURN;
        END IF;
        -- After a crash, a single worker must not overtake the messages that its previous process
        -- had claimed.
        IF v_me.is_ordered AND v_other.is_silent THEN
            PERFORM FROM corriere.queue_messages
            WHERE queue = v_me.queue AND state = 'claimed' AND consumer = v_other.id LIMIT 1;
            IF FOUND THEN
                RETURN;
            END IF;
        END IF;
    END LOOP;
    has_turn := true;
END $$;

-- Converts the error of a failed message to text. The error arrives as UTF-8 bytes, because a text
-- argument would fail the whole exchange if it had a character that the database's encoding lacks.
CREATE OR REPLACE FUNCTION corriere.queue_error_text(p_error bytea) RETURNS text LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN convert_from(p_error, 'UTF8');
EXCEPTION WHEN data_exception THEN
    RETURN encode(p_error, 'escape');
END $$;

-- Deletes the messages `p_consumed`, and stores the new state of the messages `p_ids`. Ignores any
-- message that the consumer no longer owns. Returns the lowest id that has become ready.
CREATE OR REPLACE FUNCTION corriere.queue_settle(
    p_consumer bigint, p_consumed bigint[], p_ids bigint[], p_states text[], p_failures integer[], p_flags smallint[],
    p_delays_ms bigint[], p_errors bytea[]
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
            last_error = coalesce(corriere.queue_error_text(v_change.error), last_error),
            delayed_as = CASE WHEN v_change.delay_ms IS NOT NULL OR v_change.failures > 0 THEN 'retrying' ELSE delayed_as END,
            consumer = CASE WHEN v_change.state = 'claimed' THEN p_consumer END,
            due_at = CASE
                -- A retry that returns untried keeps its place among the retries.
                WHEN v_change.state = 'retrying' AND v_change.delay_ms IS NULL THEN coalesce(due_at, clock_timestamp())
                ELSE clock_timestamp() + v_change.delay_ms * interval '1 millisecond'
            END
        WHERE id = v_change.id AND consumer = p_consumer;
        IF v_change.state = 'ready' THEN
            v_lowest := least(v_lowest, v_change.id);
        END IF;
    END LOOP;
    RETURN v_lowest;
END $$;

-- Makes the first `p_count` waiting messages of each group ready. A group is skipped unless its
-- first waiting message is parked, and nobody other than `p_consumer` holds the group. Returns the
-- lowest id that has become ready.
CREATE OR REPLACE FUNCTION corriere.queue_unpark(p_queue text, p_consumer bigint, p_groups bigint[], p_count integer)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_ids bigint[];
BEGIN
    -- Usually nothing is parked. Checking that first saves a lookup for each group.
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

-- Returns which of the ready messages `p_ids` a consumer may claim. `p_groups` has the group of
-- each message.
--
-- A message without a group can always be claimed. From the head of each group, up to
-- `p_group_limit` messages can be claimed, unless the group is busy or held by somebody else.
CREATE OR REPLACE FUNCTION corriere.queue_claimable(
    p_queue text, p_consumer bigint, p_ids bigint[], p_groups bigint[], p_busy_groups bigint[], p_group_limit integer
) RETURNS bigint[] LANGUAGE plpgsql AS $$
BEGIN
    RETURN ARRAY (
        SELECT id FROM unnest(p_ids, p_groups) AS candidate (id, key) WHERE key IS NULL
        UNION ALL
        SELECT head.id
        FROM (
            SELECT key, array_agg(id) AS ids
            FROM (
                SELECT id, key, min(id) OVER (PARTITION BY key ORDER BY place DESC ROWS UNBOUNDED PRECEDING) AS lowest_from_here
                FROM unnest(p_ids, p_groups) WITH ORDINALITY AS candidate (id, key, place)
                WHERE key IS NOT NULL AND key NOT IN (SELECT unnest(p_busy_groups))
            ) AS candidate
            -- A higher priority may have put a message before an earlier one of its group.
            WHERE id = lowest_from_here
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
        -- Take a candidate only if it has the same place among the candidates as in its group. A
        -- waiting message that is not a candidate shifts the places of all messages behind it. The
        -- index is reversed because `ids` has the latest message first.
        WHERE head.id = ids[cardinality(ids) + 1 - head.place]
    );
END $$;

-- For each priority that has ready messages, returns the lowest ready id that is at least
-- `p_floor`.
CREATE OR REPLACE FUNCTION corriere.queue_heads(p_queue text, p_floor bigint)
RETURNS TABLE (level smallint, first_id bigint) LANGUAGE sql STABLE AS $$
    SELECT wanted::smallint, head.id FROM generate_series(9, 0, -1) AS wanted, LATERAL (
        SELECT id FROM corriere.queue_messages
        WHERE queue = p_queue AND state = 'ready' AND (priority, id) >= (wanted, p_floor) AND priority <= wanted
        ORDER BY priority, id LIMIT 1
    ) AS head
$$;

-- Serves the groups round-robin, by visiting the `p_count` groups whose keys follow `rotation`.
-- Returns the first message of each visited group, if that message is ready and has the priority
-- `p_level`. Each visit is one index lookup, however many groups and messages are waiting.
CREATE OR REPLACE FUNCTION corriere.queue_rotate(
    p_queue text, p_floor bigint, p_level smallint, p_count integer, INOUT rotation bigint, OUT ids bigint[]
) LANGUAGE plpgsql AS $$
DECLARE
    v_first record;
BEGIN
    ids := '{}';
    -- The lower bound on the ids saves reading dead rows. Drop the bound if any message is parked,
    -- because a visit would have to step over each parked message below it.
    IF EXISTS (SELECT FROM corriere.queue_messages WHERE queue = p_queue AND state = 'parked') THEN
        p_floor := 0;
    END IF;
    FOR visit IN 1 .. p_count LOOP
        SELECT id, group_key, state, priority INTO v_first FROM corriere.queue_messages
        WHERE queue = p_queue AND group_key > rotation AND id >= p_floor AND state IN ('ready', 'parked')
        ORDER BY group_key, id LIMIT 1;
        -- After the last group, the next call starts over.
        rotation := coalesce(v_first.group_key, -9223372036854775808);
        EXIT WHEN NOT FOUND;
        IF v_first.state = 'ready' AND v_first.priority = p_level THEN
            ids := ids || v_first.id;
        END IF;
    END LOOP;
END $$;

-- Locks ready messages, and returns them in delivery order. The messages `p_first` come first,
-- followed by the oldest messages of each priority in `p_levels`. A locked row keeps its physical
-- address, so the caller can use `addresses` to save an index lookup.
CREATE OR REPLACE FUNCTION corriere.queue_candidates(
    p_queue text, p_floor bigint, p_first bigint[], p_levels smallint[], p_count integer,
    OUT ids bigint[], OUT addresses tid[], OUT groups bigint[], OUT sizes integer[], OUT has_groups boolean,
    OUT replaceable bigint[]
) LANGUAGE plpgsql AS $$
BEGIN
    SELECT coalesce(array_agg(id), '{}'), array_agg(ctid), array_agg(group_key), array_agg(size), count(group_key) > 0,
        array_agg(id) FILTER (WHERE replace_key IS NOT NULL)
    INTO ids, addresses, groups, sizes, has_groups, replaceable
    FROM (
        SELECT * FROM (
            SELECT id, ctid, group_key, replace_key, octet_length(headers) + octet_length(body) AS size
            FROM corriere.queue_messages
            WHERE id = ANY (p_first) FOR UPDATE SKIP LOCKED
        ) AS first
        UNION ALL
        SELECT oldest.* FROM unnest(p_levels) AS level, LATERAL (
            SELECT id, ctid, group_key, replace_key, octet_length(headers) + octet_length(body) AS size
            FROM corriere.queue_messages
            WHERE queue = p_queue AND state = 'ready' AND (priority, id) >= (level, p_floor) AND priority <= level
                AND id <> ALL (p_first)
            ORDER BY priority, id FOR UPDATE SKIP LOCKED
        ) AS oldest
        LIMIT p_count
    ) AS candidate;
END $$;

-- Parks the messages that a claim has passed without taking them. Returns their number, and the
-- lowest id that has become ready instead.
CREATE OR REPLACE FUNCTION corriere.queue_park(
    p_queue text, p_passed bigint[], p_taken bigint[], p_busy_groups bigint[], OUT parked integer, OUT lowest bigint
) LANGUAGE plpgsql AS $$
DECLARE
    v_groups bigint[];
BEGIN
    WITH message AS (
        UPDATE corriere.queue_messages SET state = 'parked'
        WHERE id = ANY (ARRAY (SELECT id FROM unnest(p_passed) AS id WHERE id NOT IN (SELECT unnest(p_taken))))
        RETURNING group_key
    )
    SELECT count(*), array_agg(DISTINCT group_key) FILTER (WHERE group_key NOT IN (SELECT unnest(p_busy_groups)))
    INTO parked, v_groups FROM message;
    -- Restart any group that nothing holds any more, for example because a message was deleted by
    -- hand. Nobody else would restart such a group.
    lowest := corriere.queue_unpark(p_queue, 0, v_groups, 1);
END $$;

-- Claims up to `p_limit` messages, or about 4 MiB. It makes one pass over at most `p_limit` +
-- `p_lookahead` messages. If `rotation` is not null, the next groups of the round-robin come before
-- the oldest messages.
--
-- `has_more` is true if another call may find more messages. `lowest` is the lowest id that may be
-- ready afterwards. The caller sorts the result by priority and id.
CREATE OR REPLACE FUNCTION corriere.queue_claim(
    p_queue text, p_consumer bigint, p_floor bigint, p_limit integer, p_lookahead integer, p_busy_groups bigint[],
    p_group_limit integer, INOUT rotation bigint, INOUT has_groups boolean,
    OUT has_more boolean, OUT lowest bigint, OUT replaced bigint, OUT parked integer,
    OUT ids bigint[], OUT priorities smallint[], OUT group_keys bigint[], OUT failure_counts integer[],
    OUT flag_sets smallint[], OUT delays_ms bigint[], OUT header_sets text[], OUT bodies bytea[]
) LANGUAGE plpgsql AS $$
DECLARE
    v_levels smallint[];
    v_first bigint[] := '{}';
    v_found record;
    v_dropped bigint[];
    v_claimable bigint[];
    v_taken bigint[];
    v_addresses tid[];
    v_passed bigint[];
    v_unparked bigint;
BEGIN
    parked := 0;

    -- 1. Find the candidate messages.
    SELECT array_agg(level), min(first_id) INTO v_levels, lowest FROM corriere.queue_heads(p_queue, p_floor);
    has_more := lowest IS NOT NULL;
    IF NOT has_more THEN
        RETURN;
    END IF;
    IF rotation IS NOT NULL THEN
        SELECT * INTO rotation, v_first FROM corriere.queue_rotate(p_queue, lowest, v_levels[1], least(p_limit, 32), rotation);
    END IF;
    v_found := corriere.queue_candidates(p_queue, lowest, v_first, v_levels, p_limit + p_lookahead);

    -- 2. Leave the candidates to the next call if they need the exclusive lock, or if some have
    -- been replaced.
    IF v_found.has_groups AND NOT has_groups THEN
        has_groups := true;
        RETURN;
    END IF;
    IF v_found.replaceable IS NOT NULL THEN
        v_dropped := corriere.queue_drop_replaced(v_found.replaceable);
        IF has_groups THEN
            v_dropped := v_dropped || corriere.queue_drop_replaced_retries(v_found.replaceable);
        END IF;
        replaced := cardinality(v_dropped);
    END IF;
    IF replaced > 0 THEN
        lowest := least(lowest, corriere.queue_unpark(p_queue, p_consumer, v_dropped, 1));
        RETURN;
    END IF;

    -- 3. Take the first candidates that their groups allow.
    v_claimable := v_found.ids;
    IF v_found.has_groups THEN
        v_claimable := corriere.queue_claimable(p_queue, p_consumer, v_found.ids, v_found.groups, p_busy_groups, p_group_limit);
    END IF;
    SELECT coalesce(array_agg(id), '{}'), array_agg(address) INTO v_taken, v_addresses
    FROM (
        SELECT id, address, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS bytes_before
        FROM unnest(v_found.ids, v_found.addresses, v_found.sizes) AS candidate (id, address, size)
        WHERE NOT v_found.has_groups OR id IN (SELECT unnest(v_claimable))
        LIMIT p_limit
    ) AS claimable
    WHERE bytes_before < 4 * 1024 * 1024;
    WITH claimed AS (
        UPDATE corriere.queue_messages SET state = 'claimed', consumer = p_consumer WHERE ctid = ANY (v_addresses)
        RETURNING id, priority, group_key, failures, flags, due_at, headers, body
    )
    SELECT array_agg(id), array_agg(priority), array_agg(group_key), array_agg(failures), array_agg(flags),
        array_agg(corriere.queue_ms_until(due_at)), array_agg(headers), array_agg(body)
    INTO ids, priorities, group_keys, failure_counts, flag_sets, delays_ms, header_sets, bodies FROM claimed;

    -- 4. Park the candidates that were in the way, so that no claim reads them again.
    has_more := cardinality(v_taken) = p_limit OR cardinality(v_taken) < cardinality(v_claimable);
    v_passed := v_found.ids;
    IF has_more THEN
        v_passed := v_passed[:array_position(v_passed, v_taken[cardinality(v_taken)])];
    END IF;
    IF cardinality(v_passed) > cardinality(v_taken) THEN
        SELECT * INTO parked, v_unparked FROM corriere.queue_park(p_queue, v_passed, v_taken, p_busy_groups);
        lowest := least(lowest, v_unparked);
        has_more := has_more OR cardinality(v_passed) = p_limit + p_lookahead OR v_unparked IS NOT NULL;
    END IF;
END $$;

-- Runs one round trip of a consumer, which stores the outcomes of finished messages and claims more
-- messages. The procedure commits before it answers, so a client that freezes while it reads the
-- answer holds no lock.
--
-- `p_freed_groups` are the groups in which the consumer has settled a message, or for which it has
-- room again.
--
-- Two cursors save reading the dead rows that an open snapshot keeps:
-- - `floor_id` is the cursor for ids. Ready messages below it are not claimed. On return, it is the
--   lowest id that may still be ready, or null.
-- - `floor_due_ms` is the cursor for the ends of delays, in milliseconds since the Unix epoch. It
--   stays half a second behind the clock, because a delay begins before it is committed.
--
-- A retry keeps its id, so a large number of retries would starve all later messages. Due retries
-- therefore become ready only if `p_takes_retries` is set. `has_due_retries` is true if some due
-- retries are still waiting.
CREATE OR REPLACE PROCEDURE corriere.queue_exchange(
    p_queue text, p_consumer bigint, p_epoch bigint,
    -- The arguments of `queue_settle`.
    p_consumed bigint[], p_ids bigint[], p_states text[], p_failures integer[], p_flags smallint[], p_delays_ms bigint[],
    p_errors bytea[],
    -- What the consumer wants, and what it keeps from one exchange to the next.
    p_freed_groups bigint[], p_busy_groups bigint[], p_limit integer, p_group_limit integer, p_lookahead integer,
    p_takes_retries boolean, INOUT rotation bigint, INOUT floor_id bigint, INOUT has_groups boolean,
    INOUT floor_due_ms bigint,
    -- The results.
    INOUT has_more boolean DEFAULT true, INOUT has_due_retries boolean DEFAULT false,
    INOUT next_delay_ms bigint DEFAULT NULL, INOUT replaced bigint DEFAULT NULL,
    INOUT parked integer DEFAULT 0, INOUT ids bigint[] DEFAULT NULL, INOUT priorities smallint[] DEFAULT NULL,
    INOUT group_keys bigint[] DEFAULT NULL, INOUT failure_counts integer[] DEFAULT NULL,
    INOUT flag_sets smallint[] DEFAULT NULL, INOUT delays_ms bigint[] DEFAULT NULL,
    INOUT header_sets text[] DEFAULT NULL, INOUT bodies bytea[] DEFAULT NULL
) LANGUAGE plpgsql AS $$
DECLARE
    v_has_turn boolean;
    v_gone_ids bigint[];
    v_dropped bigint[] := '{}';
    v_delays record;
BEGIN
    PERFORM corriere.queue_lock(p_queue, has_groups);
    SELECT * INTO v_has_turn, v_gone_ids FROM corriere.queue_check_consumer(p_consumer, p_epoch);
    IF cardinality(p_consumed) + cardinality(p_ids) > 0 THEN
        floor_id := least(
            floor_id, corriere.queue_settle(p_consumer, p_consumed, p_ids, p_states, p_failures, p_flags, p_delays_ms, p_errors)
        );
    END IF;
    -- A message may have been replaced while it was running.
    IF has_groups AND 'retrying' = ANY (p_states) THEN
        v_dropped := corriere.queue_drop_replaced_retries(p_ids);
        p_freed_groups := p_freed_groups || v_dropped;
    END IF;
    v_delays := corriere.queue_end_delays(
        p_queue, to_timestamp(floor_due_ms / 1000.0::float8), CASE WHEN v_has_turn AND p_takes_retries THEN p_limit ELSE 0 END
    );
    floor_id := least(floor_id, v_delays.lowest);
    next_delay_ms := corriere.queue_ms_until(v_delays.next_due);
    floor_due_ms := date_part('epoch', least(v_delays.next_due, now())) * 1000 - 500;
    IF cardinality(p_freed_groups) > 0 THEN
        floor_id := least(floor_id, corriere.queue_unpark(p_queue, p_consumer, p_freed_groups, least(p_group_limit, 32)));
    END IF;

    IF NOT v_has_turn THEN
        has_more := false;
        -- Another consumer will take the retries, so this consumer need not call again when they
        -- are due.
        next_delay_ms := NULL;
    ELSIF p_limit > 0 THEN
        SELECT *
        INTO rotation, has_groups, has_more, floor_id, replaced, parked,
            ids, priorities, group_keys, failure_counts, flag_sets, delays_ms, header_sets, bodies
        FROM corriere.queue_claim(
            p_queue, p_consumer, floor_id, p_limit, p_lookahead, p_busy_groups, p_group_limit, rotation, has_groups
        );
        has_due_retries := v_delays.has_due_retries;
    END IF;
    -- After a failover, a new message can get the id of an old message that the consumer still has.
    -- Acknowledging the old message would then delete the new message.
    IF ids && v_gone_ids THEN
        RAISE 'consumer % has lost messages in a failover', p_consumer USING ERRCODE = 'CQ001';
    END IF;
    replaced := coalesce(replaced, 0) + v_delays.replaced + cardinality(v_dropped);
    COMMIT;
END $$;

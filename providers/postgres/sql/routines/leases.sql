-- CLIENTS, CONSUMERS AND SUBSCRIPTIONS

-- Registers a client, and returns its id. Returns null if another client already has `p_client_id`.
CREATE OR REPLACE FUNCTION corriere.queue_open_client(p_process bigint, p_client_id text, p_lease_ms bigint)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    v_client bigint;
BEGIN
    INSERT INTO corriere.queue_leases (process, renewed_at, lease)
    VALUES (p_process, clock_timestamp(), p_lease_ms * interval '1 millisecond')
    ON CONFLICT (process) DO UPDATE SET version = DEFAULT, renewed_at = excluded.renewed_at, missed_at = NULL;
    INSERT INTO corriere.queue_clients (process, client_id) VALUES (p_process, p_client_id)
    ON CONFLICT DO NOTHING RETURNING id INTO v_client;
    RETURN v_client;
END $$;

-- Opens a consumer of the queue `p_destination`. If `p_name` is given, `p_destination` is a topic,
-- and the consumer reads the subscription with that name.
--
-- An existing subscription with a different topic or filter is replaced, and `discarded` counts its
-- messages. If that subscription is in use, it stays, and `consumer` is null.
CREATE OR REPLACE FUNCTION corriere.queue_open_consumer(
    p_client bigint, p_request bigint, p_destination text, p_name text, p_pattern text, p_filter text, p_is_durable boolean,
    p_is_exclusive boolean, p_is_ordered boolean, OUT consumer bigint, OUT source text, OUT discarded bigint
) LANGUAGE plpgsql AS $$
DECLARE
    v_new_queue text := 'subscription://' || p_name || '#' || pg_current_xact_id();
    v_subscription corriere.queue_subscriptions;
BEGIN
    PERFORM FROM corriere.queue_clients WHERE id = p_client AND ending IS NULL FOR SHARE;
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
    ELSIF p_destination LIKE 'queue:%' THEN
        INSERT INTO corriere.queue_consumed VALUES (p_destination) ON CONFLICT DO NOTHING;
    END IF;
    INSERT INTO corriere.queue_consumers (client, request, queue, is_exclusive, is_ordered)
    VALUES (p_client, p_request, source, p_is_exclusive, p_is_ordered)
    ON CONFLICT (client, request) DO UPDATE SET queue = source RETURNING id INTO consumer;
END $$;

-- Deletes a subscription, and returns the number of its messages. Returns -1 if the subscription is
-- in use, and null if it does not exist.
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

-- Ends a consumer, and returns the number of messages that were deleted with its subscription.
--
-- `p_ending` is one of these values:
-- - `closed`: the consumer has settled or released all of its messages.
-- - `lost`: the consumer still had messages, which the application may have seen.
-- - `crashed`: the process has died. A message that was running loses an attempt if it has been in
--   a crash before.
--
-- The consumer is not removed while one of its own transactions, which may be frozen, is deleting a
-- message.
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
                failures = failures + (p_ending = 'crashed' AND flags & 12 = 12)::integer,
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
            -- The consumer may have deleted the last claimed message of any group, without
            -- unparking the next message.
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

-- Ends a client, and releases everything that it holds. A process ends its own client by passing
-- its id as `p_owner`. Without `p_owner`, the client is ended only if no lease covers it.
--
-- Returns the numbers of messages that were deleted with the client's subscriptions and temporary
-- queues.
CREATE OR REPLACE FUNCTION corriere.queue_end_client(
    p_client bigint, p_owner bigint, OUT unsubscribed bigint, OUT temporary bigint
) LANGUAGE plpgsql AS $$
DECLARE
    v_ending text;
    v_consumer bigint;
BEGIN
    unsubscribed := 0;
    temporary := 0;
    UPDATE corriere.queue_clients
    SET has_ended = true, client_id = NULL, ending = CASE WHEN process = p_owner THEN 'lost' ELSE ending END
    WHERE id = p_client AND coalesce(process = p_owner, ending IS NOT NULL)
    RETURNING ending INTO v_ending;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    IF EXISTS (SELECT FROM corriere.queue_consumers WHERE client = p_client) THEN
        PERFORM corriere.queue_evict('client ' || p_client);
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

-- Renews the lease of a process, without waiting for any lock on a queue or a message.
--
-- `lost` lists the clients among `p_clients` that the lease no longer covers. `others` has four
-- numbers for every other lease: its process, its version, its length in milliseconds, and the
-- milliseconds since it was found to be overdue.
--
-- Message ids commit out of order. A transaction holds a lock on the sequence from the time that it
-- takes its first id until it ends. `senders` lists the transactions that hold this lock. Once they
-- have ended, all ids up to `last_id` are final. No other transaction matters, whatever it writes.
CREATE OR REPLACE FUNCTION corriere.queue_renew(
    p_process bigint, p_clients bigint[], OUT lost bigint[], OUT others bigint[], OUT last_id bigint, OUT senders text[]
) LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
DECLARE
    v_lease interval;
BEGIN
    SELECT CASE WHEN is_called THEN last_value ELSE 0 END INTO last_id FROM corriere.queue_message_ids;
    senders := ARRAY (
        SELECT virtualtransaction FROM pg_locks
        WHERE relation = 'corriere.queue_message_ids'::regclass AND mode = 'RowExclusiveLock'
    );
    UPDATE corriere.queue_leases SET version = DEFAULT, renewed_at = clock_timestamp(), missed_at = NULL
    WHERE process = p_process RETURNING lease INTO v_lease;
    lost := ARRAY (
        SELECT unnest(p_clients)
        EXCEPT SELECT id FROM corriere.queue_clients WHERE process = p_process AND ending IS NULL AND v_lease IS NOT NULL
    );
    -- End the clients that the process does not list. The process has either failed to close them,
    -- or never learnt that they were opened.
    UPDATE corriere.queue_clients SET ending = 'lost' WHERE id IN (
        SELECT id FROM corriere.queue_clients
        WHERE process = p_process AND ending IS NULL AND opened_at < now() - v_lease AND id NOT IN (SELECT unnest(p_clients))
        FOR NO KEY UPDATE SKIP LOCKED
    );

    UPDATE corriere.queue_leases SET missed_at = now() WHERE process IN (
        SELECT process FROM corriere.queue_leases WHERE missed_at IS NULL AND renewed_at + lease < now() FOR UPDATE SKIP LOCKED
    );
    others := ARRAY (
        SELECT unnest(ARRAY [
            process, version, extract(epoch FROM lease) * 1000, coalesce(extract(epoch FROM now() - missed_at) * 1000, 0)
        ]::bigint[])
        FROM corriere.queue_leases WHERE process <> p_process
    );
END $$;

-- Ends the lease of a process, unless it has been renewed since it had `p_version`. Returns the
-- clients that it has covered.
CREATE OR REPLACE FUNCTION corriere.queue_end_lease(p_process bigint, p_version bigint) RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    v_ending text;
    v_clients bigint[];
BEGIN
    -- No process could renew its lease while the server was down.
    DELETE FROM corriere.queue_leases WHERE process = p_process AND version = p_version
    RETURNING CASE WHEN renewed_at < pg_postmaster_start_time() THEN 'lost' ELSE 'crashed' END INTO v_ending;
    IF NOT FOUND THEN
        RETURN '{}';
    END IF;
    WITH uncovered AS (
        UPDATE corriere.queue_clients SET ending = v_ending WHERE process = p_process AND NOT has_ended RETURNING id
    )
    SELECT coalesce(array_agg(id), '{}') INTO v_clients FROM uncovered;
    RETURN v_clients;
END $$;

-- Returns the lease of the process that holds a client id, if the lease has not been renewed for
-- its whole length.
CREATE OR REPLACE FUNCTION corriere.queue_lapsed_holder(p_client_id text)
RETURNS TABLE (process bigint, version bigint, lease_ms bigint) LANGUAGE sql AS $$
    SELECT process, version, (extract(epoch FROM lease) * 1000)::bigint
    FROM corriere.queue_leases JOIN corriere.queue_clients USING (process)
    WHERE client_id = p_client_id AND renewed_at + lease < now();
$$;

-- LOST ANSWERS AND DEAD TRANSACTIONS

-- Stores a receipt for a request, which makes the request idempotent. Returns false if the request
-- has committed before. If an earlier attempt is still running, this function waits for it.
CREATE OR REPLACE FUNCTION corriere.queue_add_receipt(p_client bigint, p_request bigint, p_spent_request bigint)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM corriere.queue_receipts WHERE client = p_client AND request = p_spent_request;
    INSERT INTO corriere.queue_receipts VALUES (p_client, p_request) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END $$;

-- Makes a consumer's claims equal to what its process knows. The process holds the messages
-- `p_held`, and is trying to store the outcomes of `p_consumed` and `p_changed`. An exchange of an
-- earlier epoch that is still on its way will fail.
CREATE OR REPLACE FUNCTION corriere.queue_recover(
    p_queue text, p_consumer bigint, p_epoch bigint, p_held bigint[], p_consumed bigint[],
    p_changed bigint[]
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    v_settling bigint[] := p_consumed || p_changed;
BEGIN
    PERFORM FROM corriere.queue_consumers WHERE id = p_consumer AND epoch < p_epoch;
    IF NOT FOUND THEN
        RAISE 'the lease of consumer % has ended', p_consumer USING ERRCODE = 'CQ001';
    END IF;
    -- A handler's transaction that has lost its connection just before the commit still locks the
    -- message's row.
    PERFORM corriere.queue_evict('message ' || id) FROM corriere.queue_messages
    WHERE id = ANY (v_settling) AND consumer = p_consumer
        AND corriere.queue_lock_key('message ' || id) IN (SELECT key FROM corriere.queue_lock_holders());

    PERFORM corriere.queue_lock(p_queue, true);
    UPDATE corriere.queue_consumers
    SET epoch = p_epoch, server_started_at = DEFAULT, gone_ids = ARRAY (
        SELECT unnest(p_held || p_consumed)
        EXCEPT SELECT id FROM corriere.queue_messages
        WHERE id = ANY (p_held || p_consumed) AND consumer = p_consumer
    )
    WHERE id = p_consumer AND epoch < p_epoch;
    -- A promoted replica may never have heard of a claim.
    IF NOT FOUND OR EXISTS (
        SELECT FROM corriere.queue_messages WHERE id = ANY (p_held) AND consumer IS DISTINCT FROM p_consumer
    ) THEN
        RAISE 'consumer % has lost its messages', p_consumer USING ERRCODE = 'CQ001';
    END IF;
    UPDATE corriere.queue_messages SET state = 'ready', consumer = NULL
    WHERE queue = p_queue AND state = 'claimed' AND consumer = p_consumer AND id NOT IN (SELECT unnest(p_held || v_settling));
END $$;

-- Marks the calling transaction as the transaction of a handler. The marks are advisory locks,
-- which `pg_locks` shows even behind a connection pooler. Also ends the transaction of an earlier
-- attempt whose connection was lost.
--
-- This function runs in the same round trip as `BEGIN`, so it refuses by raising an error:
-- - CQ001: another consumer may have the message.
-- - CQ003: one of the messages `p_redelivered` is gone, because an earlier commit only seemed to
--   fail.
-- - CQ004: `p_must_delete` is set, but the transaction cannot delete its messages at its isolation
--   level.
-- - 55P03: the transaction of an earlier attempt is still open.
CREATE OR REPLACE FUNCTION corriere.queue_enlist(
    p_client bigint, p_id bigint, p_consumer bigint, p_redelivered bigint[], p_must_delete boolean
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    -- At a higher isolation level, reading a message would make unrelated handlers conflict.
    v_may_read boolean := current_setting('transaction_isolation') = 'read committed';
BEGIN
    IF current_setting('transaction_read_only')::boolean THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'cannot handle a message in a read-only transaction';
    END IF;
    IF p_must_delete AND NOT v_may_read THEN
        RAISE 'at this isolation level, the inbox continues with keys' USING ERRCODE = 'CQ004';
    END IF;
    PERFORM pg_advisory_xact_lock_shared(corriere.queue_lock_key('client ' || p_client));
    IF p_id IS NULL THEN
        RETURN true;
    END IF;
    -- This block raises CQ002 to roll itself back, which releases its locks on the tables. Those
    -- locks would otherwise hold up a migration for as long as the handler runs.
    BEGIN
        PERFORM FROM corriere.queue_consumers AS consumer JOIN corriere.queue_clients AS client ON client.id = consumer.client
        WHERE consumer.id = p_consumer AND client.ending IS NULL;
        IF NOT FOUND THEN
            RAISE 'the lease on message % has ended', p_id USING ERRCODE = 'CQ001';
        END IF;
        RAISE SQLSTATE 'CQ002';
    EXCEPTION WHEN SQLSTATE 'CQ002' THEN
        NULL;
    END;
    IF NOT corriere.queue_evict('message ' || p_id) THEN
        PERFORM corriere.queue_await_eviction('message ' || p_id);
    END IF;
    IF v_may_read AND cardinality(p_redelivered) > 0 THEN
        BEGIN
            IF (SELECT count(*) FROM corriere.queue_messages WHERE id = ANY (p_redelivered)) < cardinality(p_redelivered) THEN
                RAISE 'an earlier attempt has handled message %', p_id USING ERRCODE = 'CQ003';
            END IF;
            RAISE SQLSTATE 'CQ002';
        EXCEPTION WHEN SQLSTATE 'CQ002' THEN
            NULL;
        END;
    END IF;
    RETURN true;
END $$;

CREATE OR REPLACE FUNCTION corriere.queue_lock_holders() RETURNS TABLE (key bigint, pid integer) LANGUAGE sql AS $$
    SELECT classid::bigint << 32 | objid::bigint, pid FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 1 AND granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
$$;

-- Terminates a session, with the privileges of the login role. Another instance's sessions belong
-- to that role, even if each session switches to another role.
CREATE OR REPLACE FUNCTION corriere.queue_terminate(p_pid integer) RETURNS boolean
LANGUAGE plpgsql SET role = 'none' AS $$
BEGIN
    RETURN pg_catalog.pg_terminate_backend(p_pid);
EXCEPTION WHEN insufficient_privilege THEN
    -- A `NOINHERIT` login must switch to a role to use it. The switch fails unless the login is a
    -- member, and it ends with this function.
    SET LOCAL ROLE pg_signal_backend;
    RETURN pg_catalog.pg_terminate_backend(p_pid);
END $$;

-- Tries to take one of the locks that `queue_enlist` uses, and returns true on success. Otherwise
-- it terminates the sessions that hold the lock. The server would keep the transaction of a
-- vanished host open for hours, with all of its row locks.
CREATE OR REPLACE FUNCTION corriere.queue_evict(p_name text) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    v_key bigint := corriere.queue_lock_key(p_name);
    v_deadline timestamptz;
BEGIN
    -- Wait briefly first. A living process may be rolling back right now, and would then reuse its
    -- session for other work. The wait must end well before the user's `statement_timeout`, or each
    -- call would be cancelled before it has terminated anything.
    LOOP
        IF pg_try_advisory_xact_lock(v_key) THEN
            RETURN true;
        END IF;
        v_deadline := coalesce(
            v_deadline, clock_timestamp() + least('500 ms', nullif(current_setting('statement_timeout')::interval, '0') / 4)
        );
        EXIT WHEN clock_timestamp() >= v_deadline;
        PERFORM pg_sleep(0.02);
    END LOOP;
    BEGIN
        PERFORM corriere.queue_terminate(pid) FROM corriere.queue_lock_holders() WHERE key = v_key;
    EXCEPTION WHEN insufficient_privilege THEN
        RAISE WARNING 'cannot end the abandoned transaction of %; grant pg_signal_backend to %', p_name, session_user;
    END;
    RETURN false;
END $$;

-- Takes a lock whose holders `queue_evict` has tried to terminate. A holder that has survived can
-- stay for hours. The wait is therefore short, so that other listeners can use the connection.
CREATE OR REPLACE FUNCTION corriere.queue_await_eviction(p_name text) RETURNS void
LANGUAGE plpgsql SET lock_timeout = '200ms' AS $$
BEGIN
    PERFORM corriere.queue_lock(p_name, true);
EXCEPTION WHEN lock_not_available THEN
    RAISE lock_not_available USING MESSAGE = format(
        'an abandoned transaction still has %s; if this lasts, grant pg_signal_backend to %I',
        p_name, session_user
    );
END $$;

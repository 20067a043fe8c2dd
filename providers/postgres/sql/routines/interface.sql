-- WHAT USERS CALL
--
-- The view `messages`, the function `send` and the grant on `send_as_owner` are documented, and
-- stay compatible. Everything else in this file is a helper for them.

-- Returns null unless the bytes are JSON that PostgreSQL can hold.
CREATE OR REPLACE FUNCTION corriere.json_or_null(p_bytes bytea) RETURNS jsonb LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN convert_from(p_bytes, 'UTF8')::jsonb;
EXCEPTION WHEN data_exception OR program_limit_exceeded OR feature_not_supported THEN
    RETURN NULL;
END $$;

CREATE OR REPLACE VIEW corriere.messages AS
    SELECT message.id,
        regexp_replace(coalesce(scheduled_for, subscription.topic, message.queue), '^queue://', '') AS queue,
        subscription.name AS subscription,
        -- The stored state can mislead. A due message keeps its state until a consumer ends the
        -- delay, and a listener with one worker keeps a failed message claimed until the retry.
        CASE
            WHEN state IN ('scheduled', 'retrying') AND due_at <= now() THEN 'ready'
            WHEN state <> 'scheduled' AND due_at > now() THEN 'retrying'
            ELSE state::text
        END AS state,
        parsed.headers ->> 'JMSXGroupID' AS group_id,
        priority,
        -- A dead letter is a new row, which has the attempts of the original in a header.
        failures + coalesce(
            substring(coalesce(parsed.headers ->> 'dlqAttempts', parsed.headers ->> 'JMSXDeliveryCount') FROM '^[0-9]{1,9}$')::integer, 0
        ) AS attempts,
        coalesce(last_error, parsed.headers ->> 'dlqDeliveryFailureCause') AS last_error,
        enqueued_at,
        due_at,
        corriere.json_or_null(body) AS payload,
        body,
        parsed.headers ->> 'jms-message-id' AS message_id,
        parsed.headers
    FROM corriere.queue_messages AS message
    LEFT JOIN corriere.queue_subscriptions AS subscription ON subscription.queue = message.queue,
    LATERAL (SELECT corriere.json_or_null(convert_to(message.headers, 'UTF8')) AS headers) AS parsed;

-- Sends JSON in the caller's transaction, and returns the id of the message. `payload` can be
-- `json`, `jsonb` or text.
--
-- Converting the payload can run a cast that the caller has defined. This function therefore runs
-- with the caller's rights and search path, and qualifies each name with its schema.
CREATE OR REPLACE FUNCTION corriere.send(
    destination text, payload anycompatible, group_id text DEFAULT NULL, delay interval DEFAULT NULL,
    priority integer DEFAULT NULL, duplicate_id text DEFAULT NULL, replace_key text DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    v_json pg_catalog.json := payload::pg_catalog.text::pg_catalog.json;
    -- The connections of a `#[corriere::test]` name the schema of that test, so that a trigger
    -- cannot reach real queues.
    v_test_schema pg_catalog.text := pg_catalog.current_setting('corriere_test.schema', true);
    v_id pg_catalog.text;
BEGIN
    IF v_test_schema OPERATOR(pg_catalog.<>) '' THEN
        -- Any role can change the setting, so only the owner of this function may use it. The owner
        -- gains no rights that way, because it could replace this function.
        IF NOT pg_catalog.pg_has_role(session_user, (
            SELECT proowner FROM pg_catalog.pg_proc WHERE oid OPERATOR(pg_catalog.=) 'corriere.send'::pg_catalog.regproc::pg_catalog.oid
        ), 'MEMBER') THEN
            RAISE 'role % has set corriere_test.schema, which only the owner of send may do; run the tests as that role, or in another database',
                session_user USING ERRCODE = 'insufficient_privilege';
        END IF;
        EXECUTE pg_catalog.format('SELECT %I.send_json($1, $2, $3, $4, $5, $6, $7, $8, true)', v_test_schema) INTO v_id
        USING destination, v_json, group_id, delay, priority, duplicate_id, replace_key, headers;
        RETURN v_id;
    END IF;
    IF pg_catalog.has_table_privilege('corriere.queue_messages', 'INSERT') THEN
        RETURN corriere.send_json(destination, v_json, group_id, delay, priority, duplicate_id, replace_key, headers, true);
    END IF;
    RETURN corriere.send_as_owner(destination, v_json, group_id, delay, priority, duplicate_id, replace_key, headers);
END $$;

-- Sends a message for a role that has no rights on the tables. This function takes only built-in
-- types, and calls only this schema's functions.
--
-- Each routine that this function can reach must qualify the types and collations of its variables.
-- PL/pgSQL resolves these names only once in a session. A caller could therefore have unqualified
-- names resolved with its own search path first. Types that are SQL keywords, such as `bigint`,
-- cannot be shadowed.
CREATE OR REPLACE FUNCTION corriere.send_as_owner(text, json, text, interval, integer, text, text, jsonb)
RETURNS text LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    -- A database that was restored from `pg_dump --no-acl` lacks the revocation below.
    IF has_function_privilege('public', 'corriere.send_as_owner'::regproc, 'EXECUTE') THEN
        RAISE 'every role may execute corriere.send_as_owner; revoke that from PUBLIC, and grant it to the roles that may send'
            USING ERRCODE = 'insufficient_privilege';
    END IF;
    RETURN corriere.send_json($1, $2, $3, $4, $5, $6, $7, $8, false);
END $$;
REVOKE ALL ON FUNCTION corriere.send_as_owner FROM PUBLIC;

-- Checks the arguments of `send`, and stores the message.
--
-- The queues can be in another schema, which any role that may write `send_target` can choose. The
-- code of that schema therefore runs only if `p_may_leave_schema` is true.
CREATE OR REPLACE FUNCTION corriere.send_json(
    destination text, payload json, group_id text, delay interval, priority integer, duplicate_id text, replace_key text,
    headers jsonb, p_may_leave_schema boolean
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    v_body pg_catalog.bytea := convert_to(payload::text, 'UTF8');
    v_headers pg_catalog.bytea;
    v_entry corriere.send_entry;
    v_target corriere.send_target;
BEGIN
    SELECT * INTO v_target FROM corriere.send_target;
    IF v_target.queue_schema <> 'corriere' AND NOT p_may_leave_schema THEN
        RAISE 'the queues are in schema %; call the function send there', v_target.queue_schema
            USING ERRCODE = 'insufficient_privilege';
    END IF;
    v_entry.destination := corriere.send_destination(destination, v_target);
    PERFORM corriere.send_require(octet_length(v_body) <= 256 * 1024 * 1024, 'payload', 'JSON of up to 256 MiB'),
        corriere.send_require(delay IS NULL OR delay <= interval '1000 years', 'delay', 'at most 1000 years'),
        corriere.send_require(priority IS NULL OR priority BETWEEN 0 AND 9, 'priority', 'a number from 0 to 9'),
        corriere.send_require(replace_key IS NULL OR v_entry.destination LIKE 'queue:%', 'replace_key', 'none for a topic'),
        corriere.send_check_key('group_id', group_id, v_target),
        corriere.send_check_key('duplicate_id', duplicate_id, v_target),
        corriere.send_check_key('replace_key', replace_key, v_target);

    v_entry.id := 'ID:sql-' || gen_random_uuid() || ':1';
    v_entry.priority := coalesce(priority, 4);
    v_entry.delay_ms := nullif(greatest(ceil(extract(epoch FROM delay) * 1000), 0), 0);
    -- A sender in Rust computes the same four keys.
    v_entry.group_key := ('x' || encode(sha256(convert_to(group_id, 'UTF8')), 'hex'))::bit(64)::bigint | 1;
    v_entry.replace_key := sha256(convert_to(v_entry.destination || E'\n' || replace_key, 'UTF8'));
    v_entry.duplicate_id := sha256(convert_to(v_entry.destination || E'\n' || duplicate_id, 'UTF8'));
    v_entry.outbox_group := corriere.send_bounded(v_entry.destination || ' ' || group_id);

    v_headers := corriere.send_headers(coalesce(headers, '{}'), jsonb_build_object(
        'jms-destination', v_entry.destination,
        'jms-message-id', v_entry.id,
        'jms-timestamp', floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint::text,
        'jms-priority', priority::text,
        'jms-body', 'text',
        'JMSXGroupID', group_id,
        'AMQ_SCHEDULED_DELAY', v_entry.delay_ms,
        '_AMQ_DUPL_ID', duplicate_id,
        'corriereReplaceKey', replace_key,
        'corriereMessageKey', v_entry.id,
        'corriereOriginalJobId', CASE WHEN v_entry.delay_ms > 0 THEN v_entry.id END
    ));
    v_entry.start := 1;
    v_entry.headers_size := octet_length(v_headers);
    v_entry.body_size := octet_length(v_body);
    PERFORM corriere.send_entries(ARRAY [v_entry], v_headers || v_body, false, v_target);
    RETURN v_entry.id;
END $$;

CREATE OR REPLACE FUNCTION corriere.send_require(p_is_valid boolean, p_argument text, p_expected text)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF p_is_valid IS NOT TRUE THEN
        RAISE 'invalid argument `%` of send: expected %', p_argument, p_expected USING ERRCODE = 'invalid_parameter_value';
    END IF;
END $$;

CREATE OR REPLACE FUNCTION corriere.send_check_key(p_argument text, p_key text, p_target corriere.send_target)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF p_key IS NULL THEN
        RETURN;
    END IF;
    IF p_argument = ANY (p_target.refused_arguments) THEN
        RAISE 'the broker `%` does not support the argument `%` of send', p_target.broker, p_argument
            USING ERRCODE = 'feature_not_supported';
    END IF;
    PERFORM corriere.send_require(octet_length(convert_to(p_key, 'UTF8')) BETWEEN 1 AND 512, p_argument, '1 to 512 bytes');
END $$;

-- Checks the name of one ordinary queue or topic, and returns it with its scheme.
CREATE OR REPLACE FUNCTION corriere.send_destination(p_destination text, p_target corriere.send_target)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    v_name pg_catalog.text COLLATE pg_catalog."C" :=
        regexp_replace(p_destination, '^(queue|topic)://', '');
BEGIN
    PERFORM corriere.send_require(
        octet_length(convert_to(v_name, 'UTF8')) BETWEEN 1 AND 1024
            AND v_name !~ '[[:cntrl:],?]|^ | $|://|(^|[.])[*>]([.]|$)|^ActiveMQ[.]',
        'destination', format('one name such as `orders` or `topic://events`, but found %L', left(p_destination, 100))
    ), corriere.send_require(
        translate(v_name, coalesce(p_target.refused_characters, ''), '') = v_name,
        'destination', format('none of the characters %L on the broker `%s`', p_target.refused_characters, p_target.broker)
    );
    RETURN CASE WHEN v_name = p_destination THEN 'queue://' || v_name ELSE p_destination END;
END $$;

-- Checks the caller's headers `p_given`, and merges them with `p_own`. Every value is encoded as a
-- string. The header `jms-header-types` lists the values that have another type.
CREATE OR REPLACE FUNCTION corriere.send_headers(p_given jsonb, p_own jsonb) RETURNS bytea LANGUAGE plpgsql AS $$
DECLARE
    v_headers pg_catalog.jsonb;
    v_types pg_catalog.text;
BEGIN
    PERFORM corriere.send_require(
        jsonb_typeof(p_given) = 'object' AND octet_length(p_given::text) <= 32 * 1024, 'headers', 'an object of up to 32 KiB'
    );
    PERFORM corriere.send_require(
        key COLLATE "C" ~ '^[A-Za-z0-9_$.-]+$' AND key !~ '^(JMS|(x-)*jms-|_*AMQ_|ActiveMQ[.]|corriere)',
        'headers', format('a name of letters, digits and `_$.-` that is not reserved, but found %L', key)
    ), corriere.send_require(
        jsonb_typeof(value) NOT IN ('object', 'array'), 'headers', format('a string, a number or a boolean for %L', key)
    ) FROM jsonb_each(p_given);

    SELECT jsonb_object_agg(key, value #>> '{}'), string_agg(key || '=' || CASE jsonb_typeof(value)
        WHEN 'boolean' THEN 'boolean'
        WHEN 'number' THEN CASE WHEN scale(value::numeric) = 0 THEN 'long' ELSE 'double' END
    END, ',')
    INTO v_headers, v_types
    FROM jsonb_each(jsonb_strip_nulls('{"content_type": "application/json"}' || p_given || p_own));
    RETURN convert_to(jsonb_strip_nulls(v_headers || jsonb_build_object('jms-header-types', v_types))::text, 'UTF8');
END $$;

-- Returns a text in the form that a key column of the outbox stores.
CREATE OR REPLACE FUNCTION corriere.send_bounded(p_text text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE
        WHEN octet_length(convert_to(p_text, 'UTF8')) <= 255 THEN p_text
        ELSE '[' || encode(sha256(convert_to(p_text, 'UTF8')), 'hex') || ']'
    END
$$;

-- Stores messages that have already been checked. `p_entries` is a JSON array of `send_entry`. The
-- arguments are not SQL arrays, because some drivers cannot bind arrays. Every driver can bind text
-- and bytes.
CREATE OR REPLACE FUNCTION corriere.send_batch(p_entries text, p_bytes bytea, p_notifies boolean)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    v_target corriere.send_target;
BEGIN
    SELECT * INTO v_target FROM corriere.send_target;
    PERFORM corriere.send_entries(
        ARRAY (SELECT json_populate_recordset(NULL::corriere.send_entry, p_entries::json)), p_bytes, p_notifies, v_target
    );
END $$;

-- Stores checked messages in order, each in the outbox or in the queues.
CREATE OR REPLACE FUNCTION corriere.send_entries(
    p_entries corriere.send_entry[], p_bytes bytea, p_notifies boolean, p_target corriere.send_target
) RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off AS $$
BEGIN
    IF p_target.id IS NOT NULL OR EXISTS (SELECT FROM unnest(p_entries) WHERE is_held) THEN
        p_entries := corriere.send_to_outbox(p_entries, p_bytes, p_target.queue_schema IS NULL);
    END IF;
    IF p_target.queue_schema <> 'corriere' THEN
        EXECUTE format('SELECT %I.send_batch($1, $2, $3)', p_target.queue_schema)
        USING to_json(p_entries)::text, p_bytes, p_notifies;
    ELSIF cardinality(p_entries) > 0 THEN
        PERFORM corriere.send_to_queues(p_entries, p_bytes);
        PERFORM corriere.queue_try_notify(destination) FROM unnest(p_entries) WHERE p_notifies GROUP BY destination;
    END IF;
END $$;

-- Stores messages in the outbox, and returns the messages that it has not stored. With
-- `p_takes_all`, it stores every message. Otherwise it stores only the messages that must wait for
-- a subscription, or that follow such a message.
CREATE OR REPLACE FUNCTION corriere.send_to_outbox(p_entries corriere.send_entry[], p_bytes bytea, p_takes_all boolean)
RETURNS corriere.send_entry[] LANGUAGE plpgsql AS $$
DECLARE
    v_stored integer[] := ARRAY (
        SELECT start FROM unnest(p_entries) AS entry
        WHERE p_takes_all OR is_held OR (
            entry.destination LIKE 'topic:%'
                AND EXISTS (SELECT FROM corriere.corriere_outbox WHERE message_group = outbox_group OFFSET 0)
        )
    );
BEGIN
    IF cardinality(v_stored) = 0 THEN
        RETURN p_entries;
    END IF;
    INSERT INTO corriere.corriere_outbox (created_at, message_key, destination, message_group, headers, body)
    SELECT extract(epoch FROM statement_timestamp()) * 1000, id, corriere.send_bounded(destination),
        coalesce(outbox_group, ''), convert_from(substr(p_bytes, start, headers_size), 'UTF8'),
        substr(p_bytes, start + headers_size, body_size)
    FROM unnest(p_entries) WHERE p_takes_all OR start IN (SELECT unnest(v_stored));
    RETURN ARRAY (SELECT entry FROM unnest(p_entries) AS entry WHERE start NOT IN (SELECT unnest(v_stored)));
END $$;

CREATE OR REPLACE FUNCTION corriere.send_to_queues(p_entries corriere.send_entry[], p_bytes bytea)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM unnest(p_entries)
    WHERE destination NOT LIKE 'queue:%' OR num_nonnulls(replace_key, duplicate_id, delay_ms) > 0 LIMIT 1;
    IF FOUND THEN
        PERFORM corriere.queue_send(
            destination, convert_from(substr(p_bytes, start, headers_size), 'UTF8'),
            substr(p_bytes, start + headers_size, body_size), priority, group_key, replace_key, duplicate_id, delay_ms, id
        ) FROM unnest(p_entries);
        RETURN;
    END IF;
    -- These messages need none of the logic in `queue_send`. Inserting them with one statement is
    -- several times as fast as inserting each row separately.
    INSERT INTO corriere.queue_messages (queue, state, priority, group_key, headers, body)
    SELECT destination, 'ready', priority, group_key, convert_from(substr(p_bytes, start, headers_size), 'UTF8'),
        substr(p_bytes, start + headers_size, body_size)
    FROM unnest(p_entries);
END $$;

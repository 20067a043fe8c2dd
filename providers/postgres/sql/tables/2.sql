-- Version 2 of the queues of Corriere.
--
-- Each operation is a function, because a function takes a new snapshot after each lock within one
-- round trip, and can fix the planner's settings without changing the session.

-- TABLES

-- The lease of a process, which covers all that its clients hold. It ends when another process
-- deletes this row.
CREATE TABLE corriere.queue_leases (
    process bigint PRIMARY KEY,
    -- The transaction of the latest renewal, which differs from the previous one whatever the clock
    -- does.
    version bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    renewed_at timestamptz NOT NULL,
    lease interval NOT NULL,
    -- When a process first noticed that a whole lease has passed without a renewal. A late renewal
    -- still keeps the lease.
    missed_at timestamptz
);

-- A connection of an application.
CREATE TABLE corriere.queue_clients (
    -- The id is random, because a promoted replica may issue the values of a sequence again.
    id bigint PRIMARY KEY DEFAULT uuid_hash_extended(gen_random_uuid(), 0),
    process bigint NOT NULL,
    client_id text UNIQUE,
    opened_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- `lost` or `crashed`, once no lease covers the client. Any process may then end it.
    ending text,
    -- Whether the client's messages have been returned, except for those that an open transaction
    -- has locked.
    has_ended boolean NOT NULL DEFAULT false
);

-- The proof that a request of a client has committed, for as long as the client may repeat it.
CREATE TABLE corriere.queue_receipts (client bigint, request bigint, PRIMARY KEY (client, request))
    WITH (vacuum_truncate = off);

-- A client's use of one queue. Its id is the token that fences acknowledgements.
CREATE TABLE corriere.queue_consumers (
    -- The id is random, like that of a client. It is never 0, which stands for "no consumer".
    id bigint PRIMARY KEY DEFAULT uuid_hash_extended(gen_random_uuid(), 0) | 1,
    -- Orders the exclusive consumers of a queue.
    arrival bigint GENERATED ALWAYS AS IDENTITY,
    client bigint NOT NULL REFERENCES corriere.queue_clients,
    -- The request that has opened the consumer.
    request bigint NOT NULL,
    -- The number of the consumer's recoveries. See `queue_recover`.
    epoch bigint NOT NULL DEFAULT 0,
    -- Identifies the server with which the consumer has last compared its claims.
    server_started_at timestamptz NOT NULL DEFAULT pg_postmaster_start_time(),
    -- The ids that the consumer may still acknowledge, but had no claim on at its last recovery.
    -- A promoted replica can give these ids to new messages, so the consumer must not claim them.
    gone_ids bigint[] NOT NULL DEFAULT '{}',
    queue text COLLATE "C" NOT NULL,
    is_exclusive boolean NOT NULL,
    is_ordered boolean NOT NULL,
    -- Whether an operator has changed a message for whose retry the consumer may be waiting, or one
    -- behind it.
    must_reload boolean NOT NULL DEFAULT false,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE INDEX ON corriere.queue_consumers (queue);
CREATE UNIQUE INDEX ON corriere.queue_consumers (client, request);

-- The queues that have ever had a consumer. A send to any other queue is probably a mistake, and
-- gets a warning.
CREATE TABLE corriere.queue_consumed (queue text COLLATE "C" PRIMARY KEY);

-- A subscription is a queue that gets a copy of each message of its topic. A new one never reuses a
-- queue.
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
    'retrying'   -- Failed. It keeps its id, and holds back its group until it is due and has its turn.
);

-- Ids must increase across sessions, so none are cached.
CREATE SEQUENCE corriere.queue_message_ids CACHE 1;

CREATE TABLE corriere.queue_messages (
    id bigint PRIMARY KEY DEFAULT nextval('corriere.queue_message_ids'),
    -- The hash of the message's group.
    group_key bigint,
    consumer bigint,
    enqueued_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- The end of a delay. A ready or claimed message has one if later messages must wait for its
    -- retry, and keeps it when its retry has had its turn.
    due_at timestamptz,
    state corriere.queue_state NOT NULL,
    -- `scheduled` or `retrying`, if the message has been in that state. An operator sees that state
    -- until the message runs, and so a purge of the waiting messages spares it.
    delayed_as corriere.queue_state,
    failures integer NOT NULL DEFAULT 0,
    priority smallint NOT NULL,
    -- 1: redelivered. 2: has failed a conversion. 4: was held by a process that died. 8: a handler
    -- has it.
    flags smallint NOT NULL DEFAULT 0,
    -- Such as `queue://orders`. The scheduled messages of all topics wait in `topics`.
    queue text COLLATE "C" NOT NULL,
    -- The destination and the id for cancelling, while the message is scheduled.
    scheduled_for text COLLATE "C",
    job_id text COLLATE "C",
    replace_key bytea,
    -- Orders the messages of one replace key. Their ids do not, because a message inherits the id
    -- of one that it replaces.
    revision bigint,
    last_error text,
    -- The message's headers, as a JSON object of strings.
    headers text NOT NULL,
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
-- Tools that move a database find a sequence through its owner.
ALTER SEQUENCE corriere.queue_message_ids OWNED BY corriere.queue_messages.id;

-- The table is empty at one moment and huge at the next, so its statistics mean nothing. Each query
-- below is therefore written so that only one index can answer it. That is the reason for
-- conditions such as `a >= x AND a <= x`, and for `id + 0`: with the plain form, the planner may
-- walk the primary key instead.
CREATE INDEX queue_messages_ready ON corriere.queue_messages (queue, priority, id) WHERE state = 'ready';
CREATE INDEX queue_messages_waiting_in_group ON corriere.queue_messages (queue, group_key, id)
    WHERE state IN ('ready', 'parked') AND group_key IS NOT NULL;
CREATE INDEX queue_messages_parked ON corriere.queue_messages (queue) WHERE state = 'parked';
-- A claim changes `consumer`. If it changed no column of this index, each full page would be
-- searched for old versions.
CREATE INDEX queue_messages_held ON corriere.queue_messages (queue, group_key, consumer)
    WHERE state IN ('claimed', 'retrying');
CREATE INDEX queue_messages_due ON corriere.queue_messages (queue, state, due_at, id)
    WHERE state IN ('scheduled', 'retrying');
CREATE INDEX queue_messages_no_longer_delayed ON corriere.queue_messages (delayed_as, queue, id)
    WHERE state IN ('ready', 'parked') AND delayed_as IS NOT NULL;
CREATE INDEX queue_messages_replaceable ON corriere.queue_messages (replace_key) WHERE replace_key IS NOT NULL;
CREATE INDEX queue_messages_job ON corriere.queue_messages USING hash (job_id) WHERE job_id IS NOT NULL;

-- The replaced messages that their successor's transaction could not delete, such as those that
-- were running. A mark in the message's own row would need its lock.
CREATE TABLE corriere.queue_replacements (
    revision bigint,
    successor bigint,
    replace_key bytea NOT NULL,
    PRIMARY KEY (revision, successor)
);

-- Where `send` puts its messages. An application whose data source has this schema writes the only
-- row at startup.
-- Without that row there is no outbox, and they go into the queues of this schema.
CREATE TABLE corriere.send_target (
    id integer PRIMARY KEY CHECK (id = 1),
    broker text NOT NULL,
    -- The schema of the queues. It is null unless the broker is a schema of this database.
    queue_schema text,
    -- The arguments of `send` that the broker cannot honour, and the characters that its
    -- destinations cannot have.
    refused_arguments text[] NOT NULL,
    refused_characters text NOT NULL
);

-- The latest count of all queues. The instances share it, so that counting costs no more when there
-- are more of them.
CREATE TABLE corriere.queue_census (
    id integer PRIMARY KEY CHECK (id = 1),
    counted_at timestamptz NOT NULL,
    took interval NOT NULL,
    -- Whether an operator has changed messages since the count.
    is_outdated boolean NOT NULL,
    counts jsonb NOT NULL
);

-- One message for `send_batch`. Null stands for "none".
CREATE TYPE corriere.send_entry AS (
    destination text,
    id text,
    -- The position of the headers among the batch's bytes, from 1. The body follows them.
    start integer,
    headers_size integer,
    body_size integer,
    priority smallint,
    group_key bigint,
    replace_key bytea,
    duplicate_id bytea,
    delay_ms bigint,
    outbox_group text,
    -- Whether the message must wait in the outbox even if the queues are here.
    is_held boolean
);

-- Version 3 of the queues of Corriere: a listener changes its subscription in place.

-- Each change adds one element to both arrays: the last message id before the change, and the
-- filter that selects the messages up to that id.
ALTER TABLE corriere.queue_subscriptions
    ADD COLUMN IF NOT EXISTS change_ids bigint[] NOT NULL DEFAULT '{}',
    ADD COLUMN IF NOT EXISTS change_filters text[] NOT NULL DEFAULT '{}';

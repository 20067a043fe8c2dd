-- Version 4 of the queues of Corriere: a listener finds the dead letters of its former topics.

-- The topics that the subscription has left, oldest first.
ALTER TABLE corriere.queue_subscriptions
    ADD COLUMN IF NOT EXISTS former_topics text[] NOT NULL DEFAULT '{}';

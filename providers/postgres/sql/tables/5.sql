-- Version 5 of the queues of Corriere: a page of scheduled messages reads only its own rows.

-- No priority is negative. That condition keeps the queries by due time away from this index.
CREATE INDEX IF NOT EXISTS queue_messages_scheduled ON corriere.queue_messages (queue, id)
    WHERE state = 'scheduled' AND priority >= 0;

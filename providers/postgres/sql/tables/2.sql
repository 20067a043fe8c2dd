-- Version 2: what an operator sees and changes.

-- The latest count of all queues. The instances share it, so that counting costs no more when there are more of them.
CREATE TABLE corriere.queue_census (
    id integer PRIMARY KEY CHECK (id = 1),
    counted_at timestamptz NOT NULL,
    took interval NOT NULL,
    -- Whether an operator has changed messages since.
    is_outdated boolean NOT NULL,
    counts jsonb NOT NULL
);

-- Whether an operator has changed a message for whose retry the consumer may be waiting, or one behind it.
ALTER TABLE corriere.queue_consumers ADD COLUMN must_reload boolean NOT NULL DEFAULT false;

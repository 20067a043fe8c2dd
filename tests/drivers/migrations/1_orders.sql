CREATE TABLE orders (id BIGINT PRIMARY KEY);
-- The other instance must arrive while this migration runs.
SELECT pg_sleep(0.5);

-- The tables of the `replica` example. These statements work on PostgreSQL and on SQLite.

CREATE TABLE invoices (
    id bigint PRIMARY KEY,
    cents bigint NOT NULL,
    status text NOT NULL DEFAULT 'open', -- then 'paid', 'declined' or 'unknown'
    first_attempt timestamptz, -- when the idempotency key may have been sent first
    failures int NOT NULL DEFAULT 0, -- requests whose outcome is unknown
    due timestamptz NOT NULL DEFAULT CURRENT_TIMESTAMP -- when to send the next request
);
CREATE INDEX open_invoices ON invoices (due, id) WHERE status = 'open';
CREATE TABLE payments (invoice bigint NOT NULL REFERENCES invoices, charge text NOT NULL);

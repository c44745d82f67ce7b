-- Leader election on PostgreSQL: the tables and functions of the crate election-postgres, format 1.
-- Run this once, in one transaction. No function reads the database's clock to decide anything.

DO $$ BEGIN
    -- CREATE SCHEMA IF NOT EXISTS would need the right to create schemas even if this one exists.
    IF to_regnamespace('@schema@') IS NULL THEN CREATE SCHEMA @schema@; END IF;
END $$;

CREATE FUNCTION @schema@.timeline() RETURNS bigint LANGUAGE sql AS $$
    -- Not pg_control_checkpoint(), which still shows the old timeline after a promotion. Fails on a standby.
    SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint
$$;

-- One row. The epoch is epoch_offset + the server's timeline. After restoring a backup, raise epoch_offset.
CREATE TABLE @schema@.cluster (
    singleton    boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    system_id    bigint NOT NULL,  -- system_id and timeline: as of the last session that was opened
    timeline     bigint NOT NULL,
    epoch_offset bigint NOT NULL,
    open_epoch   bigint NOT NULL,  -- leaders are elected only while this is the current epoch
    -- The longest TTL of any session, and so the wait before a new epoch is opened. Change it only while no process
    -- is connected: a wait that is shorter than a running session's TTL allows two leaders.
    max_ttl_ms   bigint NOT NULL
);
INSERT INTO @schema@.cluster
SELECT true, system_identifier, @schema@.timeline(), 0, @schema@.timeline(), @max_ttl_ms@ FROM pg_control_system();

-- A session is live if it has not ended and belongs to the current epoch.
CREATE TABLE @schema@.sessions (
    id       bigint PRIMARY KEY,  -- random: a sequence could repeat after a failover
    epoch    bigint NOT NULL,
    ttl_ms   bigint NOT NULL,
    renewals bigint NOT NULL DEFAULT 0,
    ended    boolean NOT NULL DEFAULT false
) WITH (fillfactor = 50);

-- The queues, in token order. A row without a token is a tombstone: see withdraw().
CREATE TABLE @schema@.candidates (
    session  bigint NOT NULL REFERENCES @schema@.sessions ON DELETE CASCADE,
    serial   bigint NOT NULL,
    election text COLLATE "C",
    token    bigint,
    id       text,
    value    bytea,
    version  bigint NOT NULL DEFAULT 0,  -- of the value
    ended    boolean NOT NULL DEFAULT false,
    PRIMARY KEY (session, serial)
);
CREATE INDEX ON @schema@.candidates (election, token);

-- The low 44 bits of a token; the epoch is above them. With a cache, the numbers would not be in order.
CREATE SEQUENCE @schema@.numbers MAXVALUE 17592186044415 CACHE 1;

CREATE FUNCTION @schema@.notify() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF coalesce(OLD.token, NEW.token) IS NOT NULL THEN
        PERFORM pg_notify(TG_TABLE_SCHEMA, coalesce(OLD.election, NEW.election) || ' ' || coalesce(OLD.token, 0));
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER notify AFTER INSERT OR UPDATE OR DELETE ON @schema@.candidates
    FOR EACH ROW EXECUTE FUNCTION @schema@.notify();

CREATE FUNCTION @schema@.epoch() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    _timeline bigint := @schema@.timeline();
    _epoch bigint;
BEGIN
    -- pg_upgrade and the restore of a dump start the timelines again: continue above the last recorded epoch.
    SELECT c.epoch_offset + _timeline
           + CASE WHEN c.system_id = s.system_identifier AND c.timeline <= _timeline THEN 0 ELSE c.timeline END
    INTO STRICT _epoch FROM @schema@.cluster c, pg_control_system() s WHERE c.singleton;
    RETURN _epoch;
END $$;

-- Whether this epoch may have leaders. Call it in the statement that reads the queue, whose snapshot it shares: once
-- a later epoch has begun, the rows of this one are deleted without waiting for their TTL.
CREATE FUNCTION @schema@.epoch_is_open(_epoch bigint) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN @schema@.epoch() = _epoch
        AND EXISTS (SELECT FROM @schema@.cluster c WHERE c.singleton AND c.open_epoch = _epoch);
END $$;

-- Begins every request. Returns the current epoch, which must be at least the highest that the client knows.
CREATE FUNCTION @schema@.prepare(_known_epoch bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    _epoch bigint;
BEGIN
    -- The timestamps differ inside a transaction that began earlier, where a response would not imply a commit.
    IF current_setting('transaction_isolation') <> 'read committed' OR now() <> statement_timestamp() THEN
        RAISE 'an election request must be a READ COMMITTED transaction of its own' USING ERRCODE = 'EL005';
    END IF;
    PERFORM set_config('synchronous_commit', 'on', true),
            -- The client must get the warning that the wait for a synchronous standby was cancelled.
            set_config('client_min_messages', 'warning', true),
            -- Plans are cached while the tables are nearly empty, and must still be good when they are not.
            set_config('enable_seqscan', 'off', true), set_config('jit', 'off', true);
    _epoch := @schema@.epoch();
    IF _epoch < _known_epoch THEN
        RAISE 'this server is in epoch %, but epoch % has begun', _epoch, _known_epoch USING ERRCODE = 'EL002';
    END IF;
    RETURN _epoch;
END $$;

-- Begins every request of a session, and fails unless the session is live.
CREATE FUNCTION @schema@.enter(_session bigint, _epoch bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF @schema@.prepare(_epoch) = _epoch THEN
        PERFORM FROM @schema@.sessions s WHERE s.id = _session AND NOT s.ended;
        IF FOUND THEN RETURN; END IF;
    END IF;
    RAISE 'the session has ended' USING ERRCODE = 'EL001';
END $$;

CREATE FUNCTION @schema@.open_session(_format int, _session bigint, _known_epoch bigint, _ttl_ms bigint,
                                      _known_system bigint DEFAULT 0,
                                      OUT epoch bigint, OUT is_open boolean, OUT wait_ms bigint, OUT system bigint)
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.prepare(_known_epoch);
    -- With this lock only one attempt at a time waits for a missing synchronous standby. The others fail with
    -- lock_timeout, and so do not use up the server's connections.
    SELECT c.max_ttl_ms INTO STRICT wait_ms FROM @schema@.cluster c WHERE c.singleton FOR UPDATE;
    IF _format <> 1 THEN
        RAISE 'the schema has format 1, and the client needs format %', _format USING ERRCODE = 'EL004';
    ELSIF _ttl_ms > wait_ms THEN
        RAISE 'ttl is % ms, above the schema''s max_ttl of % ms', _ttl_ms, wait_ms USING ERRCODE = 'EL004';
    END IF;
    epoch := @schema@.epoch();
    system := (pg_control_system()).system_identifier;
    -- Only a later epoch may be on another system, as after pg_upgrade.
    IF epoch = _known_epoch AND system <> _known_system THEN
        RAISE 'epoch % belongs to another PostgreSQL cluster than this server''s', epoch USING ERRCODE = 'EL002';
    END IF;
    UPDATE @schema@.cluster c SET system_id = s.system_identifier, timeline = t, epoch_offset = epoch - t
    FROM pg_control_system() s, @schema@.timeline() t
    WHERE c.singleton AND (c.system_id, c.timeline) <> (s.system_identifier, t);
    INSERT INTO @schema@.sessions (id, epoch, ttl_ms) VALUES (_session, epoch, _ttl_ms);
    SELECT c.open_epoch = epoch INTO is_open FROM @schema@.cluster c WHERE c.singleton;
END $$;

-- The caller has known this epoch for max_ttl, so every session of an earlier one is past its deadline.
CREATE FUNCTION @schema@.open_epoch(_session bigint, _epoch bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.cluster c SET open_epoch = _epoch WHERE c.singleton AND c.open_epoch < _epoch;
END $$;

CREATE FUNCTION @schema@.renew(_session bigint, _epoch bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.sessions s SET renewals = s.renewals + 1 WHERE s.id = _session AND NOT s.ended;
    IF NOT FOUND THEN RAISE 'the session has ended' USING ERRCODE = 'EL001'; END IF;
END $$;

-- Deletes what has ended of a session, and returns whether any candidate was deleted. It skips the rows that a
-- fence has locked, and so never waits: `ended` is committed, no new fence succeeds, and a later call deletes them.
CREATE FUNCTION @schema@.purge(_target bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    _ended boolean := (SELECT s.ended FROM @schema@.sessions s WHERE s.id = _target);
    _deleted boolean;
BEGIN
    DELETE FROM @schema@.candidates c WHERE c.session = _target AND c.serial = ANY (ARRAY(
        SELECT d.serial FROM @schema@.candidates d
        WHERE d.session = _target AND (_ended OR d.ended AND d.token IS NOT NULL) FOR UPDATE SKIP LOCKED));
    _deleted := FOUND;
    PERFORM FROM @schema@.sessions s WHERE s.id = _target AND s.ended FOR UPDATE SKIP LOCKED;
    IF FOUND THEN
        DELETE FROM @schema@.sessions s
        WHERE s.id = _target AND NOT EXISTS (SELECT FROM @schema@.candidates c WHERE c.session = _target);
    END IF;
    RETURN _deleted;
END $$;

-- Ends another session if it belongs to an earlier epoch, or if its counter is still _renewals, which the caller
-- first saw at least that session's TTL ago.
CREATE FUNCTION @schema@.expire(_session bigint, _epoch bigint, _target bigint, _renewals bigint) RETURNS boolean
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.sessions s SET ended = true
    WHERE s.id = _target AND NOT s.ended AND (s.renewals = _renewals OR s.epoch < _epoch);
    RETURN @schema@.purge(_target);
END $$;

CREATE FUNCTION @schema@.close_session(_session bigint, _epoch bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.prepare(_epoch);
    UPDATE @schema@.sessions s SET ended = true WHERE s.id = _session AND NOT s.ended;
    PERFORM @schema@.purge(_session);
END $$;

-- Appends a candidate to a queue. Returns no token if the candidate was withdrawn before.
CREATE FUNCTION @schema@.join_queue(_session bigint, _epoch bigint, _serial bigint, _election text, _id text,
                                    _value bytea, OUT new_token bigint, OUT leads boolean) LANGUAGE plpgsql AS $$
BEGIN
    -- Lock first, read later: each statement below takes its snapshot after the previous join has committed.
    -- This advisory lock ends with the transaction, so it is safe behind a pooler.
    PERFORM pg_advisory_xact_lock('@schema@.candidates'::regclass::oid::int, hashtext(_election));
    PERFORM FROM @schema@.sessions s WHERE s.id = _session FOR KEY SHARE;
    PERFORM @schema@.enter(_session, _epoch);
    INSERT INTO @schema@.candidates AS c (session, serial, election, token, id, value)
    VALUES (_session, _serial, _election, _epoch * 17592186044416 + nextval('@schema@.numbers'), _id, _value)
    ON CONFLICT DO NOTHING RETURNING c.token INTO new_token;
    leads := new_token IS NOT NULL
        AND NOT EXISTS (SELECT FROM @schema@.candidates c WHERE c.election = _election AND c.token < new_token)
        AND @schema@.epoch_is_open(_epoch);
END $$;

-- Removes a candidate. Returns 'removed', 'absent', or 'fenced' if a fence still holds the row. _join_pending says
-- that the join may still be on its way. A tombstone then makes it fail, and stays until the session ends.
CREATE FUNCTION @schema@.withdraw(_session bigint, _epoch bigint, _serial bigint, _join_pending boolean)
RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM @schema@.sessions s WHERE s.id = _session AND _join_pending FOR KEY SHARE;
    PERFORM @schema@.enter(_session, _epoch);
    IF _join_pending THEN
        INSERT INTO @schema@.candidates (session, serial, ended) VALUES (_session, _serial, true)
        ON CONFLICT (session, serial) DO UPDATE SET ended = true;
    END IF;
    PERFORM FROM @schema@.candidates c WHERE c.session = _session AND c.serial = _serial AND c.token IS NOT NULL
    FOR UPDATE SKIP LOCKED;
    IF FOUND THEN
        DELETE FROM @schema@.candidates c WHERE c.session = _session AND c.serial = _serial;
        RETURN 'removed';
    END IF;
    UPDATE @schema@.candidates c SET ended = true WHERE c.session = _session AND c.serial = _serial AND NOT c.ended;
    PERFORM FROM @schema@.candidates c WHERE c.session = _session AND c.serial = _serial AND c.token IS NOT NULL;
    RETURN CASE WHEN FOUND THEN 'fenced' ELSE 'absent' END;
END $$;

-- Returns whether the candidate still exists. The version keeps a delayed request from overwriting a later one.
CREATE FUNCTION @schema@.set_value(_session bigint, _epoch bigint, _serial bigint, _version bigint, _value bytea)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.candidates c
    SET value = CASE WHEN c.version < _version THEN _value ELSE c.value END, version = greatest(c.version, _version)
    WHERE c.session = _session AND c.serial = _serial AND NOT c.ended;
    RETURN FOUND;
END $$;

-- The live candidates among the first _limit rows of a queue, and a row of NULLs if the epoch is not open.
CREATE FUNCTION @schema@.list(_session bigint, _epoch bigint, _election text, _limit bigint)
RETURNS TABLE (token bigint, version bigint, leads boolean, id text, value text) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    RETURN QUERY
    SELECT q.token, q.version, q.place = 1, q.id, encode(q.value, 'hex')
    FROM (SELECT c.*, row_number() OVER (ORDER BY c.token) AS place FROM @schema@.candidates c
          WHERE c.election = _election ORDER BY c.token LIMIT _limit) q
    JOIN @schema@.sessions s ON s.id = q.session
    WHERE NOT q.ended AND NOT s.ended AND s.epoch = _epoch
    UNION ALL SELECT NULL, NULL, NULL, NULL, NULL WHERE NOT (SELECT @schema@.epoch_is_open(_epoch))
    ORDER BY 1;
END $$;

-- Reads everything that a process watches, in one snapshot. For the n-th election it returns whether the candidate
-- with the n-th token is present, and its predecessor; if that token is NULL, the first row of the queue. Rows
-- with n = 0 are the sessions that follow the caller's in id order, so that every session is watched by some other.
CREATE FUNCTION @schema@.poll(_session bigint, _epoch bigint, _elections text[], _tokens bigint[], _neighbours int)
RETURNS TABLE (n bigint, present boolean, is_open boolean, token bigint, version bigint,
               session bigint, renewals bigint, ttl_ms bigint, ended boolean) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    RETURN QUERY
    SELECT w.n,
           coalesce((SELECT NOT c.ended AND c.session = _session FROM @schema@.candidates c
                     WHERE c.election = w.election AND c.token = w.token), false)
               AND (SELECT count(*) = 1 FROM @schema@.sessions s WHERE s.id = _session AND NOT s.ended),
           (SELECT @schema@.epoch_is_open(_epoch)),
           a.token, a.version, s.id, s.renewals, s.ttl_ms, a.ended OR s.ended OR s.epoch < _epoch
    FROM unnest(_elections, _tokens) WITH ORDINALITY w (election, token, n)
    LEFT JOIN LATERAL (
        (SELECT c.token, c.version, c.session, c.ended FROM @schema@.candidates c
         WHERE c.election = w.election AND c.token < w.token ORDER BY c.token DESC LIMIT 1)
        UNION ALL
        (SELECT c.token, c.version, c.session, c.ended FROM @schema@.candidates c
         WHERE c.election = w.election AND w.token IS NULL ORDER BY c.token LIMIT 1)) a ON true
    LEFT JOIN LATERAL (SELECT * FROM @schema@.sessions s WHERE s.id = a.session LIMIT 1) s ON true
    UNION ALL
    (SELECT 0, false, false, NULL, NULL, s.id, s.renewals, s.ttl_ms, s.ended OR s.epoch < _epoch
     FROM ((SELECT * FROM @schema@.sessions s WHERE s.id > _session ORDER BY s.id LIMIT _neighbours)
           UNION ALL
           (SELECT * FROM @schema@.sessions s WHERE s.id < _session ORDER BY s.id LIMIT _neighbours)) s
     ORDER BY s.id < _session, s.id LIMIT _neighbours);
END $$;

-- Call this first in each transaction of a leader. It fails, which aborts the transaction, unless the candidate with
-- this token leads. Otherwise it locks the candidate's row, and no successor is elected until the transaction ends.
CREATE FUNCTION @schema@.fence(_election text, _token bigint) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
    _idle interval := current_setting('idle_in_transaction_session_timeout');
    _ttl_ms bigint;
BEGIN
    SELECT s.ttl_ms INTO _ttl_ms
    FROM @schema@.candidates c JOIN @schema@.sessions s ON s.id = c.session
    WHERE c.election = _election AND c.token = _token AND NOT c.ended AND NOT s.ended
      AND (SELECT @schema@.epoch_is_open(_token / 17592186044416))
      AND NOT EXISTS (SELECT FROM @schema@.candidates a WHERE a.election = _election AND a.token < _token)
    FOR KEY SHARE OF c;
    IF NOT FOUND THEN
        RAISE 'token % does not lead the election %', _token, _election USING ERRCODE = 'EL003';
    END IF;
    -- A leader that is paused or cut off inside its transaction must not block its successor for ever.
    IF _idle = '0' OR _idle > _ttl_ms * interval '1 ms' THEN
        PERFORM set_config('idle_in_transaction_session_timeout', _ttl_ms::text, true);
    END IF;
END $$;

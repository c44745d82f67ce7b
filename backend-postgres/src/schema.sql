-- Leader election on PostgreSQL: the tables and functions of the election-postgres crate, format version 5.
-- Run this script in one transaction to create the schema. If the schema's owner runs the script again, it
-- restores the routines and keeps the data.
-- The database's clock never decides who leads.

DO $$
DECLARE
    _format text;
BEGIN
    -- Serialise concurrent migrations. A commit becomes visible in the catalog caches of other connections only
    -- just before it releases its locks. Until then, those connections can neither create the schema nor find it.
    PERFORM pg_advisory_xact_lock(hashtextextended('migration of @schema@', 0));
    -- CREATE SCHEMA IF NOT EXISTS would require permission to create schemas even if this schema exists.
    IF to_regnamespace('@schema@') IS NULL THEN CREATE SCHEMA @schema@; END IF;
    IF to_regclass('@schema@.cluster') IS NOT NULL THEN
        IF NOT (SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = to_regclass('@schema@.cluster')) THEN
            RAISE 'only the owner of the tables of the schema @schema@ can repair it' USING ERRCODE = 'EL007';
        END IF;
        SELECT coalesce(to_jsonb(c) ->> 'format', 'unknown') INTO _format FROM @schema@.cluster c;
        IF _format <> '5' THEN
            RAISE 'the schema has format %, and this script needs format 5', _format
            USING ERRCODE = 'EL004', HINT = 'Use the version of the library that created the schema.';
        END IF;
        RETURN;
    END IF;
    -- Functions with these names may belong to an application, and this script would replace them.
    IF coalesce(to_regproc('@schema@.timeline'), to_regproc('@schema@.epoch'), to_regproc('@schema@.notify')) IS NOT NULL THEN
        RAISE 'the schema @schema@ already has a function named timeline, epoch or notify' USING ERRCODE = '42723';
    END IF;

    -- This table has a single row. The current epoch is epoch_offset + timeline. After restoring a backup, raise
    -- epoch_offset.
    CREATE TABLE @schema@.cluster (
        singleton    boolean PRIMARY KEY DEFAULT true CHECK (singleton),
        format       int NOT NULL DEFAULT 5,
        system_id    bigint NOT NULL,  -- system_id and timeline: as of the last session that was opened
        timeline     bigint NOT NULL,
        epoch_offset bigint NOT NULL,
        open_epoch   bigint NOT NULL,  -- leaders are elected only while this is the current epoch
        opened       timestamptz,      -- when open_epoch was set; in the first epoch, when the first session was opened
        -- The longest TTL that any session may have, and therefore the wait before a new epoch is opened for
        -- elections. You can raise it at any time. Lower it only while no process is connected, because a wait that
        -- is shorter than a session's TTL allows two leaders.
        max_ttl_ms   bigint NOT NULL,
        first_epoch  bigint,       -- no checkpoint was saved before this epoch
        sequence_file bigint,      -- the file node of the sequence `numbers`, as of the last session that was opened
        started      timestamptz,  -- start time of the server that handled the last request; NULL before any request
        addresses    text[] NOT NULL DEFAULT '{}',  -- that server's addresses at which sessions were opened
        timed_epoch  bigint,       -- the epoch that may be opened after another left_ms: see save_timers()
        left_ms      bigint
    );

    -- A session is live if it has not ended and belongs to the current epoch.
    CREATE TABLE @schema@.sessions (
        id       bigint PRIMARY KEY,  -- random: a sequence could repeat after a failover
        epoch    bigint NOT NULL,
        ttl_ms   bigint NOT NULL,
        renewals bigint NOT NULL DEFAULT 0,
        ended    boolean NOT NULL DEFAULT false,
        renewed  timestamptz NOT NULL DEFAULT now(),  -- see is_overdue()
        timed_renewals bigint,  -- while renewals has this value, the session expires after left_ms: see save_timers()
        left_ms  bigint,
        listens  boolean NOT NULL DEFAULT true,  -- listens and observes: see subscribe()
        observes text[] DEFAULT '{}',
        -- This check, like the one on candidates, rejects rows that clients cannot decode. Such a row would also
        -- make the polls and listings of other elections fail.
        CHECK (least(ttl_ms, left_ms) >= 0 AND isfinite(renewed) AND (timed_renewals IS NULL OR left_ms IS NOT NULL))
    ) WITH (fillfactor = 50);

    -- The queues, in token order. A row without a token is a tombstone: see withdraw().
    CREATE TABLE @schema@.candidates (
        session  bigint NOT NULL REFERENCES @schema@.sessions ON DELETE CASCADE,
        serial   bigint NOT NULL,
        election text COLLATE "C",
        token    bigint,
        id       text,
        value    bytea,
        version  bigint NOT NULL DEFAULT 0,  -- the version of value: see set_value()
        ended    boolean NOT NULL DEFAULT false,
        ended_at timestamptz,  -- the time of a withdrawal that a fenced transaction has blocked: see end_fences()
        attributes text,
        request  text,    -- the latest request to yield (step down or requeue)
        requests bigint,  -- counts the requests, so that a repeated request is delivered too
        PRIMARY KEY (session, serial),
        CHECK (least(token, version) >= 0 AND num_nulls(election, token, id, value) IN (0, 4))
    );
    CREATE INDEX ON @schema@.candidates (election, token);
    CREATE INDEX candidates_with_request ON @schema@.candidates (session) WHERE request IS NOT NULL;

    -- Provides the low 44 bits of a token; the high bits are the epoch. With a larger cache, connections would
    -- draw numbers out of order.
    CREATE SEQUENCE @schema@.numbers MAXVALUE 17592186044415 CACHE 1;

    CREATE TABLE @schema@.checkpoints (
        election text COLLATE "C" PRIMARY KEY,
        token    bigint NOT NULL,
        sequence bigint NOT NULL,  -- counts the saves that were made with this token
        value    bytea NOT NULL
    ) WITH (fillfactor = 50);
END $$;

-- Returns the WAL timeline, or 0 if the primary does not report it (reportedly the case on Amazon Aurora). Fails on
-- a standby.
CREATE OR REPLACE FUNCTION @schema@.timeline() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    -- pg_control_checkpoint() is unsuitable, because it still shows the old timeline right after a promotion.
    RETURN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint;
EXCEPTION WHEN object_not_in_prerequisite_state OR feature_not_supported THEN
    IF pg_is_in_recovery() THEN RAISE; END IF;
    RETURN 0;
END $$;

-- Create the cluster row. If it is missing although tokens were issued, the table was emptied and a leader may
-- still be valid, so the epoch starts closed.
INSERT INTO @schema@.cluster (system_id, timeline, epoch_offset, open_epoch, first_epoch, sequence_file, max_ttl_ms)
SELECT s.system_identifier, t, greatest(t, 1) - t, e, e, pg_relation_filenode('@schema@.numbers'),
       @max_ttl_ms@ FROM pg_control_system() s, @schema@.timeline() t, @schema@.numbers n,
       CAST(CASE WHEN n.is_called THEN 0 ELSE greatest(t, 1) END AS bigint) e
ON CONFLICT DO NOTHING;

-- Notifies listeners of a change to a queue, but only if some session may be waiting for it. A notification merely
-- saves its receiver the wait for the next poll, and it is expensive: PostgreSQL commits notifying transactions
-- one at a time, and fails them if the notification queue, which all databases share, is full.
CREATE OR REPLACE FUNCTION @schema@.notify() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    _election text := coalesce(OLD.election, NEW.election);
    _is_awaited boolean;
BEGIN
    IF coalesce(OLD.token, NEW.token) IS NULL THEN
        RETURN NULL;
    ELSIF TG_OP = 'INSERT' OR current_setting('election.queue_is_locked', true) = 'on' THEN
        -- The row's own process already knows of the change, and no join or subscription is in progress. So only
        -- later candidates and the election's observers need a notification.
        _is_awaited := EXISTS (
            SELECT FROM @schema@.candidates c JOIN @schema@.sessions s ON s.id = c.session
            WHERE c.election = _election AND c.token > OLD.token AND s.listens
        ) OR EXISTS (
            SELECT FROM @schema@.sessions s WHERE s.listens AND coalesce(_election = ANY (s.observes), true));
    ELSE
        _is_awaited := EXISTS (SELECT FROM @schema@.sessions s WHERE s.listens);
    END IF;
    IF _is_awaited AND pg_notification_queue_usage() < 0.5 THEN
        PERFORM pg_notify(TG_TABLE_SCHEMA, _election || ' ' || coalesce(OLD.token, 0));
    END IF;
    RETURN NULL;
END $$;
DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@schema@.candidates'::regclass AND tgname = 'notify') THEN
        CREATE TRIGGER notify AFTER INSERT OR UPDATE OR DELETE ON @schema@.candidates
            FOR EACH ROW EXECUTE FUNCTION @schema@.notify();
    END IF;
END $$;

-- Returns the recorded epoch, or a later epoch if a failover or restore may have lost data. In that case
-- open_session() records the later epoch.
CREATE OR REPLACE FUNCTION @schema@.epoch() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    _timeline bigint := @schema@.timeline();
    _epoch bigint;
BEGIN
    SELECT c.epoch_offset + c.timeline + CASE
        -- pg_upgrade, or restoring a dump into a new cluster, resets the timeline.
        WHEN c.system_id <> s.system_identifier OR c.timeline > _timeline THEN greatest(_timeline, 1)
        -- A promotion skips the epochs that the old primary may have begun without the standby's knowledge.
        ELSE 16 * (_timeline - c.timeline)
            -- The sequence gets a new file when it is restarted, or restored from a dump.
            + (c.sequence_file IS DISTINCT FROM pg_relation_filenode('@schema@.numbers')::bigint)::int
    END INTO STRICT _epoch FROM @schema@.cluster c, pg_control_system() s WHERE c.singleton;
    RETURN _epoch;
END $$;

-- Returns whether _epoch is current and open for elections. Call this in the same statement that reads the queue,
-- so that both use one snapshot: once a later epoch has begun, the rows of _epoch are deleted without waiting for
-- their TTL.
CREATE OR REPLACE FUNCTION @schema@.epoch_is_open(_epoch bigint) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN @schema@.epoch() = _epoch
        AND EXISTS (SELECT FROM @schema@.cluster c WHERE c.singleton AND c.open_epoch = _epoch);
END $$;

-- The entry point for every request, in a form that any client can send. Runs the statement _first, if any, and
-- then _query, in a separate transaction. _rows returns _tag followed by the text of all result rows. If _query is
-- NULL, the call only checks that this procedure exists and may be executed.
--
-- The transaction commits after the call has ended. A final COMMIT inside the procedure would be subject to
-- statement_timeout, which would cancel the wait for a synchronous standby with only a warning.
CREATE OR REPLACE PROCEDURE @schema@.request(_tag text, _lock_timeout_ms bigint, _first text, _query text,
                                             INOUT _rows text)
LANGUAGE plpgsql AS $$
BEGIN
    IF _query IS NULL THEN RETURN; END IF;
    -- COMMIT fails if the caller has an open transaction. That is intended: a response would not imply a commit.
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    BEGIN
        PERFORM set_config('lock_timeout', _lock_timeout_ms::text, true);
        IF _first IS NOT NULL THEN EXECUTE _first; END IF;
        EXECUTE 'SELECT coalesce(string_agg(r::text, ''''), '''') FROM (' || _query || ') r' INTO _rows;
        _rows := _tag || _rows;
    EXCEPTION WHEN OTHERS THEN
        -- Put the SQLSTATE into the message, because some clients expose only the message.
        RAISE 'SQLSTATE %: %', SQLSTATE, SQLERRM USING ERRCODE = SQLSTATE;
    END;
END $$;

-- Runs at the start of every request. Returns the current epoch, and fails if the client knows of a later epoch.
CREATE OR REPLACE FUNCTION @schema@.prepare(_known_epoch bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    _epoch bigint;
    _address text := format('%s port %s', inet_server_addr(), current_setting('port'));
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'an election request must be a READ COMMITTED transaction' USING ERRCODE = 'EL005';
    END IF;
    PERFORM set_config('synchronous_commit', 'on', true),
            -- The client must get the warning that the wait for a synchronous standby was cancelled.
            set_config('client_min_messages', 'warning', true),
            -- A row security policy that hid other candidates would allow two leaders. With this setting, such a
            -- policy makes the request fail instead.
            set_config('row_security', 'off', true),
            -- Plans are cached while the tables are nearly empty, and must still be good when they are not.
            set_config('enable_seqscan', 'off', true), set_config('jit', 'off', true);
    -- On the first request after a server start, decide whether to begin a new epoch. A server at an unknown address
    -- may be a copy that lacks commits, such as a standby that was started without standby.signal. If the server
    -- reports no timeline, any start may be a failover.
    IF EXISTS (SELECT FROM @schema@.cluster c WHERE c.singleton AND c.started IS DISTINCT FROM pg_postmaster_start_time()) THEN
        UPDATE @schema@.cluster c SET (started, epoch_offset, addresses) = (
            SELECT pg_postmaster_start_time(), c.epoch_offset + (same_epoch AND NOT same_server)::int,
                   CASE WHEN same_epoch AND same_server THEN c.addresses ELSE ARRAY[_address] END
            FROM (SELECT c.started IS NOT NULL AND c.epoch_offset + c.timeline = @schema@.epoch(),
                         c.timeline <> 0 AND _address = ANY (c.addresses)) seen (same_epoch, same_server))
        WHERE c.singleton AND c.started IS DISTINCT FROM pg_postmaster_start_time();
    END IF;
    _epoch := @schema@.epoch();
    IF _epoch < _known_epoch THEN
        RAISE 'this server is in epoch %, but epoch % has begun', _epoch, _known_epoch USING ERRCODE = 'EL002';
    END IF;
    RETURN _epoch;
END $$;

-- Runs at the start of every request of a session, and fails unless the session is live.
CREATE OR REPLACE FUNCTION @schema@.enter(_session bigint, _epoch bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    _current bigint := @schema@.prepare(_epoch);
BEGIN
    IF _current = _epoch THEN
        PERFORM FROM @schema@.sessions s WHERE s.id = _session AND NOT s.ended;
        IF FOUND THEN RETURN; END IF;
    ELSIF NOT @schema@.epoch_is_open(_current) THEN
        -- No successor is elected before this session's deadline, so its leaders can stop gracefully.
        RAISE 'the session has ended, because epoch % has begun', _current USING ERRCODE = 'EL010';
    END IF;
    RAISE 'the session has ended' USING ERRCODE = 'EL001';
END $$;

CREATE OR REPLACE FUNCTION @schema@.open_session(_format int, _session bigint, _known_epoch bigint, _ttl_ms bigint,
                                      _known_system bigint DEFAULT 0,
                                      OUT epoch bigint, OUT is_open boolean, OUT wait_ms bigint, OUT system bigint)
LANGUAGE plpgsql AS $$
DECLARE
    _address text := format('%s port %s', inet_server_addr(), current_setting('port'));  -- as in prepare()
    _found int;
BEGIN
    PERFORM @schema@.prepare(_known_epoch);
    -- This row lock ensures that only one attempt at a time waits for a missing synchronous standby. The other
    -- attempts fail with lock_timeout, and so do not use up the server's connections.
    SELECT c.format, c.max_ttl_ms INTO STRICT _found, wait_ms FROM @schema@.cluster c WHERE c.singleton FOR UPDATE;
    IF _found <> _format THEN
        RAISE 'the schema has format %, and the client needs format %', _found, _format USING ERRCODE = 'EL004';
    ELSIF _ttl_ms > wait_ms THEN
        RAISE 'ttl is % ms, which exceeds the schema''s max_ttl of % ms', _ttl_ms, wait_ms USING ERRCODE = 'EL004';
    -- Check the grants now, because a client treats permission errors as transient once it has opened a session.
    ELSIF NOT has_sequence_privilege('@schema@.numbers', 'USAGE, UPDATE') OR EXISTS (
        SELECT FROM unnest('{candidates,checkpoints}'::text[]) t, unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) p
        WHERE NOT has_table_privilege('@schema@.' || t, p)
    ) THEN
        RAISE 'permission denied for a table or the sequence of the schema @schema@' USING ERRCODE = '42501';
    END IF;
    UPDATE @schema@.cluster c
    SET system_id = s.system_identifier, timeline = t, sequence_file = f, epoch_offset = @schema@.epoch() - t
    FROM pg_control_system() s, @schema@.timeline() t, CAST(pg_relation_filenode('@schema@.numbers') AS bigint) f
    WHERE c.singleton AND (c.system_id, c.timeline, c.sequence_file) IS DISTINCT FROM (s.system_identifier, t, f);
    UPDATE @schema@.cluster c SET addresses = c.addresses || _address WHERE c.singleton AND _address <> ALL (c.addresses);
    UPDATE @schema@.cluster c SET opened = clock_timestamp() WHERE c.singleton AND c.opened IS NULL;
    SELECT c.epoch_offset + c.timeline INTO epoch FROM @schema@.cluster c WHERE c.singleton;
    system := (pg_control_system()).system_identifier;
    -- The system identifier may change only together with the epoch, as it does after pg_upgrade.
    IF epoch = _known_epoch AND system <> _known_system THEN
        RAISE 'epoch % was begun on a different PostgreSQL cluster', epoch USING ERRCODE = 'EL002';
    END IF;
    INSERT INTO @schema@.sessions (id, epoch, ttl_ms) VALUES (_session, epoch, _ttl_ms);
    SELECT c.open_epoch = epoch, CASE WHEN c.timed_epoch = epoch AND c.open_epoch <> epoch THEN c.left_ms ELSE wait_ms END
    INTO is_open, wait_ms FROM @schema@.cluster c WHERE c.singleton;
END $$;

-- Opens the epoch for elections. Call this only after the epoch has been known for max_ttl, so that every session
-- of an earlier epoch is past its deadline.
CREATE OR REPLACE FUNCTION @schema@.open_epoch(_session bigint, _epoch bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.cluster c SET open_epoch = _epoch, opened = clock_timestamp() WHERE c.singleton AND c.open_epoch < _epoch;
END $$;

CREATE OR REPLACE FUNCTION @schema@.renew(_session bigint, _epoch bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.sessions s SET renewals = s.renewals + 1, renewed = now() WHERE s.id = _session AND NOT s.ended;
    IF NOT FOUND THEN RAISE 'the session has ended' USING ERRCODE = 'EL001'; END IF;
END $$;

-- Returns whether a session should have expired according to the database's clock. That clock can jump, so an
-- overdue session is only a reason to start an expiry timer, never a reason to end the session.
CREATE OR REPLACE FUNCTION @schema@.is_overdue(_renewed timestamptz, _ttl_ms bigint) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT abs(extract(epoch FROM now() - _renewed)) * 1000 > _ttl_ms
$$;

-- Stores the time left on the caller's expiry timers. The next process continues from there, so no single process
-- has to live through a whole wait. The time left when the request was sent remains an upper bound at any later
-- time. This procedure writes nothing while all sessions renew on time, and never waits for a lock.
CREATE OR REPLACE PROCEDURE @schema@.save_timers(_epoch bigint, _epoch_left_ms bigint,
                                      _sessions bigint[], _counters bigint[], _left_ms bigint[]) LANGUAGE plpgsql AS $$
BEGIN
    IF _epoch_left_ms IS NOT NULL THEN
        UPDATE @schema@.cluster c SET timed_epoch = _epoch, left_ms = _epoch_left_ms WHERE c.singleton IN (
            SELECT d.singleton FROM @schema@.cluster d
            WHERE d.open_epoch < _epoch AND (d.timed_epoch IS DISTINCT FROM _epoch OR d.left_ms > _epoch_left_ms)
            FOR NO KEY UPDATE SKIP LOCKED);
    END IF;
    UPDATE @schema@.sessions s SET timed_renewals = shorter.counter, left_ms = shorter.left_ms FROM (
        SELECT t.* FROM unnest(_sessions, _counters, _left_ms) t (id, counter, left_ms) JOIN @schema@.sessions o USING (id)
        WHERE o.renewals = t.counter AND @schema@.is_overdue(o.renewed, o.ttl_ms)
          AND (o.timed_renewals IS DISTINCT FROM t.counter OR o.left_ms > t.left_ms)
        FOR NO KEY UPDATE OF o SKIP LOCKED) shorter
    WHERE s.id = shorter.id;
END $$;

-- Records whether the session's process listens for notifications, and adds _elections to the elections that it
-- observes. NULL means all elections, and is used instead of a long list.
CREATE OR REPLACE FUNCTION @schema@.subscribe(_session bigint, _epoch bigint, _listens boolean, _elections text[]) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    -- Wait for the joins and withdrawals that have decided not to notify.
    PERFORM pg_advisory_xact_lock('@schema@.candidates'::regclass::oid::int, k)
    FROM (SELECT hashtext(e) FROM unnest(_elections) e ORDER BY 1) keys (k);
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.sessions s
    SET listens = _listens, observes = CASE WHEN s.observes IS NOT NULL AND _elections IS NOT NULL THEN s.observes || _elections END
    WHERE s.id = _session;
END $$;

-- Returns the advisory lock key that identifies the holders of a token's fence in pg_locks. A transaction that
-- must not be terminated uses this key with the lowest bit flipped.
CREATE OR REPLACE FUNCTION @schema@.fence_key(_election text, _token bigint) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT hashtextextended('@schema@.' || _election, _token)
$$;

-- Returns the transactions that hold a token's fence. A prepared transaction has no pid.
CREATE OR REPLACE FUNCTION @schema@.fence_holders(_election text, _token bigint) RETURNS TABLE (pid int, may_end boolean)
LANGUAGE sql AS $$
    SELECT l.pid, l.pid IS NOT NULL AND bool_and(k.key = @schema@.fence_key(_election, _token))
    FROM pg_locks l, LATERAL (SELECT l.classid::bigint << 32 | l.objid::bigint) k (key)
    WHERE l.locktype = 'advisory' AND l.objsubid = 1 AND l.granted AND k.key | 1 = @schema@.fence_key(_election, _token) | 1
      AND l.database = (SELECT d.oid FROM pg_database d WHERE d.datname = current_database())
    GROUP BY l.pid
$$;

-- Returns the session's elections whose fence is held by a transaction that has been idle for more than _idle_ms.
CREATE OR REPLACE FUNCTION @schema@.idle_fences(_session bigint, _epoch bigint, _idle_ms bigint) RETURNS SETOF text
LANGUAGE plpgsql AS $$
DECLARE
    _pids int[] := ARRAY(SELECT a.pid FROM pg_stat_activity a WHERE a.datname = current_database()
                         AND a.state = 'idle in transaction' AND a.state_change < now() - _idle_ms * interval '1 ms');
BEGIN
    -- Reading pg_locks is expensive on a busy server, so it is read at most once, and usually not at all.
    IF _pids = '{}' THEN RETURN; END IF;
    PERFORM @schema@.enter(_session, _epoch);
    RETURN QUERY SELECT c.election FROM @schema@.candidates c
    WHERE c.session = _session AND @schema@.fence_key(c.election, c.token) | 1 = ANY (ARRAY(
        SELECT l.classid::bigint << 32 | l.objid::bigint | 1 FROM pg_locks l
        WHERE l.locktype = 'advisory' AND l.objsubid = 1 AND l.pid = ANY (_pids)));
END $$;

-- Returns the transactions of other programs that hold locks on the election tables, and so may block elections.
-- A prepared transaction has no pid. The library's own requests and fenced transactions are excluded. They are
-- recognised by having read `cluster`, and by either being brief or holding a fence's advisory lock.
CREATE OR REPLACE FUNCTION @schema@.foreign_lockers() RETURNS TABLE (pid int) LANGUAGE sql AS $$
    SELECT l.pid FROM pg_locks l LEFT JOIN pg_stat_activity a USING (pid)
    WHERE l.pid IS DISTINCT FROM pg_backend_pid()
    GROUP BY l.pid, l.virtualtransaction, a.xact_start
    HAVING bool_and(l.granted)
       AND bool_or(l.database = (SELECT d.oid FROM pg_database d WHERE d.datname = current_database())
           AND l.relation IN ('@schema@.cluster'::regclass, '@schema@.sessions'::regclass, '@schema@.candidates'::regclass)
           -- Ignore the lock modes that reads and VACUUM use.
           AND l.mode NOT IN ('AccessShareLock', 'SIReadLock', 'ShareUpdateExclusiveLock'))
       AND NOT (bool_or(l.relation IS NOT DISTINCT FROM '@schema@.cluster'::regclass AND l.mode = 'AccessShareLock')
           AND (coalesce(a.xact_start > now() - interval '1 s', true)
                OR bool_or(l.locktype = 'advisory' AND l.objsubid = 1 AND l.mode = 'ShareLock')))
$$;

-- Terminates a server process. Returns NULL on success, or the reason why the current role may not do so.
CREATE OR REPLACE FUNCTION @schema@.terminate(_pid int) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_terminate_backend(_pid);
    RETURN NULL;
EXCEPTION WHEN insufficient_privilege THEN
    RETURN format('the role %s may not end it (%s)', current_user, SQLERRM);
END $$;

-- Terminates the fenced transactions of a session's ended leaderships. This happens immediately if the session has
-- ended too. Otherwise it happens half a TTL after the resignation, which gives the transactions time to commit.
-- Aborting a fenced transaction is always safe.
--
-- Returns each election that is still blocked, with the cause and the remedy. A transaction of another program is
-- reported, but never terminated.
CREATE OR REPLACE FUNCTION @schema@.end_fences(_target bigint) RETURNS TABLE (election text, blocked_by text)
LANGUAGE plpgsql AS $$
DECLARE
    _token bigint;
    _holders bigint;
BEGIN
    FOR election, _token IN
        SELECT c.election, c.token FROM @schema@.candidates c JOIN @schema@.sessions s ON s.id = c.session
        WHERE s.id = _target AND c.token IS NOT NULL AND (s.ended OR @schema@.is_overdue(c.ended_at, s.ttl_ms / 2))
    LOOP
        -- Find and terminate the processes in one statement. Behind a pooler, the same pid may serve another client
        -- a moment later.
        WITH tried AS MATERIALIZED (
            SELECT h.pid, CASE WHEN h.may_end THEN @schema@.terminate(h.pid) ELSE 'has asked not to be ended' END AS why
            FROM @schema@.fence_holders(election, _token) h)
        SELECT min(format('a transaction of the last leader (token %s) still holds the fence', _token) || CASE
            WHEN t.pid IS NULL THEN ', and is prepared: find it in pg_prepared_xacts, and commit it or roll it back'
            ELSE format(' in server process %s, and %s: wait for it, or run `SELECT pg_terminate_backend(pid) FROM '
                        '@schema@.fence_holders(%L, %s)`', t.pid, t.why, election, _token) END)
            FILTER (WHERE t.why IS NOT NULL), count(*)
        INTO blocked_by, _holders FROM tried t;
        IF _holders = 0 THEN
            PERFORM FROM @schema@.candidates c WHERE c.session = _target AND c.token = _token FOR UPDATE SKIP LOCKED;
            IF NOT FOUND THEN
                SELECT format('another program has locked the row of the last leader (token %s), in %s: end that transaction, '
                              'which `SELECT * FROM pg_stat_activity JOIN @schema@.foreign_lockers() USING (pid)` shows',
                              _token, string_agg(coalesce('server process ' || f.pid, 'a prepared transaction'), ' or '))
                INTO blocked_by FROM @schema@.foreign_lockers() f HAVING count(*) > 0;
            END IF;
        END IF;
        IF blocked_by IS NOT NULL THEN RETURN NEXT; END IF;
    END LOOP;
END $$;

-- Calls end_fences() for the session of the first row in an election's queue. Returns a description of the
-- transaction that still blocks the election, or NULL if there is none.
CREATE OR REPLACE FUNCTION @schema@.blocked_by(_session bigint, _epoch bigint, _election text) RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    RETURN (SELECT f.blocked_by FROM @schema@.end_fences(
        (SELECT c.session FROM @schema@.candidates c WHERE c.election = _election ORDER BY c.token LIMIT 1)) f
        WHERE f.election = _election LIMIT 1);
END $$;

-- Deletes a session's ended candidates, and the session itself if it has ended and has no candidates left. Returns
-- whether any candidate was deleted. This function never waits, because it skips rows that a fenced transaction
-- has locked. Their `ended` flag is still committed, so no new fence succeeds, and a later call deletes them.
CREATE OR REPLACE FUNCTION @schema@.purge(_target bigint) RETURNS boolean LANGUAGE plpgsql AS $$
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

-- Ends the session _target if it belongs to an earlier epoch, or if its renewal counter is still _renewals. The
-- caller must have seen that counter value unchanged for the target's TTL, or for the stored remainder of the TTL.
-- Returns the results of purge() and end_fences().
CREATE OR REPLACE FUNCTION @schema@.expire(_session bigint, _epoch bigint, _target bigint, _renewals bigint,
                                OUT deleted boolean, OUT blocked_by text)
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.sessions s SET ended = true
    WHERE s.id = _target AND NOT s.ended AND (s.renewals = _renewals OR s.epoch < _epoch);
    deleted := @schema@.purge(_target);
    blocked_by := (SELECT string_agg(f.election || ': ' || f.blocked_by, '; ') FROM @schema@.end_fences(_target) f);
END $$;

CREATE OR REPLACE FUNCTION @schema@.close_session(_session bigint, _epoch bigint) RETURNS void LANGUAGE plpgsql
-- With generic plans, a single dry run prepares the connection over which a supervisor later revokes a session.
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    PERFORM @schema@.prepare(_epoch);
    UPDATE @schema@.sessions s SET ended = true WHERE s.id = _session AND NOT s.ended;
    PERFORM @schema@.purge(_session);
END $$;

-- Appends a candidate to a queue. Returns no token if the candidate has already been withdrawn.
CREATE OR REPLACE FUNCTION @schema@.join_queue(_session bigint, _epoch bigint, _serial bigint, _election text, _id text,
                                    _value bytea, _attributes text, OUT new_token bigint, OUT leads boolean)
LANGUAGE plpgsql AS $$
BEGIN
    -- Lock first, read later: each statement below takes its snapshot after the previous join has committed.
    -- This advisory lock ends with the transaction, so it is safe behind a pooler.
    PERFORM pg_advisory_xact_lock('@schema@.candidates'::regclass::oid::int, hashtext(_election));
    PERFORM FROM @schema@.sessions s WHERE s.id = _session FOR KEY SHARE;
    PERFORM @schema@.enter(_session, _epoch);
    INSERT INTO @schema@.candidates AS c (session, serial, election, token, id, value, attributes)
    VALUES (_session, _serial, _election, _epoch * 17592186044416 + nextval('@schema@.numbers'), _id, _value, _attributes)
    ON CONFLICT DO NOTHING RETURNING c.token INTO new_token;
    -- If the queue already has a token that is at least as high, the sequence was set back, and this row would
    -- overtake the leader. Only a new epoch makes sure that the leader has stopped before a successor is elected.
    IF EXISTS (SELECT FROM @schema@.candidates c WHERE c.election = _election AND c.token >= new_token
                                                   AND (c.session, c.serial) <> (_session, _serial)) THEN
        UPDATE @schema@.cluster c SET epoch_offset = c.epoch_offset + 1
        WHERE c.singleton AND c.epoch_offset + c.timeline = _epoch;
        RAISE LOG 'the sequence @schema@.numbers was set back: ending epoch %', _epoch;
    END IF;
    leads := new_token IS NOT NULL
        AND NOT EXISTS (SELECT FROM @schema@.candidates c WHERE c.election = _election AND c.token < new_token)
        AND @schema@.epoch_is_open(_epoch);
END $$;

-- Stores a request to yield in a candidate's row. The candidate's process reads the request in its next poll.
CREATE OR REPLACE FUNCTION @schema@.send_request(_session bigint, _epoch bigint, _election text, _target bigint,
                                      _serial bigint, _request bytea) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.candidates c SET request = convert_from(_request, 'UTF8'), requests = coalesce(c.requests, 0) + 1
    WHERE c.session = _target AND c.serial = _serial AND c.election = _election AND NOT c.ended;
END $$;

-- Removes a candidate. Returns 'removed', 'absent', or 'fenced' if a fenced transaction still locks the row.
-- _join_pending means that the candidate's join request may still be in flight. In that case a tombstone row makes
-- the late join fail. The tombstone stays until the session ends.
CREATE OR REPLACE FUNCTION @schema@.withdraw(_session bigint, _epoch bigint, _serial bigint, _join_pending boolean)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    _election text;
BEGIN
    PERFORM FROM @schema@.sessions s WHERE s.id = _session AND _join_pending FOR KEY SHARE;
    PERFORM @schema@.enter(_session, _epoch);
    IF _join_pending THEN
        INSERT INTO @schema@.candidates (session, serial, ended) VALUES (_session, _serial, true)
        ON CONFLICT (session, serial) DO UPDATE SET ended = true;
    END IF;
    -- The UPDATE below waits for another request that has locked the row, but not for a fenced transaction. So if
    -- the second attempt also finds the row locked, a fenced transaction must be the cause.
    FOR attempt IN 1..2 LOOP
        SELECT c.election INTO _election FROM @schema@.candidates c
        WHERE c.session = _session AND c.serial = _serial AND c.token IS NOT NULL FOR UPDATE SKIP LOCKED;
        IF FOUND THEN
            -- Tell notify() if no join is in progress, so that it may skip the notification. An uncommitted join is
            -- invisible to notify(), but has seen this row and will wait for its removal.
            IF pg_try_advisory_xact_lock_shared('@schema@.candidates'::regclass::oid::int, hashtext(_election)) THEN
                PERFORM set_config('election.queue_is_locked', 'on', true);
            END IF;
            DELETE FROM @schema@.candidates c WHERE c.session = _session AND c.serial = _serial;
            RETURN 'removed';
        END IF;
        UPDATE @schema@.candidates c SET ended = true, ended_at = now()
        WHERE c.session = _session AND c.serial = _serial AND c.ended_at IS NULL;
    END LOOP;
    PERFORM @schema@.end_fences(_session);
    PERFORM FROM @schema@.candidates c WHERE c.session = _session AND c.serial = _serial AND c.token IS NOT NULL;
    RETURN CASE WHEN FOUND THEN 'fenced' ELSE 'absent' END;
END $$;

-- Sets a candidate's value, and returns whether the candidate still exists. _version prevents a delayed request
-- from overwriting a later value.
CREATE OR REPLACE FUNCTION @schema@.set_value(_session bigint, _epoch bigint, _serial bigint, _version bigint, _value bytea)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    UPDATE @schema@.candidates c
    SET value = CASE WHEN c.version < _version THEN _value ELSE c.value END, version = greatest(c.version, _version)
    WHERE c.session = _session AND c.serial = _serial AND NOT c.ended;
    RETURN FOUND;
END $$;

-- Returns the live candidates among the first _limit rows of a queue, plus a row of NULLs if the epoch is not
-- open. Only the leader can be reported as overdue.
CREATE OR REPLACE FUNCTION @schema@.list(_session bigint, _epoch bigint, _election text, _limit bigint)
RETURNS TABLE (token bigint, version bigint, leads boolean, id text, value text, is_overdue boolean) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    RETURN QUERY
    SELECT q.token, q.version, q.place = 1, q.id, encode(q.value, 'hex'),
           q.place = 1 AND @schema@.is_overdue(s.renewed, s.ttl_ms)
    FROM (SELECT c.*, row_number() OVER (ORDER BY c.token) AS place FROM @schema@.candidates c
          WHERE c.election = _election ORDER BY c.token LIMIT _limit) q
    JOIN @schema@.sessions s ON s.id = q.session
    WHERE NOT q.ended AND NOT s.ended AND s.epoch = _epoch
    UNION ALL SELECT NULL, NULL, NULL, NULL, NULL, NULL WHERE NOT (SELECT @schema@.epoch_is_open(_epoch))
    ORDER BY 1;
END $$;

-- Like list(), but for all elections from _from to _to. Also returns the columns that are needed to send a
-- candidate a request to yield.
CREATE OR REPLACE FUNCTION @schema@.list_queues(_session bigint, _epoch bigint, _from text, _to text, _only_leaders boolean)
RETURNS TABLE (token bigint, version bigint, leads boolean, id text, value text, is_overdue boolean,
               election text, session bigint, serial bigint, attributes text) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    RETURN QUERY
    SELECT q.token, q.version, q.place = 1, q.id, encode(q.value, 'hex'),
           q.place = 1 AND @schema@.is_overdue(s.renewed, s.ttl_ms), q.election, q.session, q.serial, q.attributes
    FROM (SELECT c.*, row_number() OVER (PARTITION BY c.election ORDER BY c.token) AS place FROM @schema@.candidates c
          WHERE c.election BETWEEN _from AND _to) q
    JOIN LATERAL (SELECT * FROM @schema@.sessions s WHERE s.id = q.session LIMIT 1) s ON true
    WHERE (q.place = 1 OR NOT _only_leaders) AND NOT q.ended AND NOT s.ended AND s.epoch = _epoch
    UNION ALL SELECT NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL
    WHERE NOT (SELECT @schema@.epoch_is_open(_epoch))
    ORDER BY 1;
END $$;

-- Reads everything that a process watches, in one snapshot. For the n-th election, it returns whether the
-- candidate with the n-th token is present, and that candidate's predecessor. If the token is NULL, it returns the
-- first row of the queue instead. Rows with n = 0 are the sessions that follow the caller's session in id order,
-- so that every session is monitored by another. ttl_ms is a session's remaining TTL, as far as it is known.
CREATE OR REPLACE FUNCTION @schema@.poll(_session bigint, _epoch bigint, _elections text[], _tokens bigint[], _neighbours int)
RETURNS TABLE (n bigint, present boolean, is_open boolean, token bigint, version bigint,
               session bigint, renewals bigint, ttl_ms bigint, ended boolean, id text) LANGUAGE plpgsql
-- Without this setting, every call would plan the query, which takes longer than running it and delays handovers.
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    RETURN QUERY
    SELECT w.n,
           coalesce((SELECT bool_and(NOT c.ended AND c.session = _session) FROM @schema@.candidates c
                     WHERE c.election = w.election AND c.token = w.token), false)
               AND (SELECT count(*) = 1 FROM @schema@.sessions s WHERE s.id = _session AND NOT s.ended),
           (SELECT @schema@.epoch_is_open(_epoch)),
           a.token, a.version, s.id, s.renewals, CASE WHEN s.timed_renewals = s.renewals THEN s.left_ms ELSE s.ttl_ms END,
           a.ended OR s.ended OR s.epoch < _epoch, a.id
    FROM unnest(_elections, _tokens) WITH ORDINALITY w (election, token, n)
    LEFT JOIN LATERAL (
        (SELECT c.token, c.version, c.session, c.ended, c.id FROM @schema@.candidates c
         WHERE c.election = w.election AND c.token < w.token ORDER BY c.token DESC LIMIT 1)
        UNION ALL
        (SELECT c.token, c.version, c.session, c.ended, c.id FROM @schema@.candidates c
         WHERE c.election = w.election AND w.token IS NULL ORDER BY c.token LIMIT 1)) a ON true
    LEFT JOIN LATERAL (SELECT * FROM @schema@.sessions s WHERE s.id = a.session LIMIT 1) s ON true
    UNION ALL
    (SELECT 0, false, false, NULL, NULL, s.id, s.renewals,
            CASE WHEN s.timed_renewals = s.renewals THEN s.left_ms ELSE s.ttl_ms END, s.ended OR s.epoch < _epoch, NULL
     FROM ((SELECT * FROM @schema@.sessions s WHERE s.id > _session ORDER BY s.id LIMIT _neighbours)
           UNION ALL
           (SELECT * FROM @schema@.sessions s WHERE s.id < _session ORDER BY s.id LIMIT _neighbours)) s
     ORDER BY s.id < _session, s.id LIMIT _neighbours);
END $$;

-- Like the poll() above, with additional rows that have n = 0 and an election. These rows are all candidates of
-- _queues in token order, and the latest request to yield for each of the session's candidates. In a request's
-- row, version is the request's sequence number.
CREATE OR REPLACE FUNCTION @schema@.poll(_session bigint, _epoch bigint, _elections text[], _tokens bigint[], _neighbours int,
                              _queues text[])
RETURNS TABLE (n bigint, present boolean, is_open boolean, token bigint, version bigint,
               session bigint, renewals bigint, ttl_ms bigint, ended boolean, id text, election text, request text)
LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY SELECT p.*, NULL::text, NULL::text FROM @schema@.poll(_session, _epoch, _elections, _tokens, _neighbours) p;
    IF _queues <> '{}' THEN
        RETURN QUERY
        SELECT 0::bigint, false, (SELECT @schema@.epoch_is_open(_epoch)), c.token, c.version, s.id, s.renewals,
               CASE WHEN s.timed_renewals = s.renewals THEN s.left_ms ELSE s.ttl_ms END,
               c.ended OR s.ended OR s.epoch < _epoch, NULL::text, c.election, NULL::text
        FROM @schema@.candidates c JOIN LATERAL (SELECT * FROM @schema@.sessions s WHERE s.id = c.session LIMIT 1) s ON true
        WHERE c.election = ANY (_queues) ORDER BY c.token;
    END IF;
    RETURN QUERY
    SELECT 0::bigint, false, false, c.token, c.requests, NULL::bigint, NULL::bigint, NULL::bigint, false, NULL::text,
           c.election, c.request
    FROM @schema@.candidates c WHERE c.session = _session AND c.request IS NOT NULL;
END $$;

-- Call this first in each transaction of a leader. It fails, which aborts the transaction, unless the candidate with
-- this token leads. Otherwise it locks the candidate's row, and no successor is elected until the transaction ends.
-- If _may_end is true, the transaction is terminated soon after the leadership ends: see end_fences().
CREATE OR REPLACE FUNCTION @schema@.fence(_election text, _token bigint, _may_end boolean DEFAULT true) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off SET row_security = off AS $$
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
    PERFORM pg_try_advisory_xact_lock_shared(@schema@.fence_key(_election, _token) # (NOT _may_end)::int);
    -- A leader that is paused or partitioned inside its transaction must not block its successor for ever.
    IF _idle = '0' OR _idle > _ttl_ms * interval '1 ms' THEN
        PERFORM set_config('idle_in_transaction_session_timeout', _ttl_ms::text, true);
    END IF;
END $$;

-- Saves an election's checkpoint in the caller's transaction, and fences that transaction. The next leader is
-- therefore elected, and loads the checkpoint, only after the transaction has ended. If _sequence is not higher
-- than in the token's last save, the function changes nothing, and fails unless _may_repeat is true.
CREATE OR REPLACE FUNCTION @schema@.save_checkpoint(_election text, _token bigint, _sequence bigint, _value bytea,
                                         _may_repeat boolean DEFAULT false) RETURNS void LANGUAGE plpgsql
SET row_security = off AS $$
BEGIN
    IF length(_value) > 4096 THEN
        RAISE 'the checkpoint has % bytes, but the limit is 4096: store the data elsewhere and save its address', length(_value)
        USING ERRCODE = '22001';
    END IF;
    PERFORM @schema@.fence(_election, _token);
    -- Only the library's own requests set _may_repeat, and the library makes this check for them itself.
    IF NOT _may_repeat AND EXISTS (SELECT FROM @schema@.checkpoints c WHERE c.election = _election
                                   AND substr(c.value, 1, 16) = 'election-recipe='::bytea) THEN
        RAISE 'the checkpoint of the election % is managed by a recipe, such as a scheduled job', _election
        USING ERRCODE = 'EL009';
    END IF;
    -- A server crash does not begin a new epoch, so the loss of an asynchronous commit would go undetected.
    IF current_setting('synchronous_commit') = 'off' THEN PERFORM set_config('synchronous_commit', 'on', true); END IF;
    -- While the fence is held, any other token in the row belongs to a leadership that has ended.
    INSERT INTO @schema@.checkpoints AS c (election, token, sequence, value) VALUES (_election, _token, _sequence, _value)
    ON CONFLICT (election) DO UPDATE SET token = _token, sequence = _sequence, value = _value
    WHERE c.token <> _token OR c.sequence < _sequence;
    IF NOT FOUND AND NOT _may_repeat THEN
        RAISE 'checkpoint save % of token % in the election % is superseded', _sequence, _token, _election USING ERRCODE = 'EL008';
    END IF;
END $$;

-- Like save_checkpoint(), but for a session's own requests, which may be retried. Returns false if another
-- transaction has locked the checkpoint's row, because waiting would delay the polls on the same connection.
CREATE OR REPLACE FUNCTION @schema@.try_save_checkpoint(_session bigint, _epoch bigint, _election text, _token bigint,
                                             _sequence bigint, _value bytea) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    BEGIN
        PERFORM set_config('lock_timeout', '2ms', true);
        PERFORM @schema@.save_checkpoint(_election, _token, _sequence, _value, true);
        -- Remove the short timeout again, so that it cannot make the commit fail.
        PERFORM set_config('lock_timeout', '0', true);
        RETURN true;
    EXCEPTION WHEN lock_not_available THEN
        RETURN false;
    END;
END $$;

-- Reads an election's checkpoint. A new epoch begins whenever commits may have been lost. So a checkpoint is known
-- to be the latest only if it was saved in the current epoch, and a missing checkpoint is trusted only in the first
-- epoch. epoch_age_ms is 0 until the current epoch is open, because until then `opened` refers to an earlier epoch.
CREATE OR REPLACE FUNCTION @schema@.read_checkpoint(_session bigint, _epoch bigint, _election text,
                                         OUT token bigint, OUT value text, OUT may_be_stale boolean,
                                         OUT epoch_age_ms bigint, OUT sequence bigint) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    SELECT p.token, encode(p.value, 'hex'), coalesce(p.token >> 44, c.first_epoch) IS DISTINCT FROM _epoch,
           greatest(0, CASE WHEN c.open_epoch = _epoch THEN floor(extract(epoch FROM now() - c.opened) * 1000) END),
           p.sequence
    INTO STRICT token, value, may_be_stale, epoch_age_ms, sequence
    FROM @schema@.cluster c LEFT JOIN @schema@.checkpoints p ON p.election = _election WHERE c.singleton;
END $$;

CREATE OR REPLACE FUNCTION @schema@.list_checkpoints(_session bigint, _epoch bigint) RETURNS SETOF text LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.enter(_session, _epoch);
    RETURN QUERY SELECT p.election FROM @schema@.checkpoints p;
END $$;

-- Deletes a checkpoint. Returns false if the election's queue has any row. An ended row counts too, because a
-- transaction that saves a checkpoint may still lock it. This request may arrive late, so the function also
-- returns false if the stored save differs from the one that the caller has read (_token and _sequence).
CREATE OR REPLACE FUNCTION @schema@.remove_checkpoint(_session bigint, _epoch bigint, _election text, _token bigint,
                                           _sequence bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    -- This lock prevents candidates from joining until the transaction has committed.
    PERFORM pg_advisory_xact_lock('@schema@.candidates'::regclass::oid::int, hashtext(_election));
    PERFORM @schema@.enter(_session, _epoch);
    IF EXISTS (SELECT FROM @schema@.candidates c WHERE c.election = _election) THEN RETURN false; END IF;
    DELETE FROM @schema@.checkpoints p WHERE p.election = _election AND p.token = _token AND p.sequence = _sequence;
    RETURN NOT EXISTS (SELECT FROM @schema@.checkpoints p WHERE p.election = _election);
END $$;

DO $$
DECLARE
    _token bigint := @token@;
    _high int := hashtext('election_fence'::regclass::oid || ' high @election@');
    _low int := hashtext('election_fence'::regclass::oid || ' low @election@');
    -- The token of the last transaction that has committed on this connection. Reading the table instead would make the
    -- serializable transactions of different elections conflict.
    _setting text := 'election.fence_' || to_hex(_high);
    _began timestamptz := clock_timestamp();
    _pids int[];
    _ended bigint;
BEGIN
    PERFORM pg_try_advisory_xact_lock_shared(_high, (_token >> 32)::int),
            pg_try_advisory_xact_lock_shared(_low, _token::bit(32)::int);
    IF current_setting(_setting, true) = _token::text THEN RETURN; END IF;
    PERFORM set_config(_setting, _token::text, false);
    BEGIN
        LOOP
            -- One statement finds the processes and ends them: behind a pooler, a pid serves others a moment later.
            -- The time counts from their transactions' start, so that a caller with a short timeout gets there too.
            SELECT array_agg(h.pid), count(CASE WHEN _pids IS NOT NULL
                AND least(a.xact_start, _began) < clock_timestamp() - interval '5 s' THEN pg_terminate_backend(h.pid) END)
            INTO _pids, _ended FROM (
                SELECT l.pid FROM pg_locks l
                WHERE l.locktype = 'advisory' AND l.objsubid = 2 AND l.classid IN (_high::oid, _low::oid)
                  AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
                  AND l.pid IS DISTINCT FROM pg_backend_pid()
                GROUP BY l.pid, l.virtualtransaction
                HAVING max(l.objid::bigint) FILTER (WHERE l.classid = _high::oid) << 32
                     | max(l.objid::bigint) FILTER (WHERE l.classid = _low::oid) < _token) h
            LEFT JOIN pg_stat_activity a USING (pid);
            EXIT WHEN _pids IS NULL;
            IF array_position(_pids, NULL) IS NOT NULL AND _began < clock_timestamp() - interval '5 s' THEN
                RAISE 'a prepared transaction of an earlier leader holds the fence' USING ERRCODE = 'lock_not_available',
                HINT = 'Find it in pg_prepared_xacts, and commit it or roll it back.';
            END IF;
            PERFORM pg_sleep(0.02);
        END LOOP;
    EXCEPTION WHEN insufficient_privilege THEN
        RAISE 'an earlier leader holds the fence in server processes %, which the role % may not end', _pids, current_user
        USING ERRCODE = 'lock_not_available', HINT = 'Wait, or end them with pg_terminate_backend as a role that may.';
    END;
END $$

DO $$
DECLARE
    _token bigint := @token@;
    _high int := hashtext('election_fence'::regclass::oid || ' high @election@');
    _low int := hashtext('election_fence'::regclass::oid || ' low @election@');
    _lock_timeout text := current_setting('lock_timeout');
    _began timestamptz := clock_timestamp();
    _give_up timestamptz := _began + nullif(_lock_timeout::interval, '0');
    _wait interval := least('50 ms', (_give_up - _began) / 2);
    _pids int[];
    _ended bigint;
    _others text;
BEGIN
    -- Publish the token in pg_locks as two advisory locks, one for each half, so that a later leader can find it.
    PERFORM pg_try_advisory_xact_lock_shared(_high, (_token >> 32)::int),
            pg_try_advisory_xact_lock_shared(_low, _token::bit(32)::int);
    LOOP
        BEGIN
            PERFORM set_config('lock_timeout',
                greatest(1, ceil(1000 * extract(epoch FROM least(_wait, _give_up - clock_timestamp()))))::text, true);
            @upsert@;
            IF NOT FOUND THEN @rejected@; END IF;
            PERFORM set_config('election.is_accepted', FOUND::int::text, true), set_config('lock_timeout', _lock_timeout, true);
            RETURN;
        EXCEPTION WHEN lock_not_available THEN
            BEGIN
                -- Find and terminate the server processes of earlier leaders in one statement: behind a connection
                -- pooler, the same pid may serve another client a moment later. The 5 s count from the start of their
                -- transactions, so that a caller with a short lock timeout eventually terminates them too.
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
            EXCEPTION WHEN insufficient_privilege THEN
                RAISE 'an earlier leader holds the fence in server processes %, which the role % may not terminate', _pids, current_user
                USING ERRCODE = 'lock_not_available', HINT = 'Wait. To avoid this, let all leaders use the same role.';
            END;
            IF array_position(_pids, NULL) IS NOT NULL AND _began < clock_timestamp() - interval '5 s' THEN
                RAISE 'a prepared transaction of an earlier leader holds the fence' USING ERRCODE = 'lock_not_available',
                HINT = 'Find it in pg_prepared_xacts, and commit it or roll it back.';
            END IF;
            -- If the lock holder has published no token, it has either opted out of termination by executing
            -- CHECK_TOKEN directly, or belongs to another program. Report it instead of terminating it.
            IF clock_timestamp() >= least(_give_up, _began + interval '5 s') THEN
                SELECT string_agg(coalesce('server process ' || h.pid, 'a prepared transaction'), ' or ') FILTER (WHERE NOT h.has_token)
                INTO _others FROM (
                    SELECT l.pid, bool_or(l.classid = _high::oid) AS is_leader,
                           bool_or(l.locktype = 'advisory' AND l.objsubid = 2 AND l.mode = 'ShareLock') AS has_token
                    FROM pg_locks l WHERE l.pid IS DISTINCT FROM pg_backend_pid() GROUP BY l.pid, l.virtualtransaction
                    HAVING bool_and(l.granted) AND bool_or(l.relation = 'election_fence'::regclass
                        AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
                        AND l.mode NOT IN ('AccessShareLock', 'SIReadLock', 'ShareUpdateExclusiveLock'))) h
                HAVING bool_or(h.is_leader) IS NOT TRUE;
                IF _others IS NOT NULL THEN
                    RAISE 'a transaction that must not be ended holds the fence, in %', _others
                    USING ERRCODE = 'lock_not_available', HINT = 'Wait for it, or end it yourself.';
                END IF;
            END IF;
            IF clock_timestamp() >= _give_up THEN RAISE; END IF;
        END;
        -- Double the wait until it exceeds deadlock_timeout, so that the server gets to check for deadlocks.
        _wait := least(_wait * 2, current_setting('deadlock_timeout')::interval * 2);
    END LOOP;
END $$

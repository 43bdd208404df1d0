-- The PostgreSQL broker. Times are Unix seconds by the database's clock. A position is an 8-byte
-- number and 4 random bytes, or empty before the first event of an epoch.
--
-- No function's signature may use a table's row type, or the table could not be dropped.

CREATE TABLE IF NOT EXISTS tidegate_broker_schema (version integer PRIMARY KEY);

-- The store id, checkpoints, the ticket key and the highest deleted event number.
CREATE TABLE IF NOT EXISTS tidegate_broker_state (
    name text COLLATE "C" PRIMARY KEY,
    value bytea NOT NULL
) WITH (fillfactor = 20, {vacuum});

CREATE TABLE IF NOT EXISTS tidegate_broker_channel (
    name text COLLATE "C" PRIMARY KEY,
    epoch text NOT NULL DEFAULT left(md5(gen_random_uuid()::text), 16),
    head bytea NOT NULL DEFAULT '',
    prev bytea NOT NULL DEFAULT '',
    since bytea NOT NULL DEFAULT '',  -- no position of this epoch is lower
    version bigint,
    total bigint NOT NULL DEFAULT 0,  -- the last ordinal, which continues across epochs
    trimmed bigint NOT NULL DEFAULT 0,  -- ordinals up to this one are not history
    swept bigint NOT NULL DEFAULT 0,  -- and up to this one they are deleted
    expires float8 NOT NULL DEFAULT 0,  -- of all its events
    has_snapshot boolean NOT NULL DEFAULT false,
    used float8 NOT NULL DEFAULT {now},  -- reads renew it after half of keep
    keep float8 NOT NULL DEFAULT 86400
) WITH (fillfactor = 50, {vacuum});

CREATE TABLE IF NOT EXISTS tidegate_broker_event (
    number bigint PRIMARY KEY,  -- in commit order
    ordinal bigint NOT NULL,
    created float8 NOT NULL,
    channel text COLLATE "C" NOT NULL,
    epoch text NOT NULL,
    pos bytea NOT NULL,  -- empty in the row that announces a new epoch
    prev bytea NOT NULL,
    attributes bytea NOT NULL,  -- type, tags and version as a JSON array
    payload bytea NOT NULL
) WITH ({vacuum});
CREATE INDEX IF NOT EXISTS tidegate_broker_event_channel ON tidegate_broker_event (channel, ordinal);

CREATE TABLE IF NOT EXISTS tidegate_broker_key (
    key bytea PRIMARY KEY,
    result bytea NOT NULL,
    expires float8 NOT NULL
) WITH ({vacuum});
CREATE INDEX IF NOT EXISTS tidegate_broker_key_expires ON tidegate_broker_key (expires);

CREATE TABLE IF NOT EXISTS tidegate_broker_snapshot (
    channel text COLLATE "C" PRIMARY KEY,
    epoch text NOT NULL,
    pos bytea NOT NULL,
    state bytea NOT NULL
);

CREATE TABLE IF NOT EXISTS tidegate_broker_node (
    id text PRIMARY KEY,
    info bytea NOT NULL,
    expires float8 NOT NULL
);

-- Names from users are indexed by hash or prefix, because an index entry holds only 2.7 kB.
CREATE TABLE IF NOT EXISTS tidegate_broker_member (
    id bytea PRIMARY KEY,
    grp bytea NOT NULL,
    member text COLLATE "C" NOT NULL,
    owner text COLLATE "C" NOT NULL
) WITH ({vacuum});
CREATE INDEX IF NOT EXISTS tidegate_broker_member_group
    ON tidegate_broker_member (sha256(grp), left(member, 500));
CREATE INDEX IF NOT EXISTS tidegate_broker_member_owner ON tidegate_broker_member (owner);

CREATE TABLE IF NOT EXISTS tidegate_broker_group (
    id bytea PRIMARY KEY,
    size integer NOT NULL
) WITH (fillfactor = 50, {vacuum});

-- Each presence update replaces the nonce, so an unexpected one reveals a lost write.
CREATE TABLE IF NOT EXISTS tidegate_broker_owner (id text PRIMARY KEY, nonce uuid NOT NULL);

CREATE TABLE IF NOT EXISTS tidegate_broker_revocation (
    id bytea PRIMARY KEY,
    subject bytea NOT NULL,
    until float8 NOT NULL,
    revoked_at bigint NOT NULL,
    lifted_before bigint NOT NULL
);
CREATE INDEX IF NOT EXISTS tidegate_broker_revocation_until ON tidegate_broker_revocation (until);

CREATE TABLE IF NOT EXISTS tidegate_broker_revocation_log (
    number bigint PRIMARY KEY,
    nonce uuid NOT NULL,
    subject bytea NOT NULL,
    until float8 NOT NULL,
    revoked_at bigint NOT NULL,
    lifted_before bigint NOT NULL
);

CREATE OR REPLACE FUNCTION tidegate_broker_check() RETURNS void LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF current_setting('transaction_read_only')::boolean THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'the server is read-only. Use the primary.';
    ELSIF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'the broker needs READ COMMITTED';  -- or reads after a lock would be stale
    END IF;
END $$;

-- The lock lasts until the commit is visible, so numbers taken under it are in commit order.
CREATE OR REPLACE FUNCTION tidegate_broker_lock(subject regclass) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM tidegate_broker_check(), pg_advisory_xact_lock(1953064037, subject::oid::integer);
END $$;

CREATE OR REPLACE FUNCTION tidegate_broker_last() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    deleted bigint := coalesce(
        (SELECT encode(value, 'escape')::bigint FROM tidegate_broker_state WHERE name = 'swept'), 0);
BEGIN
    RETURN coalesce((SELECT number FROM tidegate_broker_event WHERE number > deleted
                     ORDER BY number DESC LIMIT 1), deleted);
END $$;

CREATE OR REPLACE FUNCTION tidegate_broker_open(names text[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO tidegate_broker_channel (name)
    SELECT DISTINCT n COLLATE "C" FROM unnest(names) n
    WHERE NOT EXISTS (SELECT FROM tidegate_broker_channel WHERE name = n)
    ORDER BY 1 ON CONFLICT (name) DO NOTHING;
END $$;

-- RETURNS TABLE cannot declare a collation. With another one than the table's, an upgrade would
-- invalidate the prepared statements of running nodes.
IF to_regtype('tidegate_broker_head') IS NULL THEN
    CREATE TYPE tidegate_broker_head AS (name text COLLATE "C", epoch text, head bytea);
END IF;

CREATE OR REPLACE FUNCTION tidegate_broker_heads(names text[])
RETURNS SETOF tidegate_broker_head {settings} AS $$
DECLARE
    clock float8 := {now};
BEGIN
    PERFORM tidegate_broker_check();
    IF cardinality(names) > (SELECT count(*) FROM tidegate_broker_channel
                             WHERE name = ANY (names) AND used + keep / 2 >= clock) THEN
        PERFORM tidegate_broker_open(names);
        UPDATE tidegate_broker_channel SET used = clock WHERE name = ANY (ARRAY(
            SELECT name FROM tidegate_broker_channel
            WHERE name = ANY (names) AND used + keep / 2 < clock FOR UPDATE SKIP LOCKED));
    END IF;
    RETURN QUERY SELECT name, epoch, head FROM tidegate_broker_channel WHERE name = ANY (names);
END $$;

CREATE OR REPLACE FUNCTION tidegate_broker_checkpoint(source text, OUT store bytea, OUT progress bytea)
{settings} AS $$
BEGIN
    PERFORM tidegate_broker_check();
    store := (SELECT value FROM tidegate_broker_state WHERE name = 'store');
    IF store IS NULL THEN
        INSERT INTO tidegate_broker_state AS s VALUES ('store', left(md5(gen_random_uuid()::text), 16)::bytea)
        ON CONFLICT (name) DO UPDATE SET value = s.value RETURNING value INTO store;
    END IF;
    progress := coalesce((SELECT value FROM tidegate_broker_state WHERE name = 'source/' || source), '');
END $$;

-- Keys are distinct. A policy is the index of 5 numbers in policies, which are size, ttl,
-- idempotency ttl, keep, and keep with state. The fence is empty, or source, store id, expected
-- value and new value. A result is a byte of flags (1 suppressed, 2 duplicate), epoch, position
-- and prev. One more element follows the results: the last event number before this call.
-- The caller notifies after its commit, as for a reset.
CREATE OR REPLACE FUNCTION tidegate_broker_store(
    channels text[], keys bytea[], versions bigint[], headers bytea[], payloads bytea[],
    policy integer[], policies float8[], noise bytea, fence text[]
) RETURNS bytea[] {settings} AS $$
DECLARE
    results bytea[] := array_fill(NULL::bytea, ARRAY[cardinality(channels)]);
    ordinals bigint[] := array_fill(NULL::bigint, ARRAY[cardinality(channels)]);
    changed tidegate_broker_channel[] := '{}';
    c tidegate_broker_channel;
    e record;
    previous bigint;
    base bigint;
    clock float8;
BEGIN
    PERFORM tidegate_broker_lock('tidegate_broker_event');
    IF cardinality(fence) > 0 THEN
        IF NOT EXISTS (SELECT FROM tidegate_broker_checkpoint(fence[1])
                       WHERE store = convert_to(fence[2], 'UTF8') AND progress = convert_to(fence[3], 'UTF8'))
        THEN
            RAISE 'the checkpoint has changed';
        END IF;
        INSERT INTO tidegate_broker_state VALUES ('source/' || fence[1], convert_to(fence[4], 'UTF8'))
        ON CONFLICT (name) DO UPDATE SET value = excluded.value;
    END IF;
    clock := {now};
    previous := tidegate_broker_last();
    base := greatest(previous, (clock * 1e6)::bigint);
    PERFORM tidegate_broker_open(channels);
    FOR e IN
        SELECT g.channel, g.version, g.p, g.i::integer,
               lead(g.i) OVER run IS NULL AS is_last,
               CASE WHEN lag(g.i) OVER run IS NULL
                    THEN (SELECT t FROM tidegate_broker_channel t WHERE name = g.channel) END AS stored,
               (SELECT CASE WHEN k.expires > clock THEN k.result END
                FROM tidegate_broker_key k WHERE k.key = g.key) AS original
        FROM unnest(channels COLLATE "C", keys, versions, policy)
             WITH ORDINALITY g (channel, key, version, p, i)
        WINDOW run AS (PARTITION BY g.channel ORDER BY g.i) ORDER BY g.channel, g.i
    LOOP
        IF c.name IS DISTINCT FROM e.channel THEN
            c := e.stored;
        END IF;
        IF e.original IS NOT NULL THEN
            results[e.i] := set_byte(e.original, 0, get_byte(e.original, 0) | 2);
        ELSIF e.version <= c.version THEN
            results[e.i] := decode('01', 'hex') || c.epoch::bytea || c.head || c.prev;
        ELSE
            c.trimmed := greatest(CASE WHEN c.expires > clock THEN c.trimmed ELSE c.total END,
                                  c.total + 1 - policies[e.p]::bigint);
            c.total := c.total + 1;
            c.prev := c.head;
            c.head := int8send(base + e.i) || substr(noise, 4 * e.i - 3, 4);
            c.version := coalesce(e.version, c.version);
            c.expires := clock + policies[e.p + 1];
            c.keep := policies[e.p + 3 + (c.has_snapshot OR c.version IS NOT NULL)::integer];
            ordinals[e.i] := c.total;
            results[e.i] := decode('00', 'hex') || c.epoch::bytea || c.head || c.prev;
        END IF;
        IF e.is_last THEN
            changed := array_append(changed, c);
        END IF;
    END LOOP;
    WITH events AS (
        INSERT INTO tidegate_broker_event
        SELECT base + i, ordinal, clock, channel, encode(substr(result, 2, 16), 'escape'),
               substr(result, 18, 12), substr(result, 30), header, payload
        FROM unnest(channels, ordinals, results, headers, payloads)
             WITH ORDINALITY g (channel, ordinal, result, header, payload, i)
        WHERE ordinal IS NOT NULL
    ), remembered AS (
        INSERT INTO tidegate_broker_key
        SELECT key, result, clock + policies[p + 2] FROM unnest(keys, results, policy) g (key, result, p)
        WHERE key IS NOT NULL AND get_byte(result, 0) < 2
        ON CONFLICT (key) DO UPDATE SET result = excluded.result, expires = excluded.expires
    )
    UPDATE tidegate_broker_channel t
    SET head = n.head, prev = n.prev, version = n.version, total = n.total, trimmed = n.trimmed,
        expires = n.expires, keep = n.keep, used = clock
    FROM unnest(changed) n WHERE t.name = n.name;
    RETURN array_append(results, int8send(previous));
END $$;

-- For nodes whose user may not call tidegate_broker_store. An upgrade keeps the existing
-- version, because its callers may lack the permission to call a new function.
IF to_regproc('tidegate_broker_append') IS NULL THEN
    CREATE OR REPLACE FUNCTION tidegate_broker_append(
        channels text[], keys bytea[], versions bigint[], headers bytea[], payloads bytea[],
        policy integer[], policies float8[], noise bytea, fence text[]
    ) RETURNS bytea[] {settings} AS $$
    BEGIN
        PERFORM pg_notify('tidegate_broker', '');
        RETURN tidegate_broker_store($1, $2, $3, $4, $5, $6, $7, $8, $9);
    END $$;
END IF;

CREATE OR REPLACE FUNCTION tidegate_broker_reset(target text) RETURNS text {settings} AS $$
DECLARE
    c tidegate_broker_channel;
BEGIN
    PERFORM tidegate_broker_lock('tidegate_broker_event'), tidegate_broker_open(ARRAY[target]);
    UPDATE tidegate_broker_channel
    SET epoch = DEFAULT, since = greatest(since, head), head = '', prev = '', version = NULL,
        total = total + 1, trimmed = total + 1, has_snapshot = false, used = DEFAULT, keep = DEFAULT
    WHERE name = target RETURNING * INTO c;
    DELETE FROM tidegate_broker_snapshot WHERE channel = target;
    INSERT INTO tidegate_broker_event VALUES (
        greatest(tidegate_broker_last(), (c.used * 1e6)::bigint) + 1,
        c.total, c.used, target, c.epoch, '', '', '', '');
    RETURN c.epoch;
END $$;

CREATE OR REPLACE FUNCTION tidegate_broker_put_snapshot(
    target text, place bytea, body bytea, lifetime float8, OUT stored_in text, OUT newest bytea
) {settings} AS $$
DECLARE
    c tidegate_broker_channel;
BEGIN
    PERFORM tidegate_broker_lock('tidegate_broker_event');
    PERFORM tidegate_broker_heads(ARRAY[target]);
    SELECT * INTO c FROM tidegate_broker_channel WHERE name = target;
    newest := c.head;
    IF place = '' OR place > c.since AND place <= c.head THEN
        INSERT INTO tidegate_broker_snapshot AS s VALUES (target, c.epoch, place, body)
        ON CONFLICT (channel) DO UPDATE SET epoch = c.epoch, pos = place, state = body
        WHERE s.pos <= place OR s.epoch <> c.epoch RETURNING s.epoch INTO stored_in;
        UPDATE tidegate_broker_channel
        SET has_snapshot = true, keep = greatest(keep, lifetime), used = DEFAULT
        WHERE name = target AND stored_in IS NOT NULL;
    END IF;
END $$;

-- Returns the head, the events, and a row of nulls if there are more. STABLE makes it one snapshot.
CREATE OR REPLACE FUNCTION tidegate_broker_page(
    target text, bound bytea, bound_number bigint, backwards boolean, max_rows integer, max_bytes integer
) RETURNS SETOF record STABLE {settings} SET enable_sort = off AS $$
DECLARE
    c tidegate_broker_channel;
    e tidegate_broker_event;
    start bigint := (SELECT CASE WHEN channel = target AND pos = bound THEN ordinal END
                     FROM tidegate_broker_event WHERE number = bound_number);
    events refcursor;
BEGIN
    SELECT * INTO STRICT c FROM tidegate_broker_channel WHERE name = target;
    e.epoch := c.epoch;
    e.pos := c.head;
    RETURN NEXT e;
    IF c.expires <= {now} THEN
        RETURN;
    ELSIF backwards THEN
        OPEN events FOR SELECT * FROM tidegate_broker_event
        WHERE channel = target AND ordinal > c.trimmed AND ordinal <= least(c.total, start)
              AND epoch = c.epoch AND (bound IS NULL OR pos < bound) ORDER BY ordinal DESC;
    ELSE
        OPEN events FOR SELECT * FROM tidegate_broker_event
        WHERE channel = target AND ordinal > greatest(c.trimmed, start)
              AND epoch = c.epoch AND (bound IS NULL OR pos > bound) ORDER BY ordinal;
    END IF;
    LOOP
        FETCH events INTO e;
        EXIT WHEN NOT FOUND;
        IF max_rows <= 0 OR max_bytes <= 0 THEN
            RETURN NEXT NULL;
            EXIT;
        END IF;
        RETURN NEXT e;
        max_rows := max_rows - 1;
        max_bytes := max_bytes - length(e.payload);
    END LOOP;
    CLOSE events;
END $$;

CREATE OR REPLACE FUNCTION tidegate_broker_history(text, bytea, bigint, boolean, integer, integer)
RETURNS TABLE (epoch text, pos bytea, prev bytea, attributes bytea, payload bytea) {settings} AS $$
BEGIN
    -- The cast reports a dropped table as such. The next call would report a missing type.
    PERFORM tidegate_broker_heads(ARRAY[$1]), 'tidegate_broker_event'::regclass;
    RETURN QUERY SELECT e.epoch, e.pos, e.prev, e.attributes, e.payload
    FROM tidegate_broker_page($1, $2, $3, $4, $5, $6) AS e (
        number bigint, ordinal bigint, created float8, channel text,
        epoch text, pos bytea, prev bytea, attributes bytea, payload bytea);
END $$;

-- The first row has the last number and, as its channel, a value that restarts, failovers and
-- restores change. Large payloads are left out, because the node may have no subscriber.
CREATE OR REPLACE FUNCTION tidegate_broker_tail(seen bigint, max_rows integer) RETURNS TABLE (
    number bigint, channel text, size integer,
    epoch text, pos bytea, prev bytea, attributes bytea, payload bytea
) STABLE {settings} SET enable_sort = off AS $$
BEGIN
    PERFORM tidegate_broker_check();
    number := tidegate_broker_last();
    channel := concat(extract(epoch FROM pg_postmaster_start_time()), '/',
                      pg_relation_filenode('tidegate_broker_event'));
    RETURN NEXT;
    RETURN QUERY SELECT e.number, e.channel, length(e.payload), e.epoch, e.pos, e.prev, e.attributes,
                        CASE WHEN length(e.payload) <= 2000 THEN e.payload END
    FROM tidegate_broker_event e WHERE e.number > seen ORDER BY e.number LIMIT max_rows;
END $$;

CREATE OR REPLACE FUNCTION tidegate_broker_payloads(numbers bigint[])
RETURNS TABLE (number bigint, payload bytea) STABLE {settings} AS $$
BEGIN
    RETURN QUERY SELECT e.number, e.payload FROM tidegate_broker_event e WHERE e.number = ANY (numbers);
END $$;

-- Deletes some events and unused channels, and returns the name to continue from, or null.
-- Young events are spared for the tails. Appends wait only for the last step.
CREATE OR REPLACE FUNCTION tidegate_broker_sweep(start text, grace float8) RETURNS text
{settings} SET enable_sort = off AS $$
DECLARE
    cutoff float8 := {now} - grace;
    budget integer := 2000;
    names text[] := '{}';
    marks bigint[] := '{}';
    newest bigint := 0;
    resume text;
    c record;
    gone record;
BEGIN
    IF NOT pg_try_advisory_xact_lock(1953064037, 'tidegate_broker_channel'::regclass::oid::integer) THEN
        RETURN NULL;
    END IF;
    FOR c IN
        SELECT * FROM (
            SELECT name, swept, CASE WHEN expires < cutoff THEN total ELSE trimmed END AS last,
                   used + 1.5 * keep < cutoff AS unused, row_number() OVER (ORDER BY name) AS place
            FROM tidegate_broker_channel WHERE name >= start ORDER BY name LIMIT 20000
        ) page WHERE swept < last OR unused OR place = 20000
    LOOP
        WITH deleted AS (
            DELETE FROM tidegate_broker_event WHERE channel = c.name AND ordinal > c.swept
            AND ordinal <= (SELECT max(ordinal) FILTER (WHERE created < cutoff) FROM (
                SELECT ordinal, created FROM tidegate_broker_event
                WHERE channel = c.name AND ordinal > c.swept AND ordinal <= c.last
                ORDER BY ordinal LIMIT budget) oldest)
            RETURNING number, ordinal
        ) SELECT count(*) AS n, max(number) AS number, max(ordinal) AS ordinal INTO gone FROM deleted;
        IF gone.n > 0 OR c.unused THEN
            names := array_append(names, c.name);
            marks := array_append(marks, coalesce(gone.ordinal, c.last));
            newest := greatest(newest, gone.number);
        END IF;
        budget := budget - gone.n - 4;
        IF budget <= 0 OR c.place = 20000 THEN
            resume := c.name;
            EXIT;
        END IF;
    END LOOP;
    IF cardinality(names) > 0 THEN
        PERFORM set_config('synchronous_commit', 'off', true), tidegate_broker_lock('tidegate_broker_event');
        UPDATE tidegate_broker_channel t SET swept = g.mark, trimmed = greatest(trimmed, g.mark)
        FROM unnest(names, marks) g (name, mark) WHERE t.name = g.name;
        WITH unused AS (
            DELETE FROM tidegate_broker_channel
            WHERE name = ANY (names) AND swept = total AND used + 1.5 * keep < cutoff RETURNING name
        ) DELETE FROM tidegate_broker_snapshot WHERE channel = ANY (ARRAY(SELECT name FROM unused));
        INSERT INTO tidegate_broker_state AS s VALUES ('swept', newest::text::bytea)
        ON CONFLICT (name) DO UPDATE SET value = excluded.value
        WHERE encode(s.value, 'escape')::bigint < newest;
    END IF;
    RETURN resume;
END $$;

-- Returns whether there may be more.
CREATE OR REPLACE FUNCTION tidegate_broker_expire_keys() RETURNS boolean {settings} AS $$
DECLARE
    clock float8 := {now};
    deleted integer;
BEGIN
    DELETE FROM tidegate_broker_key WHERE key = ANY (ARRAY(
        SELECT key FROM tidegate_broker_key WHERE expires < clock LIMIT 2000 FOR UPDATE SKIP LOCKED));
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN deleted = 2000;
END $$;

CREATE OR REPLACE FUNCTION tidegate_broker_heartbeat(node text, body bytea, ttl float8)
RETURNS SETOF bytea {settings} AS $$
DECLARE
    clock float8 := {now};
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);
    INSERT INTO tidegate_broker_node VALUES (node, body, clock + ttl)
    ON CONFLICT (id) DO UPDATE SET info = body, expires = clock + ttl;
    DELETE FROM tidegate_broker_node WHERE id = ANY (ARRAY(
        SELECT id FROM tidegate_broker_node WHERE expires <= clock FOR UPDATE SKIP LOCKED));
    RETURN QUERY SELECT info FROM tidegate_broker_node WHERE expires > clock;
END $$;

-- The oldest generated secret wins, so a node that starts on emptied tables adopts that of the others.
CREATE OR REPLACE FUNCTION tidegate_broker_secret(proposal bytea) RETURNS bytea {settings} AS $$
BEGIN
    INSERT INTO tidegate_broker_state VALUES ('secret', proposal) ON CONFLICT (name) DO NOTHING;
    UPDATE tidegate_broker_state SET value = proposal WHERE name = 'secret' AND proposal < value
        AND substr(value, 1, 8) = 'created:' AND substr(proposal, 1, 8) = 'created:';
    RETURN (SELECT value FROM tidegate_broker_state WHERE name = 'secret');
END $$;

CREATE OR REPLACE FUNCTION tidegate_broker_presence(
    node text, grps bytea[], members text[], present boolean,
    OUT old_nonce uuid, OUT new_nonce uuid, OUT sizes integer[]
) {settings} AS $$
DECLARE
    e record;
    step integer;
    remaining integer;
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true), tidegate_broker_lock('tidegate_broker_member');
    sizes := '{}';
    FOR e IN SELECT *, sha256(sha256(grp) || convert_to(member, 'UTF8')) AS id
             FROM unnest(grps, members) g (grp, member)
    LOOP
        IF present THEN
            INSERT INTO tidegate_broker_member VALUES (e.id, e.grp, e.member, node)
            ON CONFLICT (id) DO NOTHING;
            step := FOUND::integer;
        ELSE
            DELETE FROM tidegate_broker_member WHERE id = e.id;
            step := -FOUND::integer;
        END IF;
        INSERT INTO tidegate_broker_group AS g VALUES (sha256(e.grp), step)
        ON CONFLICT (id) DO UPDATE SET size = g.size + step RETURNING size INTO remaining;
        IF remaining <= 0 THEN
            DELETE FROM tidegate_broker_group WHERE id = sha256(e.grp);
        END IF;
        sizes := array_append(sizes, remaining);
    END LOOP;
    DELETE FROM tidegate_broker_owner WHERE id = node RETURNING nonce INTO old_nonce;
    INSERT INTO tidegate_broker_owner SELECT node, gen_random_uuid()
    WHERE EXISTS (SELECT FROM tidegate_broker_member WHERE owner = node) RETURNING nonce INTO new_nonce;
END $$;

-- Implements Revocation.merge, and logs the last 1000 additions.
CREATE OR REPLACE FUNCTION tidegate_broker_revoke(who bytea, lapses float8, revoked bigint, lifted bigint)
RETURNS void {settings} AS $$
DECLARE
    clock float8 := {now};
    newest bigint;
BEGIN
    PERFORM tidegate_broker_lock('tidegate_broker_revocation');
    DELETE FROM tidegate_broker_revocation WHERE until < clock;
    INSERT INTO tidegate_broker_revocation AS r VALUES (sha256(who), who, lapses, revoked, lifted)
    ON CONFLICT (id) DO UPDATE
    SET revoked_at = greatest(r.revoked_at, revoked), lifted_before = greatest(r.lifted_before, lifted),
        until = CASE WHEN (revoked >= greatest(r.lifted_before, lifted), lapses)
                        > (r.revoked_at >= greatest(r.lifted_before, lifted), r.until)
                     THEN lapses ELSE r.until END;
    newest := (SELECT coalesce(max(number), 0) + 1 FROM tidegate_broker_revocation_log);
    INSERT INTO tidegate_broker_revocation_log VALUES (newest, gen_random_uuid(), who, lapses, revoked, lifted);
    DELETE FROM tidegate_broker_revocation_log WHERE number <= newest - 1000;
END $$;

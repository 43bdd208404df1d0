"""The PostgreSQL functions ``tidegate_publish`` and ``tidegate_channel``."""

from __future__ import annotations

import sys
from typing import Final

from tidegate.backends.postgres.schema import quote_name
from tidegate.channel.names import RESERVED_TYPES
from tidegate.events.model.envelope import DLQ_PREFIX, MAX_BODY_BYTES, MAX_KEY_BYTES, MAX_TYPE

_MAX_DATA: Final = MAX_BODY_BYTES - 128  # the gateway's default limit includes its metadata
_MAX_DIGITS: Final = 4300  # Python refuses to parse a longer integer
_RESERVED: Final = ", ".join(f"'{name}'" for name in sorted(RESERVED_TYPES | {"open", "error"}))
# Backslashes are in E'' strings, which do not depend on standard_conforming_strings.
_HIGH_SURROGATE: Final = r"\\\\u[dD][89abAB][0-9a-fA-F]{2}"
_LOW_SURROGATE: Final = r"\\\\u[dD][c-fC-F][0-9a-fA-F]{2}"
_BODY: Final = rf"""
DECLARE
  body text := coalesce(data::json::text, 'null');
  key_bytes bytea := convert_to(coalesce(nullif(key, ''), channel), 'UTF8');
  new_id text := gen_random_uuid();
  stamp text := to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"');
  crc bigint := 4294967295;
  problem text := CASE
    WHEN channel IS NULL OR channel IN ('.', '..')
      OR channel COLLATE "C" !~ '^[A-Za-z0-9._~:@|+=-]+$' OR length(channel) > 200
    THEN 'the channel ' || quote_nullable(left(channel, 80))
      || ' is invalid or reserved. Use 1 to 200 characters from A-Z a-z 0-9 . _ ~ : @ | + = -'
    WHEN type IS NULL OR type COLLATE "C" !~ '^[A-Za-z0-9._-]+$' OR length(type) > {MAX_TYPE}
    THEN 'the event type ' || quote_nullable(left(type, 80))
      || ' is invalid. Use 1 to {MAX_TYPE} characters from A-Z a-z 0-9 . _ -'
    WHEN type IN ({_RESERVED}) OR starts_with(type, '{DLQ_PREFIX}')
    THEN 'the event type ' || type || ' is reserved. Choose another type.'
    WHEN octet_length(convert_to(body, 'UTF8')) > {_MAX_DATA}
    THEN 'the event is too large. Its data may have {_MAX_DATA} bytes, so send an id instead.'
    WHEN length(key_bytes) > {MAX_KEY_BYTES}
    THEN 'the key is too long. Use at most {MAX_KEY_BYTES} bytes.'
    WHEN coalesce(array_to_string(targets, ' ', ''), '') COLLATE "C" !~ '^[!-~]+( [!-~]+)*$'
    THEN 'targets must list the names of transports, such as live.'
  END;
BEGIN
  IF problem IS NOT NULL THEN
    RAISE invalid_parameter_value USING MESSAGE = 'tidegate_publish: ' || problem;
  END IF;
  -- chr(1) cannot occur in JSON. It stands for an escaped backslash, so the others start escapes.
  IF body ~ E'\\\\u[dD][89a-fA-F]' THEN  -- replace half an emoji, as Python's publishers do
    body := replace(regexp_replace(replace(body, repeat(chr(92), 2), chr(1)),
      E'{_HIGH_SURROGATE}(?!{_LOW_SURROGATE})|(?<!{_HIGH_SURROGATE}){_LOW_SURROGATE}',
      E'\\\\ufffd', 'g'), chr(1), repeat(chr(92), 2));
  END IF;
  IF body ~ '[0-9]([eE][+]?[0-9]{{3}}|[0-9]{{200}})' AND EXISTS (
    SELECT FROM regexp_split_to_table(
      regexp_replace(regexp_replace(body, E'\\\\.', '', 'g'), '"[^"]*"', '', 'g'),
      '[^0-9.eE+-]+') AS number
    WHERE CASE
      WHEN number !~ '[0-9]' THEN false
      WHEN length(number) > {_MAX_DIGITS} OR number ~ '[eE][+]?0*[1-9][0-9]{{3}}' THEN true
      WHEN number !~ '[.eE]' OR number ~ '[eE]-0*[1-9][0-9]{{3}}' THEN false
      ELSE abs(number::numeric) > {sys.float_info.max}
    END
  ) THEN
    RAISE invalid_parameter_value USING MESSAGE = 'tidegate_publish: the data has a number that '
      || 'is too large for subscribers to read. Send it as a string.';
  END IF;
  -- The slot is the CRC-32 of the key, modulo 64.
  FOR i IN 0 .. length(key_bytes) - 1 LOOP
    crc := crc # get_byte(key_bytes, i);
    FOR j IN 1 .. 8 LOOP
      crc := (crc >> 1) # (3988292384 * (crc & 1));
    END LOOP;
  END LOOP;
  -- The relay requires the transaction id to exist before the row id.
  PERFORM pg_current_xact_id();
  INSERT INTO THE_SCHEMA.tidegate_outbox
    (slot, event_id, event_type, event_key, frame, targets, channels, status, created_at)
  VALUES (
    (~crc) & 63, new_id, type, key_bytes,
    convert_to(concat(
      '{{"specversion":"1.0","id":"', new_id, '","type":"', type, '","source":"sql","time":"',
      stamp, '","tidegatepublished":"', stamp, '","partitionkey":',
      to_json(convert_from(key_bytes, 'UTF8')), ',"data":', body, '}}'), 'UTF8'),
    array_to_string(targets, ' '), channel, 'pending', statement_timestamp());
  RETURN new_id;
END
"""  # noqa: S608 - constants only

# The equivalent of encode_channel(channel_name(template, *parts)), or NULL for an empty part.
_CHANNEL_BODY: Final = r"""
DECLARE
  size integer := coalesce(cardinality(parts), 0);
  literals text[] := regexp_split_to_array(
    CASE WHEN strpos(template, '{') > 0 THEN template ELSE template || repeat(':{}', size) END,
    '[{][[:alnum:]_.]*[}]');
  valid text := '^[A-Za-z0-9._~:@|+=-]{1,200}$';
  name text := literals[1];
  part text;
  rest text;
  done integer := 0;
BEGIN
  IF template IS NULL OR cardinality(literals) <> size + 1 THEN
    RAISE invalid_parameter_value USING MESSAGE = 'tidegate_channel: the template '
      || quote_nullable(left(template, 80)) || ' needs one value for each of its fields.';
  END IF;
  FOREACH part IN ARRAY coalesce(parts, '{}') LOOP
    IF coalesce(part, '') = '' THEN
      RETURN NULL;
    ELSIF size > 1 THEN
      part := replace(regexp_replace(part, '%(?=3A|25)', '%25', 'g'), ':', '%3A');
    END IF;
    done := done + 1;
    name := name || part || literals[done + 1];
  END LOOP;
  rest := substr(name, strpos(name, ':') + 1);
  IF name COLLATE "C" ~ valid AND name NOT IN ('.', '..')
    AND rest COLLATE "C" !~ '^~[0-9a-f]{64}$' THEN
    RETURN name;
  END IF;
  part := split_part(name, ':', 1) || ':~' || encode(sha256(convert_to(rest, 'UTF8')), 'hex');
  IF strpos(name, ':') > 0 AND rest <> '' AND part COLLATE "C" ~ valid THEN
    RETURN part;
  END IF;
  RETURN '~' || encode(sha256(convert_to(name, 'UTF8')), 'hex');
END
"""


def build_publish_function(schema: str | None) -> str:
    """Return a PL/pgSQL block that installs the functions beside the outbox table."""
    prefix = "" if schema is None else quote_name(schema).replace("'", "''") + "."
    # An untyped literal selects the overload for text.
    return f"""
DECLARE
  home text := (
    SELECT relnamespace::regnamespace FROM pg_class
    WHERE oid = '{prefix}tidegate_outbox'::regclass);
  body text := replace($body${_BODY}$body$, 'THE_SCHEMA', home);
  channel_body text := $body${_CHANNEL_BODY}$body$;
  kind text;
BEGIN
  -- Replacing a function takes its owner, so leave current ones alone.
  IF (SELECT count(*) FROM pg_proc WHERE proname = 'tidegate_publish' AND prosrc = body) < 3 THEN
    FOREACH kind IN ARRAY ARRAY['json', 'jsonb', 'text'] LOOP
      EXECUTE 'CREATE OR REPLACE FUNCTION ' || home || '.tidegate_publish(channel text, type text, '
        || 'data ' || kind || ', key text DEFAULT NULL, targets text[] DEFAULT ARRAY[''live'']) '
        || 'RETURNS text LANGUAGE plpgsql AS ' || quote_literal(body);
    END LOOP;
  END IF;
  IF NOT EXISTS (
    SELECT FROM pg_proc WHERE proname = 'tidegate_channel' AND prosrc = channel_body
    AND pronamespace = home::regnamespace
  ) THEN
    EXECUTE 'CREATE OR REPLACE FUNCTION ' || home || '.tidegate_channel(template text, '
      || 'VARIADIC parts text[] DEFAULT NULL) RETURNS text LANGUAGE plpgsql STABLE AS '
      || quote_literal(channel_body);
  END IF;
END
"""  # noqa: S608 - the schema is quoted

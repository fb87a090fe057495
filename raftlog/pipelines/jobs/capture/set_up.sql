-- From raftlog {version}: keeps migrations working while the publication {slot} has their tables.
-- A superuser runs it once in the captured database. To remove the triggers:
--   DROP SCHEMA {slot} CASCADE;
BEGIN;

ALTER ROLE {user} BYPASSRLS;
GRANT pg_read_all_data TO {user};
CREATE SCHEMA {slot};
GRANT USAGE ON SCHEMA {slot} TO {user};

-- Runs a statement without the application's own event triggers.
CREATE FUNCTION {slot}.run(ddl text) RETURNS void LANGUAGE plpgsql
SET session_replication_role = replica AS $$ BEGIN EXECUTE ddl; END $$;

-- Gives these tables a replica identity with which their UPDATEs work, or unpublishes them.
CREATE FUNCTION {slot}.adjust(tables oid[], ddl text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE t record;
BEGIN
  FOR t IN
    SELECT c.oid::regclass AS name, c.relreplident AS identity, c.oid = ANY(listed) AS is_listed,
      ddl <> '' AND ddl ~* format(
        'alter\s+table\s+(if\s+exists\s+)?(only\s+)?("?%s"?\.)?"?%s["\s][^;]*set\s+unlogged',
        regexp_replace(nspname, '\W', '.', 'g'), regexp_replace(c.relname, '\W', '.', 'g')) AS unlogs,
      EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated = 'v') AS has_virtual,
      ARRAY[c.oid, root.oid] <@ ARRAY(
        SELECT indrelid FROM pg_index WHERE indrelid IN (c.oid, root.oid) AND indimmediate
          AND indisvalid AND CASE c.relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END
      ) AS has_key
    FROM pg_class c JOIN pg_class root ON root.oid = coalesce(pg_partition_root(c.oid), c.oid)
    JOIN pg_namespace n ON n.oid = root.relnamespace, pg_publication p,
      LATERAL (SELECT ARRAY(
        SELECT prrelid FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid IN (c.oid, root.oid)
      ) AS listed) l
    WHERE c.oid = ANY(tables) AND c.relkind IN ('r', 'p') AND pubname = '{slot}'
      AND (nspname = ANY(ARRAY[{schemas}]::name[]) OR cardinality(listed) > 0)
  LOOP
    IF t.has_key AND (t.identity = 'n' OR t.identity = 'f' AND t.has_virtual) THEN
      PERFORM {slot}.run(format('ALTER TABLE %s REPLICA IDENTITY DEFAULT', t.name));
    ELSIF NOT t.has_key AND NOT t.has_virtual AND t.identity <> 'f' THEN
      PERFORM {slot}.run(format('ALTER TABLE %s REPLICA IDENTITY FULL', t.name));
    END IF;
    IF t.is_listed AND (t.unlogs OR t.has_virtual AND NOT t.has_key) THEN
      PERFORM {slot}.run(format('ALTER PUBLICATION {slot} DROP TABLE ONLY %s', t.name));
    END IF;
  END LOOP;
END $$;

-- The capture calls this. In a migration, it would lock the publication until the commit.
CREATE FUNCTION {slot}.publish(t regclass) RETURNS void LANGUAGE sql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT {slot}.run(format('ALTER PUBLICATION {slot} ADD TABLE ONLY %s', t));
  SELECT {slot}.adjust(ARRAY[t::oid], '');
$$;
REVOKE EXECUTE ON FUNCTION {slot}.publish FROM PUBLIC;
GRANT EXECUTE ON FUNCTION {slot}.publish TO {user};

-- Adjusts the tables that a migration may have changed, and before SET UNLOGGED.
CREATE FUNCTION {slot}.on_ddl() RETURNS event_trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET jit = off SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE callers text; changed oid[];
BEGIN
  GET DIAGNOSTICS callers = PG_CONTEXT;
  IF callers ~ '{slot}\.run' OR tg_tag ~ 'PUBLICATION' THEN
    RETURN;
  ELSIF tg_event = 'ddl_command_end' THEN
    changed = ARRAY(SELECT objid FROM pg_event_trigger_ddl_commands());
    IF tg_tag = 'ALTER SCHEMA' THEN
      changed = ARRAY(SELECT oid FROM pg_class WHERE relnamespace = ANY(changed));
    ELSIF tg_tag ~ 'DROP|ALTER TYPE'
      OR EXISTS (SELECT FROM pg_class WHERE oid = ANY(changed) AND relhassubclass) THEN
      changed = ARRAY(SELECT relation FROM pg_locks WHERE pid = pg_backend_pid()
        AND mode IN ('AccessExclusiveLock', 'ShareUpdateExclusiveLock'));
    END IF;
    PERFORM {slot}.adjust(changed, '');
  ELSIF concat(current_query(), callers) ~* 'set\s+unlogged' THEN
    PERFORM {slot}.adjust(ARRAY(SELECT prrelid FROM pg_publication_rel),
      concat(current_query(), ';', callers));
  END IF;
END $$;
CREATE EVENT TRIGGER {slot} ON ddl_command_end EXECUTE FUNCTION {slot}.on_ddl();
CREATE EVENT TRIGGER {slot}_start ON ddl_command_start WHEN TAG IN ('ALTER TABLE')
  EXECUTE FUNCTION {slot}.on_ddl();
ALTER EVENT TRIGGER {slot} ENABLE ALWAYS;
ALTER EVENT TRIGGER {slot}_start ENABLE ALWAYS;

DO $$ BEGIN
  IF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = '{slot}') THEN
    EXECUTE format('CREATE PUBLICATION {slot} WITH (publish_via_partition_root%s)', CASE WHEN
      current_setting('server_version_num')::int >= 180000 THEN ', publish_generated_columns = stored' END);
  END IF;
  PERFORM {slot}.adjust(ARRAY(SELECT oid FROM pg_class), '');
END $$;

COMMIT;

-- section: install
-- Copies the inserts into {source_name} to the outbox.
DO $toa_outbox$
DECLARE
    source_id regclass := '{source}';
    outbox_id regclass := '{outbox}';
    source_owner regrole := (SELECT relowner FROM pg_class WHERE oid = source_id);
    saved_timeout text := current_setting('lock_timeout');
    saved_formats text[] := ARRAY[current_setting('datestyle'), current_setting('timezone'),
        current_setting('extra_float_digits')];
    function_id regproc;
    grantee_id regrole;
    target record;
    time_zone text;
    match_count bigint;
    match_counts bigint[];
    -- Reads the columns as text, and whether each is binary.
    fields text := $fields${fields}$fields$;
    variables text := 'DECLARE field_texts text[]; field_is_binary boolean[];';
    -- The function must name the outbox with its schema.
    copy_row text := format($body$
        DECLARE
            is_json boolean := false;
            due numeric;
            field_types text[] := {types};
        BEGIN
            BEGIN
                is_json := {parse} IS NOT NULL;
            EXCEPTION WHEN data_exception OR program_limit_exceeded THEN
                NULL;
            END;
            BEGIN
                due := {due};
            EXCEPTION WHEN data_exception THEN
                NULL;
            END;
            INSERT INTO %s ({columns}) VALUES (
                {new_values}
            );
        END;$body$, (pg_identify_object('pg_class'::regclass, outbox_id, 0)).identity);
BEGIN
    -- Inserts queue behind a statement that waits for its lock, so the wait is limited.
    IF saved_timeout = '0' THEN
        SET LOCAL lock_timeout = '1s';
    END IF;
    IF source_id = outbox_id THEN
        RAISE 'an outbox cannot copy from itself; give the new outbox another name';
    ELSIF row_security_active(outbox_id) OR NOT has_table_privilege(outbox_id, 'INSERT') THEN
        RAISE 'the trigger could not insert into %; run this as the table''s owner', outbox_id;
    ELSIF EXISTS (SELECT FROM pg_class JOIN pg_inherits ON inhparent = oid
        WHERE oid = source_id AND relkind = 'r')
    THEN
        RAISE '% has inheritance children, whose inserts would not fire its trigger; make them partitions, or detach them with NO INHERIT', source_id;
    END IF;
    -- A function is not checked until it runs.
    EXECUTE format('SELECT %s FROM %s LIMIT 0', fields, source_id);

    -- Writers need no privilege on the outbox, and their settings do not affect the copy. The row is
    -- read dynamically, because a cached plan would fail once the type of a column has changed.
    EXECUTE format($create$
        CREATE OR REPLACE FUNCTION {function}() RETURNS trigger
        LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
        SET datestyle = iso SET timezone = utc SET extra_float_digits = 1 AS %L
    $create$, format($function$%s
            field_table oid := TG_RELID;
            computed text;
        BEGIN
            BEGIN
                EXECUTE %L INTO field_texts, field_is_binary USING NEW;
            EXCEPTION WHEN undefined_column THEN
                RAISE undefined_column USING MESSAGE = format(
                    'cannot copy from %%s: %%s; repeat `toa-outbox init --from` with the new columns',
                    TG_TABLE_NAME, SQLERRM);
            END;
            -- A trigger sees virtual columns as null, so it has to compute them.
            IF array_position(field_texts, NULL) IS NOT NULL THEN
                SELECT string_agg(CASE attgenerated
                    WHEN 'v' THEN format('(%%s)::%%s AS %%I',
                        pg_get_expr(adbin, adrelid), format_type(atttypid, atttypmod), attname)
                    ELSE quote_ident(attname) END, ', ') INTO computed
                FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
                WHERE attrelid = TG_RELID AND attnum > 0 AND NOT attisdropped
                HAVING bool_or(attgenerated = 'v');
                IF FOUND THEN
                    EXECUTE %L || computed || ' FROM (SELECT ($1).*) stored) inserted'
                    INTO field_texts, field_is_binary USING NEW;
                END IF;
            END IF;
            %s
            RETURN NULL;
        END$function$,
        variables, 'SELECT ' || fields || ' FROM (SELECT ($1).*) inserted',
        'SELECT ' || fields || ' FROM (SELECT ', copy_row));
    function_id := '{function}';
    -- It runs as a superuser only if the outbox's owner could not do its work.
    SELECT * INTO target FROM pg_class WHERE oid = outbox_id;
    IF current_setting('is_superuser')::boolean AND NOT target.relforcerowsecurity
        AND has_schema_privilege(target.relowner, target.relnamespace, 'USAGE')
        AND has_table_privilege(target.relowner, outbox_id, 'INSERT')
    THEN
        EXECUTE format('ALTER FUNCTION %s() OWNER TO %s', function_id, target.relowner::regrole);
    END IF;
    -- Whoever may attach it to a table can write events. Adding a partition attaches it.
    REVOKE ALL ON FUNCTION {function}() FROM PUBLIC;
    FOR grantee_id IN SELECT grantee FROM pg_proc, aclexplode(proacl)
        WHERE oid = function_id AND grantee <> proowner
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %s() FROM %s', function_id, grantee_id);
    END LOOP;
    EXECUTE format('GRANT EXECUTE ON FUNCTION %s() TO %s', function_id, source_owner);

    IF NOT {is_working} THEN
        DELETE FROM {meta} WHERE {is_copy_record};
        IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = source_id AND tgname = '{trigger}') THEN
            DROP TRIGGER "{trigger}" ON {source};
        END IF;
        -- This locks out writers until the commit. The trigger is deferred, so that ids follow the
        -- commit order closely, and lastval() is unchanged within the writer's transaction.
        CREATE CONSTRAINT TRIGGER "{trigger}" AFTER INSERT ON {source}
            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION {function}();
    END IF;

    IF {needs_copy} THEN
        -- Either would hide rows.
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RAISE 'copying the unsent rows needs the isolation level READ COMMITTED';
        ELSIF row_security_active(source_id) THEN
            RAISE 'row-level security applies to %; run this as the table''s owner', source_id;
        END IF;
        -- The condition runs in UTC, which would skip rows if it was meant for another zone.
        IF $rows$ {unsent}$rows$ ~* '[<>]|between' THEN
            LOCK TABLE {source} IN SHARE ROW EXCLUSIVE MODE;
            FOREACH time_zone IN ARRAY ARRAY['-12', '14'] LOOP
                PERFORM set_config('timezone', time_zone, true);
                EXECUTE $rows$SELECT count(*) FROM {source} WHERE ({unsent})$rows$ INTO match_count;
                match_counts := match_counts || match_count;
            END LOOP;
            IF match_counts[1] <> match_counts[2] THEN
                RAISE 'the condition of --unsent depends on the time zone; give each time an offset, or use AT TIME ZONE';
            END IF;
        END IF;
        -- As in the function.
        SET LOCAL datestyle = iso;
        SET LOCAL timezone = utc;
        SET LOCAL extra_float_digits = 1;
        EXECUTE format('DO %L', format(
            '%s field_table oid := %s; '
            'BEGIN FOR field_texts, field_is_binary IN SELECT %s %s LOOP %s END LOOP; END',
            variables, source_id::oid, fields,
            $rows$FROM {source} WHERE ({unsent}) {order_by}$rows$, copy_row));
        PERFORM set_config('datestyle', saved_formats[1], true),
            set_config('timezone', saved_formats[2], true),
            set_config('extra_float_digits', saved_formats[3], true);
    END IF;
    INSERT INTO {meta} (kind, name, body) VALUES {records}
    ON CONFLICT (kind, name) DO UPDATE SET body = excluded.body;
    PERFORM set_config('lock_timeout', saved_timeout, true);
END $toa_outbox$;

-- section: remove
DO $toa_outbox$
DECLARE
    saved_timeout text := current_setting('lock_timeout');
BEGIN
    IF saved_timeout = '0' THEN
        SET LOCAL lock_timeout = '1s';
    END IF;
    DROP FUNCTION IF EXISTS {function}() CASCADE;
    DELETE FROM {meta} WHERE {is_record};
    PERFORM set_config('lock_timeout', saved_timeout, true);
END $toa_outbox$;

-- The body of the query in catalog.rs, which defines `publication`, `published_schema`, `given` and `root`, and
-- documents the fields. OIDs are cast to int8, because JSON would have them as strings.
SELECT json_build_object(
    'snapshot', pg_current_snapshot()::text,
    'wal_end', pg_current_wal_flush_lsn() - '0/0',
    'server_version', current_setting('server_version_num')::int / 10000,
    'role', quote_ident(current_user),
    'may_create_publication', has_database_privilege(current_database(), 'CREATE'),
    'publication', (
        SELECT json_build_object(
            'fingerprint', concat_ws(' ', oid, xmin),
            'is_owned', pg_has_role(pubowner, 'USAGE'),
            'has_inserts', pubinsert,
            'has_all_changes', pubinsert AND pubupdate AND pubdelete AND pubtruncate,
            'is_via_root', pubviaroot,
            'has_generated_columns', to_jsonb(p) ->> 'pubgencols' IS NOT DISTINCT FROM 's')
        FROM pg_publication p WHERE oid = (SELECT oid FROM publication)),
    'names', ARRAY(
        SELECT json_build_object(
            'given', given,
            'table', c.oid::int8,
            'qualified', coalesce(nspname || '.' || relname, (
                SELECT concat(coalesce(part[cardinality(part) - 1], current_schema()), '.', part[cardinality(part)])
                FROM parse_ident(given) part)))
        FROM given LEFT JOIN pg_class c ON c.oid = id LEFT JOIN pg_namespace n ON n.oid = relnamespace),
    'tables', ARRAY(
        SELECT json_build_object(
            'id', t.oid::int8,
            'name', nspname || '.' || relname,
            'namespace', nspname,
            'quoted', format('%I.%I', nspname, relname),
            'is_partitioned', relkind = 'p',
            'is_owned', pg_has_role(relowner, 'USAGE'),
            -- This function returns NULL for a table that was dropped after the snapshot.
            'may_read', has_table_privilege(t.oid, 'SELECT') IS TRUE,
            'hides_rows', row_security_active(t.oid),
            'published_by', ARRAY(
                SELECT oid::int8 FROM publication WHERE puballtables
                UNION SELECT r.oid::int8 FROM pg_publication_rel r, publication p
                    WHERE prpubid = p.oid AND prrelid = t.oid
                UNION SELECT unnest(ARRAY[s.oid::int8, d.xmin::text::int8])
                    FROM published_schema s, publication p, pg_depend d
                    WHERE pnpubid = p.oid AND pnnspid = relnamespace AND d.classid = 'pg_class'::regclass
                    AND d.objid = t.oid AND d.refclassid = 'pg_namespace'::regclass
                ORDER BY 1),
            'is_listed', EXISTS (
                SELECT FROM pg_publication_rel, publication p WHERE prpubid = p.oid AND prrelid = t.oid),
            'is_filtered', EXISTS (
                SELECT FROM pg_publication_rel r, publication p WHERE prpubid = p.oid AND prrelid = t.oid
                AND coalesce(to_jsonb(r) ->> 'prqual', to_jsonb(r) ->> 'prattrs') IS NOT NULL),
            'columns', ARRAY(
                SELECT json_build_object(
                    'id', attnum,
                    'name', attname,
                    'type_id', atttypid::int8,
                    'type_modifier', atttypmod,
                    'base_type_id', (
                        WITH RECURSIVE base (id, depth) AS (
                            SELECT atttypid, 0
                            UNION ALL SELECT typbasetype, depth + 1 FROM base, pg_type WHERE oid = id AND typtype = 'd')
                        SELECT id::int8 FROM base ORDER BY depth DESC LIMIT 1),
                    'is_dropped', attisdropped,
                    'is_toastable', attstorage <> 'p',
                    'generated', attgenerated::text,
                    'xid', a.xmin::text::int8)
                FROM pg_attribute a WHERE attrelid = t.oid AND attnum > 0 ORDER BY attnum),
            'parts', ARRAY(
                WITH RECURSIVE tree (id) AS (
                    SELECT t.oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = id)
                SELECT json_build_object(
                    'id', id::int8,
                    'quoted', id::regclass::text,
                    'file', c.relfilenode::int8,
                    'is_logged', c.relpersistence = 'p' AND c.relkind IN ('r', 'p'),
                    'is_inheritance_child', id <> t.oid AND NOT c.relispartition,
                    'is_default_partition', id <> t.oid AND id IN (SELECT partdefid FROM pg_partitioned_table),
                    -- ATTACH PARTITION updates all columns when it writes the link to the parent. PARTITION OF writes
                    -- them earlier in the same transaction.
                    'was_attached_empty', EXISTS (
                        SELECT FROM pg_inherits i, pg_attribute a WHERE inhrelid = id AND attrelid = id AND attnum > 0
                        AND NOT attisdropped AND a.xmin = i.xmin AND a.cmin::text::int8 < i.cmin::text::int8),
                    'attached_xid', (
                        SELECT min(xmin::text::int8) FROM pg_inherits WHERE inhrelid = id AND id <> t.oid),
                    'identity', c.relreplident::text,
                    'key', ARRAY(
                        SELECT attname FROM pg_attribute WHERE attrelid = id AND attnum = ANY (key.numbers)
                        ORDER BY attnum),
                    'key_xid', key.xid,
                    'unique_index', (
                        SELECT min(quote_ident(x.relname)) FROM pg_index JOIN pg_class x ON x.oid = indexrelid
                        WHERE indrelid = id AND indisunique AND indisvalid AND indimmediate AND indpred IS NULL
                        AND indexprs IS NULL AND NOT EXISTS (
                            SELECT FROM pg_attribute WHERE attrelid = id AND NOT attnotnull
                            AND attnum = ANY (indkey[:indnkeyatts - 1]))))
                FROM tree JOIN pg_class c ON c.oid = id LEFT JOIN LATERAL (
                    SELECT indkey[:indnkeyatts - 1] AS numbers, xmin::text::int8 AS xid FROM pg_index
                    WHERE indrelid = id AND indisvalid AND indimmediate
                    AND CASE c.relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END) key ON true
                ORDER BY id <> t.oid, id))
        FROM root JOIN pg_class t ON t.oid = root.id JOIN pg_namespace n ON n.oid = relnamespace ORDER BY t.oid))

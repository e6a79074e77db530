#!/usr/bin/env bash
# PostgreSQL: with REPLICA IDENTITY FULL on a partitioned table, a DELETE reports NULL for columns that had a value
#
# Seen with  PostgreSQL 15.18 and 18.6. Needs micromamba.
# Expected   A table with REPLICA IDENTITY FULL sends the whole old row. With publish_via_partition_root, the stream
#            describes the partitioned table, so its replica identity tells a reader what an old row contains.
# Seen       ALTER TABLE does not pass the setting on to the partitions, which still log only their key. The stream
#            takes the tag of the row from the parent: it marks the row as whole ("O"), with NULL in the other columns.
# Matters    A reader cannot tell these NULLs from real ones. An audit trail records that the deleted order had no
#            customer, and a copy that finds rows by all their columns deletes nothing.
# Do         Set REPLICA IDENTITY FULL on each partition too, also on each new one.
set -euo pipefail

work=$(mktemp -d)
as=()
[ "$(id -u)" != 0 ] || { as=(setpriv --reuid=nobody --regid=nogroup --clear-groups); chown nobody "$work"; }
trap '"${as[@]}" pg_ctl -D data -m immediate -s stop; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

postgres --version
"${as[@]}" initdb -D data -U postgres --auth=trust --no-sync --no-locale -E UTF8 > /dev/null
"${as[@]}" pg_ctl -D data -l log -s -o "--wal_level=logical --listen_addresses= -k $work" start

psql -XqAt -v ON_ERROR_STOP=1 -h "$work" -U postgres << 'SQL' | tee seen
CREATE TABLE orders (id int PRIMARY KEY, customer text) PARTITION BY HASH (id);
CREATE TABLE orders_0 PARTITION OF orders FOR VALUES WITH (MODULUS 1, REMAINDER 0);
ALTER TABLE orders REPLICA IDENTITY FULL;
CREATE PUBLICATION shop FOR TABLE orders WITH (publish_via_partition_root);
INSERT INTO orders VALUES (1, 'customer 7'), (2, 'customer 7');
SELECT FROM pg_create_logical_replication_slot('shop', 'pgoutput');
DELETE FROM orders WHERE id = 1;
ALTER TABLE orders_0 REPLICA IDENTITY FULL;
DELETE FROM orders WHERE id = 2;
-- A Delete message: "D", the table's OID, the tag, the number of columns, and "t" with a text or "n" for each column.
SELECT format('order %s: tag %s, customer %s', chr(get_byte(data, 13)), chr(get_byte(data, 5)),
              CASE chr(get_byte(data, 14)) WHEN 'n' THEN 'NULL' ELSE encode(substr(data, 20), 'escape') END)
FROM pg_logical_slot_get_binary_changes('shop', NULL, NULL, 'proto_version', '1', 'publication_names', 'shop')
WHERE chr(get_byte(data, 0)) = 'D';
SQL
if ! grep -qx 'order 1: tag O, customer NULL' seen || ! grep -qx 'order 2: tag O, customer customer 7' seen; then
  echo "This is not what the top of the script says."; exit 1
fi

#!/usr/bin/env bash
# CouchDB, PouchDB: what the target refuses during maintenance is never replicated, also not afterwards
#
# Seen with  CouchDB 3.3.1, PouchDB 9.0.0. Needs curl, Node with npm, and micromamba, which installs CouchDB.
# Expected   A shop closes its database for maintenance: a validate_doc_update function refuses all changes. Branches
#            and phones collect orders meanwhile. When the database is open again, the next replication sends them.
# Seen       It sends only what is newer than the maintenance: the first replication has counted the refused orders as
#            done. Each replication reports "ok": true. Only the number doc_write_failures in its answer tells more.
# Matters    Such a function is a usual way to make a database read-only. It is the same if the function asks for a role
#            that the user of the replication lacks for a moment. CouchDB's pull request 4677 calls this intended.
# Do         Close the database by a proxy that answers with 503. To get what is missing, replicate once from the
#            beginning, with since_seq (CouchDB) or since (PouchDB) set to 0, as this script does at its end.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
export HOME=$work
micromamba create -y -q -r "$work/conda" -n couchdb -c conda-forge couchdb=3.3.1 > conda.log 2>&1 ||
  { cat conda.log; exit 1; }
npm install --silent --prefix "$work" pouchdb@9.0.0

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
cat > local.ini << INI
[couchdb]
single_node = true
database_dir = $work/data
view_index_dir = $work/data
[chttpd]
port = $port
[admins]
admin = secret
INI
couchdb=$work/conda/envs/couchdb/lib/couchdb
echo -noinput > vm.args  # without a name for other nodes, as one is enough here
COUCHDB_ARGS_FILE=$work/vm.args COUCHDB_INI_FILES="$couchdb/etc/default.ini $work/local.ini" \
  "$couchdb/bin/couchdb" > couchdb.log 2>&1 &
url=http://admin:secret@127.0.0.1:$port
timeout 60 sh -c "until curl -sf $url/_users > /dev/null; do sleep 0.1; done"
curl -s "$url" | grep -o '"version":"[^"]*"'

put() { curl -sf -X PUT -H 'Content-Type: application/json' "$url/$1" -d "$2"; }
cat > phone.js << 'JS'
const PouchDB = require('pouchdb')
const phone = new PouchDB('phone')
const [shop, since, ...orders] = process.argv.slice(2)
async function main() {
  for (const order of orders) await phone.put({ _id: `phone-${order}` })
  const { ok, doc_write_failures } = await phone.replicate.to(shop, since ? { since: Number(since) } : {})
  console.log(`phone: "ok":${ok} "doc_write_failures":${doc_write_failures}`)
}
main()
JS
# replicate [SINCE] [ORDER...]: the branch and the phone get new orders, and send them to the shop.
replicate() {
  local since=$1 order
  shift
  for order in "$@"; do put "branch/branch-$order" '{}' > /dev/null; done
  curl -s -H 'Content-Type: application/json' "$url/_replicate" > answer \
    -d "{\"source\": \"$url/branch\", \"target\": \"$url/shop\"${since:+, \"since_seq\": $since}}"
  echo "branch: $(grep -oE '"(ok|doc_write_failures)":[a-z0-9]*' answer | head -n 2 | paste -sd' ')"
  node phone.js "$url/shop" "$since" "$@"
  echo "In the shop: $(curl -s "$url/shop/_all_docs" | grep -oE '(branch|phone)-[0-9]+' | sort -u | paste -sd' ')"
}
put shop '' > /dev/null
put branch '' > /dev/null
closed=$(put shop/_design/closed '{"validate_doc_update": "function () { throw {forbidden: \"maintenance\"} }"}' |
  grep -o '[0-9]-[0-9a-f]*')
echo 'During the maintenance:'
replicate '' 1 2 3
curl -sf -X DELETE "$url/shop/_design/closed?rev=$closed" > /dev/null
echo 'After it:'
replicate '' 4 | tee after
echo 'From the beginning:'
replicate 0 | tee whole
if ! grep -q ': branch-4 phone-4$' after || ! grep -q 'branch-1 branch-2 branch-3 branch-4 phone-1' whole; then
  echo "This is not what the top of the script says."; exit 1
fi

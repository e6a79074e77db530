#!/usr/bin/env bash
# S3, boto3 and delta-rs: if an answer is lost, a writer takes what it has written itself for the work of somebody else
#
# Seen with  boto3 1.45.6, deltalake 1.7.0 (delta-rs), and moto 5.2.7 in the place of S3. Needs python3-venv.
# Expected   If the answer to a write is lost, the client reports success, or says that it does not know.
# Seen       Both use S3's conditional writes (If-None-Match), which only the first writer can do, and both send a write again
#            if its answer is lost. S3 refuses the second one, since the first has succeeded.
#            - A lock: boto3 says that it is taken. Nobody has it, so nobody releases it.
#            - An UPDATE of a Delta table is done, but delta-rs says that another writer has come first, and that the update
#              "must be rerun". Who does that has it twice.
#            - Rows that are appended to a Delta table are committed again, as the next version. The table has them once, but
#              whoever reads its changes gets them twice.
# Matters    S3 answers with an error now and then, or a connection ends. Stocks and sums are wrong from then on.
# Do         Write a text of your own into a lock, and read it if the lock is refused. Give each update of a Delta table a name,
#            and look for it in the history before you run the update again, as the end of this script does.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check 'moto[s3]==5.2.7' flask==3.1.3 flask-cors==6.0.5 \
  boto3==1.45.6 deltalake==1.7.0 pyarrow==26.0.1

cat > finding.py << 'PYTHON'
import socket, sys, threading
import boto3, pyarrow
from botocore.exceptions import ClientError
from deltalake import CommitProperties, DeltaTable, write_deltalake
from deltalake.exceptions import CommitFailedError

port = int(sys.argv[1])

def relay():
    """Relays to the server. Instead of the answer to the first conditional write, the connection ends."""
    listener = socket.create_server(("127.0.0.1", 0))
    writes = []

    def forward(source, target, lost, is_request):
        try:
            while data := source.recv(65536):
                if is_request and b"if-none-match" in data.lower():
                    writes.append(data)
                    lost += [data] if len(writes) == 1 else []
                elif not is_request and lost and not data.startswith(b"HTTP/1.1 100"):
                    break
                target.sendall(data)
        except OSError:
            pass
        for end in source, target:
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def accept():
        while True:
            client, server, lost = listener.accept()[0], socket.create_connection(("127.0.0.1", port)), []
            threading.Thread(target=forward, args=(client, server, lost, True), daemon=True).start()
            threading.Thread(target=forward, args=(server, client, lost, False), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener.getsockname()[1]

def s3(port):
    return boto3.client("s3", endpoint_url=f"http://127.0.0.1:{port}", region_name="us-east-1",
                        aws_access_key_id="none", aws_secret_access_key="none")

def options(port):
    return {"endpoint_url": f"http://127.0.0.1:{port}", "region": "us-east-1", "allow_http": "true",
            "access_key_id": "none", "secret_access_key": "none"}

s3(port).create_bucket(Bucket="shop")
try:
    s3(relay()).put_object(Bucket="shop", Key="lock", Body=b"worker 1", IfNoneMatch="*")
    refused = False
except ClientError as error:
    refused = error.response["Error"]["Code"] == "PreconditionFailed"
holder = s3(port).get_object(Bucket="shop", Key="lock")["Body"].read().decode()
print(f"Lock: worker 1 asks for it and is {'refused' if refused else 'not refused'}. The lock says: {holder}")

address = "s3://shop/stock"
write_deltalake(address, pyarrow.table({"item": ["pen"], "count": [10]}), storage_options=options(port),
                configuration={"delta.enableChangeDataFeed": "true"})

def table(port):
    return DeltaTable(address, storage_options=options(port))

def column(name):
    return table(port).to_pyarrow_dataset().to_table()[name].to_pylist()

def add_one(port, name):
    try:
        table(port).update(updates={"count": "count + 1"}, commit_properties=CommitProperties(custom_metadata={"name": name}))
    except CommitFailedError as error:
        return " ".join(str(error).split(". ")[0].split())
    return "success"

said = add_one(relay(), "monday")
print(f"Update: there are 10 pens, and one comes. delta-rs says: {said}")
add_one(port, "monday again")
twice = column("count")
print("Update: it is run again, and there are", *twice)

before = table(port).version()
write_deltalake(table(relay()), pyarrow.table({"item": ["ink"], "count": [5]}), mode="append")
rows = column("item").count("ink")
changes = pyarrow.table(table(port).load_cdf(starting_version=before + 1))["item"].to_pylist().count("ink")
print(f"Append: one row is added. Rows in the table: {rows}. Rows in its changes: {changes}")

add_one(relay(), "tuesday")
known = any(version.get("name") == "tuesday" for version in table(port).history())
print(f"With a name: the history {'has' if known else 'does not have'} the update")
sys.exit(0 if refused and holder == "worker 1" and "concurrent" in said and twice == [12] and (rows, changes) == (1, 2) and known
         else "This is not what the top of the script says.")
PYTHON

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
python/bin/moto_server -H 127.0.0.1 -p "$port" > server.log 2>&1 &
timeout 60 sh -c "until grep -q Running server.log; do sleep 0.1; done"
timeout 120 python/bin/python finding.py "$port"

#!/usr/bin/env bash
# S3 from Python: if an export fails half way, its first half replaces the good object of yesterday
#
# Seen with  s3fs 2026.9.0, pyarrow 26.0.1, cloudpathlib 0.26.0, and moto 5.2.7 in the place of S3. Needs python3-venv.
# Expected   A program writes an object in a "with" block. An object appears in S3 when it is complete. So if the program
#            reports an error inside of the block, the upload is given up, and the old object stays.
# Seen       The end of the block completes the upload, also after an error. The object has the rows up to the error, and the
#            old one is gone.
# Matters    The error is seen where the export runs. Whoever reads the object finds a new one without a fault, and takes the
#            half for the whole.
# Do         With s3fs, write inside of "with filesystem.transaction:". Or use smart_open 10.0.5, which gave up the upload in
#            the same test. Or write a second object under a fixed name when all is done, and let the readers wait for it.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check s3fs==2026.9.0 aiobotocore==3.10.0 botocore==1.43.117 boto3==1.43.117 \
  pyarrow==26.0.1 cloudpathlib==0.26.0 smart_open==10.0.5 'moto[s3]==5.2.7' flask==3.1.3 flask-cors==6.0.5

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export AWS_ACCESS_KEY_ID=none AWS_SECRET_ACCESS_KEY=none AWS_DEFAULT_REGION=us-east-1 AWS_ENDPOINT_URL="http://127.0.0.1:$port"
python/bin/moto_server -H 127.0.0.1 -p "$port" > server.log 2>&1 &
timeout 60 sh -c "until grep -q Running server.log; do sleep 0.1; done"

cat > finding.py << 'PYTHON'
import os, sys
import boto3, cloudpathlib, pyarrow.fs, s3fs, smart_open

s3 = boto3.client("s3")
s3.create_bucket(Bucket="shop")
filesystem = s3fs.S3FileSystem()
arrow = pyarrow.fs.S3FileSystem(endpoint_override=os.environ["AWS_ENDPOINT_URL"])

class DatabaseIsAway(Exception):
    pass

def export(file):
    """Writes five million lines of the ten million that there are."""
    for _ in range(5):
        file.write(b"new\n" * 1_000_000)
    raise DatabaseIsAway

def s3fs_in_a_transaction():
    with filesystem.transaction, filesystem.open("shop/orders", "wb") as file:
        export(file)

def simply(open_file):
    def write():
        with open_file() as file:
            export(file)
    return write

seen = {}
for name, write in {
    "s3fs": simply(lambda: filesystem.open("shop/orders", "wb")),
    "pyarrow": simply(lambda: arrow.open_output_stream("shop/orders")),
    "cloudpathlib": simply(lambda: cloudpathlib.CloudPath("s3://shop/orders").open("wb")),
    "s3fs in a transaction": s3fs_in_a_transaction,
    "smart_open": simply(lambda: smart_open.open("s3://shop/orders", "wb")),
}.items():
    s3.put_object(Bucket="shop", Key="orders", Body=b"old\n" * 10_000_000)
    try:
        write()
    except DatabaseIsAway:
        pass
    lines = s3.get_object(Bucket="shop", Key="orders")["Body"].read().split()
    seen[name] = len(lines), lines[0].decode()
    print(f"{name}: the object has {len(lines):,} {seen[name][1]} lines", flush=True)
half, whole = (5_000_000, "new"), (10_000_000, "old")
sys.exit(0 if list(seen.values()) == [half] * 3 + [whole] * 2 else "This is not what the top of the script says.")
PYTHON
timeout 120 python/bin/python finding.py

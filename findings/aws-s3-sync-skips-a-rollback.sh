#!/usr/bin/env bash
# aws s3 sync: the old version of a website is put back, except for its first page, and the website is broken
#
# Seen with  AWS CLI 1.46.3, and moto 5.2.7 in the place of S3. Needs python3-venv.
# Expected   "aws s3 sync --delete" makes the bucket like the folder.
# Seen       It skips a file that has the same size, and is older than the object in the bucket. After a rollback, that is each
#            file whose size has not changed. index.html only names another script, so it has the same size. The new index.html
#            stays, and the script that it names is deleted.
# Matters    The rollback is done because something is wrong, and now nothing works. The command ends with code 0.
# Do         "touch" all files of the folder before. This script does that at the end.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
python3 -m venv server
server/bin/pip -q install --disable-pip-version-check 'moto[s3]==5.2.7' flask==3.1.3 flask-cors==6.0.5
python3 -m venv client
client/bin/pip -q install --disable-pip-version-check awscli==1.46.3

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export AWS_ACCESS_KEY_ID=none AWS_SECRET_ACCESS_KEY=none AWS_DEFAULT_REGION=us-east-1 AWS_ENDPOINT_URL="http://127.0.0.1:$port"
server/bin/moto_server -H 127.0.0.1 -p "$port" > server.log 2>&1 &
timeout 60 sh -c "until grep -q Running server.log; do sleep 0.1; done"
aws() { timeout 60 client/bin/aws "$@"; }
aws s3 mb s3://shop > /dev/null

# build VERSION SCRIPT: makes a folder with a website, as tools for websites do. The name of the script follows its content.
build() {
  mkdir "$1"
  echo "<script src=$2></script>" > "$1/index.html"
  echo "alert('$1')" > "$1/$2"
}
# deploy VERSION: copies the folder to the bucket, and tells what is there.
deploy() {
  aws s3 sync --delete "$1" s3://shop > log
  scripts=$(aws s3 ls s3://shop | grep -o 'app-.*')
  page=$(aws s3 cp s3://shop/index.html -)
  echo "$1: the bucket has $scripts, and its index.html is $page"
}
build monday app-5d1f.js
sleep 2
deploy monday
sleep 2
build tuesday app-c07a.js
sleep 2
deploy tuesday
deploy monday | tee rollback
touch monday/*
deploy monday | tee touched
if ! grep -q 'has app-5d1f.js, .*src=app-c07a.js' rollback || ! grep -q 'has app-5d1f.js, .*src=app-5d1f.js' touched; then
  echo "This is not what the top of the script says."; exit 1
fi

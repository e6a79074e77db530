#!/usr/bin/env bash
# rclone bisync: what somebody changes on the other side during the run is overwritten or deleted
#
# Seen with  rclone 1.60.1, 1.73.3, and Unison 2.52.1 for comparison. Needs micromamba, which installs rclone. Installs
#            Debian's package unison if it is missing (as root).
# Expected   A laptop and an office share a folder by "rclone bisync". If both change a file, bisync keeps both
#            versions. The manual mentions the risk of edits during a run, but presents it as largely solved from
#            version 1.66 on.
# Seen       bisync looks at both sides, and then begins to copy. When it comes to a file, it does not look again. So it
#            replaces what the office has written in the meantime, and deletes a file that the office has just changed.
#            It ends with code 0, and no copy is left.
# Matters    An upload of some films takes hours, and what is written in these hours is at risk. The option
#            --backup-dir2 saves only the deleted file.
# Do         Use Unison where you can. It looks at a file again before it replaces it, and leaves both versions as they
#            are. This script does that the second time.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
command -v unison > /dev/null || { apt-get -qq update; apt-get -qq -y install unison > /dev/null; }
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 2.52.1 unison -version
cd "$work"
export HOME=$work
micromamba create -y -q -r "$work/conda" -n rclone -c conda-forge rclone=1.73.3 > conda.log 2>&1 ||
  { cat conda.log; exit 1; }
PATH=$work/conda/envs/rclone/bin:$PATH
rclone version > version
head -n 1 version
unison -version

# The laptop writes into the notes, and deletes the plan. Then the tool begins, and the office changes both files.
laptop() {
  rm -rf laptop office
  mkdir laptop office
  for name in notes plan list; do echo old > laptop/$name; done
  "$@" > log 2>&1
  for number in {1..9}; do head -c 1000000 /dev/urandom > laptop/film$number; done
  echo 'by the laptop' > laptop/notes
  rm laptop/plan
}
office() {
  timeout 60 sh -c "until $1; do sleep 0.1; done"
  for name in notes plan; do echo 'by the office' > office/$name; done
}
left() { grep -r '^by the' laptop office | grep -v tmp: | sort | paste -sd, | sed 's/,/, /g'; }

laptop rclone bisync --resync laptop office
rclone bisync --bwlimit 1M laptop office > log 2>&1 & run=$!
office 'ls office | grep -q film'
wait "$run"
rclone bisync laptop office > log 2>&1
echo "rclone: code $?. Left: $(left)" | tee usual

# Unison asks before it begins. The office changes the files before the answer.
laptop unison -batch laptop office
{ office 'grep -qs Proceed questions'; echo y; } | unison -auto -dumbtty laptop office > questions 2>&1 || code=$?
echo "Unison: code ${code:-0}. Left: $(left)"
if grep -q 'by the office' usual; then echo "This is not what the top of the script says."; exit 1; fi

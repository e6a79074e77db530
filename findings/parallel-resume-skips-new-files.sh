#!/usr/bin/env bash
# GNU parallel --resume: a new file is never processed, and an old one is processed again
#
# Seen with  GNU parallel 20221122. Needs micromamba.
# Expected   parallel writes each command that is done into the file of --joblog. With --resume, it runs what is not in
#            that file: the new invoices of today, and what was left when it was killed.
# Seen       It compares only the numbers of the jobs, and not the commands beside them. A new file that comes before an
#            old one in the list moves the old ones on by one. So the new one has a number that is done, and the last
#            one has a new number.
# Matters    One invoice is never sent, and another one is sent twice. parallel ends with code 0, and its log looks
#            complete.
# Do         Use --resume only with the very same list. Otherwise, keep a mark for each file: move it to another folder
#            when it is done.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge parallel=20221122
PATH=$work/conda/bin:$PATH
send_new_invoices() { parallel --will-cite --joblog log --resume 'echo {} >> sent' ::: invoice-*; }

touch invoice-1 invoice-3 invoice-4
send_new_invoices
touch invoice-2
send_new_invoices

sent=$(sort sent | paste -s -d ' ')
echo "There are: $(echo invoice-*)"
echo "Sent were: $sent"
[ "$sent" = 'invoice-1 invoice-3 invoice-4 invoice-4' ] ||
  { echo "This is not what the top of the script says."; exit 1; }

#!/usr/bin/env bash
# DVC, doit and Snakemake: a file that changes while a step works with it is never processed
#
# Seen with  DVC 3.67.1, doit 0.37.0, Snakemake 9.27.2. Needs python3-venv (Python 3.11 or later), and git.
# Expected   The tools run a step again if one of its files has changed since it read them.
# Seen       They look at the files, or note the time, when the step has ended. New prices that arrive after the step has read
#            the old ones count as processed, and the next run says that there is nothing to do.
# Matters    The longer a step takes, the likelier this is. DVC also keeps the wrong result in its cache for the new prices: it
#            gives that result again when report and dvc.lock were deleted, and "dvc push --run-cache" gives it to others.
# Do         Change such files only when nothing runs. If one has changed during a run, use "dvc repro --force --no-run-cache",
#            "doit run --always-execute" or "snakemake --force".
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check dvc==3.67.1 doit==0.37.0 snakemake==9.27.2
export HOME="$work" PATH="$work/python/bin:$PATH" DVC_NO_ANALYTICS=1

# The step reads the prices at once, and needs three seconds more for its report.
cat > step.sh << 'SH'
read -r price < prices
touch started
sleep 3
echo "$price" > report
SH
cat > dvc.yaml << 'YAML'
stages: { report: { cmd: sh step.sh, deps: [prices], outs: [report] } }
YAML
cat > dodo.py << 'PYTHON'
def task_report():
    return {"actions": ["sh step.sh"], "file_dep": ["prices"], "targets": ["report"]}
PYTHON
cat > Snakefile << 'SNAKEMAKE'
rule report:
    input: "prices"
    output: "report"
    shell: "sh step.sh"
SNAKEMAKE
git init -q
dvc init -q

# compare: says whether the report is that of the old or of the new prices.
unexpected=0
compare() {
  echo "$1: the price is $(cat prices), and the report says $(cat report)"
  [ "$(cat report)" = 100 ] || unexpected=1
}
for tool in 'dvc repro' 'doit' 'snakemake --cores=1'; do
  rm -f report started
  echo 100 > prices
  timeout 120 $tool > log 2>&1 & process=$!
  timeout 60 sh -c 'until [ -e started ]; do sleep 0.1; done'
  sleep 1
  echo 120 > prices
  wait "$process" || { cat log; exit 1; }
  timeout 120 $tool > log 2>&1 || { cat log; exit 1; }
  compare "$tool"
  if [ "$tool" = 'dvc repro' ]; then
    rm report dvc.lock
    timeout 120 $tool > log 2>&1 || { cat log; exit 1; }
    compare "$tool, without report and dvc.lock"
  fi
done
[ "$unexpected" = 0 ] || { echo "This is not what the top of the script says."; exit 1; }

#!/usr/bin/env bash
# Measures how many seeds the simulator needs to find each injected bug.
# See --help, and docs/testing.md for the results.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)

usage() {
    cat << 'END'
Usage: tools/scripts/hunt.sh [OPTIONS] [BUG…]

Builds the simulator with all injected bugs. For each BUG (default: all), runs `sequor-lab simulate` from several start
seeds until a checker reports a violation. Prints a table with the number of seeds needed, and the violation found from
the first start. Runs are deterministic, so the same build prints the same table.

Exits with 1 if a bug was not found from one of the starts, and with 2 on any other error.

Options:
  --seeds N       number of seeds to run from each start (default: 10000)
  --starts LIST   the start seeds (default: "0 100000 200000 300000 400000")
  --threads N     number of seeds to run in parallel (default: one per CPU)
  --list          list the bugs
  --help          print this help

The logs of all runs are kept in hunt/sim/bugs in the target directory.

Examples:
  tools/scripts/hunt.sh                                      all bugs
  tools/scripts/hunt.sh TwoVotes                             one bug
  tools/scripts/hunt.sh --starts 7000000 --seeds 2000        all bugs, with untried seeds
END
}

# Prints the first section of the enum. Other tests use the remaining bugs.
list_bugs() {
    sed -n '/Used by integration tests/q; s/^    \([A-Z][A-Za-z]*\),$/\1/p' "$root/wal/injected-bugs/src/bug.rs"
}

seeds=10000 starts="0 100000 200000 300000 400000" threads=() named=()
value() { [ $# -gt 1 ] || { echo "$1 needs a value; see --help" >&2; exit 2; }; }
while [ $# -gt 0 ]; do
    case $1 in
        --seeds) value "$@"; seeds=$2; shift ;;
        --starts) value "$@"; starts=$2; shift ;;
        --threads) value "$@"; threads=(--threads "$2"); shift ;;
        --list) list_bugs; exit ;;
        --help) usage; exit ;;
        -*) echo "unknown option $1; see --help" >&2; exit 2 ;;
        *) grep -qx -- "$1" < <(list_bugs) || { echo "unknown bug $1; see --list" >&2; exit 2; }
           named+=("$1") ;;
    esac
    shift
done
[ ${#named[@]} -gt 0 ] || mapfile -t named < <(list_bugs)

cd "$root"
# A target directory of its own keeps the injected bugs out of target/sim.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-target}/hunt
built=$CARGO_TARGET_DIR/sim
logs=$built/bugs
mkdir -p "$logs"

RUSTC_WORKSPACE_WRAPPER=$PWD/tools/scripts/with-bugs.sh \
    cargo build --locked --quiet --profile sim -p sequor-lab >&2 || exit 2

# Runs bug $1 from start seed $2. Prints the number of seeds needed to find it, or nothing. The log keeps the violation.
hunt() {
    local log=$logs/$1.$2.log code=0 profile=()
    case $1 in
        Member*) profile=(--profile members) ;;
        Draft*) profile=(--profile limits) ;;
        Narrow*) profile=(--profile narrow) ;;
        Staged* | CommittedBatches* | *Transaction[A-Zs]*) profile=(--profile transactions) ;;
        RelocationIgnoresBudget | ScanDeliversRemoved) profile=(--profile space) ;;
        Vote* | Loss*) profile=(--profile loss) ;;
    esac
    SEQUOR_BUG=$1 nice -n 19 "$built/sequor-lab" simulate --no-shrink --seeds "$seeds" --start "$2" \
        "${profile[@]}" "${threads[@]}" > "$log" 2>&1 || code=$?
    case $code in
        0) ;;
        1) local seed
           seed=$(sed -n 's/.*seed \([0-9]*\) violates a guarantee: .*/\1/p' "$log")
           # The simulator also exits with 1 if a required state was never reached. That does not count as a find.
           [ -z "$seed" ] || echo $((seed - $2 + 1)) ;;
        *) echo "$1 from $2 exited with $code; see $log" >&2; exit 2 ;;
    esac
}

# Prints the start of the violation in log $1. A full message can contain whole entries and lists of all brokers.
violation() {
    sed -n 's/; `sequor-lab simulate --replay.*//; s/.*seed [0-9]* violates a guarantee: //p' "$1" |
        tr '|' '/' | cut -c 1-110
}

row() { printf '| %s | %s | %s | %s | %s |\n' "$@"; }

missed=0
row bug median max 'per start' violation
row --- ---: ---: ---: ---
for bug in "${named[@]}"; do
    took=() message=
    for start in $starts; do
        found=$(hunt "$bug" "$start")
        took+=("${found:-never}")
        [ -n "$found" ] || missed=1
        [ -n "$message" ] || message=$(violation "$logs/$bug.$start.log")
    done
    # "never" sorts after every number.
    mapfile -t sorted < <(printf '%s\n' "${took[@]}" | sed 's/never/9999999999/' | sort -n | sed 's/9999999999/never/')
    row "\`$bug\`" "${sorted[$(((${#sorted[@]} - 1) / 2))]}" "${sorted[-1]}" "${took[*]}" "${message:--}"
done
exit $missed

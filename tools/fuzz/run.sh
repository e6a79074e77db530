#!/usr/bin/env bash
# Runs fuzz targets sequentially, each for a fixed time, and prints the results. See --help.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
work=${SEQUOR_FUZZ_WORK:-$here/work}

usage() {
    cat << 'END'
Usage: tools/fuzz/run.sh [OPTIONS] [TARGET…]

Runs each TARGET (default: all), one process at a time. Inputs that add coverage are kept in the work directory, so a
later run continues from them. Prints one row per target. Exits with 1 if an input caused a failure; that input is saved
in WORK/findings.

Options:
  --seconds N   run time of each target (default: 600)
  --shrink      do not fuzz; add a minimal set of inputs from the work directory to the committed corpus, so that the
                corpus reaches the same coverage
  --list        list the targets
  --help        print this help

Environment:
  SEQUOR_FUZZ_WORK   the work directory (default: tools/fuzz/work)

Requires: rustup toolchain install nightly; cargo install cargo-fuzz

Examples:
  tools/fuzz/run.sh                                  all targets, ten minutes each
  tools/fuzz/run.sh --seconds 60 wal_vote            one target, one minute
  tools/fuzz/run.sh --shrink wal_directory           add the new inputs to the committed corpus
END
}

seconds=600 shrink='' named=()
value() { [ $# -gt 1 ] || { echo "$1 needs a value; see --help" >&2; exit 2; }; }
while [ $# -gt 0 ]; do
    case $1 in
        --seconds) value "$@"; seconds=$2; shift ;;
        --shrink) shrink=yes ;;
        --list) grep -v '^#' "$here/targets" | cut -d' ' -f1; exit ;;
        --help) usage; exit ;;
        -*) echo "unknown option $1; see --help" >&2; exit 2 ;;
        *) named+=("$1") ;;
    esac
    shift
done
if [ ${#named[@]} -eq 0 ]; then
    mapfile -t named < <(grep -v '^#' "$here/targets" | cut -d' ' -f1)
fi

# Maximum number of inputs per directory. With more, libFuzzer's file list would exceed the smallest allocation limit.
inputs_max=8000

# Minimizes a work directory without losing coverage.
minimize() {
    local target=$1 directory=$2
    mkdir -p "$directory.min"
    cargo +nightly fuzz run "$target" "$directory.min" "$directory" -- \
        -merge=1 -set_cover_merge=1 -use_counters=0 -timeout=60 -rss_limit_mb=2048 > "$work/logs/$target.min" 2>&1
    find "$directory" -mindepth 1 -delete
    rmdir "$directory"
    mv "$directory.min" "$directory"
}

cd "$here"
# A backtrace would exceed the allocation limit of a target.
export RUST_BACKTRACE=0
any_failed=0
for target in "${named[@]}"; do
    read -r _ mib bytes < <(grep "^$target " targets) || { echo "unknown target $target; see --list" >&2; exit 2; }
    mkdir -p "$work/$target" "$work/findings" "$work/logs" "corpus/$target"
    log=$work/logs/$target.log
    # The timeout is a minute of wall-clock time, so that a pause of the machine does not fail a fast input. Reloading
    # is off: no other process adds inputs, and the allocation for a directory scan would count against the target.
    limits=(-malloc_limit_mb="$mib" -max_len="$bytes" -timeout=60 -rss_limit_mb=2048 -reload=0)
    if [ -n "$shrink" ]; then
        # Edge hit counters would keep ten times as many inputs.
        cargo +nightly fuzz run "$target" "corpus/$target" "$work/$target" -- \
            -merge=1 -set_cover_merge=1 -use_counters=0 "${limits[@]}" > "$log.shrink" 2>&1
        printf '%-20s %4s inputs\n' "$target" "$(ls "corpus/$target" | wc -l)"
        continue
    fi
    [ "$(find "$work/$target" -type f | wc -l)" -le "$inputs_max" ] || minimize "$target" "$work/$target"
    failed=0
    cargo +nightly fuzz run "$target" "$work/$target" "corpus/$target" -- -jobs=0 -max_total_time="$seconds" \
        -artifact_prefix="$work/findings/$target-" -print_final_stats=1 "${limits[@]}" > "$log" 2>&1 || failed=1
    runs=$(sed -n 's/^stat::number_of_executed_units: *//p' "$log" | tail -1)
    coverage=$(grep -o 'cov: [0-9]*' "$log" | tail -1 | cut -d' ' -f2 || true)
    features=$(grep -o 'ft: [0-9]*' "$log" | tail -1 | cut -d' ' -f2 || true)
    printf '%-20s %6s s  %11s runs  %6s edges  %6s features  %s\n' "$target" "$seconds" "${runs:-?}" "${coverage:-?}" \
        "${features:-?}" "$([ $failed = 0 ] && echo ok || echo "FAILED, see $log")"
    any_failed=$((any_failed | failed))
done
exit "$any_failed"

#!/usr/bin/env bash
# Runs ShellCheck and Ruff on each script, also on those that no check runs. The shebang or the suffix selects the tool.
set -euo pipefail
cd "$(dirname "$0")/../.."

python=() findings=() shell=()
while IFS= read -r file; do
    IFS= read -r first < "$file" || true
    case $first:$file in
        '#!'*python*:* | *.py) python+=("$file") ;;
        *:findings/*.sh) findings+=("$file") ;;
        '#!/bin/sh':* | '#!'*bash:* | *.bash | *.sh) shell+=("$file") ;;
    esac
done < <(git grep -lI '')

shellcheck --external-sources --source-path SCRIPTDIR --severity warning "${shell[@]}"
# A finding has to be run again after each change, so only errors count.
shellcheck --severity error "${findings[@]}"
ruff check --no-cache --quiet --select F,E9 "${python[@]}"

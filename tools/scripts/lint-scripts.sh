#!/usr/bin/env bash
# Runs ShellCheck and Ruff on each script, also on those that no check runs. The suffix selects the tool.
set -euo pipefail
cd "$(dirname "$0")/../.."

python=() findings=() shell=()
while IFS= read -r file; do
    case $file in
        *.py) python+=("$file") ;;
        findings/*.sh) findings+=("$file") ;;
        *.sh | *.bash | .ci/run | tools/package/debian/*) shell+=("$file") ;;
        *)
            if [[ ${file##*/} != *.* ]] && read -rn 2 first < "$file" && [ "$first" = '#!' ]; then
                echo "$file: a script needs the suffix of its language" >&2
                exit 1
            fi
            ;;
    esac
done < <(git grep -lI '')

shellcheck --external-sources --source-path SCRIPTDIR --severity warning "${shell[@]}"
# A finding has to be run again after each change, so only errors count.
shellcheck --severity error "${findings[@]}"
ruff check --no-cache --quiet --select F,E9 "${python[@]}"

#!/usr/bin/env bash
# Runs each example program of docs/http.md verbatim, twice, and checks that its topic has three orders, each once.
# Also runs the live readers in this directory.
#
#     tools/gateway/clients/run.sh target/debug [python] [typescript] [go] [java]      # default: all languages
#
# The first argument is the directory with `sequor` (feature `gateway`). Installs the packages that the page names
# from their registries.
set -euo pipefail
programs=$(realpath "$1")
shift
(($#)) || set -- python typescript go java
here=$(realpath "$(dirname "$0")")
root=$here/../../..
source "$root/benches/peers/lib.bash"
unset SEQUOR_CONTEXT

scratch=$(mktemp -d)
children=()
trap 'kill "${children[@]}" 2> /dev/null || true; wait; rm -rf "$scratch"' EXIT
cd "$scratch"

# The gateway binds a free port, which is substituted into the programs.
mkfifo ready address
read -r port <<< "$(free_ports 1)"
"$programs/sequor" dev --brokers 1 --data cluster --listen "127.0.0.1:$port" -o json > ready &
children+=($!)
read -r < ready
"$programs/sequor" gateway --context cluster/context.toml --listen 127.0.0.1:0 2> address &
children+=($!)
exec 3< address
read -r line <&3
line=${line##* at http://}
host=${line%%/*}

# Prints the first code block of language $1 in the page.
program() {
    awk -v begin="\`\`\`$1" '$0 == begin { on = 1; next } /^```/ { if (on) exit } on' "$root/docs/http.md" |
        sed "s/127.0.0.1:4437/$host/"
}
# Prints the package that the page installs with command $1.
package() {
    sed -n "s/^\`$1 \([^\`]*\)\`.*/\1/p" "$root/docs/http.md"
}

check() {
    local language=$1 round printed
    shift
    for round in 1 2; do
        printed=$("$@" 2> "$language.log") || { cat "$language.log"; echo "$language failed"; exit 1; }
        # Each language formats JSON differently, so only the digits are compared.
        if [ "$(tr -dc '0-9\n' <<< "${printed//id/}")" != 123 ]; then
            printf '%s, run %s, printed:\n%s\n' "$language" "$round" "$printed"
            cat "$language.log"
            exit 1
        fi
    done
    echo "$language: three orders, each exactly once, after two runs"
}

run_python() {
    python3 -m venv python
    python/bin/pip install --quiet --disable-pip-version-check "$(package 'pip install')"
    program python > orders.py
    check Python python/bin/python orders.py
    timeout 120 python/bin/python "$here/live.py" "http://$host/v1/log"
}

run_typescript() {
    command -v npm > /dev/null || apt_install nodejs npm
    mkdir node
    program typescript > node/orders.mjs
    cp "$here/live.mjs" node
    npm install --prefix node --silent --no-audit --no-fund "$(package 'npm install')"
    # `env` is needed because lib.bash defines a function named `node`.
    check TypeScript env node node/orders.mjs
    timeout 120 env node node/live.mjs "http://$host/v1/log"
}

run_go() {
    command -v go > /dev/null || apt_install golang-go
    mkdir go
    program go > go/main.go
    (cd go && go mod init orders && go get "$(package 'go get')" && go build -o orders .) > go.log 2>&1 ||
        { cat go.log; exit 1; }
    check Go go/orders
}

run_java() {
    command -v javac > /dev/null || apt_install default-jdk-headless
    mkdir java
    program java > java/Orders.java
    javac -d java java/Orders.java
    check Java java -cp java Orders
}

for language; do
    "run_$language"
done

# Shared by the `install.sh` scripts of the Go clients.
set -euo pipefail

# build MODULE@VERSION: builds ./program from $SOURCE/main.go and driver.go, unless it is up to date.
build() {
    local sources=("$SOURCE"/{main,../driver}.go) stamp
    stamp="$1 $(go version) $(cat "${sources[@]}" | cksum)"
    [ -x program ] && [ -f stamp ] && [ "$(< stamp)" = "$stamp" ] && return
    rm -f stamp go.mod go.sum
    cp "${sources[@]}" .
    go mod init program
    go get "$1"
    go build -mod=mod -ldflags=-s -o program .
    echo "$stamp" > stamp
}

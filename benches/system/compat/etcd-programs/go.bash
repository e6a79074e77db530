# Shared by the `install.sh` scripts of the Go programs.
set -euo pipefail

# build MODULE@VERSION...: builds ./program from $SOURCE/main.go and rounds.go, unless it is up to date. All programs
# use the same etcd client version.
build() {
    local modules=(go.etcd.io/etcd/client/v3@v3.7.3 "$@") sources=("$SOURCE"/{main,../rounds}.go) stamp
    stamp="${modules[*]} $(go version) $(cat "${sources[@]}" | cksum)"
    [ -x program ] && [ -f stamp ] && [ "$(< stamp)" = "$stamp" ] && return
    rm -f stamp go.mod go.sum
    cp "${sources[@]}" .
    go mod init program
    go get "${modules[@]}"
    go mod tidy
    go build -ldflags=-s -o program .
    echo "$stamp" > stamp
}

# Shared by all peer scripts. Each script supports these commands:
#
#   PEER install      installs the system, or prints "skipped: cannot install ..." and exits with 69
#   PEER version      prints the installed version; fails if the system is not installed
#   PEER start DIR    starts three nodes with their data in DIR, prints one line of JSON, and stops the nodes when its
#                     stdin closes
#
# `start` reads its ports from the environment. Each variable has three ports, separated by spaces:
#
#   CLIENT         the client ports of the nodes
#   PEER, PEER2    the ports for traffic between nodes. Some systems need two per node
set -euo pipefail

# The install directory for software that does not come from the system's package manager.
export PEERS_HOME=${SEQUOR_PEERS:-${XDG_CACHE_HOME:-$HOME/.cache}/sequor-peers}
pids=()

# Exits with 69, which `compare.py` reports as a skipped system.
skip() {
    echo "skipped: cannot install $*"
    exit 69
}

# Installs Debian packages and disables their services, so that no second etcd runs on the default ports.
apt_install() {
    local missing=() package
    for package in "$@"; do
        dpkg -s "$package" > /dev/null 2>&1 || missing+=("$package")
    done
    [ ${#missing[@]} -eq 0 ] && return
    command -v apt-get > /dev/null || skip "${missing[*]}: there is no apt-get here"
    [ "$(id -u)" -eq 0 ] || skip "${missing[*]}: run as root: apt-get install ${missing[*]}"
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${missing[@]}" > /dev/null \
        || skip "${missing[*]}: apt-get install ${missing[*]} failed"
    if [ -d /run/systemd/system ]; then
        for package in "${missing[@]}"; do
            # Debian names a service after its package, with or without the suffix "-server".
            systemctl disable --now "$package" > /dev/null 2>&1 || true
            systemctl disable --now "${package%-server}" > /dev/null 2>&1 || true
        done
    fi
}

# Prints $1 consecutive free TCP ports, separated by spaces.
free_ports() {
    local first port
    while true; do
        first=$((20000 + RANDOM % 10000))
        for port in $(seq "$first" $((first + $1 - 1))); do
            if (exec 4<> "/dev/tcp/127.0.0.1/$port") 2> /dev/null; then continue 2; fi
        done
        seq -s ' ' "$first" $((first + $1 - 1))
        return
    done
}

ports() {
    read -ra CLIENT <<< "$CLIENT"
    read -ra PEER <<< "$PEER"
    read -ra PEER2 <<< "${PEER2:-}"
}

stop_nodes() {
    [ ${#pids[@]} -eq 0 ] && return
    kill "${pids[@]}" 2> /dev/null || true
    # The data is no longer needed, so nodes that are slow to exit get SIGKILL.
    for _ in $(seq 50); do
        kill -0 "${pids[@]}" 2> /dev/null || break
        sleep 0.1
    done
    kill -9 "${pids[@]}" 2> /dev/null || true
    wait 2> /dev/null || true
}

# Starts one node, which logs to DIR/node-N.log.
node() {
    local number=$1
    shift
    "$@" > "$DIR/node-$number.log" 2>&1 < /dev/null &
    pids+=($!)
}

# Reports that the nodes are running, and waits until stdin closes.
#   serve VERSION DURABILITY SETTINGS
# DURABILITY starts with "fsync" if and only if acknowledged writes are on stable storage. The comparison prints it.
serve() {
    printf '{"version":"%s","durability":"%s","settings":"%s","processes":[%s]}\n' \
        "$1" "$2" "$3" "$(IFS=,; echo "${pids[*]}")"
    cat > /dev/null
}

# Dispatches to `install`, `version` or `start` of the sourcing script.
main() {
    case "${1:-}" in
        install) install ;;
        version) version ;;
        start)
            DIR=${2:?start needs a directory}
            mkdir -p "$DIR"
            ports
            trap stop_nodes EXIT
            trap 'exit 0' TERM INT HUP
            start
            ;;
        *)
            echo "usage: $0 install | version | start DIR" >&2
            exit 2
            ;;
    esac
}

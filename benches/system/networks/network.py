"""Hosts in network namespaces, and the router between them.

    host1 ──┐                   ┌── host8
    host2 ──┼───── router ──────┤
    host3 ──┘   (delay line)    └── host9

Hosts 1 to 3 run the servers, and hosts 8 and 9 the clients. Host N has the address 10.77.N.2. The router is the network
namespace of this process. `run.py` gives each scene its own network, mount and PID namespaces, so nothing in this file
has to be undone: the kernel removes all processes, devices and files when the scene's process exits.
"""
import contextlib, ctypes, functools, http.client, json, os, pathlib, socket, subprocess

import harness
from harness import Failure, Process
from harness.processes import run

# The directory with the files and logs of a scene. It is in memory, which takes the disk out of the measurements.
SCRATCH = pathlib.Path("/run/scene")
CLONE_NEWNET = 0x40000000

# The scenes measure these waits, so the interval is constant. The deadline is one of their targets.
poll = functools.partial(harness.poll, interval_s=0.1)
wait_for = functools.partial(harness.wait_for, interval_s=0.1, timeout_s=30)


def shell(script):
    """Runs a shell script on the router, and returns its output."""
    return run(["sh", "-ec", script])


def enter_namespace(file):
    if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
        raise Failure(f"cannot enter {file.name}: {os.strerror(ctypes.get_errno())}")


class Host:
    """A network namespace, which a pair of veth devices connects to the router."""

    def __init__(self, number):
        self.number, self.name = number, f"host{number}"
        self.namespace = f"/run/netns/{self.name}"
        # The router's end of the link.
        self.device = f"to{number}"
        shell(f"""ip netns add {self.name}
                  ip link add {self.device} up type veth peer name eth0 netns {self.name}
                  ip address add 10.77.{number}.1/24 dev {self.device}
                  ip -n {self.name} link set lo up
                  ip -n {self.name} link set eth0 up""")
        self.set_ip(f"10.77.{number}.2")

    def set_ip(self, ip):
        self.ip = ip
        # A namespace inherits the machine's congestion control for TCP. Cubic is what QUIC uses here too.
        shell(f"""ip -n {self.name} address flush dev eth0
                  ip -n {self.name} address add {ip}/24 dev eth0
                  ip -n {self.name} route add default via 10.77.{self.number}.1 congctl cubic""")

    def start(self, name, *command, **options):
        return Process(["nsenter", f"--net={self.namespace}", *command], SCRATCH / f"{name}.log", **options)

    def request(self, address, path, body=None, seconds=5):
        """Sends an HTTP request from this host: a POST if there is a `body`. Returns None unless the status is 200."""
        # A socket stays in the namespace in which a thread has created it.
        with open("/proc/thread-self/ns/net") as router, open(self.namespace) as host:
            enter_namespace(host)
            stream = socket.socket()
            enter_namespace(router)
        with stream, contextlib.suppress(OSError, http.client.HTTPException):
            connection = http.client.HTTPConnection(address)
            stream.settimeout(seconds)
            stream.connect((connection.host, connection.port))
            connection.sock = stream
            connection.request(*(("GET", path) if body is None else ("POST", path, json.dumps(body).encode())))
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else None

    def drop_input(self, match):
        """Drops the incoming packets that an nftables expression matches, also those of the loopback device."""
        chain = f"chain input {{ type filter hook input priority 0; {match} drop; }}"
        shell(f"ip netns exec {self.name} nft 'table ip firewall {{ {chain}; }}'")

    def set_mtu(self, mtu):
        shell(f"ip -n {self.name} link set eth0 mtu {mtu}; ip link set {self.device} mtu {mtu}")

    def limit_uplink(self, mbit, queue_ms):
        shell(f"tc -n {self.name} qdisc add dev eth0 root tbf rate {mbit}mbit burst 32k latency {queue_ms}ms")

    def limit_downlink(self, mbit, queue_ms):
        shell(f"tc qdisc add dev {self.device} root tbf rate {mbit}mbit burst 32k latency {queue_ms}ms")

    def bytes_sent(self):
        return self._router_counters()["rx"]["bytes"]

    def bytes_received(self):
        return self._router_counters()["tx"]["bytes"]

    def _router_counters(self):
        return json.loads(shell(f"ip -json -statistics link show {self.device}"))[0]["stats64"]


class Network:
    """The router, with its firewall and its NAT."""

    def __init__(self):
        shell(f"""mount -t tmpfs scene /run
                  mkdir {SCRATCH}
                  touch {SCRATCH}/hosts
                  mount --bind {SCRATCH}/hosts /etc/hosts
                  echo 1 > /proc/sys/net/ipv4/ip_forward""")
        self.hosts = {number: Host(number) for number in (1, 2, 3, 8, 9)}
        self.update_names()
        self.heal()

    def update_names(self, ips=None):
        """Makes the name of each host resolve to its entry in `ips`, or else to its IP address."""
        lines = [f"{(ips or {}).get(host, host.ip)} {host.name}\n" for host in self.hosts.values()]
        (SCRATCH / "hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))

    def delay(self, round_trip_ms, jitter_ms=0):
        """Routes all packets through the delay line, which adds up to `jitter_ms` to each."""
        # A packet leaves the delay line with a source address that is not routed through it.
        shell("""ip tuntap add delay mode tun
                 ip link set delay up txqueuelen 20000
                 for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $filter; done
                 ip route add default dev delay table 100""")
        subprocess.Popen(["delay-line", "delay", str(round_trip_ms * 500), str(jitter_ms * 1000)])
        for host in self.hosts.values():
            shell(f"ip rule add iif {host.device} table 100")

    def drop(self, match):
        """Drops the packets that an nftables expression matches, until `heal`."""
        # A delayed packet passes the router twice, but leaves it toward a host only once.
        shell(f"nft 'add rule ip firewall forward oifname \"to*\" {match} drop'")

    def lose(self, percent):
        """Drops random packets. Use it with `delay`: only the delay line splits a GSO send into its packets."""
        self.drop(f"numgen random mod 100 < {percent}")

    def block(self, source, destination):
        """Drops all packets in one direction."""
        self.drop(f"ip saddr {source.ip} ip daddr {destination.ip}")

    def partition(self, one, *others):
        for other in others:
            self.block(one, other)
            self.block(other, one)

    def heal(self):
        self._replace_table("firewall", "forward", "type filter hook forward priority 0;")

    def translate(self, rule):
        """Replaces the router's DNAT rule. Existing flows keep their conntrack entries."""
        self._replace_table("nat", "prerouting", f"type nat hook prerouting priority -100; {rule};")

    def _replace_table(self, table, chain, body):
        shell(f"nft 'add table ip {table}; flush table ip {table}; table ip {table} {{ chain {chain} {{ {body} }}; }}'")

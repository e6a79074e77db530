#!/usr/bin/env bash
# CoAP servers: if an answer gets lost, libcoap and node-coap do the request twice
#
# Seen with  libcoap 4.3.1 (C) and coap 1.5.0 (Node). Needs Debian 12, gcc, Node with npm and python3.
# Expected   If no answer comes, a CoAP client sends its request again with the same message id. By that the server
#            knows the repetition, and only sends its answer again (RFC 7252, section 4.5).
# Seen       The server handles the repetition as a new request, and the client hears of one success. node-coap does so
#            if the result takes a while. If it can answer at once, it knows the repetition.
# Matters    CoAP is made for radio networks, where lost packets are common. A device that is told once to dose 10 ml
#            doses 20.
# Do         Send what has to be true in the end ("20 ml in all") rather than what has to be done, or put an id into the
#            request.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download libcoap3{,-bin,-dev}='4.3.1-*'
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu

npm install --silent coap@1.5.0

# Both servers are given a port, and print a line for each dose.
cat > server.c << 'C'
#include <coap3/coap.h>
#include <stdio.h>
#include <stdlib.h>

static void dose(coap_resource_t *resource, coap_session_t *session, const coap_pdu_t *request,
                 const coap_string_t *query, coap_pdu_t *answer) {
  puts("dose");
  coap_pdu_set_code(answer, COAP_RESPONSE_CODE_CHANGED);
  coap_add_data(answer, 4, (const uint8_t *) "done");
}

int main(int count, char **arguments) {
  coap_address_t address;
  coap_address_init(&address);
  address.size = sizeof address.addr.sin;
  address.addr.sin.sin_family = AF_INET;
  address.addr.sin.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  address.addr.sin.sin_port = htons(atoi(arguments[1]));
  setvbuf(stdout, NULL, _IOLBF, 0);
  coap_startup();
  coap_context_t *context = coap_new_context(NULL);
  if (!coap_new_endpoint(context, &address, COAP_PROTO_UDP)) return 1;
  coap_resource_t *pump = coap_resource_init(coap_make_str_const("pump"), 0);
  coap_register_handler(pump, COAP_REQUEST_POST, dose);
  coap_add_resource(context, pump);
  puts("ready");
  for (;;) coap_io_process(context, COAP_IO_WAIT);
}
C
gcc -o libcoap server.c -I debian/usr/include -L "$LD_LIBRARY_PATH" -lcoap-3-notls
cat > node-coap << 'JAVASCRIPT'
#!/usr/bin/env node
const server = require('coap').createServer((request, response) => {
  console.log('dose')
  setTimeout(() => { response.code = '2.04'; response.end('done') }, 4000)      // the pump needs four seconds
})
server.listen(Number(process.argv[2]), '127.0.0.1', () => console.log('ready'))
JAVASCRIPT
chmod +x node-coap

# Stands between client and server, and loses what the server answers in the first second.
cat > relay.py << 'PYTHON'
import socket, sys, time

front, back = (socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(2))
front.bind(("127.0.0.1", int(sys.argv[1])))
back.connect(("127.0.0.1", int(sys.argv[2])))
front.setblocking(False)
back.setblocking(False)
client = begin = None
print("ready", flush=True)
while True:
    try:
        request, client = front.recvfrom(2000)
        begin = begin or time.monotonic()
        back.send(request)
    except BlockingIOError:
        pass
    try:
        answer = back.recv(2000)
        if time.monotonic() - begin > 1:
            front.sendto(answer, client)
    except BlockingIOError:
        pass
    time.sleep(0.01)
PYTHON

free_port() {
  python3 -c 'import socket; s = socket.socket(type=socket.SOCK_DGRAM)
s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
}
unexpected=0
for server in libcoap node-coap; do
  port=$(free_port) relay=$(free_port)
  "./$server" "$port" > "$server.log" &
  python3 relay.py "$relay" "$port" > relay.log &
  timeout 60 sh -c "until grep -q ready $server.log && grep -q ready relay.log; do sleep 0.1; done"
  timeout 60 coap-client-notls -m post -e '10 ml' "coap://127.0.0.1:$relay/pump" > answer 2>&1 || unexpected=1
  doses=$(grep -c dose "$server.log")
  echo "$server: 1 request, $doses doses, the client says: $(cat answer)"
  [ "$doses" = 2 ] && grep -q done answer || unexpected=1
done
[ "$unexpected" = 0 ] || { echo "This is not what the top of the script says."; exit 1; }

#!/usr/bin/env bash
# Java, Node, Perl, PHP and Python: a download that breaks off half way counts as whole
#
# Seen with  OpenJDK 17, Node 20.20.2, LWP 6.68 (Perl), PHP 8.2.37, Python 3.11.2. Needs Java 17, Node and python3. Installs
#            Debian's packages php-cli and libwww-perl if they are missing (as root).
# Expected   The server says how long the file is. If it is killed half way, the program that downloads the file gets an error.
# Seen       The usual ways to write a download into a file report success, and the file has its first half. In Java that is
#            openStream with Files.copy, in Node pipe, in Perl getstore, in PHP copy, and in Python urlopen with copyfileobj.
# Matters    A program that takes prices or payments from a file takes half of them, and nobody hears of it.
# Do         Compare the length of the file with the header Content-Length, or use something that does: curl, wget, Node's pipeline,
#            LWP's mirror, Python's urlretrieve.
set -euo pipefail

if ! command -v php > /dev/null || ! perl -MLWP::Simple -e 1 2> /dev/null; then
  apt-get -qq update; apt-get -qq -y install php-cli libwww-perl > /dev/null
fi
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 'openjdk 17' java --version
require_version 20.20.2 node --version
require_version 6.68 dpkg-query --show libwww-perl
require_version 8.2.37 php --version
require_version 3.11.2 /usr/bin/python3 --version
work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
seq 1000 9999 > prices.csv

# Python's own web server. The process that answers is killed when it has sent half of the file.
cat > server.py << 'PYTHON'
import http.server, os, signal, socketserver, sys

class Handler(http.server.SimpleHTTPRequestHandler):
    def copyfile(self, file, connection):
        connection.write(file.read()[:22500])
        os.kill(os.getpid(), signal.SIGKILL)

class Server(socketserver.ForkingMixIn, http.server.HTTPServer):
    pass

Server(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
PYTHON
cat > download.py << 'PYTHON'
import shutil, sys, urllib.request

with urllib.request.urlopen(sys.argv[1]) as response, open("copy.csv", "wb") as file:
    shutil.copyfileobj(response, file)
PYTHON
cat > Download.java << 'JAVA'
import java.net.URI;
import java.nio.file.*;

class Download {
    public static void main(String[] arguments) throws Exception {
        try (var response = URI.create(arguments[0]).toURL().openStream()) {
            Files.copy(response, Path.of("copy.csv"));
        }
    }
}
JAVA
cat > download.js << 'JAVASCRIPT'
require('http').get(process.argv[2], response => response.pipe(require('fs').createWriteStream('copy.csv')))
JAVASCRIPT
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
url=http://127.0.0.1:$port/prices.csv
python3 server.py "$port" 2> log &
timeout 60 bash -c "until (exec 3<> /dev/tcp/127.0.0.1/$port) 2> /dev/null; do sleep 0.1; done"

# download NAME COMMAND...: tells what the command says, and how much of the file is there.
download() {
  local name=$1 result=success
  shift
  rm -f copy.csv
  timeout 100 "$@" 2> /dev/null || result="an error"
  echo "$name: $result, $(wc -l < copy.csv) of $(wc -l < prices.csv) lines"
}
{
  download Java java Download.java "$url"
  download Node node download.js "$url"
  download Perl perl -MLWP::Simple -e "exit(is_success(getstore('$url', 'copy.csv')) ? 0 : 1)"
  download PHP php -r "exit(copy('$url', 'copy.csv') ? 0 : 1);"
  download Python /usr/bin/python3 download.py "$url"
  download curl curl --silent --output copy.csv "$url"
} | tee seen
if [ "$(grep -c 'success, 4500 of 9000' seen)" != 5 ] || ! grep -q 'curl: an error' seen; then
  echo "This is not what the top of the script says."; exit 1
fi

#!/usr/bin/env bash
# wget, curl, OkHttp, Java: a POST that was carried out is sent again, without being asked to
#
# Seen with  GNU Wget 1.21.3, curl 7.88.1, OkHttp 5.5.1, HttpURLConnection of OpenJDK 17.0.15. Needs Python 3, Java 17,
#            Maven (mvn), curl and wget.
# Expected   A server is killed after it has done what a POST asks for, and before it answers. The client reports an
#            error. Whether to try again is up to the caller: only GET, PUT and the like are safe to repeat.
# Seen       The clients do report an error, but by then they have sent the POST again themselves: wget 20 times in all,
#            OkHttp three times, curl and HttpURLConnection twice. OkHttp and curl do so when they reuse a connection,
#            HttpURLConnection also on a new one. Java's newer HttpClient sent it once.
# Matters    Each repetition is a further payment, mail or order. The next process of that service gets it at once, and
#            neither the caller's log nor its own rule for retries shows it.
# Do         Send an id with each request, and let the receiver refuse the ones it knows. Also wget --tries=1, OkHttp's
#            retryOnConnectionFailure(false), and -Dsun.net.http.retryPost=false: with these the POST was sent once.
set -euo pipefail
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 1.21.3 wget --version
require_version 7.88.1 curl --version
require_version 'openjdk 17' java --version

work=$(mktemp -d)
trap 'set +e; kill "${server:-}" 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# A service with a process for each connection. GET is answered. A POST is carried out, and then the process is killed.
cat > service.py << 'PYTHON'
import http.server, os, signal, socketserver

class Service(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        with open("payments", "a") as payments:
            payments.write(self.path + "\n")
        os.kill(os.getpid(), signal.SIGKILL)

    def log_message(self, *arguments):
        pass

class Server(socketserver.ForkingMixIn, http.server.HTTPServer):
    pass

with Server(("127.0.0.1", 0), Service) as server:
    with open("port.new", "w") as port:
        port.write(str(server.server_port))
    os.rename("port.new", "port")
    server.serve_forever()
PYTHON
touch payments
python3 service.py & server=$!
timeout 180 sh -c 'until [ -e port ]; do sleep 0.1; done'
url=http://127.0.0.1:$(cat port)

cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>com.squareup.okhttp3</groupId><artifactId>okhttp-jvm</artifactId><version>5.5.1</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib
cat > Pay.java << 'JAVA'
import java.io.IOException;
import java.net.*;
import java.net.http.*;
import okhttp3.*;

public class Pay {
    interface Call { void run() throws Exception; }

    /** The service never answers a POST, so each client has to fail. */
    static void fails(Call call) throws Exception {
        try { call.run(); } catch (IOException expected) { return; }
        throw new IllegalStateException("a POST without an answer succeeded");
    }

    static void okhttp(String url, String path, boolean retry) throws Exception {
        var client = new OkHttpClient.Builder().retryOnConnectionFailure(retry).build();
        client.newCall(new Request.Builder().url(url).build()).execute().close();
        var body = RequestBody.create("amount=10", MediaType.get("application/x-www-form-urlencoded"));
        fails(() -> client.newCall(new Request.Builder().url(url + path).post(body).build()).execute());
    }

    static void urlConnection(String url) throws Exception {
        var connection = (HttpURLConnection) new URL(url).openConnection();
        connection.setDoOutput(true);
        connection.getOutputStream().write("amount=10".getBytes());
        fails(connection::getResponseCode);
    }

    public static void main(String[] arguments) throws Exception {
        var url = arguments[0];
        if (arguments.length > 1) {
            urlConnection(url + "/java-without-retryPost");
            return;
        }
        okhttp(url, "/okhttp", true);
        okhttp(url, "/okhttp-without-retry", false);
        urlConnection(url + "/java-HttpURLConnection");
        var client = HttpClient.newHttpClient();
        var body = HttpRequest.BodyPublishers.ofString("amount=10");
        var request = HttpRequest.newBuilder(URI.create(url + "/java-HttpClient")).POST(body).build();
        fails(() -> client.send(request, HttpResponse.BodyHandlers.discarding()));
        System.exit(0);
    }
}
JAVA

# Each client sends one POST. Before it, curl and OkHttp send a GET, and keep the connection.
curl --version | sed -n 1p
wget --version | sed -n 1p
java -version 2>&1 | sed -n 1p
! curl -s "$url" --next -s -d amount=10 "$url/curl" || exit 1
! timeout 180 wget -q -O answer --post-data amount=10 --waitretry 0 "$url/wget" || exit 1
! timeout 180 wget -q -O answer --post-data amount=10 --tries 1 "$url/wget-tries-1" || exit 1
timeout 300 java -cp 'lib/*' Pay.java "$url"
timeout 300 java -Dsun.net.http.retryPost=false -cp 'lib/*' Pay.java "$url" only-the-old-client

echo "payments that the service made, of one each:"
sort payments | uniq -c | sed 's/^ *//' | tee seen
cat > expected << 'SEEN'
2 /curl
1 /java-HttpClient
2 /java-HttpURLConnection
1 /java-without-retryPost
3 /okhttp
1 /okhttp-without-retry
20 /wget
1 /wget-tries-1
SEEN
LC_ALL=C sort -k 2 seen | cmp -s - expected || { echo "This is not what the top of the script says."; exit 1; }

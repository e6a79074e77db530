#!/usr/bin/env bash
# Locks of files in Python and Java: who locks a file and then reads it has lost the lock
#
# Seen with  fasteners 0.20, OpenJDK 17. Needs python3-venv and Java 17.
# Expected   A program locks a file, reads it, and writes it again. Until it releases the lock, no other program gets it.
# Seen       The lock is gone as soon as the file has been read. A process loses such a lock when it closes the file, even if
#            it had opened the file a second time only to read it.
# Matters    Both programs sell the last piece. Nobody gets an error: the first one even releases the lock that it has not got.
# Do         Lock another file, which nobody reads or writes, as this script does the second time.
set -euo pipefail
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 'openjdk 17' java --version

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check fasteners==0.20

# Each program locks the file that it is given, reads the stock, and starts itself a second time, which tries to get the lock.
cat > shop.py << 'PYTHON'
import subprocess, sys, fasteners

lock = fasteners.InterProcessLock(sys.argv[1])
if len(sys.argv) > 2:
    print("the second program gets the lock:", str(lock.acquire(blocking=False)).lower())
else:
    with lock:
        with open("stock") as stock:
            stock.read()
        subprocess.run([sys.executable, "shop.py", sys.argv[1], "second"], check=True)
PYTHON
cat > Shop.java << 'JAVA'
import java.nio.channels.FileChannel;
import java.nio.file.*;

class Shop {
    public static void main(String[] arguments) throws Exception {
        try (var channel = FileChannel.open(Path.of(arguments[0]), StandardOpenOption.WRITE)) {
            if (arguments.length > 1) {
                System.out.println("the second program gets the lock: " + (channel.tryLock() != null));
            } else try (var lock = channel.lock()) {
                Files.readString(Path.of("stock"));
                new ProcessBuilder("java", "Shop.java", arguments[0], "second").inheritIO().start().waitFor();
            }
        }
    }
}
JAVA
echo 1 > stock
touch stock.lock
unexpected=0
for program in 'python/bin/python shop.py' 'java Shop.java'; do
  for file in stock stock.lock; do
    result=$(timeout 60 $program "$file")
    echo "$program locks $file and reads stock: $result"
    [ "$file $result" = "stock the second program gets the lock: true" ] ||
      [ "$file $result" = "stock.lock the second program gets the lock: false" ] || unexpected=1
  done
done
[ "$unexpected" = 0 ] || { echo "This is not what the top of the script says."; exit 1; }

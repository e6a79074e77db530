#!/usr/bin/env bash
# Scrapy: a crawl that was killed ends at once when it is started again, and says that it is finished
#
# Seen with  Scrapy 2.19.0. Needs python3-venv.
# Expected   With JOBDIR, a crawl keeps its open requests in a folder. If it was killed (a full memory, a lost machine), it goes
#            on where it was, or reports that it cannot.
# Seen       The requests are in the folder, but the list that names their files is written only at an orderly end. Without it
#            Scrapy looks into none of them. The first page is not fetched again, because it has been seen.
# Matters    Most of the pages are missing, and the crawl ends with "finished" and code 0. So it does each time it is started.
# Do         Delete the folder after a crash, and begin again.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check scrapy==2.19.0

# A shop with 500 pages, which are all linked from the first one.
mkdir shop
for page in $(seq 500); do echo "<a href=$page.html>$page</a>"; echo "$page" > "shop/$page.html"; done > shop/index.html
python3 -u -m http.server 0 --bind 127.0.0.1 --directory shop > server.log 2>&1 &
timeout 60 sh -c 'until grep -q port server.log; do sleep 0.1; done'
port=$(sed -E 's/.*port ([0-9]+).*/\1/' server.log)
cat > spider.py << 'PYTHON'
import scrapy

class Pages(scrapy.Spider):
    name = "pages"
    custom_settings = {"JOBDIR": "job", "DOWNLOAD_DELAY": 0.02}

    async def start(self):
        yield scrapy.Request(self.shop)

    def parse(self, response):
        yield from response.follow_all(css="a", callback=self.keep)

    def keep(self, response):
        with open("pages", "a") as pages:
            print(response.url, file=pages)
PYTHON
touch pages
crawl() { timeout 120 python/bin/scrapy runspider spider.py -a shop="http://127.0.0.1:$port/" 2> log; }
python/bin/scrapy runspider spider.py -a shop="http://127.0.0.1:$port/" 2> log & crawl=$!
timeout 120 sh -c 'until [ "$(wc -l < pages)" -ge 100 ]; do sleep 0.1; done'
kill -9 "$crawl"
wait "$crawl" 2> /dev/null || true
echo "The crawl is killed after $(wc -l < pages) of 500 pages."
for run in second third; do
  crawl
  echo "The $run run ends with code 0, and $(grep -o "'finish_reason.*'" log). There are $(sort -u pages | wc -l) pages."
done
[ "$(sort -u pages | wc -l)" -lt 400 ] || { echo "This is not what the top of the script says."; exit 1; }

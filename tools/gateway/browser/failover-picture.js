// Takes the README's screenshot: the web UI shortly after the leader was stopped. `tools/scripts/pictures.sh` runs it.

import { PAGE, PICTURES, browser, open } from "./setup.js";

/** The demo writer appends four records per second, so these counts fill the 30 seconds that the charts show. */
const [RECORDS_BEFORE, RECORDS_AFTER] = [92, 28];
const WIDTH = 1200;

const page = await open(PAGE, { viewport: { width: WIDTH, height: 900 }, deviceScaleFactor: 2, timezoneId: "UTC" });
const press = (name) => page.getByRole("button", { name, exact: true }).click();

/** Waits until the reader has verified all acknowledged records, and there are at least `count`. */
const waitForRecords = (count) =>
  page.waitForFunction((count) => {
    const text = document.getElementById("writer-stats").textContent;
    return Number(text.match(/No records lost.*?(\d+) sent\1 acknowledged\1 read back/)?.[1]) >= count;
  }, count);

await press("Start the writer");
// The chart starts again while the writer runs, so that its only drop to zero is the failover.
await waitForRecords(4);
await page.reload();
await waitForRecords(RECORDS_BEFORE);
await press("Stop the leader");
await page.locator("#events", { hasText: "was elected leader" }).waitFor();
// The picture keeps the writer's statistics, and omits the buttons above them.
await page.evaluate(() => {
  // The oldest event, which names the first leader, would be cut off.
  document.querySelector("#events li:last-child").hidden = true;
  document.querySelector(".steps").hidden = true;
  Object.assign(document.getElementById("writer-stats").style, { margin: 0, padding: 0, border: 0 });
});
await waitForRecords(RECORDS_BEFORE + RECORDS_AFTER);
const { y, height } = await page.locator("#cluster").boundingBox();
const clip = { x: 0, y: 0, width: WIDTH, height: y + height + 12 };
await page.screenshot({ path: `${PICTURES}/failover.png`, clip });
await browser.close();

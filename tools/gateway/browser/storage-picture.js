// Takes the screenshot of docs/web-ui.md: the storage page. `tools/scripts/pictures.sh` runs it.

import { createSampleData, fillAndTrim } from "./sample-data.js";
import { PAGE, PICTURES, browser, open, sequor } from "./setup.js";

createSampleData();
for (const [topic, retention, count] of [["audit", "forever", 90_000], ["clicks", "7d", 230_000]]) {
  sequor(["topic", "create", topic, "--retention", retention]);
  sequor(["append", "--topic", topic], `${"x".repeat(200)}\n`.repeat(count));
}
fillAndTrim();

const page = await open(`${PAGE}#/storage`, { viewport: { width: 1200, height: 600 }, deviceScaleFactor: 2 });
for (const text of ["retained records", "clicks"]) await page.locator(".page:visible").getByText(text).waitFor();
await page.screenshot({ path: `${PICTURES}/storage.png`, fullPage: true });
await browser.close();

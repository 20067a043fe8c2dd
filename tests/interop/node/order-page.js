// Places an order on the page in `examples/clients/browser` and prints the reply. Usage: node
// order-page.js HOST:PORT

const { execFileSync } = require("node:child_process");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { createServer } = require("node:http");
const { chromium } = require("playwright-core");
const { dependencies } = require("./package.json");

async function main() {
  const html = readFileSync(`${__dirname}/../../../examples/clients/browser/index.html`);
  const server = createServer((_, response) => response.setHeader("content-type", "text/html").end(html));
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  try {
    const page = await browser.newPage();
    page.setDefaultTimeout(120_000);
    page.on("pageerror", console.error);
    // The same version of the library is served from `node_modules`, so that the test needs no CDN.
    const bundle = "bundles/stomp.umd.min.js";
    await page.route(`**/@stomp/stompjs@${dependencies["@stomp/stompjs"]}/${bundle}`, (route) =>
      route.fulfill({ path: `${__dirname}/node_modules/@stomp/stompjs/${bundle}` }),
    );
    await page.goto(`http://127.0.0.1:${server.address().port}/?broker=${process.argv[2]}`);
    await page.getByRole("button", { name: "Order" }).click();
    console.log(await page.locator("output:not(:empty)").textContent());
  } finally {
    await browser.close();
  }
}

main();

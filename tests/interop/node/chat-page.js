// Chats between two tabs of the page in `examples/clients/chat`, and then polls with cookies as
// ActiveMQ's script does.
// Usage: node chat-page.js HOST:PORT

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { createServer, request } = require("node:http");
const { chromium } = require("playwright-core");

const broker = process.argv[2];

let hasCutResponse = false;

// Breaks off the first large response after its headers.
function relay(answer, response) {
  // Its cookie would have expired before a slow page polls again.
  if (answer.headers.etag) delete answer.headers["set-cookie"];
  response.writeHead(answer.statusCode, answer.headers);
  if (hasCutResponse || !answer.headers.etag) return answer.pipe(response);
  hasCutResponse = true;
  answer.once("data", (data) => response.write(data.subarray(0, 100), () => response.socket.end()));
}

// Serves the example, and forwards `/amq` so that the broker can also share the page's origin.
function serve(incoming, response) {
  if (incoming.url.startsWith("/amq?")) {
    const { method, headers } = incoming;
    const forward = (answer) => relay(answer, response);
    incoming.pipe(request(`http://${broker}${incoming.url}`, { method, headers }, forward).on("error", console.error));
    return;
  }
  const [file, type] = incoming.url === "/amq.js" ? ["amq.js", "text/javascript"] : ["index.html", "text/html"];
  response.setHeader("content-type", type).end(readFileSync(`${__dirname}/../../../examples/clients/chat/${file}`));
}

async function pollWithCookies() {
  const call = async (query, options) => (await fetch(`/amq?clientId=tab&${query}`, options)).text();
  const body = new URLSearchParams("destination=queue://jobs&message=id&type=listen&d1=queue://jobs&m1=<job/>&t1=send");
  await call("timeout=1");
  await call("", { method: "POST", body });
  const xml = new DOMParser().parseFromString(await call("timeout=25000"), "text/xml");
  // This poll returns the receipt.
  await call("timeout=1");
  return xml.querySelector("response[id=id]").firstChild.nodeName;
}

async function pollForLargeMessage() {
  const poll = async (timeout) => (await fetch(`/amq?timeout=${timeout}&r=${Math.random()}&clientId=tab`)).text();
  const body = new URLSearchParams({ destination: "queue://jobs", type: "send", message: "x".repeat(2048) });
  await fetch("/amq?clientId=tab", { method: "POST", body });
  const first = await poll(25000).catch(() => "cut");
  const second = await poll(25000);
  // The browser adds the tag of the cached response, which is the receipt.
  await poll(1);
  return [first, second.includes(body.get("message"))];
}

async function main() {
  const server = createServer(serve);
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  try {
    const context = await browser.newContext();
    context.setDefaultTimeout(120_000);
    const tabs = [await context.newPage(), await context.newPage()];
    for (const tab of tabs) {
      tab.on("pageerror", console.error);
      await tab.goto(`http://127.0.0.1:${server.address().port}/?broker=${broker}`);
      await tab.locator("button:enabled").waitFor();
    }
    const lines = ["grüße & 1 + 1", "</response><img src=x onerror=alert(1)>"];
    for (const [index, line] of lines.entries()) {
      await tabs[index].getByLabel("Message").fill(line);
      await tabs[index].getByRole("button", { name: "Send" }).click();
      for (const tab of tabs) {
        assert.equal(await tab.locator("li").nth(index).textContent(), `guest: ${line}`);
      }
    }
    console.log(await tabs[0].evaluate(pollWithCookies));
    assert.deepEqual(await tabs[0].evaluate(pollForLargeMessage), ["cut", true]);
  } finally {
    await browser.close();
  }
}

main();

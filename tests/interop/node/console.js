// Drives the broker's console of an application in `../console.rs`. Usage: node console.js URL
// broker|actions|cluster
//
// If CONSOLE_SCREENSHOTS names a directory, the script first generates a minute of traffic for the
// charts, and then saves a screenshot of every page.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { chromium } = require("playwright-core");
const { ATTRIBUTES, assertNoInjection, refuseHandlersAsText, visitHostileLocations, withoutPolicy } = require("./hostile.js");

const [base, scenario] = process.argv.slice(2);
const screenshots = process.env.CONSOLE_SCREENSHOTS;
let page;

async function api(path, body) {
  const authorization = `Basic ${Buffer.from("operator:sécret").toString("base64")}`;
  const headers = { authorization, "content-type": "application/json" };
  const response = await fetch(`${base}/api/v1/${path}`, { method: body ? "POST" : "GET", headers, body: typeof body === "string" ? body : JSON.stringify(body) });
  assert.ok(response.ok, `${path}: ${response.status}`);
  return response.json();
}

let lastId = 48200;
function send(path, count, changes = {}) {
  const order = { payment: "invoice", customer: { name: "Ada Rossi", vip: true }, items: ["espresso"], total: 18.5, ...changes };
  const message = () => ({ body: { text: JSON.stringify({ id: ++lastId, ...order }) }, properties: { region: "eu" } });
  return api(`${path}/messages`, { messages: Array.from({ length: count }, message) });
}

async function waitForQueue(queue, condition) {
  for (let attempt = 0; attempt < 600; attempt++) {
    const found = (await api("queues")).find((it) => it.name === queue);
    if (found && condition(found)) return found;
    await sleep(100);
  }
  assert.fail(`${queue} never satisfied ${condition}`);
}

const waitForCounts = async (queue, condition) => (await waitForQueue(queue, (it) => condition(it.counts))).counts;

const see = (text, within = page) => within.getByText(text).first().waitFor();
const click = (name, within = page) => within.getByRole("button", { name, exact: true }).click();
const follow = (name) => page.getByRole("main").getByRole("link", { name, exact: true }).first().click();
const row = (hasText) => page.getByRole("row").filter({ hasText });
const card = (name) => page.locator(".card", { has: page.getByRole("heading", { name, exact: true }) });
const dialog = () => page.getByRole("dialog").last();

async function open(section) {
  await page.getByRole("navigation").getByRole("link", { name: section }).click();
  await page.getByRole("heading", { name: section, exact: true, level: 1 }).waitFor();
}

/** Waits until the page shows `text`, and saves a screenshot if screenshots are enabled. */
async function check(name, text) {
  await see(text);
  assert.equal(await page.locator("#problems").textContent(), "");
  if (screenshots) await page.screenshot({ path: `${screenshots}/${name}.png` });
}

async function seed() {
  await send("queues/orders", 7, { payment: "card" });
  await send("queues/orders", 2, { customer: null });
  await send("queues/invoices", 24);
  await send("topics/prices", 12);
  await waitForCounts("DLQ.orders", (it) => it.pending === 9);
  for (let step = 0; screenshots && step < 250; step++) {
    await Promise.all([send("queues/orders", Math.round(23 + 13 * Math.sin(step / 17) + 4 * Math.sin(step / 5))), sleep(250)]);
  }
}

async function signIn() {
  await page.getByLabel("User").fill("operator");
  await page.getByLabel("Password").fill("wrong");
  await click("Sign in");
  await check("sign-in", /invalid/i);
  await page.getByLabel("Password").fill("sécret");
  await click("Sign in");
}

async function visitEveryPage() {
  // The guide shows this picture, which the confirmations of the previous step must not cover.
  if (screenshots) await page.locator("#toasts:empty").waitFor({ state: "attached" });
  await check("overview", "Unmatched selector");
  await open("Queues");
  await check("queues", "invoices");
  await follow("invoices");
  await see("Page 1");
  await check("queue", "Stalled: Unmatched selector");
  for (const title of ["Producers", "Consumers"]) await see("127.0.0.1", card(title).getByRole("row").filter({ hasText: "billing" }));
  await open("Producers");
  await see(/^24$/, row("invoices").filter({ hasText: "operator" }));
  await check("producers", "billing");
  await open("Topics");
  await check("topics", "prices");
  await follow("prices");
  await check("topic", "price-archive");
  await open("Subscriptions");
  await check("subscriptions", "price-archive");
  await follow("price-archive");
  await check("subscription", "Ada Rossi");
  await api("queues/reports/messages", { messages: [{ body: { text: "leap day" }, properties: { AMQ_SCHEDULED_CRON: "0 8 29 2 *" } }] });
  await open("Scheduled");
  await follow("queue://reports");
  await check("scheduled", "cron 0 8 29 2 *");
  await click("Purge");
  await click("Delete permanently");
  await see("No messages.");
  await open("Consumers");
  await check("consumers", "region = 'us'");
  await open("Connections");
  await check("connections", "billing");
  await see(/^[\d.]+\/s$/, row("billing"));
  await row("billing").getByRole("link").click();
  await check("connection", "region = 'us'");
  await click("Close");
  await see("billing", dialog());
  await click("Close connection");
  await see("The connection is closed.");
}

async function retryDeadLetters() {
  const cause = "payment gateway returned HTTP 503 for order #";
  await open("Dead letters");
  await check("dead-letters", cause);
  await row(cause).getByRole("link").first().click();
  await check("dead-letter-group", "Ada Rossi");
  await page.getByRole("button", { name: "48201" }).click();
  await check("message", "HTTP 503 for order 48201");
  assert.match(await page.locator("pre").textContent(), /^\{\n {2}"id": 48201,\n/);
  await click("Close");

  // Repair the cause of the failure, and then retry.
  await open("Topics");
  await follow("gateway.status");
  await click("Send message");
  await page.getByLabel("Body").fill("true");
  await page.getByLabel("Properties").fill('{"incident": 9007199254740993}');
  await check("send", "Send a message to gateway.status");
  const [sent] = await Promise.all([page.waitForRequest(/messages/), click("Send")]);
  assert.match(sent.postData(), /"incident":9007199254740993/);
  await see(/^1$/, page.locator(".tile", { hasText: "Acknowledged" }));
  const before = await waitForCounts("orders", (it) => it.pending === 0);
  await open("Dead letters");
  await click("Retry", row(cause));
  await see("Retried 7 messages.");
  await row(cause).waitFor({ state: "detached" });
  await waitForCounts("orders", (it) => it.acknowledged === before.acknowledged + 7);
  await waitForCounts("DLQ.orders", (it) => it.pending === 2);
}

async function browseMoveAndPurge() {
  await page.goto(`${base}/#/queues/invoices`);
  await click("Browse messages");
  await page.waitForFunction(() => scrollY > 0);
  await click("Next");
  await page.getByRole("button", { name: "48233" }).click();
  await click("Move", dialog());
  await page.getByLabel("Target").fill("invoices.review");
  await click("Move messages");
  await waitForCounts("invoices.review", (it) => it.pending === 1);
  await see("Page 1");

  // An open page must poll only statistics.
  const urls = [];
  page.on("request", (request) => urls.push(request.url()));
  for (let refresh = 0; refresh < 3; refresh++) await page.waitForResponse(/history/);
  assert.deepEqual(urls.filter((url) => /messages|causes/.test(url)), []);

  await page.getByLabel("Selector").fill("region = 'us'");
  await click("Browse");
  await see("No messages.");
  await page.getByLabel("Selector").fill("region = 'eu'");
  await click("Purge");
  await click("Delete permanently");
  await see("Deleted 23 messages.");
}

async function resolveTransaction() {
  await open("Transactions");
  await check("transactions", "XID:1:abab");
  await click("Roll back");
  await click("Roll back branch");
  await see("Rolled back by operator");
  await click("Forget");
  await click("Forget branch");
  await see("No XA branch is in doubt.");
  await open("Overview");
}

const attack = `"><img src=x onerror=alert(1)><script>alert(1)</script>`;

async function isInert(within) {
  await see(attack, within);
  await assertNoInjection(page);
}

async function displayHostileContent() {
  const properties = { dlqDeliveryFailureCause: attack, dlqOriginalDestination: "javascript:alert(1)", dlqListener: attack, ...ATTRIBUTES };
  const message = { body: { text: JSON.stringify({ [attack]: attack, ...ATTRIBUTES }) }, correlation_id: attack, properties };
  await api(`queues/${encodeURIComponent(`DLQ.${attack}`)}/messages`, { messages: [message] });
  for (const section of ["Overview", "Queues", "Dead letters"]) {
    await open(section);
    await isInert(page);
  }
  await follow(`DLQ.${attack}`);
  await page.getByRole("button", { name: "onerror" }).click();
  await isInert(dialog());
  await click("Close");
  await click("Delete queue");
  await click("Delete permanently");
  await isInert(page.getByRole("status"));
}

async function inspectMqtt() {
  const { port } = new URL((await api("overview")).listen_urls.find((it) => it.startsWith("mqtt:")));
  const run = (program, ...options) => execFileSync(program, ["-h", "127.0.0.1", "-p", port, "-u", "billing", "-P", "secret", "-q", "1", ...options]);
  run("mosquitto_sub", "-c", "-i", "thermostat", "-t", "sensors/+/temperature", "-t", "$share/pool/jobs/#", "-E");
  run("mosquitto_pub", "-r", "-t", "firmware/1.2", "-m", attack);
  run("mosquitto_pub", "-r", "-t", "lights/hall", "-m", "on");
  await open("MQTT");
  await see("thermostat", row("sensors/+/temperature"));
  await isInert(row("firmware/1.2"));
  await check("mqtt", "$share/pool/jobs/#");
  for (const [label, text] of [["Topic starts with", "lights/"], ["Client ID contains", "doorbell"]]) {
    await page.getByLabel(label).fill(text);
    await page.keyboard.press("Enter");
  }
  await see("No filters.");
  await row("firmware/1.2").waitFor({ state: "detached" });
  await see("billing", row("lights/hall"));
}

async function changeAppearance() {
  await page.emulateMedia({ colorScheme: "dark" });
  await open("Overview");
  await check("dark", "Needs attention");
  await page.setViewportSize({ width: 420, height: 780 });
  await check("narrow", "Needs attention");
}

async function inspectMembers() {
  await open("Cluster");
  await see(/^Leader$/, row("mq1.example"));
  await see("42 entries", row("mq2.example"));
  for (const text of ["Learner", "Not responding", "Unknown"]) await see(text, row("mq3.example"));
  await see(/mq3.* does not respond/, page.locator("#problems"));
}

/** Puts dead letters that all have the same id into `DLQ.${name}`, and opens that queue's page. */
async function openLetters(name, letters) {
  const message = ({ text = "{}", ...properties }) => ({
    message: { id: "ID:shop:1:1:1", body: { text }, properties: { dlqOriginalDestination: `queue://${name}`, dlqDeliveryFailureCause: "no stock", ...properties } },
  });
  const records = [{ header: { version: 1, broker: "", time: 0 } }, { queue: { name: `DLQ.${name}` } }, ...letters.map(message), { end: { messages: letters.length } }];
  await api("import", records.map((it) => JSON.stringify(it)).join("\n"));
  await page.goto(`${base}/#/queues/DLQ.${name}`);
  await page.getByRole("heading", { name: `DLQ.${name}`, level: 1 }).waitFor();
}

const browse = async (queue) => (await api(`queues/${queue}/messages`)).messages.map((it) => it.message);
const preview = (within = page) => within.locator("button.preview").first();

async function deleteOneOfTwoLetters() {
  await openLetters("twins", [{ dlqSubscription: "billing" }, { dlqSubscription: "shipping" }]);
  await row("shipping").scrollIntoViewIfNeeded();
  await check("twins", "shipping");
  await preview(row("shipping")).click();
  await check("twin", "Failure cause");
  await click("Delete", dialog());
  await click("Delete permanently");
  await see("Deleted 1 message.");
  assert.deepEqual((await browse("DLQ.twins")).map((it) => it.properties.dlqSubscription), ["billing"]);
}

async function keepTheFocus() {
  await openLetters("focus", [{}, {}]);
  await preview().press("Enter");
  await click("Delete", dialog());
  await click("Delete permanently");
  // The button that opened the dialogs is gone.
  await card("Messages").and(page.locator(":focus")).waitFor();
  const reload = page.getByRole("button", { name: "Browse messages" });
  await Promise.all([page.waitForResponse(/messages/), reload.press("Enter")]);
  await reload.and(page.locator(":focus:enabled")).waitFor();
}

async function editJson() {
  await openLetters("edits", [{ text: '{"id":9007199254740993,"total":1.0,"name":"M\\u00fcller, A."}' }]);
  await preview().click();
  await click("Edit");
  const body = page.getByLabel("Body");
  const indented = '{\n  "id": 9007199254740993,\n  "total": 1.0,\n  "name": "M\\u00fcller, A."\n}';
  assert.equal(await body.inputValue(), indented);
  await body.fill('"order_id": oops');
  await click("Retry with changes");
  await check("edit", "The body is not valid JSON");
  await body.fill(indented.replace("1.0", "2.0"));
  const [original] = await Promise.all([page.waitForEvent("download"), click("Retry with changes")]);
  await see("Retried 1 message.");
  await api("import", readFileSync(await original.path(), "utf8"));
  assert.match((await browse("DLQ.edits"))[0].body.text, /"total":1\.0/);
  assert.deepEqual((await browse("edits")).map((it) => it.body.text), ['{"id":9007199254740993,"total":2.0,"name":"M\\u00fcller, A."}']);
}

/** Double-clicks a button so slowly that `change` shows between the clicks. Only one may count. */
async function doubleClick(button, change) {
  const posts = [];
  const record = (request) => request.method() === "POST" && posts.push(request.url());
  page.on("request", record);
  await button.click();
  await change();
  await page.mouse.down({ clickCount: 2 });
  await page.mouse.up({ clickCount: 2 });
  await page.waitForResponse(/overview/);
  page.off("request", record);
  assert.equal(posts.length, 1, posts.join(" "));
}

async function clickTwice() {
  await openLetters("causes", [{}, {}, {}, { dlqDeliveryFailureCause: "no money" }, { dlqDeliveryFailureCause: "no money" }]);
  await doubleClick(page.getByRole("button", { name: "Pause queue" }), () => see("Resume queue"));
  await open("Dead letters");
  const first = card(/DLQ.causes/).getByRole("row").filter({ hasText: "no stock" });
  await doubleClick(first.getByRole("button", { name: "Retry" }), () => first.waitFor({ state: "detached" }));
}

async function cancelBlockedSend() {
  await send("queues/narrow", 1);
  await page.goto(`${base}/#/queues/narrow`);
  await click("Send message");
  await click("Send");
  await waitForQueue("narrow", (it) => it.blocked_sends === 1);
  await click("Cancel");
  await check("cancelled", "Cancelled.");
  await waitForQueue("narrow", (it) => it.blocked_sends === 0);
  await api("queues/narrow/purge", {});
  await send("queues/narrow", 1);
  assert.equal((await browse("narrow")).length, 1);
}

/** The broker stops an operation whose client has gone, so Cancel must abort the request. */
async function cancelTransfersAndPurge() {
  await openLetters("stopped", [{}]);
  await page.route(/DLQ.stopped\/(move|purge)/, () => {});
  for (const [action, confirm, verb] of [["Move", "Move messages", "moved"], ["Copy", "Copy messages", "copied"], ["Delete", "Delete permanently", "deleted"]]) {
    await preview().click();
    await click(action, dialog());
    if (action !== "Delete") await page.getByLabel("Target").fill("archive");
    const [request] = await Promise.all([page.waitForRequest(/move|purge/), click(confirm)]);
    await Promise.all([page.waitForEvent("requestfailed", (it) => it === request), click("Cancel")]);
    await see(`What it has ${verb} until then stays ${verb}.`);
    await page.keyboard.press("Escape");
  }
}

async function leaveRunningAction() {
  await openLetters("doomed", [{}]);
  const { promise: isReleased, resolve: release } = Promise.withResolvers();
  await page.route("**/queues/DLQ.doomed", async (route) => {
    if (route.request().method() !== "DELETE") return route.continue();
    await isReleased;
    await route.fulfill({ status: 404, json: { error: "the queue is gone" } });
  });
  await click("Delete queue");
  await click("Delete permanently");
  await click("Close", dialog());
  await see("has already started, and continues");
  release();
  await see("the queue is gone", page.getByRole("status"));
}

async function copyAndDownload() {
  await openLetters("files", [{ n: 1 }, { n: 2 }, { n: 3 }]);
  await page.getByLabel("Selector").fill("n > 1");
  await click("Copy");
  await page.getByLabel("Target").fill("archive ");
  await check("copy", "Copy messages from DLQ.files");
  await click("Copy messages");
  await see("Copied 2 messages.");
  await page.locator("button.preview").nth(2).waitFor({ state: "detached" });

  async function download(within) {
    const [file] = await Promise.all([page.waitForEvent("download"), click("Download", within)]);
    const records = readFileSync(await file.path(), "utf8").trim().split("\n").map((line) => JSON.parse(line));
    return { name: file.suggestedFilename(), numbers: records.filter((it) => it.message).map((it) => it.message.properties.n) };
  }
  const selection = await download(card("Messages"));
  await preview().click();
  const single = await download(dialog());
  assert.deepEqual([selection.numbers, single.numbers], [[2, 3], [2]]);
  assert.notEqual(selection.name, single.name);
  await click("Close");
}

async function retryVanishedLetter() {
  await openLetters("vanished", [{}]);
  await preview().click();
  await api("queues/DLQ.vanished/purge", {});
  await click("Download", dialog());
  await check("vanished", "has no message");
  // The drawer would otherwise cover the error.
  await page.locator("#toasts:popover-open").waitFor({ state: "attached" });
  await click("Retry", dialog());
  await see("Nothing was changed. The message is gone");
}

async function filterWithPastedSpace() {
  await open("Queues");
  await page.getByLabel("Filter All queues").fill(" dlq.twins ");
  await row("DLQ.files").waitFor({ state: "detached" });
  await row("DLQ.twins").waitFor();
}

async function retryOnPhone() {
  const desktop = page.viewportSize();
  await page.setViewportSize({ width: 390, height: 780 });
  await page.emulateMedia({ colorScheme: "dark" });
  await open("Dead letters");
  const retry = page.getByRole("button", { name: "Retry", exact: true }).first();
  const { x, width } = await retry.boundingBox();
  assert.ok(x + width <= 390, `Retry ends at ${x + width}`);
  await check("dead-letters-phone", "no stock");
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize(desktop);
}

async function changeToReadOnlyUser() {
  await openLetters("private", [{}]);
  await click("Purge");
  await click("Delete permanently");
  await see("Deleted 1 message.");
  await click("Sign out");
  await page.getByLabel("User").fill("viewer");
  assert.doesNotMatch(`${await page.title()} ${await page.locator("body").innerText()}`, /Deleted|DLQ/);
  await page.getByLabel("Password").fill("secret");
  await click("Sign in");

  const buttons = async (within) => new Set(await within.locator("button:not(.preview, th *)").allTextContents());
  await open("Queues");
  assert.deepEqual(await buttons(page.getByRole("main")), new Set());
  await open("Dead letters");
  await check("read-only-dead-letters", "no stock");
  assert.deepEqual(await buttons(page.getByRole("main")), new Set(["Refresh", "Download all"]));
  await follow("DLQ.twins");
  await preview().click();
  assert.deepEqual(await buttons(page.getByRole("main")), new Set(["Browse messages", "Browse", "Download"]));
  assert.deepEqual(await buttons(dialog()), new Set(["Download", "Close"]));
  await click("Close");
  await check("read-only-queue", "billing");
}

const SCENARIOS = {
  broker: [
    seed, signIn, resolveTransaction, visitEveryPage, retryDeadLetters, browseMoveAndPurge,
    withoutPolicy(displayHostileContent, inspectMqtt, visitHostileLocations, refuseHandlersAsText),
    changeAppearance,
  ],
  actions: [
    signIn, deleteOneOfTwoLetters, keepTheFocus, editJson, clickTwice, cancelBlockedSend, cancelTransfersAndPurge,
    leaveRunningAction, copyAndDownload, retryVanishedLetter, filterWithPastedSpace, retryOnPhone, changeToReadOnlyUser,
  ],
  cluster: [signIn, inspectMembers],
};

async function main() {
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  const errors = [];
  try {
    page = await browser.newPage({ viewport: { width: 1360, height: 780 } });
    page.on("pageerror", (error) => errors.push(error.stack));
    page.on("console", (line) => line.type() === "error" && !/status of 40[14]/.test(line.text()) && errors.push(line.text()));
    await page.goto(base);
    for (const step of SCENARIOS[scenario]) await step(page);
    assert.deepEqual(errors, []);
    await assert.rejects(page.evaluate(() => (document.body.innerHTML = "<b>")), /TrustedHTML/);
  } catch (error) {
    console.error(errors, await page?.locator("body").innerText());
    throw error;
  } finally {
    await browser.close();
  }
}

main();

// Drives the broker's console of an application in `../console.rs`. Usage: node console.js URL
// broker|cluster
//
// If CONSOLE_SCREENSHOTS names a directory, the script first generates a minute of traffic for the
// charts, and then saves a screenshot of every page.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { setTimeout: sleep } = require("node:timers/promises");
const { chromium } = require("playwright-core");
const { ATTRIBUTES, assertNoInjection, refuseHandlersAsText, visitHostileLocations, withoutPolicy } = require("./hostile.js");

const [base, scenario] = process.argv.slice(2);
const screenshots = process.env.CONSOLE_SCREENSHOTS;
let page;

async function api(path, body) {
  const authorization = `Basic ${Buffer.from("operator:sécret").toString("base64")}`;
  const headers = { authorization, "content-type": "application/json" };
  const response = await fetch(`${base}/api/v1/${path}`, { method: body ? "POST" : "GET", headers, body: JSON.stringify(body) });
  assert.ok(response.ok, `${path}: ${response.status}`);
  return response.json();
}

let lastId = 48200;
function send(path, count, changes = {}) {
  const order = { payment: "invoice", customer: { name: "Ada Rossi", vip: true }, items: ["espresso"], total: 18.5, ...changes };
  const message = () => ({ body: { text: JSON.stringify({ id: ++lastId, ...order }) }, properties: { region: "eu" } });
  return api(`${path}/messages`, { messages: Array.from({ length: count }, message) });
}

async function waitForCounts(queue, condition) {
  for (let attempt = 0; attempt < 600; attempt++) {
    const found = (await api("queues")).find((it) => it.name === queue);
    if (found && condition(found.counts)) return found.counts;
    await sleep(100);
  }
  assert.fail(`${queue} never satisfied ${condition}`);
}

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

const SCENARIOS = {
  broker: [
    seed, signIn, resolveTransaction, visitEveryPage, retryDeadLetters, browseMoveAndPurge,
    withoutPolicy(displayHostileContent, inspectMqtt, visitHostileLocations, refuseHandlersAsText),
    changeAppearance,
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

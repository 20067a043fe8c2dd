// Resolves six incidents of the service in `../incidents.rs` by clicking. Usage: node incidents.js URL CONSOLE_URL DIRECTORY

const assert = require("node:assert/strict");
const { existsSync, readFileSync, rmSync, writeFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { card, check, click, dialog, drive, follow, open, post, row, see } = require("./service-pages.js");

const [base, consoleLink, directory] = process.argv.slice(2);

const range = (first, count) => Array.from({ length: count }, (_, index) => first + index);
const send = (queue, orders, fields = {}, delayHours = 0) => post(`${base}/send/${queue}/${delayHours}`, orders.map((order) => ({ order, ...fields })));
const breakDown = (system) => writeFileSync(`${directory}/${system}.broken`, "");
const repair = (system) => rmSync(`${directory}/${system}.broken`);
const tile = (page, name) => page.locator(".tile", { hasText: name });

/** Returns the orders for which the workers have done `work`. */
function done(work) {
  const text = existsSync(`${directory}/${work}`) ? readFileSync(`${directory}/${work}`, "utf8") : "";
  return text.split("\n").filter(Boolean).map(Number).sort((a, b) => a - b);
}

async function expectDone(work, orders) {
  for (let attempt = 0; attempt < 600 && done(work).length < orders.length; attempt++) await sleep(100);
  assert.deepEqual(done(work), orders);
}

async function pause(listener) {
  await open("Listeners");
  await click("Pause", row(listener));
  await see("Paused", row(listener));
  await see(/^0\/\d$/, row(listener));
}

async function resume(listener) {
  await open("Listeners");
  await click("Resume", row(listener));
  await row(listener).getByText("Paused").waitFor({ state: "detached" });
}

async function search(page, text) {
  await open("Messages");
  await page.getByLabel("Search messages").fill(text);
  await click("Search");
}

async function seeBothWorkers(page) {
  await page.goto(consoleLink);
  await check("web-idle-flow", "0 of 14");
  await open("Listeners");
  await row("2.4.1").nth(2).waitFor();
  await check("web-idle-listeners", "Idle");
  await open("Messages");
  await check("web-idle-messages", "queue://payments");
}

async function outage() {
  breakDown("gateway");
  await send("payments", range(1000, 20));
  await open("Dead letters");
  await check("web-dead-letters", "20 dead letters");
  await pause("take_payment");
  await send("payments", range(1020, 50));
  await see(/^50$/, row("take_payment"));
  await check("web-paused", "Paused");

  repair("gateway");
  await resume("take_payment");
  await expectDone("payments", range(1020, 50));
  await open("Dead letters");
  await click("Retry", row("gateway returned 503"));
  await click("Retry letters");
  await see("Retried 20 dead letters");
  await expectDone("payments", range(1000, 70));
}

async function longRetry() {
  breakDown("partner");
  await send("webhooks", range(2000, 6), { url: "https://partner.example/hooks" });
  await open("Listeners");
  await row("call_webhook").getByRole("link", { name: "6", exact: true }).click();
  await see(/^in [23] h/, row('"order":2003'));
  await check("web-retrying", "the certificate of partner.example has expired");

  repair("partner");
  await click(/"order":2003/);
  await see("has expired", dialog());
  await check("web-message", "Retrying message");
  await click("Run now", dialog());
  await expectDone("webhooks", [2003]);
}

async function stuckWorker() {
  breakDown("printer");
  await send("invoices", [3000]);
  await open("Listeners");
  await follow("print_invoice");
  await check("web-stuck", "Cancel handler");
  await click("Cancel handler");
  await check("web-cancel", "becomes a dead letter");
  await click("Stop and dead-letter");
  await see("No handler is running.");

  repair("printer");
  await open("Dead letters");
  await click("Retry", row("cancel"));
  await click("Retry letters");
  await expectDone("invoices", [3000]);
}

async function runawayBacklog(page) {
  await send("emails", range(4710, 3), { template: "reminder" }, 24);
  await send("emails", range(5000, 2000), { template: "newsletter" });
  await send("exports", range(8000, 12));
  await open("Flow");
  await check("web-flow", "4 of 14");
  await open("Messages");
  await see("No consumer", row("exports"));
  await check("web-messages", "Cancel handler");
  await follow("queue://emails");
  await tile(page, "Running").click();
  await see("Running messages");
  await check("web-running", "Cancel handler");
  await follow("send_email");
  await check("web-listener", "Defined at");

  await pause("send_email");
  await open("Messages");
  await follow("queue://emails");
  await see(/^0$/, tile(page, "Running"));
  await check("web-waiting", "newsletter");
  const sent = done("emails");
  await click("Purge waiting");
  await check("web-purge", "Those in other states stay");
  await click("Purge permanently");
  await check("web-purged", "No waiting messages.");
  await see(/^3$/, tile(page, "Scheduled"));
  await resume("send_email");
  await send("emails", [9000]);
  await expectDone("emails", [...sent, 9000]);
}

async function findOrder(page) {
  await send("payments", [4711, 4712], { card: "expired" });
  await open("Dead letters");
  await see("2 dead letters", card("take_payment"));
  await search(page, "4711");
  await see("the card has expired", card("Dead letters of take_payment"));
  await see('"order":4711', card("Scheduled in queue://emails"));
  await check("web-search", "Found 2 among");
  await search(page, "no such order");
  await check("web-not-found", "Found 0 among");
}

async function cancelReminder(page) {
  await search(page, "4711");
  await click("Delete", card("Scheduled in queue://emails"));
  await click("Delete permanently");
  await see("Found 1 among");
  await open("Messages");
  await row("queue://emails").getByRole("link", { name: "2", exact: true }).click();
  await check("web-scheduled", "reminder");
  const left = await page.locator("button.preview").allTextContents();
  assert.deepEqual(left.map((text) => JSON.parse(text).order), [4710, 4712]);
}

async function findLettersOfRemovedListener() {
  await send("DLQ.faxes", [7000]);
  await open("Dead letters");
  await check("web-unclaimed", "queue://DLQ.faxes");
  await follow("queue://DLQ.faxes");
  await see('"order":7000');
}

drive([seeBothWorkers, outage, longRetry, stuckWorker, runawayBacklog, findOrder, cancelReminder, findLettersOfRemovedListener]);

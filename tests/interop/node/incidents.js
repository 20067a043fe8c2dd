// Resolves ten incidents of the service in `../incidents.rs` by clicking. Usage: node incidents.js
// URL CONSOLE_URL DIRECTORY

const assert = require("node:assert/strict");
const { existsSync, readFileSync, rmSync, writeFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { card, check, checkOnPhone, click, dialog, drive, follow, open, post, row, see } = require("./service-pages.js");

const [base, consoleLink, directory] = process.argv.slice(2);

const range = (first, count) => Array.from({ length: count }, (_, index) => first + index);
const send = (queue, orders, fields = {}, delaySeconds = 0) => post(`${base}/send/${queue}/${delaySeconds}`, orders.map((order) => ({ order, ...fields })));
const breakDown = (system) => writeFileSync(`${directory}/${system}.broken`, "");
const repair = (system) => rmSync(`${directory}/${system}.broken`);
const tile = (page, name) => page.locator(".tile", { hasText: name });
const value = (name) => dialog().getByRole("link", { name, exact: true }).first();

/** Returns the orders for which the workers have done `work`. */
function done(work) {
  const text = existsSync(`${directory}/${work}`) ? readFileSync(`${directory}/${work}`, "utf8") : "";
  return text.split("\n").filter(Boolean).map(Number).sort((a, b) => a - b);
}

async function expectDone(work, orders) {
  for (let attempt = 0; attempt < 600 && done(work).length < orders.length; attempt++) await sleep(100);
  assert.deepEqual(done(work), orders);
}

async function pause(page, listener) {
  await open("Listeners");
  // The row can show the pause before all instances have confirmed it, which the answer waits for.
  await Promise.all([page.waitForResponse(/\/pause$/), click("Pause", row(listener))]);
  await see("Paused", row(listener));
  await see(/^0\/\d$/, row(listener));
}

async function resume(listener) {
  await open("Listeners");
  await click("Resume", row(listener));
  await row(listener).getByText("Paused", { exact: true }).waitFor({ state: "detached" });
}

async function search(page, text) {
  await open("Messages");
  await page.getByLabel("Search messages").fill(text);
  await click("Search");
}

async function seeBothWorkers(page) {
  await page.goto(consoleLink);
  await check("web-idle-flow", "0 of 16");
  await open("Listeners");
  await row("2.4.1").nth(2).waitFor();
  await check("web-idle-listeners", "Idle");
  await open("Messages");
  await check("web-idle-messages", "queue://payments");
}

async function outage(page) {
  breakDown("gateway");
  await send("payments", range(1000, 20));
  await open("Dead letters");
  await check("web-dead-letters", "20 dead letters");
  await checkOnPhone("web-dead-letters", row("gateway returned 503").getByRole("button", { name: "Retry" }));
  await pause(page, "take_payment");
  await send("payments", range(1020, 50));
  await see(/^50$/, row("take_payment"));
  await check("web-paused", "Paused by an operator");
  await checkOnPhone("web-paused", row("take_payment").getByRole("button", { name: "Resume" }), row("send_email").getByRole("button", { name: "Pause" }));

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
  await send("emails", range(4710, 3), { template: "reminder" }, 24 * 3600);
  await send("emails", range(5000, 2000), { template: "newsletter" });
  await send("exports", range(8000, 12));
  await open("Flow");
  await check("web-flow", "4 of 16");
  await open("Messages");
  await see("No consumer", row("exports"));
  await check("web-messages", "Cancel handler");
  await checkOnPhone("web-messages", row("queue://emails").locator('[data-label="Waiting"]'), row("queue://emails").locator('[data-label="Dead"]'));
  await follow("queue://emails");
  await tile(page, "Running").click();
  await see("Running messages");
  await check("web-running", "Cancel handler");
  await follow("send_email");
  await see(/[56]\d\d ms/, tile(page, "Median time"));
  await check("web-listener", "Defined at");

  await pause(page, "send_email");
  await open("Messages");
  await follow("queue://emails");
  await see(/^0$/, tile(page, "Running"));
  await check("web-waiting", "newsletter");
  const sent = done("emails");
  await click("Delete all");
  await check("web-purge", "Retries and reminders stay");
  await click("Delete permanently");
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

async function runAllRetries(page) {
  breakDown("partner");
  await send("webhooks", range(2100, 295), { url: "https://partner.example/hooks" });
  await open("Listeners");
  await row("call_webhook").getByRole("link", { name: "300", exact: true }).first().click();
  repair("partner");
  await click("Run all now");
  await check("web-run-all", "300 retrying messages");
  await checkOnPhone("web-run-all", page.getByRole("button", { name: "Run them now" }));
  await click("Run them now");
  await see("Released 300 retrying messages");
  await expectDone("webhooks", [...range(2000, 6), ...range(2100, 295)]);
}

async function runOnlyCountedReminders(page) {
  const before = done("invoices");
  await send("invoices", range(3100, 3), {}, 30 * 24 * 3600);
  await open("Messages");
  await row("queue://invoices").getByRole("link", { name: "3", exact: true }).click();
  await click("Run all now");
  await see("3 scheduled messages", dialog());

  // Two of the counted reminders go, so that their number alone would reach the new reminders.
  const colleague = await page.context().browser().newPage();
  await colleague.goto(consoleLink);
  await colleague.goto(page.url());
  for (const order of [3100, 3101]) {
    const reminder = colleague.getByRole("row").filter({ hasText: `"order":${order}` });
    await click("Run now", reminder);
    await reminder.waitFor({ state: "detached" });
  }
  await colleague.close();
  await send("invoices", range(3200, 4), {}, 30 * 24 * 3600);

  await click("Run them now");
  assert.equal(await page.getByText(/^Released \d scheduled/).textContent(), "Released 1 scheduled message");
  await click("Dismiss");
  await expectDone("invoices", [...before, ...range(3100, 3)]);
}

async function removeFloodOfOneCustomer(page) {
  const before = done("payments");
  const envelope = { about: "a payment that the shop's checkout has asked for, in version 3 of the schema" };
  await pause(page, "take_payment");
  await send("payments", range(10_000, 50), { ...envelope, customer: "shop-4" });
  await send("payments", range(20_000, 2000), { ...envelope, customer: "shop-42" });
  await send("payments", range(10_050, 50), { ...envelope, customer: "shop-420" });
  await search(page, "shop-42");
  await see("Found 2,050 messages");
  await check("web-flood-search", '"order":20024');
  await checkOnPhone("web-flood-search", page.getByRole("button", { name: "Delete all matches" }));

  await click("Delete all matches");
  await check("web-flood-by-text", "2,050 waiting messages");
  await checkOnPhone("web-flood-by-text", page.getByLabel("longer values"));
  await click("Delete permanently");
  await click("Cancel");

  await click(/"order":20000/);
  await value('"shop-42"').click();
  await see("Found 2,000 messages");
  await page.reload();
  await check("web-flood-exact", "Found 2,000 messages");
  await click("Delete all matches");
  await check("web-flood", "2,000 waiting messages");
  await checkOnPhone("web-flood", dialog().getByText("/customer"));
  await click("Delete permanently");
  await see("Deleted 2,000 waiting messages");
  await resume("take_payment");
  await expectDone("payments", [...before, ...range(10_000, 100)]);
}

async function narrowDownDeadLetters(page) {
  // The two accounts are the same floating-point number.
  const [account, neighbour] = ["36893488147419103233", "36893488147419103234"];
  const letters = [[account, "ada", "eu"], [account, "ada", "eu-2"], [account, "adam", "eu"], [neighbour, "ada", "eu"]];
  const [url, token] = consoleLink.split("#token=");
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  for (const [number, group, region] of letters) {
    const payload = `{"card":"expired","from/to":[{},{"account":${number},"bank":"Banca Blu"}]}`;
    const body = `{"destination":"payments","payload":${payload},"group":"${group}","properties":{"region":"${region}"}}`;
    assert.ok((await fetch(`${url}/api/v1/send`, { method: "POST", headers, body })).ok);
  }
  await open("Dead letters");
  await see("6 dead letters", card("take_payment"));
  await follow("Browse");

  await click(new RegExp(account.slice(-8)));
  await check("web-values", "Click an underlined value");
  await checkOnPhone("web-values", value(account));
  await value(account).click();
  await see("Found 3 among");
  for (const [text, tally] of [["ada", "Found 2 among"], ["eu", "Found 1 among"]]) {
    await row(/ada(?!m)/).locator("button.preview").first().click();
    await value(text).click();
    await see(tally);
  }
  await check("web-conditions", "Dead letters of take_payment");
  await checkOnPhone("web-conditions", page.getByRole("link", { name: /^Remove.*account/ }));
  await follow(/^Remove.*account/);
  await see("Found 2 among");

  await search(page, `  "account": ${account},`);
  await see("Found 3 among");
  await search(page, `"account": ${neighbour}`);
  await see("Found 1 among");
  await search(page, '"bank": "Banca"');
  await check("web-no-equals", "Found 0 among");
  await checkOnPhone("web-no-equals", page.getByRole("link", { name: /as text/ }));
  await follow(/as text/);
  await click("Delete all matches");
  await page.getByLabel("longer values").check();
  await click("Delete permanently");
  await see("Deleted 4 dead letters");
}

async function explainLimitedQueue(page) {
  await open("Messages");
  await click("Send a message");
  await page.getByLabel("Destination").selectOption("queue://texts");
  await page.getByLabel("Payload").fill('{"order": 6000}');
  await check("web-send", "Send a message");
  await checkOnPhone("web-send", page.getByRole("button", { name: "Send", exact: true }));
  await click("Send");
  await expectDone("texts", [6000]);

  await send("texts", range(6001, 10));
  const reason = "rate_limit of 1 in 1h, for all instances together";
  await see(reason, row("queue://texts"));
  await open("Flow");
  await check("web-limited-flow", reason);
  await checkOnPhone("web-limited-flow", card("Held back").getByText(reason));
  await open("Listeners");
  await check("web-limited-listeners", reason);
  await follow("send_text");
  await see(reason, card("Held back"));
  await check("web-limited-listener", "Rate limit");
  await checkOnPhone("web-limited-listener", page.getByRole("button", { name: "Pause" }));
}

async function purgeWhileOthersComeDue(page) {
  const before = done("webhooks");
  breakDown("network");
  await send("webhooks", range(2500, 20));
  await open("Listeners");
  await row("call_webhook").getByRole("link", { name: "20", exact: true }).first().waitFor();
  await pause(page, "call_webhook");
  repair("network");
  await send("webhooks", range(2600, 3), { template: "reminder" }, 2);
  await send("webhooks", range(30_000, 100));
  await open("Messages");
  await follow("queue://webhooks");
  await see("20 due", tile(page, "Retrying"));
  await see("3 due", tile(page, "Scheduled"));
  await tile(page, "Waiting").click();
  await see("Waiting messages");
  await check("web-due", "Paused by an operator");
  await checkOnPhone("web-due", tile(page, "Dead"), page.getByRole("button", { name: "Delete all" }));
  await click("Delete all");
  await see("100 waiting messages", dialog());
  await send("webhooks", range(2700, 7));
  await click("Delete permanently");
  await see("Deleted 100 waiting messages");
  await resume("call_webhook");
  await expectDone("webhooks", [...before, ...range(2500, 20), ...range(2600, 3), ...range(2700, 7)]);
}

drive([
  seeBothWorkers, outage, longRetry, stuckWorker, runawayBacklog, findOrder, cancelReminder, findLettersOfRemovedListener,
  runAllRetries, runOnlyCountedReminders, removeFloodOfOneCustomer, narrowDownDeadLetters,
  explainLimitedQueue, purgeWhileOthersComeDue,
]);

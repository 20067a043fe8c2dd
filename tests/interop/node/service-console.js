// Drives the consoles of the applications in `../service_console.rs`. Usage: node
// service-console.js URL EMPTY_URL
//
// If CONSOLE_SCREENSHOTS names a directory, the script first generates a minute of traffic for the
// charts, and then saves a screenshot of every page.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { ATTRIBUTES, assertNoInjection, refuseHandlersAsText, visit, visitHostileLocations, withoutPolicy } = require("./hostile.js");
const { card, check, checkOnPhone, click, dialog, drive, follow, open, post, row, screenshots, see } = require("./service-pages.js");

const [base, emptyLink] = process.argv.slice(2);
const TOKEN = "correct-horse-battery";
const ATTACK = `"><img src=x onerror=alert()><script>alert()</script>`;

async function api(path) {
  const response = await fetch(`${base}/ops/messaging/api/v1/${path}`, { headers: { authorization: `Bearer ${TOKEN}` } });
  assert.ok(response.ok, `${path}: ${response.status}`);
  return response.json();
}

async function waitFor(path, condition) {
  for (let attempt = 0; attempt < 1200; attempt++) {
    const result = await api(path);
    if (condition(result)) return result;
    await sleep(100);
  }
  assert.fail(`${path} never satisfied ${condition}`);
}

const send = (destination, bodies) => post(`${base}/send/${encodeURIComponent(destination)}`, bodies);

let lastId = 48200;
function order(count, changes = {}) {
  const body = () => ({ id: ++lastId, payment: "invoice", customer: { name: "Ada Rossi" }, total: 18.5, ...changes });
  return send("topic://orders", Array.from({ length: count }, body));
}

const gatewayRow = () => row("payment gateway returned");

async function isInert(within) {
  await see(ATTACK, within);
  await assertNoInjection(within.page());
}

async function visitEmptyPages(page) {
  await page.goto(emptyLink);
  await check("empty-flow", "Nothing flows yet");
  await see("Read-only");
  for (const section of ["Listeners", "Messages", "Dead letters", "Jobs", "Sagas", "Outbox"]) {
    await open(section);
    await page.getByRole("heading", { name: `No ${section.toLowerCase()}` }).waitFor();
    await check(`empty-${section.toLowerCase().replace(" ", "-")}`, "appears here");
  }
}

async function signIn(page) {
  await page.goto(`${base}/ops/messaging`);
  await page.getByLabel("Token").fill("wrong");
  await click("Sign in");
  await check("sign-in", "invalid token");
  await page.getByLabel("Token").fill(TOKEN);
  await click("Sign in");
  await check("idle-flow", "No handler has failed.");
}

/** Makes 100 orders fail, for two causes. */
async function seed() {
  await order(70, { payment: "card", millis: 100 });
  await order(30, { customer: ATTACK, [ATTACK]: ATTACK });
  await order(2, { bounces: true });
  await waitFor("causes/charge_order", (it) => it.count === 100);
  for (let step = 0; screenshots && step < 240; step++) {
    const count = Math.round(9 + 5 * Math.sin(step / 17) + 2 * Math.sin(step / 5));
    await Promise.all([order(count, { millis: 8 + (step % 7) * 4, mail_millis: 45 }), sleep(250)]);
  }
}

async function watchFlow(page) {
  const diagram = page.getByRole("group", { name: "Flow of messages" });
  await see("100 to review", diagram);
  await see("2 retrying", diagram);
  await isInert(card("Dead letters by cause"));
  await check("flow", "451 mailbox busy");
  await click("Show as Mermaid");
  await check("mermaid", /n\d+\["charge_order"\]/);
  await click("Close");
  await diagram.getByRole("link", { name: /mail_receipt/ }).click();
  await see(/^in \d+ min/, card("Waiting for a retry"));
  await check("listener", "cannot send the receipt: 451 mailbox busy");

  await open("Listeners");
  await click("Pause", row("mail_receipt"));
  await see("Paused", row("mail_receipt"));
  await check("listeners", "charge_order");
  await order(1, { note: ATTACK });
  await waitFor("messages/waiting?queue=queue://receipts&search=onerror", (it) => it.messages.length === 1);
  await open("Messages");
  await check("messages", "queue://receipts");
  await page.getByLabel("Search messages").fill("onerror");
  await click("Search");
  await see("onerror", card("Waiting in queue://receipts"));
  await isInert(card("Dead letters of charge_order"));
  await check("search", "Found 31 messages");
  await click("Show more");
  await see("Found 31 among");
  assert.equal(await card("Not searched completely").count(), 0);
  await cutSearchShort(page);
  await open("Listeners");
  await click("Resume");
  await waitFor("listeners/mail_receipt", (it) => it.state === "running");
  await follow("charge_order");
  await isInert(card("Recent errors"));
}

/** Repeats the search while the broker seems to show only the first page of dead letters. */
async function cutSearchShort(page) {
  const isListing = (url) => url.pathname.endsWith("/messages/dead");
  await page.route(isListing, async (route) => {
    const listing = await (await route.fetch()).json();
    await route.fulfill({ json: { ...listing, next: null, is_complete: false } });
  });

  await page.reload();
  await see("Found 26 messages so far");
  assert.equal(await card("Dead letters of charge_order").locator(".badge").first().innerText(), "25+");
  await page.unroute(isListing);
}

/** Runs `step` while the service seems to have `changes` in its overview. */
async function withOverview(page, changes, step) {
  const json = { ...(await api("overview")), ...changes };
  await page.route("**/overview?", (route) => route.fulfill({ json }));
  await step();
  await page.unroute("**/overview?");
}

async function chooseDestination(page) {
  await open("Flow");
  await click("Send a message");
  assert.ok(await page.getByLabel("Destination").evaluate((select) => select.validity.valueMissing));
  await check("send", "Payload");
  await page.getByLabel("Destination").selectOption("topic://orders");
  await see("Other services receive it too");
  await click("Cancel");

  await follow("mail_receipt");
  await see("All listeners");
  await click("Send a message");
  assert.equal(await page.getByLabel("Destination").inputValue(), "queue://receipts");
  await click("Cancel");
}

async function readBanner(page) {
  await withOverview(page, { problems: [`queue \`${ATTACK}\` is full, and a lone \` stays`] }, async () => {
    await open("Flow");
    await isInert(page.locator("#problems code"));
    assert.equal(await page.locator("#problems").textContent(), `queue ${ATTACK} is full, and a lone \` stays`);
    await checkOnPhone("banner", page.locator("#problems code"));
  });
}

async function inspectWithoutMaySend(page) {
  await withOverview(page, { may_send: false }, async () => {
    await open("Dead letters");
    await follow("is not a customer");
    await page.locator("button.preview").first().click();
    await check("letter-without-edit", "app.replay");
    assert.deepEqual(await dialog().getByRole("button", { name: /^(Retry|Edit)$/ }).allTextContents(), ["Retry"]);
    await click("Close");
  });
}

async function inspectReadOnly(page) {
  const actions = page.getByRole("button", { name: /^(Retry|Run|Edit|Delete|Send|Pause|Resume)\b/ });
  await withOverview(page, { read_only: true, may_send: false }, async () => {
    await open("Messages");
    await follow("queue://receipts");
    await page.locator("a.tile", { hasText: "Retrying" }).click();
    await see("bounces", card("Retrying messages"));
    assert.equal(await actions.count(), 0);
    await open("Dead letters");
    await follow("is not a customer");
    await page.locator("button.preview").first().click();
    await see("app.replay");
    assert.equal(await actions.count(), 0);
    await click("Close");

    const [download] = await Promise.all([page.waitForEvent("download"), click("Download all")]);
    assert.match(download.suggestedFilename(), /^charge_order-dead-letters-\d+\.json$/);
    assert.equal(JSON.parse(readFileSync(await download.path(), "utf8")).letters.length, 30);
  });
}

async function retryOneCause(page) {
  const others = await waitFor("listeners/count_order", (it) => it.handled === lastId - 48200);
  const before = await waitFor("listeners/charge_order", (it) => it.handled + it.failed === others.handled);
  await open("Dead letters");
  await isInert(page.getByRole("table"));
  await check("dead-letters", "100 dead letters");

  await post(`${base}/repair`);
  await click("Retry", gatewayRow());
  await check("confirm", "70 dead letters");
  await click("Cancel");
  assert.deepEqual((await api("overview")).actions, []);
  await click("Retry", gatewayRow());
  await click("Retry letters");
  await page.getByRole("progressbar", { name: "Progress" }).waitFor();
  await check("progress", "to go");
  await see("Retried 70 dead letters");
  await gatewayRow().waitFor({ state: "detached" });
  await see("30 dead letters");

  await waitFor("listeners/charge_order", (it) => it.handled === before.handled + 70);
  assert.equal((await api("causes/charge_order")).count, 30);
  assert.equal((await api("listeners/count_order")).handled, others.handled, "the second subscriber sees nothing again");
}

async function handleHostileLetters(page) {
  await follow("is not a customer");
  await isInert(page.getByRole("table"));
  await check("letters", "Page 1");
  await click("Next");
  await see("Page 2");
  await page.locator("button.preview").first().click();
  await isInert(dialog().locator(".notice"));
  await check("letter", "app.replay");
  const [download] = await Promise.all([page.waitForEvent("download"), click("Download")]);
  const file = JSON.parse(readFileSync(await download.path(), "utf8"));
  await see(download.suggestedFilename(), dialog());
  assert.ok(download.suggestedFilename().includes(file.message.id.replace(/[^\w-]/g, "-")));
  assert.equal(file.message.destination, "topic://orders");
  assert.equal(JSON.parse(file.message.body.text).customer, ATTACK);

  await click("Edit");
  await page.getByLabel("Body").fill('{"id": 1, "customer": {"name": "Grace"}}');
  await click("Retry with changes");
  await see("Retried 1 dead letter");
  await see("29 dead letters");
  // The first row may still show the letter that was just retried.
  await click("Delete", page.getByRole("table").getByRole("row").last());
  await click("Delete permanently");
  await see("28 dead letters");
  await click("Retry all");
  await click("Retry letters");
  await isInert(page.locator("#action-panels"));
  await waitFor("overview", (it) => it.actions.every((action) => !action.is_running));
  const deletion = page.waitForRequest("**/delete");
  await click("Delete all");
  await isInert(dialog());
  await click("Delete permanently");
  await see("Deleted 28 dead letters");
  assert.ok((await deletion).postDataJSON().counted_by, "the audit trail gets the conditions");
  await open("Dead letters");
  await see("No dead letters");
}

async function runJobAndClearOutbox(page) {
  await open("Jobs");
  await click("Run now");
  await click("Run job");
  await check("jobs", "Succeeded");
  await open("Outbox");
  await check("outbox", "queue://archive");
  await page.locator("button.preview").click();
  await see("February", dialog());
  await click("Close");
  await click("Retry");
  await see("is due again");
  await click("Discard");
  await click("Discard permanently");
  await see("No row has failed");
}

async function retryAndAbortSaga(page) {
  await send("parcels", [ATTACK, "P-1042", "P-1043"].map((parcel) => ({ parcel })));
  await waitFor("sagas", (it) => it[0]?.instances === 3);
  await send("deliveries", [{ parcel: ATTACK }]);
  // The list of sagas does not refresh itself, so the failure must be stored before the page opens.
  await waitFor("sagas", (counts) => counts.some((it) => it.status === "failing"));
  await open("Sagas");
  await check("sagas", "Failing");
  await row("Failing").getByRole("link").click();
  await isInert(card("The oldest failing instances"));
  for (const [key, text] of [["P-1", "No such instance"], [ATTACK, "Timeout overdue"]]) {
    await open("Sagas");
    await page.getByLabel("Key of an instance").fill(key);
    await click("Find");
    await see(text);
  }
  await isInert(page.getByRole("heading", { level: 1 }));
  await check("saga", "nobody is at home");

  await click("Retry");
  await isInert(dialog());
  await click("Retry instance");
  await see(/^Delivered$/, row("Handled"));
  assert.equal(await page.locator("pre").textContent(), '"Delivered"');
  await click("Abort");
  await click("Abort instance");
  await row("Aborted").waitFor();
  assert.equal(await page.getByRole("button", { name: /^(Retry|Abort)$/ }).count(), 0);
}

async function openHostileSearches(page) {
  const invalid = [
    { group: ATTRIBUTES },
    { search: ATTRIBUTES },
    { property: { name: ATTRIBUTES, text: "" } },
    { field: { pointer: "", json: ATTRIBUTES } },
    { group: "a", field: ATTRIBUTES },
    null,
  ];
  for (const segment of [...invalid.map((it) => JSON.stringify(it)), "{"]) {
    await visit(page, "messages", "search", "", segment);
    await see("This link has an invalid search condition");
  }
  for (const condition of [{ group: ATTACK }, { property: { name: ATTACK, text: ATTACK } }]) {
    await visit(page, "messages", "search", "", JSON.stringify(condition));
    await see("Found 0");
    await isInert(page.getByLabel("Conditions"));
  }
}

async function showHostileName(page) {
  await send(ATTACK, [ATTRIBUTES]);
  await open("Flow");
  await page.locator(".node", { hasText: "<img src=x" }).waitFor();
  await assertNoInjection(page);
}

/** Leaves the result of a retry on the page. It stays, because the letter has failed again. */
async function failAgain(page) {
  await page.emulateMedia({ colorScheme: "dark" });
  await order(1, { customer: "Nobody" });
  await open("Dead letters");
  await click("Retry", row("Nobody is not a customer"));
  await click("Retry letters");
  await check("failed-again", "1 failed again");
  await checkOnPhone("failed-again", page.getByRole("button", { name: /^Download/ }), row("Nobody").getByRole("button", { name: "Delete" }));
}

async function changeAppearance(page) {
  await page.emulateMedia({ colorScheme: "dark" });
  await open("Flow");
  await check("dark", "Latest errors");
  await page.setViewportSize({ width: 420, height: 780 });
  await check("narrow", "Latest errors");
  const { y } = await page.getByRole("main").boundingBox();
  assert.ok(y <= 100, `the header is ${y} pixels high`);
  await click("Sign out");
  await page.getByLabel("Token").waitFor();
  assert.equal(await page.locator("#action-panels").textContent(), "");
}

drive([
  visitEmptyPages, signIn, seed, watchFlow, chooseDestination, readBanner, inspectWithoutMaySend,
  inspectReadOnly, retryOneCause, withoutPolicy(handleHostileLetters, runJobAndClearOutbox, retryAndAbortSaga),
  withoutPolicy(openHostileSearches, showHostileName, visitHostileLocations, refuseHandlersAsText),
  failAgain, changeAppearance,
]);

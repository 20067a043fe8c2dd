// Follows an order through the history of the service in `../service_console.rs`.
// Usage: node history.js URL

const assert = require("node:assert/strict");
const { card, check, checkOnPhone, click, dialog, drive, follow, open, see } = require("./service-pages.js");

const [url] = process.argv.slice(2);

async function search(page, text) {
  await open("Messages");
  await page.getByLabel("Search messages").fill(text);
  await click("Search");
}

const openFirst = (title) => card(title).locator("button.preview").first().click();

async function reachEmailInTwoClicks(page) {
  await page.goto(`${url}#token=correct_horse_battery`);
  await search(page, "4711");
  await check("history-search", "Found 0 unfinished messages and 2 attempts");
  await checkOnPhone("history-search", card("History of on_order").getByText("Handled"));

  await openFirst("History of on_order");
  await check("timeline", "sent to queue://emails");
  const entries = await dialog().locator(".timeline .summary").allInnerTexts();
  assert.deepEqual(entries.map((it) => it.replace(/\s+/g, " ")), ["on_order Retrying", "on_order Handled", "on_email Handled"]);
  await see("the warehouse has answered with HTTP 503", dialog());
  await checkOnPhone("timeline", dialog().locator(".timeline .preview"));
  await page.emulateMedia({ colorScheme: "dark" });
  await check("timeline-dark", "sent to queue://emails");
  await page.emulateMedia({ colorScheme: "light" });

  await dialog().locator(".timeline .preview").click();
  await see("Message in the history of on_email");
  await see('"ada@example.com"', dialog());
  await click("Close", dialog());
}

async function findOutputThatIsStillWaiting(page) {
  await search(page, "4712");
  await openFirst("History of on_order");
  await check("timeline-unrecorded", "Sent; no attempt recorded");
  await dialog().getByRole("link", { name: "Search the unfinished messages" }).click();
  await see("<b>parcel</b>", card("Waiting in queue://parcels"));
  await check("history-empty", "It may still have run.");
}

async function seeAttemptsOfDeadLetter(page) {
  await search(page, "4710");
  await openFirst("Dead letters of on_order");
  await check("timeline-dead-letter", "Attempt 2");
  await see("Dead lettered", dialog());
  await click("Close", dialog());
}

async function browseHistoryOfListener() {
  await open("Listeners");
  await follow("on_order");
  await see("Kept for");
  await follow("History");
  await check("history-page", "The history covers on_order in this process only");
}

drive([reachEmailInTwoClicks, findOutputThatIsStillWaiting, seeAttemptsOfDeadLetter, browseHistoryOfListener]);

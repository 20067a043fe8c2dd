// Frees the full store of the service in `../service_console.rs`. Usage: node full-store.js URL

const assert = require("node:assert/strict");
const { card, check, checkOnPhone, click, dialog, drive, follow, open, row, see } = require("./service-pages.js");

const [base] = process.argv.slice(2);
const ABANDONED = 'topic://events (subscription "audit" of client "shop")';

const publish = async () => (await fetch(`${base}/publish`, { method: "POST" })).ok;

async function fillStore(page) {
  let published = 0;
  while (published < 1000 && (await publish())) published++;
  assert.ok(published > 0 && published < 1000, `${published} events fit`);

  await page.goto(`${base}/console/#token=correct_horse_battery`);
  const banner = page.locator("#problems");
  await see(/store.*largest backlogs: subscription audit of topic:\/\/events/, banner);
  await checkOnPhone("full-store-banner", banner);
}

async function emptyAbandonedSubscription(page) {
  await see(/\d+ without a listener/);
  await checkOnPhone("full-store-flow", page.getByText("without a listener"));
  await open("Messages");
  await see("No consumer", row(ABANDONED));
  await checkOnPhone("full-store-messages", row(ABANDONED).getByText("No consumer"));

  await page.getByLabel("Search messages").fill("order 4711");
  await click("Search");
  await see("order 4711 is paid", card(`Waiting in ${ABANDONED}`));

  await open("Messages");
  await follow(ABANDONED);
  await see("order 4711 is paid");
  await checkOnPhone("full-store-subscription", page.getByText("delete_subscription"));
  await click("Delete all");
  await click("Delete permanently");
  await see(/Deleted \d+ waiting messages/);
  await check("full-store-emptied", "no messages under this name");
  assert.ok(await publish());
}

async function learnWhyRemindersStay() {
  await open("Messages");
  await follow("queue://reminders");
  await see("call back");
  await click("Delete all");
  await check("due-reminders", "a bulk action spares them");
  await click("Close", dialog());
}

async function runReminderNow(page) {
  await page.locator("a.tile", { hasText: "Scheduled" }).click();
  await check("scheduled", "renew the contract");
  await checkOnPhone("scheduled", page.getByRole("button", { name: "Run all now" }));
  await page.locator("button.preview", { hasText: "renew the contract" }).click();
  await check("scheduled-message", "Persistent");
  await click("Run now", dialog());
  await see("Released 1 scheduled message");
}

async function resumeAfterRateLimit(page) {
  await open("Listeners");
  await check("rate-limited", "Rate limited");
  await checkOnPhone("rate-limited", row("queue://texts").getByRole("button", { name: "Resume" }));
  await click("Resume", row("queue://texts"));
  await follow("text");
  await see("2 in total", page.locator(".tile", { hasText: "Failed" }));
}

drive([fillStore, emptyAbandonedSubscription, learnWhyRemindersStay, runReminderNow, resumeAfterRateLimit]);

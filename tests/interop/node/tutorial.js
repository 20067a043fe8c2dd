// Finds the e-mail that holds up the tutorial's queue, and deletes it.

const { check, click, drive, follow, open, row } = require("./service-pages.js");

async function deleteBadEmail(page) {
  await page.goto(`http://${process.argv[2]}/console`);
  await page.getByLabel("Token").fill("only-for-this-tutorial");
  await click("Sign in");
  await open("Messages");
  await check("tutorial-queues", "queue://emails");

  await follow("queue://emails");
  await follow("Retrying");
  await check("tutorial-retry", "The broker does not store the errors");
  await click("Delete", row('"order_id":1'));
  await click("Delete permanently");
  await check("tutorial-deleted", "No retrying messages.");
}

drive([deleteBadEmail]);

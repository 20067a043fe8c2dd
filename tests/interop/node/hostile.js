// Checks that a console is safe by itself, because a proxy can replace its content security policy.

const assert = require("node:assert/strict");

/** Data that would run a script if it became the attributes of an element. */
const ATTRIBUTES = { autofocus: true, tabindex: 0, onfocus: "window.isHijacked = true" };

/** Returns a step that runs `steps` without the content security policy. */
const withoutPolicy = (...steps) => async (page) => {
  const session = await page.context().newCDPSession(page);
  await session.send("Page.enable");
  await session.send("Page.setBypassCSP", { enabled: true });
  await page.reload();
  // The policy would refuse this assignment.
  await page.evaluate(() => (document.createElement("p").innerHTML = "<b>"));

  for (const step of steps) await step(page);

  await session.send("Page.setBypassCSP", { enabled: false });
  await page.reload();
};

async function assertNoInjection(page) {
  const injected = page.locator("body script, [onerror], [onfocus], [href^=javascript]");
  assert.equal(await injected.count(), 0, page.url());
  assert.equal(await page.evaluate(() => window.isHijacked), undefined, page.url());
}

/** Opens the location with these `segments`, and waits until its page has replaced the old one. */
async function visit(page, ...segments) {
  const old = await page.waitForSelector("#page > *");
  await page.evaluate((path) => (location.hash = `#/${path}`), segments.map(encodeURIComponent).join("/"));
  await old.waitForElementState("hidden");
  await assertNoInjection(page);
}

/** Puts markup and attributes into the location of each section. */
async function visitHostileLocations(page) {
  const start = page.url();
  const links = page.getByRole("navigation").getByRole("link");
  await links.first().waitFor();
  for (const section of await links.evaluateAll((all) => all.map((it) => it.hash.slice(2)))) {
    for (const name of [`"><img src=x onerror="${ATTRIBUTES.onfocus}">`, JSON.stringify(ATTRIBUTES)]) {
      await visit(page, section, name);
      await visit(page, section, name, name, name);
    }
  }
  await page.goto(start);
}

async function refuseHandlersAsText(page) {
  const create = async (attributes) => {
    const { h } = await import(new URL("shared/dom.js", document.querySelector("script[type=module]").src));
    h("code", attributes);
  };
  for (const name of ["onfocus", "ONFOCUS", "onclick"]) {
    await assert.rejects(page.evaluate(create, { [name]: ATTRIBUTES.onfocus }), /event handler/);
  }
}

/** Returns whether a line of the browser's log is about a request with one of these attacks. */
const isAboutAttack = (line) => line.location().url.includes("isHijacked") && /status of 400/.test(line.text());

module.exports = { ATTRIBUTES, assertNoInjection, isAboutAttack, refuseHandlersAsText, visit, visitHostileLocations, withoutPolicy };

// Opens each page of the built guide that has a diagram, and fails unless all are drawn, in a light
// and a dark theme.
// Usage: node book-diagrams.js BOOK_HTML_DIRECTORY [PAGE...]
//
// If BOOK_SCREENSHOTS names a directory, the script saves a picture of every diagram there.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { readdirSync, readFileSync } = require("node:fs");
const path = require("node:path");
const { pathToFileURL } = require("node:url");
const { chromium } = require("playwright-core");

const book = path.resolve(process.argv[2]);
const namedPages = process.argv.slice(3);
const screenshots = process.env.BOOK_SCREENSHOTS;
// The book's themes, and those that Mermaid must use with them.
const THEMES = { light: "neutral", navy: "dark" };

const countDiagrams = (file) => readFileSync(path.join(book, file), "utf8").split('class="language-mermaid').length - 1;

async function check(page, file) {
  const failure = new Promise((_, reject) => {
    page.on("pageerror", reject);
    page.on("console", (message) => message.type() === "error" && reject(new Error(message.text())));
  });
  await Promise.race([failure, page.goto(pathToFileURL(path.join(book, file)).href)]);

  for (const [theme, mermaidTheme] of Object.entries(THEMES)) {
    await page.locator(`#mdbook-theme-${theme}`).dispatchEvent("click");
    const figures = page.locator(`figure[data-diagram=${mermaidTheme}] > svg`);
    for (let index = 0; index < countDiagrams(file); index++) {
      await Promise.race([failure, figures.nth(index).waitFor()]);
      if (screenshots) {
        const name = `${file.replaceAll(path.sep, "-").replace(".html", "")}-${index + 1}-${theme}.png`;
        await figures.nth(index).screenshot({ path: path.join(screenshots, name) });
      }
    }
  }
}

async function main() {
  // `print.html` repeats all pages.
  const pages = readdirSync(book, { recursive: true }).filter((file) => file.endsWith(".html") && file !== "print.html");
  const files = (namedPages.length > 0 ? namedPages : pages).filter(countDiagrams);
  assert.ok(files.length > 0, `${book} has no diagrams`);

  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  try {
    const context = await browser.newContext({ viewport: { width: 1280, height: 1200 }, offline: true });
    for (const file of files) {
      const page = await context.newPage();
      try {
        await check(page, file);
        console.log(`${file}: ${countDiagrams(file)} drawn`);
      } catch (error) {
        console.error(`${file}: ${error.message}`);
        process.exitCode = 1;
      }
      await page.close();
    }
  } finally {
    await browser.close();
  }
}

main();

// Validates the AsyncAPI document in the file given as the argument, and prints the ids of its
// operations.
const { readFileSync } = require("node:fs");
const { Parser, DiagnosticSeverity } = require("@asyncapi/parser");

new Parser().parse(readFileSync(process.argv[2], "utf8")).then(({ document, diagnostics }) => {
  const problems = diagnostics.filter(({ severity }) => severity <= DiagnosticSeverity.Warning);
  for (const { path, message } of problems) {
    console.error(`${path.join(".")}: ${message}`);
  }
  if (!document || problems.length > 0) {
    process.exitCode = 1;
    return;
  }
  console.log(document.operations().all().map((operation) => operation.id()).sort().join(" "));
});

// Reads AsyncAPI documents with the parser of the AsyncAPI project, and compares each message's examples with its
// schemas. Fails if it has a problem.
const { readFileSync } = require("node:fs");
const { Parser } = require("@asyncapi/parser");
const ajv = new (require("ajv"))({ strict: false, allErrors: true, logger: false });
require("ajv-formats")(ajv);

const IS_ERROR_OR_WARNING = ({ severity }) => severity < 2;

async function problems(file) {
  const { document, diagnostics } = await new Parser().parse(readFileSync(file, "utf8"));
  const all = diagnostics.filter(IS_ERROR_OR_WARNING).map(({ path, message }) => `${path.join(".")}: ${message}`);
  for (const message of document?.messages() ?? []) {
    if (message.examples().isEmpty()) all.push(`${message.id()} has no example`);
    for (const example of message.examples()) {
      for (const part of ["headers", "payload"]) {
        if (!ajv.validate(message[part]().json(), example[part]())) {
          all.push(`the ${part} of ${message.id()}: ${ajv.errorsText()}`);
        }
      }
    }
  }
  return all;
}

(async () => {
  for (const file of process.argv.slice(2)) {
    for (const problem of await problems(file)) {
      console.log(`${file}: ${problem}`);
      process.exitCode = 1;
    }
  }
})();

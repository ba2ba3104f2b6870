// Reads AsyncAPI documents with the parser of the AsyncAPI project, and compares each message's examples with its
// schemas. Fails if it has a complaint.
const { readFileSync } = require("node:fs");
const { Parser } = require("@asyncapi/parser");
const ajv = new (require("ajv"))({ strict: false, allErrors: true, logger: false });
require("ajv-formats")(ajv);

const IS_ERROR_OR_WARNING = ({ severity }) => severity < 2;

async function complaints(file) {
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
    for (const complaint of await complaints(file)) {
      console.log(`${file}: ${complaint}`);
      process.exitCode = 1;
    }
  }
})();

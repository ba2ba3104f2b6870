// Runs oauth2-mock-server. POST /mint?ALGORITHM signs the claims in the body, and adds a key for a new algorithm.
const { json } = require("stream/consumers");
const { OAuth2Server } = require("oauth2-mock-server");

const { issuer, service } = new OAuth2Server();
// A second argument is the address that tokens and discovery name, as behind an ingress.
issuer.url = process.argv[3] ?? process.argv[2];

const server = require("http").createServer(async (request, response) => {
  const [path, kid] = request.url.split("?");
  if (path !== "/mint") return service.requestHandler(request, response);
  const claims = { aud: "shop", sub: "bob", ...await json(request) };
  if (!issuer.keys.get(kid)) await issuer.keys.generate(kid, { kid });
  response.end(await issuer.buildToken({ kid, scopesOrTransform: (_, payload) => Object.assign(payload, claims) }));
});

// A real issuer has a key before its first token, and a service is not ready without one.
issuer.keys.generate("RS256", { kid: "RS256" }).then(() => server.listen(new URL(process.argv[2]).port, "127.0.0.1"));

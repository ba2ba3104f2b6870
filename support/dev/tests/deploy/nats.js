// Writes certificates, credentials and one server configuration for each way to log in, into the current folder.
const { execSync } = require("child_process");
const { writeFileSync: write } = require("fs");
const jwt = require("@nats-io/jwt");

async function main() {
  process.umask(0o022); // the server runs as another user
  execSync(`openssl req -x509 -nodes -subj /CN=ca -out ca -keyout ca.key &&
    openssl req -x509 -nodes -subj /CN=peer -out cert -keyout key -CA ca -CAkey ca.key \
      -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE &&
    chmod a+r key`, { stdio: "pipe" });
  const here = process.cwd();
  const tls = `cert_file: "${here}/cert", key_file: "${here}/key", ca_file: "${here}/ca"`;

  const [operator, system, account, user] = [jwt.createOperator(), jwt.createAccount(), jwt.createAccount(), jwt.createUser()];
  const limits = { conn: -1, subs: -1, data: -1, payload: -1, disk_storage: -1, mem_storage: -1, streams: -1, consumer: -1 };
  const userJwt = await jwt.encodeUser("user", user, account);
  write("seed", user.getSeed());
  write("creds", jwt.fmtCreds(userJwt, user));

  write("token.conf", "authorization { token: secret }");
  write("password.conf", "authorization { user: me, password: secret }");
  write("nkey.conf", `authorization { users: [{ nkey: ${user.getPublicKey()} }] }`);
  write("tls.conf", `tls { ${tls}, verify: true }`);
  write("tlsfirst.conf", `tls { ${tls}, handshake_first: true }`);
  write("websocket.conf", `websocket { listen: "127.0.0.1:${process.argv[2]}", no_tls: true }`);
  write("domain.conf", `jetstream { domain: hub }
    authorization { users: [{ user: me, password: secret, permissions: { subscribe: "mine.>" } }] }`);
  write("operator.conf", `operator: "${await jwt.encodeOperator("operator", operator)}"
    system_account: ${system.getPublicKey()}
    resolver: MEMORY
    resolver_preload {
      ${system.getPublicKey()}: "${await jwt.encodeAccount("system", system, {}, { signer: operator })}"
      ${account.getPublicKey()}: "${await jwt.encodeAccount("account", account, { limits }, { signer: operator })}"
    }`);
}

main();

// An OIDC provider for `../login.rs`. It prints its URL, and exits when its standard input closes.
//
// The client `shop` gets tokens with the client credentials grant. The `resource` parameter selects
// the audience.
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import Provider from "oidc-provider";

const RESOURCES = {
  "urn:rs256": { audience: "mq", alg: "RS256" },
  "urn:ps256": { audience: "mq", alg: "PS256" },
  "urn:es256": { audience: "mq", alg: "ES256" },
  "urn:other": { audience: "other", alg: "RS256" },
  "urn:brief": { audience: "mq", alg: "RS256", seconds: 1 },
};

const key = (type, options) => generateKeyPairSync(type, options).privateKey.export({ format: "jwk" });
const server = createServer().listen(0, "127.0.0.1");
await once(server, "listening");
const issuer = `http://127.0.0.1:${server.address().port}`;
const provider = new Provider(issuer, {
  clients: [
    { client_id: "shop", client_secret: "secret", grant_types: ["client_credentials"], redirect_uris: [], response_types: [] },
  ],
  jwks: { keys: [key("rsa", { modulusLength: 2048 }), key("ec", { namedCurve: "P-256" })] },
  extraTokenClaims: () => ({ realm_access: { roles: ["ops"] } }),
  ttl: { ClientCredentials: (_, token) => token.resourceServer.accessTokenTTL },
  features: {
    clientCredentials: { enabled: true },
    devInteractions: { enabled: false },
    resourceIndicators: {
      getResourceServerInfo(_, resource) {
        const { audience, alg, seconds = 3600 } = RESOURCES[resource];
        return { scope: "", audience, accessTokenTTL: seconds, accessTokenFormat: "jwt", jwt: { sign: { alg } } };
      },
    },
  },
});
server.on("request", provider.callback());
console.log(issuer);
process.stdin.on("end", () => process.exit()).resume();

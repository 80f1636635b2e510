// An OpenID Connect provider on loopback, with one person and one CI system.
// Usage: node provider.js DIRECTORY, where DIRECTORY has the installed package.

import { generateKeyPairSync } from "node:crypto";
import { createServer } from "node:http";
import { createRequire } from "node:module";

const { default: Provider } = await import(createRequire(`${process.argv[2]}/`).resolve("oidc-provider"));
const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });

const provider = new Provider("http://127.0.0.1:9400", {
  jwks: { keys: [privateKey.export({ format: "jwk" })] },
  clients: [
    {
      client_id: "meshctl",
      client_secret: "s3cret",
      redirect_uris: ["http://127.0.0.1:4646/ui/settings/tokens", "http://localhost:4649/oidc/callback"],
    },
    { client_id: "pipeline", client_secret: "ci", grant_types: ["client_credentials"], response_types: [] },
  ],
  pkce: { required: () => true },
  claims: { openid: ["sub"], email: ["email", "email_verified"], groups: ["groups"] },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.com`, email_verified: true, groups: ["staff", "web-team"] }),
  }),
  extraTokenClaims: () => ({ repository: "acme/web" }),
  features: {
    // Its pages load fonts from the internet.
    devInteractions: { enabled: false },
    clientCredentials: { enabled: true },
    resourceIndicators: { getResourceServerInfo: () => ({ scope: "", audience: "meshctl", accessTokenFormat: "jwt" }) },
  },
  renderError: (context, error) => void (context.body = error),
});

/** The provider's own sign-in page, whose only link signs in. */
async function interact(request, response) {
  if (!request.url.endsWith("/ada")) {
    response.setHeader("content-type", "text/html");
    return response.end(`<link rel="icon" href="data:,"><a href="${request.url}/ada">Continue as Ada</a>`);
  }
  const grant = new provider.Grant({ accountId: "ada", clientId: "meshctl" });
  grant.addOIDCScope("openid email groups");
  const result = { login: { accountId: "ada" }, consent: { grantId: await grant.save() } };
  await provider.interactionFinished(request, response, result);
}

const serve = provider.callback();
createServer((request, response) => (request.url.startsWith("/interaction/") ? interact : serve)(request, response))
  .listen(9400, "127.0.0.1");

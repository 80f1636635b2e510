// Signs in through a provider, or asks for a token.

import { html } from "../preact.js";
import { lastSignIn } from "../app/sso.js";
import { Notice, PageHeader } from "../components/page.js";
import { Copyable, Empty, SignIn } from "../components/states.js";

export const SignInPage = () => html`
  <${PageHeader} title="Sign in" />
  ${lastSignIn.failure && html`<${Notice} tone="bad" title="Failed to sign in">${lastSignIn.failure}<//>`}
  <${Empty} icon="token" title="Sign in to this cluster">
    <p>You stay signed in until this tab is closed.</p>
    <${SignIn} next="/ui/" />
    <p>Or open the link that this command prints:</p>
    <${Copyable} text="meshctl ui -authenticate" />
  <//>`;

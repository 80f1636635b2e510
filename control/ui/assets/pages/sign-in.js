// Asks for a token.

import { html } from "../preact.js";
import { PageHeader } from "../components/page.js";
import { Copyable, Empty, SignIn } from "../components/states.js";

export const SignInPage = () => html`
  <${PageHeader} title="Sign in" />
  <${Empty} icon="token" title="Enter a token">
    <p>The browser keeps it until this tab is closed.</p>
    <${SignIn} next="/ui/" />
    <p>Or open the link that this command prints:</p>
    <${Copyable} text="meshctl ui -authenticate" />
  <//>`;

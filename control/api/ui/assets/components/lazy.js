// Components whose code is loaded when they are first shown, so that the rest of their page does not wait for it.

import { html, useEffect, useState } from "../preact.js";
import { Skeleton } from "./states.js";

/** @import { Child } from "../preact.js" */

/**
 * A failure to load is thrown to the page's error boundary.
 * @template Props
 * @param {() => Promise<(props: Props) => Child>} load
 * @returns {(props: Props) => Child}
 */
export function lazy(load) {
  /** @type {((props: Props) => Child) | undefined} */
  let component;
  return function Lazy(props) {
    const [{ failure }, setLoaded] = useState(/** @type {{ failure?: Error }} */ ({}));
    const isMissing = !component;
    useEffect(() => {
      if (!isMissing) return;
      load().then((loaded) => { component = loaded; }).then(() => setLoaded({}), (failure) => setLoaded({ failure }));
    }, [isMissing]);
    if (failure) throw failure;
    return component ? html`<${component} ...${props} />` : html`<${Skeleton} />`;
  };
}

// Light or dark: as the system has it, until the user chooses the other.

const STORED = "meshctl-theme";
const CHANGED = "meshctl-theme";

const system = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => system.matches ? "dark" : "light";

export const currentTheme = () => localStorage.getItem(STORED) ?? systemTheme();

/** Sets `data-theme`, on which the style sheets depend, and keeps it current. */
export function followTheme() {
  system.addEventListener("change", apply);
  addEventListener("storage", apply);
  apply();
}

/** A choice that agrees with the system is not stored, so that the page follows the system again. */
export function toggleTheme() {
  const other = currentTheme() === "dark" ? "light" : "dark";
  if (other === systemTheme()) localStorage.removeItem(STORED);
  else localStorage.setItem(STORED, other);
  apply();
}

function apply() {
  document.documentElement.dataset.theme = currentTheme();
  dispatchEvent(new Event(CHANGED));
}

// The address's fragment names the page and holds its filters, so that every view can be shared as a link.

import type { MachineId } from "./api";
import { type Query, withQuery } from "./http";
import { Signal } from "./signal";

export interface Route {
  /** "" for the overview. */
  section: string;
  /** The unit or machine; "" for a list. */
  name: string;
  query: Record<string, string | undefined>;
}

function decode(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

function parse(fragment: string): Route {
  const [, section = "", name = "", query = ""] = /^#\/([^/?]*)\/?([^?]*)\??(.*)$/.exec(fragment) ?? [];
  return { section, name: decode(name), query: Object.fromEntries(new URLSearchParams(query)) };
}

export const route = new Signal(parse(location.hash));
addEventListener("hashchange", () => route.set(parse(location.hash)));

export function href(section: string, query?: Query, name = ""): string {
  return withQuery(`#/${section}${name && "/"}${encodeURIComponent(name).replaceAll("%40", "@")}`, query);
}

export const unitHref = (name: string) => href("units", {}, name);
export const keyHref = (key: string) => href("store", { key });
export const machineHref = (id: MachineId) => href("machines", {}, id);

/** Safari refuses more than 100 changes of the address in 10 s, which a slider would exceed. */
const ADDRESS_DELAY_MS = 150;
let addressTimer: number | undefined;

/** Changes parameters of the current page without a new history entry. An empty value removes the parameter. */
export function setQuery(changes: Query) {
  const pairs = Object.entries({ ...route.value.query, ...changes }).filter(([, value]) => value != null && value !== "");
  const next = { ...route.value, query: Object.fromEntries(pairs.map(([name, value]) => [name, String(value)])) };
  const address = location.hash;
  route.set(next);
  clearTimeout(addressTimer);
  addressTimer = setTimeout(() => {
    if (location.hash === address) history.replaceState(null, "", href(next.section, next.query, next.name));
  }, ADDRESS_DELAY_MS);
}

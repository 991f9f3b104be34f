// Requests to the dashboard's server, and the session that they belong to.

import type { ApiError, Session } from "./api";
import { Signal } from "./signal";

/** Longer than the server's own limit, whose error says more. */
const REQUEST_TIMEOUT_MS = 35_000;

export type Query = Record<string, string | number | null | undefined>;

export class RequestError extends Error {
  /** `status` is 0 if no response arrived. */
  constructor(
    message: string,
    readonly status: number,
  ) {
    super(message);
  }

  get isTemporary(): boolean {
    return this.status === 0 || this.status === 429 || this.status >= 500;
  }
}

export function toRequestError(error: unknown): RequestError {
  return error instanceof RequestError ? error : new RequestError("the server does not respond", 0);
}

/** Null until the server has answered. */
export const session = new Signal<Session | null>(null);

/** Appends the parameters that are neither null nor undefined. */
export function withQuery(path: string, query: Query = {}): string {
  const pairs = Object.entries(query).filter(([, value]) => value != null);
  const text = pairs.map(([name, value]) => `${name}=${encodeURIComponent(value!)}`).join("&");
  return text ? `${path}?${text}` : path;
}

/** Returns a successful response, or throws the server's error. A 401 reloads the session, which shows the sign-in form. */
export async function fetchApi(path: string, init: RequestInit): Promise<Response> {
  const response = await fetch(`api/${path}`, { cache: "no-store", ...init });
  if (response.ok) return response;
  if (response.status === 401 && path !== "session") reloadSession();
  const body = (await response.json().catch(() => null)) as ApiError | null;
  throw new RequestError(body?.error ?? `the server responded with status ${response.status}`, response.status);
}

export async function request<T>(path: string, method = "GET", body?: unknown): Promise<T> {
  const init: RequestInit = { method, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) };
  if (method !== "GET") init.headers = { "Content-Type": "application/json", "Muster-Dashboard": "1" };
  if (body !== undefined) init.body = JSON.stringify(body);
  try {
    return (await (await fetchApi(path, init)).json()) as T;
  } catch (error) {
    throw toRequestError(error);
  }
}

/** Keeps the known session if the server is unavailable; the request that caused the reload reports that. */
export function reloadSession() {
  request<Session>("session").then(
    (current) => session.set(current),
    () => {},
  );
}

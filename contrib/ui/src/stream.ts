// Server-sent events. EventSource is not used, because it hides the status and the message of a refused request.

import type { ApiError } from "./api";
import { RequestError, fetchApi, toRequestError } from "./http";

/** The server sends pings while it has nothing else to send. */
const STREAM_SILENCE_TIMEOUT_MS = 12_000;
const POLL_TIMEOUT_MS = 25_000;
/** A browser has six HTTP/1.1 connections per server for all its windows. Further streams are polled. */
const MAX_STREAMING_CONNECTIONS = 2;
const IDLE_POLL_INTERVAL_MS = 500;
const BUSY_POLL_INTERVAL_MS = 100;
const MIN_RETRY_DELAY_MS = 500;
const MAX_RETRY_DELAY_MS = 8_000;

/** Set once a stream has fallen silent, as it does behind a proxy that buffers responses. Polling works there. */
let mayBeBuffered = false;

export interface StreamHandlers {
  onEvent(name: string, data: unknown): void;
  /** Called without an error if the stream was closed because the tab is hidden. */
  onClose(error: RequestError | null): void;
}

/** Returns a function that takes the stream's text in pieces, and throws at its `end` event. */
function eventParser(onEvent: StreamHandlers["onEvent"]): (text: string) => void {
  let [partial, name, data] = ["", "", ""];
  return (text) => {
    const lines = text.split("\n");
    lines[0] = partial + lines[0];
    partial = lines.pop()!;
    for (const line of lines) {
      if (line.startsWith("event:")) name = line.slice("event:".length).trim();
      else if (line.startsWith("data:")) data += line.slice("data:".length);
      else if (line === "" && data !== "") {
        if (name === "end") throw new RequestError((JSON.parse(data) as ApiError).error, 410);
        onEvent(name, JSON.parse(data));
        [name, data] = ["", ""];
      }
    }
  };
}

async function* streamedText(path: string, signal: AbortSignal) {
  const response = await fetchApi(path, { signal, headers: { Accept: "text/event-stream" } });
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  for (let read = await reader.read(); !read.done; read = await reader.read()) yield read.value;
}

async function* polledText(path: string, signal: AbortSignal) {
  const get = async (path: string): Promise<unknown> => (await fetchApi(path, { signal })).json();
  const { id } = (await get(`${path}${path.includes("?") ? "&" : "?"}poll=true`)) as { id: string };
  for (;;) {
    const { events } = (await get(`poll?id=${id}`)) as { events: string };
    yield events;
    await new Promise((resolve) => setTimeout(resolve, events ? BUSY_POLL_INTERVAL_MS : IDLE_POLL_INTERVAL_MS));
  }
}

/** Takes one of the locks that all windows of this origin share, until `signal` aborts. Returns false if none is free. */
async function reserveConnection(signal: AbortSignal): Promise<boolean> {
  const aborted = new Promise((resolve) => signal.addEventListener("abort", resolve));
  // Plain HTTP beyond loopback has no locks.
  for (let slot = 0; "locks" in navigator && slot < MAX_STREAMING_CONNECTIONS; slot++) {
    const isReserved = await new Promise<boolean>((resolve) => {
      const hold = (lock: Lock | null) => (resolve(lock !== null), lock && aborted);
      navigator.locks.request(`muster-stream-${slot}`, { ifAvailable: true }, hold).catch(() => resolve(false));
    });
    if (isReserved) return true;
  }
  return false;
}

/** Reads one stream until it fails. */
async function readEvents(path: string, connection: AbortController, onEvent: StreamHandlers["onEvent"]): Promise<never> {
  const { signal } = connection;
  const abortAfter = (delay: number) => setTimeout(() => ((mayBeBuffered = true), connection.abort()), delay);
  const isStreamed = !mayBeBuffered && (await reserveConnection(signal));
  let silence = abortAfter(isStreamed ? STREAM_SILENCE_TIMEOUT_MS : POLL_TIMEOUT_MS);
  try {
    const parse = eventParser(onEvent);
    for await (const text of (isStreamed ? streamedText : polledText)(path, signal)) {
      if (signal.aborted) break;
      clearTimeout(silence);
      silence = abortAfter(isStreamed ? STREAM_SILENCE_TIMEOUT_MS : POLL_TIMEOUT_MS);
      parse(text);
    }
    throw new RequestError("the server closed the connection", 0);
  } finally {
    clearTimeout(silence);
    connection.abort();
  }
}

/** Keeps a stream open until the returned function is called. A hidden tab closes it. */
export function followStream(path: string, { onEvent, onClose }: StreamHandlers): () => void {
  let connection: AbortController | null = null;
  let retry: number | undefined;
  let delay = MIN_RETRY_DELAY_MS;

  function close() {
    clearTimeout(retry);
    connection?.abort();
    connection = null;
  }

  function open() {
    close();
    if (document.hidden) return onClose(null);
    const current = (connection = new AbortController());
    const openedAt = performance.now();
    readEvents(path, current, onEvent).catch((error: unknown) => {
      if (connection !== current) return;
      if (performance.now() - openedAt > MAX_RETRY_DELAY_MS) delay = MIN_RETRY_DELAY_MS;
      // The random part keeps the pages of a restarted server from returning at the same moment.
      if (toRequestError(error).status !== 400) retry = setTimeout(open, delay * (0.75 + Math.random() / 2));
      delay = Math.min(delay * 2, MAX_RETRY_DELAY_MS);
      onClose(toRequestError(error));
    });
  }

  document.addEventListener("visibilitychange", open);
  open();
  return () => {
    document.removeEventListener("visibilitychange", open);
    close();
  };
}

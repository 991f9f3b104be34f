// Server-sent events. EventSource is not used, because it hides the status and the message of a refused request.

import type { ApiError } from "./api";
import { RequestError, fetchApi, toRequestError } from "./http";

/** The server sends pings while it has nothing else to send. */
const SILENCE_TIMEOUT_MS = 25_000;
const MIN_RETRY_DELAY_MS = 500;
const MAX_RETRY_DELAY_MS = 8_000;

export interface StreamHandlers {
  onEvent(name: string, data: unknown): void;
  /** Called without an error if the stream was closed because the tab is hidden. */
  onClose(error: RequestError | null): void;
}

/** Reads one connection until it fails. */
async function readEvents(path: string, connection: AbortController, onEvent: StreamHandlers["onEvent"]): Promise<never> {
  const abortLater = () => setTimeout(() => connection.abort(), SILENCE_TIMEOUT_MS);
  let silence = abortLater();
  try {
    const response = await fetchApi(path, { signal: connection.signal, headers: { Accept: "text/event-stream" } });
    const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
    let [partial, name, data] = ["", "", ""];
    for (;;) {
      const { done, value } = await reader.read();
      if (done || connection.signal.aborted) throw new RequestError("the server closed the connection", 0);
      clearTimeout(silence);
      silence = abortLater();
      const lines = value.split("\n");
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
    }
  } finally {
    clearTimeout(silence);
    connection.abort();
  }
}

/**
 * Keeps a stream open until the returned function is called. A hidden tab closes it, because a browser has only six
 * HTTP/1.1 connections per server for all its tabs.
 */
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
      retry = setTimeout(open, delay * (0.75 + Math.random() / 2));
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

// Data that a page asks for, besides the stream.

import { useEffect, useRef, useState } from "preact/hooks";
import { generation } from "./cluster";
import { type RequestError, request, toRequestError } from "./http";
import { useSignal } from "./signal";

const RETRY_DELAY_MS = 3_000;
/** A busy cluster changes `version` all the time; this bounds the requests that follow from it. */
const MIN_REQUEST_INTERVAL_MS = 1_000;

export interface Fetched<T> {
  /** After an error, the previous result. */
  data?: T;
  error?: RequestError;
}

/** Fetches `path`, and again when `version` changes or `pollMs` have passed. A null path fetches nothing. */
export function useFetched<T>(path: string | null, version: unknown = null, pollMs?: number): Fetched<T> {
  const [result, setResult] = useState<Fetched<T> & { path?: string }>({});
  const refresh = useRef<(() => void) | null>(null);
  const currentGeneration = useSignal(generation);

  // This effect comes first, so that a new path and a new version together cause one request.
  useEffect(() => refresh.current?.(), [version, currentGeneration]);

  useEffect(() => {
    if (path === null) return;
    let [isActive, isLoading, isOutdated, startedAt] = [true, false, false, 0];
    let timer: number | undefined;
    const schedule = (delay: number) => {
      clearTimeout(timer);
      timer = setTimeout(() => (document.hidden ? schedule(MIN_REQUEST_INTERVAL_MS) : void load()), delay);
    };
    const invalidate = () => {
      isOutdated = true;
      if (!isLoading) schedule(startedAt + MIN_REQUEST_INTERVAL_MS - performance.now());
    };
    const load = async () => {
      [isLoading, isOutdated, startedAt] = [true, false, performance.now()];
      const outcome: Fetched<T> = await request<T>(path).then(
        (data) => ({ data }),
        (error: unknown) => ({ error: toRequestError(error) }),
      );
      isLoading = false;
      if (!isActive) return;
      const isTemporary = outcome.error?.isTemporary;
      setResult((previous) => ({ path, data: isTemporary && previous.path === path ? previous.data : undefined, ...outcome }));
      if (isOutdated) invalidate();
      else if (pollMs || isTemporary) schedule(pollMs ?? RETRY_DELAY_MS);
    };
    refresh.current = invalidate;
    void load();
    return () => {
      isActive = false;
      refresh.current = null;
      clearTimeout(timer);
    };
  }, [path, pollMs]);

  return result.path === path ? result : {};
}

/** Returns `value`, but follows its changes at most once per interval. */
export function useThrottled(value: string, intervalMs: number): string {
  const [shown, setShown] = useState({ value, at: performance.now() });
  useEffect(() => {
    if (value === shown.value) return;
    const timer = setTimeout(() => setShown({ value, at: performance.now() }), shown.at + intervalMs - performance.now());
    return () => clearTimeout(timer);
  }, [value, shown]);
  return shown.value;
}

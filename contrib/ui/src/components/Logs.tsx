// A live log. Both the lines that are kept and the lines that are drawn have a limit.

import type { ComponentChildren } from "preact";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import type { LogLine, MachineId } from "../api";
import { clock, count, matcher, number } from "../format";
import { withQuery } from "../http";
import { followStream } from "../stream";
import { Panel, Select } from "./basics";

const MAX_KEPT_LINES = 10_000;
const MAX_KEPT_CHARACTERS = 16_000_000;
const MAX_DRAWN_LINES = 300;
const MAX_DRAWN_CHARACTERS = 64_000;
const DRAW_INTERVAL_MS = 100;
const HISTORY_OPTIONS = [200, 1_000, MAX_KEPT_LINES].map((lines) => ({ value: String(lines), label: `Last ${number(lines)}` }));
const COLOUR_SEQUENCE = /\x1b\[[0-9;]*m/g;

/** `id` increases with each line. */
type Line = LogLine & { id: number };

/** Returns the longest end of `lines` that is within both limits. */
function tail(lines: Line[], maxLines: number, maxCharacters: number): Line[] {
  let start = lines.length;
  for (let characters = 0; start > 0 && lines.length - start < maxLines && characters < maxCharacters;) {
    characters += lines[--start]!.text.length;
  }
  return lines.slice(start);
}

function useLog(path: string) {
  const [log, setLog] = useState({ lines: [] as Line[], isLive: false, error: "" });
  useEffect(() => {
    const current = { lines: [] as Line[], isLive: false, error: "" };
    let [nextId, isNewConnection] = [0, true];
    let timer: number | undefined;
    const publish = () => (timer ??= setTimeout(() => ((timer = undefined), setLog({ ...current })), DRAW_INTERVAL_MS));
    setLog({ ...current });
    const close = followStream(path, {
      onEvent(name, data) {
        if (name === "ping") return;
        // Each connection repeats the earlier lines.
        if (isNewConnection) [current.lines, current.error, isNewConnection] = [[], "", false];
        if (name === "live") current.isLive = true;
        if (name === "lines") {
          const added = (data as LogLine[]).map((line) => ({ ...line, id: nextId++ }));
          current.lines = tail(current.lines.concat(added), MAX_KEPT_LINES, MAX_KEPT_CHARACTERS);
        }
        publish();
      },
      onClose(error) {
        [current.isLive, current.error, isNewConnection] = [false, error?.message ?? "", true];
        publish();
      },
    });
    return () => (close(), clearTimeout(timer));
  }, [path]);
  return log;
}

function drawLine(line: Line) {
  const tone = line.priority <= 3 ? "error" : line.priority === 4 ? "warning" : "";
  return (
    <span key={line.id} class={`line ${tone}`}>
      <span class="muted">
        {clock(line.time)} {line.source}:{" "}
      </span>
      {tone && <span class={`state ${tone}`} role="img" aria-label={tone} />}
      {line.text.replace(COLOUR_SEQUENCE, "")}
    </span>
  );
}

/** Without `unit`, shows Muster's own services. `children` are controls that choose the source. */
export function LogsPanel({ machine, unit, children }: { machine: MachineId; unit?: string; children?: ComponentChildren }) {
  const [history, setHistory] = useState("200");
  const [filter, setFilter] = useState("");
  const path = withQuery("logs", { unit, machine, lines: history });
  const log = useLog(path);
  // While paused, the view keeps the lines of that moment, and ends before `beforeId`.
  const [pause, setPause] = useState<{ lines: Line[]; beforeId: number } | null>(null);
  useEffect(() => setPause(null), [path]);
  const lines = pause?.lines ?? log.lines;
  const beforeId = pause?.beforeId ?? Infinity;

  const matching = useMemo(() => {
    const matches = matcher(filter);
    return lines.filter((line) => matches(() => `${line.source} ${line.text}`));
  }, [lines, filter]);
  const drawn = useMemo(() => {
    const earlier = matching.filter((line) => line.id < beforeId);
    return tail(earlier, MAX_DRAWN_LINES, MAX_DRAWN_CHARACTERS);
  }, [matching, beforeId]);
  const content = useMemo(() => drawn.map(drawLine), [drawn]);

  const view = useRef<HTMLPreElement>(null);
  const lastScrollTop = useRef(0);
  const scrollToEnd = () => void (view.current!.scrollTop = view.current!.scrollHeight);
  useLayoutEffect(scrollToEnd, [drawn]);
  useEffect(() => {
    if (pause) return;
    const resize = new ResizeObserver(() => view.current && scrollToEnd());
    resize.observe(view.current!);
    return () => resize.disconnect();
  }, [pause]);
  const pauseIfScrolledUp = () => {
    // The browser delivers a scroll event with the next frame, when the view may be gone.
    if (!view.current) return;
    const { scrollTop, scrollHeight, clientHeight } = view.current;
    if (!pause && scrollTop < lastScrollTop.current && scrollTop < scrollHeight - clientHeight - 20) setPause({ lines, beforeId });
    lastScrollTop.current = scrollTop;
  };

  const hasEarlier = drawn[0] !== undefined && drawn[0] !== matching[0];
  const status = log.error ? `Disconnected: ${log.error}. Retrying.` : pause ? "Paused" : log.isLive ? "Following" : "Loading…";
  const controls = (
    <>
      {children}
      <Select label="Number of earlier lines" value={history} options={HISTORY_OPTIONS} onChange={setHistory} />
      <input
        type="search"
        aria-label="Filter the log"
        placeholder="Filter the log"
        value={filter}
        onInput={(event) => (setFilter(event.currentTarget.value), setPause(null))}
      />
    </>
  );
  return (
    <Panel title="Logs" aside={controls}>
      <pre ref={view} class="text log" tabIndex={0} role="log" aria-live="off" aria-label="Log lines" onScroll={pauseIfScrolledUp}>
        {content}
      </pre>
      <div class="pager">
        <span class={log.error ? "state warning" : ""} role="status">
          {status}
        </span>
        <span>
          {number(drawn.length)} of {count(matching.length, "line")}
        </span>
        <button type="button" aria-disabled={!hasEarlier} onClick={() => hasEarlier && setPause({ lines, beforeId: drawn[0]!.id })}>
          Earlier
        </button>
        <button type="button" onClick={() => (setPause(pause ? null : { lines, beforeId }), scrollToEnd())}>
          {pause ? "Follow" : "Pause"}
        </button>
      </div>
    </Panel>
  );
}

// Rows of state bars. uPlot provides the time axis, the cursor and zooming; the names and states beside it are HTML.

import { useMemo, useRef } from "preact/hooks";
import uPlot from "uplot";
import { machineName } from "../cluster";
import { Chart, chartFont, colour, timeAxis } from "../components/Chart";
import { State } from "../components/basics";
import { clock } from "../format";
import { Signal, useSignal } from "../signal";
import { type Tone, toneOf } from "../states";
import { type Bar, barAt } from "./bars";

/** Must equal the heights in styles/timeline.css. */
const LINE_HEIGHT = 26;
const AXIS_HEIGHT = 24;
const MIN_BAR_WIDTH = 3;
/** Bars that are too narrow for a label still differ in height. The legend's heights are in styles/timeline.css. */
const BAR_HEIGHTS: Record<Tone, number> = { error: 25, warning: 22, busy: 19, ok: 16, held: 14, idle: 12 };

/** On a narrow screen, a row has two lines: the name and state, then the bars. */
const narrowScreen = matchMedia("(width < 720px)");
const rowHeight = new Signal(0);
const updateRowHeight = () => rowHeight.set(LINE_HEIGHT * (narrowScreen.matches ? 2 : 1));
narrowScreen.addEventListener("change", updateRowHeight);
updateRowHeight();

export interface Row {
  id: string;
  name: string;
  href: string;
  bars: Bar[];
}

interface Props {
  rows: Row[];
  since: number;
  until: number;
  /** The moment whose states are listed. */
  at: number;
  onPick(time: number): void;
  onZoom(since: number, until: number): void;
}

const describe = (bar: Bar) => (bar.machine ? `${bar.state} on ${machineName(bar.machine)}` : bar.state);

function drawBars(plot: uPlot, { rows, since, until }: Props) {
  const { ctx, bbox } = plot;
  const scale = uPlot.pxRatio;
  const x = (time: number) => plot.valToPos(Math.min(Math.max(time, since), until), "x", true);
  const palette = new Map(Object.keys(BAR_HEIGHTS).map((tone) => [tone, [colour(`${tone}-fill`), colour(`${tone}-on-fill`)] as const]));
  ctx.save();
  ctx.font = chartFont(scale);
  ctx.textBaseline = "middle";
  ctx.textAlign = "left";
  rows.forEach(({ bars }, row) => {
    const middle = bbox.top + ((row + 1) * rowHeight.value - LINE_HEIGHT / 2) * scale;
    const shapes = bars.map((bar, index) => ({
      bar,
      tone: toneOf(bar.state),
      left: x(bar.from),
      right: x(bars[index + 1]?.from ?? until),
    }));
    // Taller bars are drawn last, so that a short failure stays visible.
    for (const { bar, tone, left, right } of shapes.sort((a, b) => BAR_HEIGHTS[a.tone] - BAR_HEIGHTS[b.tone])) {
      if (bar.state === "removed") continue;
      const [fill, text] = palette.get(tone)!;
      const [width, height] = [Math.max(right - left - scale, MIN_BAR_WIDTH * scale), BAR_HEIGHTS[tone] * scale];
      ctx.fillStyle = fill;
      ctx.fillRect(Math.min(left, bbox.left + bbox.width - width), middle - height / 2, width, height);
      const label = width > 20 * scale && [describe(bar), bar.state].find((label) => ctx.measureText(label).width + 10 * scale < width);
      ctx.fillStyle = text;
      if (label) ctx.fillText(label, left + 5 * scale, middle + scale / 2);
    }
  });
  ctx.restore();
}

function drawMarker(plot: uPlot, { at }: Props) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.fillStyle = colour("text");
  ctx.fillRect(Math.round(plot.valToPos(at, "x", true) - uPlot.pxRatio), bbox.top, 2 * uPlot.pxRatio, bbox.height);
  ctx.restore();
}

function chartOptions(current: () => Props): Omit<uPlot.Options, "width" | "height"> {
  const listen = (plot: uPlot) => {
    const timeOf = (event: MouseEvent) => plot.posToVal(event.offsetX, "x");
    // uPlot swallows the click that ends a drag.
    plot.over.addEventListener("click", (event) => current().onPick(timeOf(event)));
    plot.over.addEventListener("mousemove", (event) => {
      const row = current().rows[Math.floor(event.offsetY / rowHeight.value)];
      const bar = row && barAt(row.bars, timeOf(event));
      plot.over.title = bar ? `${row.name}: ${describe(bar)} since ${clock(bar.from)}` : "";
    });
  };
  const zoom = (plot: uPlot) => {
    const { left, width } = plot.select;
    if (width === 0) return;
    current().onZoom(plot.posToVal(left, "x"), plot.posToVal(left + width, "x"));
    plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
  };
  return {
    padding: [0, 8, 0, 8],
    cursor: { y: false, points: { show: false }, drag: { x: true, y: false, setScale: false, dist: 6 } },
    scales: { x: { range: () => [current().since, current().until] }, y: { range: [0, 1] } },
    axes: [{ ...timeAxis(), side: 0, size: AXIS_HEIGHT }, { show: false }],
    series: [{}, { show: false }],
    hooks: { ready: [listen], setSelect: [zoom], draw: [(plot) => (drawBars(plot, current()), drawMarker(plot, current()))] },
  };
}

export function StateChart(props: Props) {
  const { rows, since, until, at, onPick } = props;
  const height = useSignal(rowHeight);
  const latest = useRef(props);
  latest.current = props;
  const data = useMemo<uPlot.AlignedData>(
    () => [
      [since, until],
      [0, 0],
    ],
    [rows, since, until, at],
  );
  return (
    <div class="timeline">
      <label for="moment" class="moment">
        States at <strong>{clock(at)}</strong>
      </label>
      <input
        id="moment"
        type="range"
        min={0}
        max={1000}
        value={Math.round((1000 * (at - since)) / (until - since))}
        aria-valuetext={clock(at)}
        onInput={(event) => onPick(since + ((until - since) * event.currentTarget.valueAsNumber) / 1000)}
      />
      <ul aria-label="States at the chosen moment">
        {rows.map((row) => {
          const bar = barAt(row.bars, at);
          return (
            <li key={row.id}>
              <a href={row.href} title={row.name}>
                {row.name}
              </a>
              {bar ? <State label={bar.state} /> : <span class="muted">no record</span>}
            </li>
          );
        })}
      </ul>
      <Chart
        label={`States from ${clock(since)} to ${clock(until)}. The slider, the list of states and the events give the same facts.`}
        height={AXIS_HEIGHT + rows.length * height}
        data={data}
        options={() => chartOptions(() => latest.current)}
      />
      <p class="controls legend">
        {[...new Set(rows.flatMap((row) => row.bars.map((bar) => bar.state)))]
          .filter((state) => state !== "removed")
          .sort()
          .map((state) => (
            <span class={toneOf(state)}>{state}</span>
          ))}
      </p>
    </div>
  );
}

// uPlot as a component that follows its container's width and the colour scheme.

import { useLayoutEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import { day, timeOfDay } from "../format";

export const CHART_FONT_PX = 11;

/** Returns a colour of the style sheet, for the canvas. */
export function colour(name: string): string {
  return getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
}

export function chartFont(scale = 1): string {
  return `${CHART_FONT_PX * scale}px ${getComputedStyle(document.body).fontFamily}`;
}

export function axis(): uPlot.Axis {
  return { font: chartFont(), stroke: () => colour("muted"), grid: { stroke: () => colour("line"), width: 1 }, ticks: { show: false } };
}

/** An axis for times in milliseconds. */
export function timeAxis(): uPlot.Axis {
  // A label at the edge would be cut off.
  const isNearEdge = (plot: uPlot, time: number) => {
    const { min = 0, max = 0 } = plot.scales.x!;
    return (Math.min(time - min, max - time) / (max - min)) * plot.width < 18;
  };
  const label = (time: number, stepMs: number) => {
    const text = timeOfDay(time);
    return stepMs < 60_000 ? text : text === "00:00:00" ? day(time) : text.slice(0, 5);
  };
  return {
    ...axis(),
    size: 24,
    gap: 4,
    space: (plot) => (plot.width < 500 ? 55 : 70),
    values: (plot, times, _axis, _space, step) => times.map((time) => (isNearEdge(plot, time) ? "" : label(time, step))),
  };
}

interface ChartProps {
  /** Says what the chart shows, for screen readers. */
  label: string;
  height: number;
  /** Called once. */
  options(): Omit<uPlot.Options, "width" | "height">;
  /** The chart is drawn again when this is a new array. */
  data: uPlot.AlignedData;
}

export function Chart({ label, height, options, data }: ChartProps) {
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  useLayoutEffect(() => {
    const element = container.current!;
    const chart = new uPlot({ ms: 1, legend: { show: false }, ...options(), width: element.clientWidth, height }, data, element);
    plot.current = chart;
    const resize = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height: chart.height }));
    resize.observe(element);
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    const redraw = () => chart.redraw();
    scheme.addEventListener("change", redraw);
    return () => (resize.disconnect(), scheme.removeEventListener("change", redraw), chart.destroy());
  }, []);
  useLayoutEffect(() => plot.current!.setSize({ width: container.current!.clientWidth, height }), [height]);
  useLayoutEffect(() => plot.current!.setData(data), [data]);
  return <div ref={container} class="chart" role="img" aria-label={label} />;
}

// The store's members, latency and size, and its keys.

import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import type { StoreStatus } from "../api";
import { useCluster } from "../cluster";
import { Chart, axis, colour, timeAxis } from "../components/Chart";
import { Keys } from "../components/Keys";
import { ProblemList } from "../components/Problems";
import { Facts, Loaded, Meter, PageHeader, Panel } from "../components/basics";
import { MemberTable } from "../components/tables";
import { useFetched } from "../fetched";
import { bytes, milliseconds, number } from "../format";
import { session } from "../http";
import type { Route } from "../router";

const POLL_INTERVAL_MS = 2_000;
const MAX_SAMPLES = 150;
const MIN_CHART_RANGE_MS = 60_000;

function LatencyChart({ status }: { status: StoreStatus }) {
  const [samples, setSamples] = useState<[number[], (number | null)[]]>([[], []]);
  useEffect(() => {
    setSamples(([times, values]) => [[...times, Date.now()].slice(-MAX_SAMPLES), [...values, status.read_ms].slice(-MAX_SAMPLES)]);
  }, [status]);
  return (
    <Chart
      label="Read latency since this page was opened"
      height={120}
      data={samples}
      options={() => ({
        cursor: { show: false },
        padding: [10, 24, 0, 0],
        scales: {
          x: { range: (plot) => [Math.min(plot.data[0][0] ?? Infinity, Date.now() - MIN_CHART_RANGE_MS), Date.now()] },
          y: { range: (_plot, _min, max) => [0, Math.max(1, (max ?? 0) * 1.2)] },
        },
        axes: [timeAxis(), { ...axis(), size: 60, space: 24, values: (_plot, values) => values.map((value) => `${value} ms`) }],
        series: [{}, { stroke: () => colour("accent"), width: 1.5, points: { show: true, size: 4, fill: () => colour("accent") } }],
      })}
    />
  );
}

function Status({ children }: { children: ComponentChildren }) {
  const { members, summary } = useCluster();
  const status = useFetched<StoreStatus>("store", null, POLL_INTERVAL_MS);
  const size = ({ size_bytes: used, quota_bytes: quota }: StoreStatus) =>
    used !== null && (quota ? <Meter label="Size" value={used} max={quota} format={bytes} /> : bytes(used));
  return (
    <div class="columns">
      <div>
        <Panel title="Members">
          <ProblemList problems={summary?.problems.filter(({ subject }) => ["store", "member"].includes(subject.type)) ?? []} />
          <MemberTable members={members.rows} detailed />
        </Panel>
        {children}
      </div>
      <div>
        <Panel title={`Figures of ${session.value!.node}`}>
          <Loaded from={status}>
            {(data) => (
              <Facts
                facts={[
                  ["Size", size(data)],
                  ["Keys", data.keys !== null && number(data.keys)],
                  ["Watchers", data.watchers !== null && number(data.watchers)],
                  ["Index", data.index !== null && number(data.index)],
                  ["Raft term", data.raft_term !== null && number(data.raft_term)],
                ]}
              />
            )}
          </Loaded>
        </Panel>
        <Panel title="Read latency" aside={status.data && (status.data.read_ms === null ? "no quorum" : milliseconds(status.data.read_ms))}>
          <Loaded from={status}>{(data) => <LatencyChart status={data} />}</Loaded>
        </Panel>
      </div>
    </div>
  );
}

export function Store({ query }: Route) {
  const keys = <Keys chosen={query.key} search={query.q} />;
  return (
    <>
      <PageHeader title="Store" />
      {session.value!.rights.read ? <Status>{keys}</Status> : keys}
    </>
  );
}

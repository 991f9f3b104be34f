// The list of units.

import type { UnitRow } from "../api";
import { machineName, useCluster } from "../cluster";
import { Choice, FilterInput, PageHeader } from "../components/basics";
import { UnitTable } from "../components/tables";
import { matcher } from "../format";
import { type Route, setQuery } from "../router";
import { isRunning, isTemplate, unitState } from "../states";

const FILTERS: { value: string; label: string; test(row: UnitRow): boolean }[] = [
  { value: "", label: "All", test: () => true },
  { value: "attention", label: "Need attention", test: (row) => row.attention },
  { value: "active", label: "Active", test: (row) => isRunning(row.active) },
  { value: "inactive", label: "Inactive", test: (row) => unitState(row).label === "inactive" },
  { value: "templates", label: "Templates", test: (row) => isTemplate(row.name) },
];

export function Units({ query }: Route) {
  const matches = matcher(query.q);
  const found = useCluster().units.rows.filter((row) =>
    matches(() => `${row.name} ${row.machine ? machineName(row.machine) : ""} ${unitState(row).label} ${row.note}`),
  );
  const options = FILTERS.map((filter) => ({ ...filter, count: found.filter(filter.test).length }));
  const filter = FILTERS.find(({ value }) => value === query.state) ?? FILTERS[0]!;
  const empty = query.q || filter.value ? "No unit matches." : "There are no units. Start one with muster unit start FILE.";
  return (
    <>
      <PageHeader title="Units">
        <Choice label="State" value={filter.value} options={options} onChange={(state) => setQuery({ state })} />
        <FilterInput label="Filter units" />
      </PageHeader>
      <div class="panel">
        <UnitTable rows={found.filter(filter.test)} empty={empty} pageSize={100} resetKey={`${filter.value} ${query.q}`} />
      </div>
    </>
  );
}

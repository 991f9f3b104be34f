// The list of units.

import type { UnitRow } from "../api";
import { machineName, useCluster } from "../cluster";
import { Choice, FilterInput, PageHeader } from "../components/basics";
import { ServiceTable } from "../components/services";
import { matcher } from "../format";
import { type Route, setQuery } from "../router";
import { servicesOf } from "../services";
import { isRunning, isTemplate, templateOf, unitState } from "../states";

const FILTERS: { value: string; label: string; test(row: UnitRow): boolean }[] = [
  { value: "", label: "All", test: () => true },
  { value: "attention", label: "Need attention", test: (row) => row.attention || Boolean(row.update?.failure) },
  { value: "active", label: "Active", test: (row) => isRunning(row.active) },
  { value: "inactive", label: "Inactive", test: (row) => unitState(row).label === "inactive" },
  { value: "templates", label: "Templates", test: (row) => isTemplate(row.name) },
];

export function Units({ query }: Route) {
  const matches = matcher(query.q);
  const hasWords = (row: UnitRow) =>
    matches(() => `${row.name} ${templateOf(row.name)} ${row.machine ? machineName(row.machine) : ""} ${unitState(row).label} ${row.note}`);
  const services = servicesOf(useCluster().units.rows);
  const select = (test: (row: UnitRow) => boolean) =>
    services.filter(({ template, copies }) => [template, ...copies].some((row) => row && test(row) && hasWords(row)));
  const options = FILTERS.map((filter) => ({ ...filter, count: select(filter.test).length }));
  const filter = FILTERS.find(({ value }) => value === query.state) ?? FILTERS[0]!;
  const empty = query.q || filter.value ? "No unit matches." : "There are no units. Start one with muster unit start FILE.";
  return (
    <>
      <PageHeader title="Units">
        <Choice label="State" value={filter.value} options={options} onChange={(state) => setQuery({ state })} />
        <FilterInput label="Filter units" />
      </PageHeader>
      <div class="panel">
        <ServiceTable
          services={select(filter.test)}
          matches={(row) => hasWords(row) && (filter.value === "templates" || filter.test(row))}
          empty={empty}
          pageSize={100}
          resetKey={`${filter.value} ${query.q}`}
        />
      </div>
    </>
  );
}

// The secrets' names, versions and users. The server never sends a value.

import type { Secret } from "../api";
import { type Column, Table } from "../components/Table";
import { Clock, FilterInput, Loaded, PageHeader, State, UnitLink } from "../components/basics";
import { useFetched } from "../fetched";
import { matcher } from "../format";
import type { Route } from "../router";

const POLL_INTERVAL_MS = 10_000;

const users = (secret: Secret) => secret.units.map(({ unit }) => unit).join(" ");

const COLUMNS: Column<Secret>[] = [
  { title: "Secret", class: "name", sort: (secret) => secret.name, cell: (secret) => <strong>{secret.name}</strong> },
  {
    title: "Version",
    sort: (secret) => secret.version,
    cell: (secret) => (
      <>
        {secret.version} {secret.is_lost && <State label="lost" tone="error" />}
      </>
    ),
  },
  {
    title: "Kept versions",
    class: "optional secondary",
    sort: (secret) => secret.versions.length,
    cell: (secret) => secret.versions.join(", "),
  },
  { title: "Set", class: "optional", sort: (secret) => secret.since, cell: (secret) => <Clock time={secret.since} /> },
  { title: "By", class: "optional", sort: (secret) => secret.by, cell: (secret) => secret.by },
  { title: "Machines", class: "name", sort: (secret) => secret.machines, cell: (secret) => <span>{secret.machines}</span> },
  {
    title: "Used by",
    class: "text",
    sort: users,
    cell: (secret) =>
      secret.units.map(({ unit, versions, is_outdated: isOutdated }) => (
        <div class="controls">
          <UnitLink name={unit} /> {isOutdated && <State label={`outdated: version ${versions.join(", ")}`} tone="warning" />}
        </div>
      )),
  },
];

export function Secrets({ query }: Route) {
  const secrets = useFetched<Secret[]>("secrets", null, POLL_INTERVAL_MS);
  const matches = matcher(query.q);
  const empty = query.q ? "No secret matches." : "There are no secrets. Store one with muster secret set NAME.";
  return (
    <>
      <PageHeader title="Secrets" status={<span class="muted">The dashboard never shows a value.</span>}>
        <FilterInput label="Filter secrets" />
      </PageHeader>
      <div class="panel">
        <Loaded from={secrets}>
          {(all) => (
            <Table
              label="secrets"
              columns={COLUMNS}
              rows={all.filter((secret) => matches(() => `${secret.name} ${users(secret)}`))}
              rowKey={(secret) => secret.name}
              empty={empty}
            />
          )}
        </Loaded>
      </div>
    </>
  );
}

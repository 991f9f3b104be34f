// Tables that show one page of their rows, so that their cost does not depend on the cluster's size.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { naturalKey, number } from "../format";
import { Note } from "./basics";

export interface Column<Row> {
  title: string;
  cell(row: Row): ComponentChildren;
  /** Returns the value by which the column sorts. Rows without one come last. */
  sort?(row: Row): string | number | null | undefined;
  /** `text` takes the remaining width and wraps, `optional` is hidden on small screens, `number` is right-aligned. */
  class?: string;
}

/** Returns the current page of `rows` and the buttons that turn it. A new `resetKey` returns to the first page. */
export function usePage<Row>(rows: Row[], size: number, label: string, resetKey = ""): [Row[], ComponentChildren] {
  const [chosen, setChosen] = useState({ page: 0, resetKey });
  const lastPage = Math.max(0, Math.ceil(rows.length / size) - 1);
  const page = chosen.resetKey === resetKey ? Math.min(chosen.page, lastPage) : 0;
  const shown = rows.slice(page * size, (page + 1) * size);
  const button = (text: string, target: number) => {
    const exists = target >= 0 && target <= lastPage;
    // A disabled button would lose the keyboard's focus.
    return (
      <button type="button" aria-disabled={!exists} onClick={() => exists && setChosen({ page: target, resetKey })}>
        {text}
      </button>
    );
  };
  const pager = lastPage > 0 && (
    <div class="pager" role="group" aria-label={`Pages of ${label}`}>
      <span>
        {number(page * size + 1)}–{number(page * size + shown.length)} of {number(rows.length)}
      </span>
      {button("Previous", page - 1)}
      {button("Next", page + 1)}
    </div>
  );
  return [shown, pager];
}

interface TableProps<Row> {
  label: string;
  columns: Column<Row>[];
  rows: Row[];
  rowKey(row: Row): string;
  empty: string;
  pageSize?: number;
  resetKey?: string;
  /** Returns the rows to show below `row`. */
  nested?(row: Row): Row[];
}

/** Returns the value by which a column of ages sorts. */
export const byAge = (time: string | null | undefined) => (time ? -Date.parse(time) : null);

function sorted<Row>(rows: Row[], valueOf: Column<Row>["sort"], direction: number): Row[] {
  if (!valueOf) return rows;
  const keyed = rows.map((row) => {
    const value = valueOf(row) ?? "";
    return { row, key: typeof value === "string" ? naturalKey(value.toLowerCase()) : value };
  });
  keyed.sort(({ key: a }, { key: b }) => Number(a === "") - Number(b === "") || direction * (Number(a > b) - Number(a < b)));
  return keyed.map(({ row }) => row);
}

export function Table<Row>({ label, columns, rows, rowKey, empty, pageSize = 50, resetKey, nested }: TableProps<Row>) {
  const [order, setOrder] = useState({ title: "", direction: 1 });
  const sort = (rows: Row[]) => sorted(rows, columns.find(({ title }) => title === order.title)?.sort, order.direction);
  const [shown, pager] = usePage(sort(rows), pageSize, label, `${resetKey} ${order.title} ${order.direction}`);
  const heading = ({ title, sort, class: style }: Column<Row>) => {
    const direction = title === order.title ? order.direction : 0;
    return (
      <th scope="col" class={style} aria-sort={direction > 0 ? "ascending" : direction < 0 ? "descending" : undefined}>
        {sort ? (
          <button type="button" class="sort" onClick={() => setOrder({ title, direction: -direction || 1 })}>
            {title}
          </button>
        ) : (
          title
        )}
      </th>
    );
  };
  const line = (row: Row, style?: string) => (
    <tr key={rowKey(row)} class={style}>
      {columns.map((column) => (
        <td class={column.class}>{column.cell(row)}</td>
      ))}
    </tr>
  );
  if (rows.length === 0) return <Note>{empty}</Note>;
  return (
    <>
      <table aria-label={label}>
        <thead>
          <tr>{columns.map(heading)}</tr>
        </thead>
        <tbody>{shown.flatMap((row) => [line(row), ...sort(nested?.(row) ?? []).map((child) => line(child, "nested"))])}</tbody>
      </table>
      {pager}
    </>
  );
}

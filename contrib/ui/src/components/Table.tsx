// Tables that show one page of their rows, so that their cost does not depend on the cluster's size.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { number } from "../format";
import { Note } from "./basics";

export interface Column<Row> {
  title: string;
  cell(row: Row): ComponentChildren;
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
}

export function Table<Row>({ label, columns, rows, rowKey, empty, pageSize = 50, resetKey }: TableProps<Row>) {
  const [shown, pager] = usePage(rows, pageSize, label, resetKey);
  if (rows.length === 0) return <Note>{empty}</Note>;
  return (
    <>
      <table aria-label={label}>
        <thead>
          <tr>
            {columns.map((column) => (
              <th scope="col" class={column.class}>
                {column.title}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {shown.map((row) => (
            <tr key={rowKey(row)}>
              {columns.map((column) => (
                <td class={column.class}>{column.cell(row)}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
      {pager}
    </>
  );
}

// A text area turns every CRLF and CR into LF. This undoes that after an edit.

import { diffArrays } from "diff";

/** Bounds the time that the comparison of two large texts takes. */
export const MAX_CHANGED_LINES = 2_000;

const LINE_ENDING = /\r\n|\r|\n/g;

export const withLineFeeds = (text: string) => text.replace(LINE_ENDING, "\n");

/** Gives each line of `edited` the ending of the line of `original` that it keeps or replaces, or else of the line before. */
export function restoreLineEndings(original: string, edited: string): string {
  if (!original.includes("\r")) return edited;
  const oldEndings = original.match(LINE_ENDING)!;
  const lines = edited.split(LINE_ENDING);
  const changes = diffArrays(original.split(LINE_ENDING), lines, { maxEditLength: MAX_CHANGED_LINES });
  if (!changes) return lines.map((line, index) => (index > 0 ? (oldEndings[index - 1] ?? oldEndings[0]) : "") + line).join("");
  const endings: string[] = [];
  let [position, reusable] = [0, [] as string[]];
  for (const { added, removed, count } of changes) {
    if (!added) reusable = oldEndings.slice(position, (position += count));
    if (removed) continue;
    for (let index = 0; index < count; index++) endings.push(reusable[index] ?? endings.at(-1) ?? oldEndings[0]);
    reusable = [];
  }
  return lines.map((line, index) => (endings[index - 1] ?? "") + line).join("");
}

// The difference between two unit files.

import { structuredPatch } from "diff";
import { useMemo } from "preact/hooks";
import { Note, TextBlock } from "./basics";

/** Bounds the time that the comparison of two large files takes. */
const MAX_CHANGED_LINES = 2_000;

export function Diff({ before, after }: { before: string; after: string }) {
  const patch = useMemo(
    () => structuredPatch("", "", before, after, "", "", { context: 4, maxEditLength: MAX_CHANGED_LINES }),
    [before, after],
  );
  if (!patch) return <Note>The files differ in too many lines to compare them here.</Note>;
  if (patch.hunks.length === 0) return <Note>The files are the same.</Note>;
  return (
    <TextBlock label="Difference">
      {patch.hunks.map((hunk) => (
        <>
          <span class="line muted">@@ line {hunk.newStart}</span>
          {hunk.lines.map((line) => {
            const Tag = line.startsWith("+") ? "ins" : line.startsWith("-") ? "del" : "span";
            return <Tag class="line">{line}</Tag>;
          })}
        </>
      ))}
    </TextBlock>
  );
}

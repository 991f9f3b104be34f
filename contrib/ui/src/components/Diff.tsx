// The difference between two unit files or values.

import { structuredPatch } from "diff";
import { useMemo } from "preact/hooks";
import { MAX_CHANGED_LINES } from "../lineEndings";
import { Note, TextBlock } from "./basics";

export function Diff({ before, after }: { before: string; after: string }) {
  // A missing final line break is worth a remark only if the other text has one.
  const ending = before.endsWith("\n") || after.endsWith("\n") ? "" : "\n";
  const patch = useMemo(
    () =>
      structuredPatch("", "", before && before + ending, after && after + ending, "", "", { context: 4, maxEditLength: MAX_CHANGED_LINES }),
    [before, after],
  );
  if (!patch) return <Note>The texts differ in too many lines to compare them here.</Note>;
  if (patch.hunks.length === 0) return <Note>The texts are the same.</Note>;
  return (
    <TextBlock label="Difference">
      {patch.hunks.map((hunk) => (
        <>
          <span class="line muted">@@ line {hunk.newStart}</span>
          {hunk.lines.map((line) => {
            const Tag = line.startsWith("+") ? "ins" : line.startsWith("-") ? "del" : "span";
            return <Tag class="line">{line.replaceAll("\r", "␍")}</Tag>;
          })}
        </>
      ))}
    </TextBlock>
  );
}

// Arranges the boxes of the map, so that data flows from left to right. An arrow is `{ from, to }`.
// A lane is one row: a chain of boxes, each at the index of its column. A branch begins a new lane.

const STEADY_BOXES_MAX = 30; // A larger map moves its broken parts to the top, where they are seen.

// The box, and all that are reached by entering arrows at these ends: "from", "to", or both.
export function reached(box, arrows, ...ends) {
  const found = new Set([box]);
  for (const each of found) {
    for (const arrow of arrows) {
      if (ends.some((end) => arrow[end] === each)) found.add(arrow.from).add(arrow.to);
    }
  }
  return found;
}

// Each box comes after all its inputs. In a cycle, one arrow points backward.
function columnsOf(boxes, arrows) {
  const columns = new Map();
  const columnOf = (box) => {
    if (!columns.has(box)) {
      columns.set(box, -1); // A cycle that returns to this box ends here.
      const inputs = arrows.filter((arrow) => arrow.to === box);
      columns.set(box, Math.max(0, ...inputs.map((arrow) => columnOf(arrow.from) + 1)));
    }
    return columns.get(box);
  };
  boxes.forEach(columnOf);
  return columns;
}

// Connected boxes stay together, and the largest part comes first.
function byImportance(boxes, arrows) {
  const parts = [];
  const left = new Set(boxes);
  for (const box of left) {
    parts.push([...reached(box, arrows, "from", "to")]);
    for (const each of parts.at(-1)) left.delete(each);
  }
  const marks = boxes.length > STEADY_BOXES_MAX ? [".warn", ".bad", ".first"] : [];
  const urgency = (part) => marks.findLastIndex((mark) => part.some((box) => box.matches(mark)));
  return parts.sort((one, other) => urgency(other) - urgency(one) || other.length - one.length).flat();
}

export function lanesOf(boxes, arrows) {
  const columns = columnsOf(boxes, arrows);
  const lanes = [];
  const left = new Set(boxes);
  const place = (box, column) => {
    if (columns.get(box) !== column || !left.delete(box)) return;
    if (lanes.at(-1)?.length !== column) lanes.push([]);
    lanes.at(-1)[column] = box;
    for (const arrow of arrows) if (arrow.from === box) place(arrow.to, column + 1);
  };
  for (const box of byImportance(boxes, arrows)) place(box, 0);
  return lanes;
}

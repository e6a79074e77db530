// The page of one record. It has the fields that `sequor tail -o json` prints.

import { element } from "./dom.js";
import { formatExactTimestamp, formatNumber } from "./format.js";
import { panel } from "./panel.js";
import { NO_SUCH_TOPIC } from "./records.js";
import { pageUrl, topicPath } from "./url.js";
import { card, facts, note, pager, topicLink } from "./widgets.js";

/** Deeper levels get no further indentation, because it multiplies the size of a value. */
const INDENTED_DEPTH_MAX = 16;

const decoded = (text, encoding) => (encoding ? `(binary, in base64) ${text}` : text);

/** A string, an empty object or array, white space, or a punctuation mark of JSON. */
const JSON_TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[\s{}[\],:]/g;

/** Indents JSON, and returns other text unchanged. Only white space changes, so all digits and repeated names stay. */
function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const newline = (change) => `\n${"  ".repeat(Math.min((depth += change), INDENTED_DEPTH_MAX))}`;
  return text.replace(JSON_TOKEN, (token) => {
    if (token.length > 1) return token;
    if ("{[".includes(token)) return token + newline(1);
    if ("}]".includes(token)) return newline(-1) + token;
    return { ",": `,${newline(0)}`, ":": ": " }[token] ?? "";
  });
}

export function recordPage(_query, name, digits) {
  const offset = Number(digits);
  const path = topicPath(name);
  const hasGaps = name.endsWith("*");
  const render = ({ record, first, end }) => [
    ...(record ? describeRecord(record) : [card("", note(describeAbsence(offset, first, end)))]),
    pager("", {
      Previous: !hasGaps && record && offset > first && pageUrl([...path, offset - 1]),
      Next: !hasGaps && record && offset + 1 < end && pageUrl([...path, offset + 1]),
      "Records from here": pageUrl(path, { offset }),
    }),
  ];
  return panel({ view: "record", name, offset: digits }, render, { once: true, missing: NO_SUCH_TOPIC });
}

function describeAbsence(offset, first, end) {
  if (offset < first) return `This record was trimmed. The first offset is ${formatNumber(first)}.`;
  if (offset >= end) return `This record does not exist yet. The end offset is ${formatNumber(end)}.`;
  return "This record was removed, or belongs to another topic.";
}

function describeRecord(record) {
  const { topic = false, key, value, headers = {} } = record;
  const summary = facts({
    Topic: topic && topicLink(topic),
    "Topic offset": topic && formatNumber(record.topic_offset),
    "Log offset": formatNumber(record.log_offset ?? record.offset),
    Time: formatExactTimestamp(record.timestamp),
    Producer: record.producer,
    "Sequence number": formatNumber(record.sequence),
  });
  const header = ([name, values]) => [values].flat().map((one) => decoded(`${name}: ${one}`, record.headers_encoding));
  const headerLines = Object.entries(headers).flatMap(header);
  const textCard = (title, text) => card(title, element("pre", "data", text));
  const metadata = [
    key !== null && textCard("Key", decoded(key, record.key_encoding)),
    headerLines.length > 0 && textCard("Headers", headerLines.join("\n")),
  ];
  return [
    card("", summary),
    element("div", "columns", metadata),
    textCard("Value", record.value_encoding ? decoded(value, true) : indented(value ?? "(tombstone)")),
  ];
}

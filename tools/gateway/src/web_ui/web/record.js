// The details of one record. It has the fields that `sequor tail -o json` prints.

import { element } from "./dom.js";
import { formatNumber, formatTimestamp } from "./format.js";

/** Larger values are not indented, because deep nesting multiplies their size. */
const FORMATTED_CHARACTERS_MAX = 100_000;

const escapeControls = (text) =>
  text.replace(/(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);

const decoded = (text, encoding) => (encoding ? `(binary, in base64) ${text}` : text);

/** Indents JSON, and returns other text unchanged. Numbers keep all their digits. */
function indented(text) {
  if (text.length > FORMATTED_CHARACTERS_MAX) return text;
  try {
    const exact = (_, value, context) => (typeof value === "number" ? JSON.rawJSON(context.source) : value);
    return JSON.stringify(JSON.parse(text, exact), null, 2);
  } catch {
    return text;
  }
}

export function describeRecord(record) {
  const { topic, key, value, headers = {} } = record;
  const header = ([name, values]) => [values].flat().map((one) => decoded(`${name}: ${one}`, record.headers_encoding));
  const fields = [
    ["Log offset", formatNumber(record.log_offset ?? record.offset)],
    ["Topic", topic ? `${topic}, offset ${formatNumber(record.topic_offset)}` : "–"],
    ["Timestamp", `${formatTimestamp(record.timestamp)} (${record.timestamp})`],
    ["Producer", `${record.producer}, sequence ${formatNumber(record.sequence)}`],
    ["Key", key === null ? "–" : decoded(key, record.key_encoding)],
    ["Headers", Object.entries(headers).flatMap(header).join("\n") || "–"],
  ];
  const field = ([name, text]) => [element("dt", "", name), element("dd", "data", escapeControls(text))];
  const text = record.value_encoding ? decoded(value, true) : indented(value ?? "(tombstone)");
  return [element("dl", "", fields.flatMap(field)), element("pre", "data", escapeControls(text))];
}

// The details of one record. It has the fields that `sequor tail -o json` prints.

import { element } from "./dom.js";
import { formatNumber, formatTimestamp } from "./format.js";

/** Deeper levels get no further indentation, because it multiplies the size of a value. */
const INDENTED_DEPTH_MAX = 16;

const escapeControls = (text) =>
  text.replace(/(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);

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

// Rendering of untrusted bytes as text, JSON or hex. No view changes a value.

import { el, visible } from "./dom.js";

const NARROW = matchMedia("(max-width: 40rem)");
const INDENT_LEVELS_MAX = 32;
const COLOURED_TOKENS_MAX = 20000;
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s"{}[\],:]+/g;

export const fromBase64 = (text) => Uint8Array.from(atob(text), (one) => one.charCodeAt(0));
const hexDigits = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0"));

// Return null unless the bytes are UTF-8. Truncated bytes may end within a character.
export function decode(bytes, isTruncated = false) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isTruncated });
  } catch {
    return null;
  }
}

// A key or header value as text, or in hex if it is binary. The key filter accepts both forms.
export function labelText(base64, size, controls = /[\u0000-\u001f]/) {
  const bytes = fromBase64(base64);
  const text = decode(bytes, bytes.length < size);
  const isBinary = text === null || controls.test(text);
  return `${isBinary ? `0x${hexDigits(bytes).join("")}` : text}${bytes.length < size ? "…" : ""}`;
}

// Unlike a key, which must fit the filter's input, a header's text may have tabs, line breaks and terminal escapes.
export const headerText = ({ value, bytes }) => labelText(value, bytes, /[^\t\n\r\u001b\u0020-\uffff]/);

// Return the nodes that show a value. JSON falls back to text, and text to hex.
export function render(bytes, view, { isTruncated, isExpanded }) {
  const text = view === "hex" ? null : decode(bytes, isTruncated);
  if (text === null) {
    return [isExpanded ? hexDump(bytes) : hexDigits(bytes).join(" ")];
  }
  if (view === "JSON" && !isTruncated && isJson(text)) {
    return jsonNodes(text, isExpanded);
  }
  return [visible(isExpanded ? text : text.replaceAll("\n", "↵"))];
}

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

// Only the white space between tokens is changed. Printing the result of JSON.parse would round
// numbers, drop duplicate keys, reorder numeric keys and rewrite escapes.
function jsonNodes(text, isIndented) {
  const tokens = text.match(JSON_TOKEN);
  const isColoured = tokens.length <= COLOURED_TOKENS_MAX;
  const nodes = [];
  let depth = 0;
  let plain = "";
  const newLine = (space) => (isIndented ? `\n${"  ".repeat(Math.min(depth, INDENT_LEVELS_MAX))}` : space);
  tokens.forEach((token, index) => {
    if (token === "{" || token === "[") {
      depth += 1;
      plain += token + ("]}".includes(tokens[index + 1]) ? "" : newLine(""));
    } else if (token === "}" || token === "]") {
      depth -= 1;
      plain += ("[{".includes(tokens[index - 1]) ? "" : newLine("")) + token;
    } else if (token === "," || token === ":") {
      plain += token + (token === "," ? newLine(" ") : " ");
    } else if (isColoured) {
      const className = tokens[index + 1] === ":" ? "name" : token[0] === '"' ? "string" : "literal";
      nodes.push(plain, el("span", { className }, visible(token)));
      plain = "";
    } else {
      plain += token;
    }
  });
  return [...nodes, visible(plain)];
}

function hexDump(bytes) {
  const width = NARROW.matches ? 8 : 16;
  const lines = [];
  for (let start = 0; start < bytes.length; start += width) {
    const part = bytes.subarray(start, start + width);
    const text = Array.from(part, (byte) => (byte > 0x1f && byte < 0x7f ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${start.toString(16).padStart(4, "0")}  ${hexDigits(part).join(" ").padEnd(3 * width)} ${text}`);
  }
  return lines.join("\n");
}

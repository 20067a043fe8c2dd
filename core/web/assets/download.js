// Saves a response of the API as a file.

import { exchange } from "./api.js";
import { h } from "./dom.js";
import { dateTime } from "./format.js";

const MAX_SUBJECT_CHARS = 80;

/**
 * Downloads `url`. The file is named after `subject` and the time, so that each download has its
 * own name.
 */
export async function download(url, subject, extension) {
  const content = await (await exchange("GET", url)).blob();
  const now = Date.now();
  const time = `${dateTime(now).replaceAll(/[-:]/g, "")} ${String(now % 1000).padStart(3, "0")}`;
  const name = `${subject.slice(0, MAX_SUBJECT_CHARS)} ${time}`.replaceAll(/[^\p{L}\p{N}._]+/gu, "-");
  saveFile(content, `${name}.${extension}`);
}

export function saveFile(blob, name) {
  const href = URL.createObjectURL(blob);
  h("a", { href, download: name }).click();
  URL.revokeObjectURL(href);
}

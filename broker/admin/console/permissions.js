// What the user may do. A page offers no action that the broker would refuse for lack of
// permission.

import { get, path } from "./shared/api.js";

/** What the latest overview has said. */
export const user = { isAdmin: false, mayCreate: false };

/** Resolves to the flags `read`, `write` and `admin` for `queue://NAME` or `topic://NAME`. */
export async function permissionsOn(destination) {
  try {
    return await get(path("permissions", destination));
  } catch (error) {
    // An invalid name still gets its page, which shows the reason.
    if (error.status === 400) return {};
    throw error;
  }
}

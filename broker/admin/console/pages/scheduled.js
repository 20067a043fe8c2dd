// The list and detail pages of scheduled messages.

import { get, path } from "../shared/api.js";
import { messageBrowser } from "../messages.js";
import { permissionsOn } from "../permissions.js";
import { column, liveTable, numberColumn } from "../shared/table.js";
import { heading, link } from "../shared/widgets.js";

const COLUMNS = [
  column("Destination", (it) => it.destination, (it) => link(it.destination, "scheduled", it.destination)),
  numberColumn("Messages", (it) => it.messages),
];

export function scheduledListPage() {
  const list = liveTable("Destinations with scheduled messages", COLUMNS, "No messages are scheduled.");
  return {
    content: [heading("Scheduled", "A scheduled message enters its destination when it is due."), list.element],
    refresh: async () => list.update(await get("scheduled")),
  };
}

export async function scheduledPage({ names: [destination] }) {
  const browser = messageBrowser(path("scheduled", destination), `the schedule of ${destination}`, await permissionsOn(destination));
  return {
    content: [heading(`Scheduled for ${destination}`, link("← All scheduled messages", "scheduled")), browser.element],
    reload: browser.reload,
  };
}

// The members of a replicated cluster.

import { get } from "../shared/api.js";
import { dateTime } from "../shared/format.js";
import { column, liveTable } from "../shared/table.js";
import { badge, heading } from "../shared/widgets.js";

const ROLES = { leader: "Leader", follower: "Follower", learner: "Learner" };

function stateBadge(member) {
  if (!member.is_up) return badge("Not responding", "warning");
  return member.is_caught_up ? badge("Up", "neutral") : badge("Behind", "warning");
}

const COLUMNS = [
  column("Member", (it) => it.name, (it) => it.name),
  column("Address", (it) => it.address, (it) => it.address),
  column("Role", (it) => it.role, (it) => ROLES[it.role]),
  column("State", (it) => Number(it.is_up) + Number(it.is_caught_up), stateBadge),
  column("Lag", (it) => it.lag ?? Infinity, (it) => (it.lag === null ? "Unknown" : `${it.lag} entries`)),
  column("Certificate expires", (it) => dateTime(it.certificate_expiry)),
];

export function memberListPage() {
  const list = liveTable("Members", COLUMNS, "The broker is not replicated.");
  const subtitle = "A learner does not vote until it has caught up with the leader.";
  return { content: [heading("Cluster", subtitle), list.element], refresh: async () => list.update(await get("members")) };
}

// The list of in-doubt XA transactions.

import { get, path, request } from "../shared/api.js";
import { h } from "../shared/dom.js";
import { duration } from "../shared/format.js";
import { column, liveTable, numberColumn } from "../shared/table.js";
import { user } from "../permissions.js";
import { ask, badge, button, heading, toast } from "../shared/widgets.js";

const STATES = { prepared: "Prepared", heuristic_commit: "Committed by operator", heuristic_rollback: "Rolled back by operator" };
const RISK = "If the transaction manager has decided differently, the broker and the other resources become inconsistent.";
const xid = (it) => h("code.xid", it.xid);

function action(branch, label, operation, consequence) {
  const dialog = {
    title: `${label} XA branch`,
    content: [h("p", xid(branch)), h("p", consequence)],
    confirm: `${label} branch`,
    style: "destructive",
    async submit() {
      await request("POST", path("transactions", branch.xid, operation));
      toast("The branch was updated.");
    },
  };
  return button(label, () => ask(dialog), "caution");
}

function actions(it) {
  if (!user.isAdmin) return null;
  if (it.state !== "prepared") return action(it, "Forget", "forget", "The transaction manager will not learn of the operator's decision.");
  return [action(it, "Commit", "commit", RISK), " ", action(it, "Roll back", "rollback", RISK)];
}

const COLUMNS = [
  column("Branch", (it) => it.xid, xid),
  column("State", (it) => it.state, (it) => badge(STATES[it.state], it.state === "prepared" ? "warning" : "neutral")),
  column("Age", (it) => it.age_seconds ?? Infinity, (it) => (it.age_seconds === null ? "Before restart" : duration(it.age_seconds))),
  numberColumn("Sent", (it) => it.sent),
  numberColumn("Received", (it) => it.received),
  column("", () => "", actions),
];

export function transactionListPage() {
  const list = liveTable("In-doubt XA branches", COLUMNS, "No XA branch is in doubt.");
  const subtitle = "Complete a prepared branch here only if its transaction manager cannot recover it.";
  return { content: [heading("Transactions", subtitle), list.element], refresh: async () => list.update(await get("transactions")) };
}

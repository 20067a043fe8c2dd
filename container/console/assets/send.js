// The form that sends a message to one of the service's destinations.

import { session } from "./parts.js";
import { get, request } from "./shared/api.js";
import { h, patch } from "./shared/dom.js";
import { parseJson, parseProperties } from "./shared/message.js";
import { ask, button, field, notice, toast } from "./shared/widgets.js";

const OTHERS = "Every other service that subscribes to this destination also gets the message, and cannot tell it from a genuine one.";

async function askForMessage(preferred) {
  const destinations = await get("send");
  if (destinations.length === 0) return toast("The service listens to no destination that can be named.", "warning");
  const warning = h("div");
  const showWarning = (name) => patch(warning, destinations.find((it) => it.destination === name)?.reaches_others && notice("warning", "Other services receive it too", OTHERS));
  const options = destinations.map(({ destination }) => h("option", { selected: destination === preferred }, destination));
  const placeholder = h("option", { value: "" }, "Choose a destination");
  const select = h("select", { name: "destination", required: true, onchange: () => showWarning(select.value) }, placeholder, options);
  showWarning(select.value);
  ask({
    title: "Send a message",
    content: [
      h("label", "Destination", select),
      warning,
      field("Payload (JSON)", "payload", { rows: 8, required: true, placeholder: '{"id": 7}' }, "textarea"),
      field("Group (optional)", "group"),
      field("Properties (JSON object, optional)", "properties", { rows: 2, placeholder: '{"region": "eu"}' }, "textarea"),
    ],
    confirm: "Send",
    async submit({ destination, payload, group, properties }) {
      await request("POST", "send", { destination, payload: parseJson(payload, "The payload is"), group: group || null, properties: parseProperties(properties) });
      toast(`Sent to ${destination}.`);
    },
  });
}

/**
 * Creates the button, or nothing if the operator may not send. A page about one destination passes
 * it as `preferred`.
 */
export const sendButton = (preferred) => session.maySend && button("Send a message", () => askForMessage(preferred));

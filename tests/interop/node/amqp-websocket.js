// Sends and receives a small and a large message with rhea, over WebSocket. Usage: node
// amqp-websocket.js HOST:PORT

const assert = require("node:assert/strict");
const { once } = require("node:events");
const rhea = require("rhea");
const WebSocket = require("ws");

async function main() {
  const connect = rhea.websocket_connect(WebSocket);
  const connection = rhea.connect({
    connection_details: connect(`ws://${process.argv[2]}`, ["binary", "amqp"]),
    username: "ann",
    password: "secret",
    reconnect: false,
  });
  const [receiver, sender] = [connection.open_receiver("jobs"), connection.open_sender("jobs")];
  await once(sender, "sendable");
  for (const body of ["grüße", "x".repeat(1_000_000)]) {
    const outcomes = Promise.all([once(receiver, "message"), once(sender, "accepted")]);
    sender.send({ body, durable: true });
    const [[{ message }]] = await outcomes;
    assert.ok(message.body === body, "the body has changed");
  }
  // The receiver's last acknowledgement is written on a later tick.
  await new Promise(setImmediate);
  connection.close();
  await once(connection, "connection_close");
  console.log("closed");
}

main();

"""Asks a question in the room `support` and waits for the answer. Usage: xmpp_client.py HOST:PORT CA_FILE"""

import asyncio
import sys

import slixmpp
from slixmpp.exceptions import PresenceError

HOST, PORT = sys.argv[1].split(":")
ROOM = slixmpp.JID(f"support@{HOST}")
TIMEOUT = 120


async def connect(password, expected_event):
    client = slixmpp.ClientXMPP(f"ada@{HOST}/desk", password)
    client.ca_certs = sys.argv[2]
    for plugin in ("xep_0030", "xep_0045", "xep_0199"):
        client.register_plugin(plugin)
    client.connect((HOST, int(PORT)))
    await client.wait_until(expected_event, TIMEOUT)
    assert "starttls" in client.features
    return client


async def main():
    intruder = await connect("wrong", "failed_auth")
    intruder.abort()

    client = await connect("right", "session_start")
    assert client.boundjid.full == f"ada@{HOST}/desk", client.boundjid
    messages = asyncio.Queue()
    client.add_event_handler("groupchat_message", messages.put_nowait)
    client.send_presence()
    roster = await client.get_roster(timeout=TIMEOUT)
    assert not roster["roster"]["items"], roster
    await client["xep_0199"].send_ping(HOST, timeout=TIMEOUT)
    info = await client["xep_0030"].get_info(ROOM, timeout=TIMEOUT)
    assert "http://jabber.org/protocol/muc" in info["disco_info"]["features"], info

    rooms = client["xep_0045"]
    try:
        await rooms.join_muc_wait(slixmpp.JID(f"payroll@{HOST}"), "ada", timeout=TIMEOUT)
        raise AssertionError("joined a room without permission")
    except PresenceError as error:
        assert error.condition == "forbidden", error
    await rooms.join_muc_wait(ROOM, "boss", timeout=TIMEOUT)
    assert rooms.our_nicks[ROOM] == "ada", rooms.our_nicks

    question = "Where is <order> 7 & 8?"
    client.send_message(ROOM, question, mtype="groupchat")
    for expected in [("ada", question), ("helpdesk", "It's on its way to Zürich")]:
        message = await asyncio.wait_for(messages.get(), TIMEOUT)
        assert (message["mucnick"], message["body"]) == expected, message
    await client.disconnect()
    print("ok")


asyncio.run(main())

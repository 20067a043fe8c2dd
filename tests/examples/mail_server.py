"""An SMTP server with fault injection, based on aiosmtpd.

Prints its port, then reads one mode per line from stdin and confirms each with `ok`:

    accept           accept every e-mail
    busy             respond with 450 to every recipient
    reject TEXT      respond with 550 to recipients whose address contains TEXT
    hang             receive the e-mail but do not respond until the mode changes
    lose             accept the e-mail but disconnect without responding
    locked           reject every login
    down             close the port until the mode changes

Usage: mail_server.py LOG_FILE [USER PASSWORD]

Each accepted e-mail is logged as a JSON line with its recipients, its message ID and whether the server confirmed it.
"""

import asyncio
import email
import json
import sys

from aiosmtpd.smtp import SMTP, AuthResult, LoginPassword


class Handler:
    def __init__(self, log):
        self.log = log
        self.mode = ["accept"]
        self.changed = asyncio.Event()

    def set(self, mode):
        self.mode = mode
        self.changed.set()
        self.changed = asyncio.Event()

    async def handle_RCPT(self, server, session, envelope, address, options):
        if self.mode[0] == "busy":
            return "450 4.2.1 try again later"
        if self.mode[0] == "reject" and self.mode[1] in address:
            return "550 5.1.1 no such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        while self.mode[0] == "hang":
            await self.changed.wait()
        message = email.message_from_bytes(envelope.content)
        # A response written to a closing connection never reaches the client.
        is_lost = self.mode[0] == "lose" or server.transport is None or server.transport.is_closing()
        line = {"to": envelope.rcpt_tos, "id": message["Message-ID"], "confirmed": not is_lost}
        print(json.dumps(line), file=self.log, flush=True)
        if self.mode[0] == "lose":
            server.transport.abort()
        return "250 OK"


async def main():
    handler = Handler(open(sys.argv[1], "a"))
    connections = set()
    login = sys.argv[2:]

    def authenticate(server, session, envelope, mechanism, given):
        expected = LoginPassword(*(text.encode() for text in login))
        # handled=False makes aiosmtpd send its default response.
        return AuthResult(success=handler.mode[0] != "locked" and given == expected, handled=False)

    def connect():
        server = SMTP(
            handler,
            hostname="mail.example",
            enable_SMTPUTF8=False,
            auth_required=bool(login),
            auth_require_tls=False,
            authenticator=authenticate,
        )
        connections.add(server)
        return server

    loop = asyncio.get_running_loop()
    listener = await loop.create_server(connect, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    print(port, flush=True)

    reader = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    # The test closes stdin to stop the server.
    while line := (await reader.readline()).decode().split():
        if line[0] == "down":
            if listener:
                listener.close()
                listener = None
            # Close gracefully, so that responses already logged as confirmed reach the client.
            for server in connections:
                if server.transport:
                    server.transport.close()
            connections.clear()
        elif listener is None:
            listener = await loop.create_server(connect, "127.0.0.1", port, reuse_address=True)
        handler.set(line)
        print("ok", flush=True)
    sys.exit(0)


asyncio.run(main())

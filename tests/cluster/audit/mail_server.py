"""An SMTP server (aiosmtpd) for tests: mail_server.py PORT DIRECTORY.

It stores each mail in a file named after its recipient. Until the file `accept` exists, it defers
recipients whose name starts with "full". It never answers for those that start with "silent".
"""

import asyncio
import pathlib
import sys

from aiosmtpd.smtp import SMTP

port, directory = int(sys.argv[1]), pathlib.Path(sys.argv[2])


class Handler:
    async def handle_RCPT(self, server, session, envelope, address, options):
        if address.startswith("silent"):
            await asyncio.Event().wait()
        if address.startswith("full") and not (directory / "accept").exists():
            return "452 4.2.2 Mailbox full"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        with open(directory / envelope.rcpt_tos[0], "ab") as mailbox:
            mailbox.write(envelope.content)
        return "250 OK"


async def main():
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: SMTP(Handler(), hostname="mail"), "127.0.0.1", port)
    await server.serve_forever()


asyncio.run(main())

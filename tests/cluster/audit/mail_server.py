"""An SMTP server (aiosmtpd) for tests: mail_server.py PORT DIRECTORY.

It stores each mail in a file named after its recipient. Until the file `accept` exists, it defers
recipients whose name starts with "full". It never answers for those that start with "silent". It
refuses a message that Python's strict parser faults, or that lacks a header which receivers demand.
"""

import asyncio
import email.policy
import pathlib
import re
import sys

from aiosmtpd.smtp import SMTP

port, directory = int(sys.argv[1]), pathlib.Path(sys.argv[2])


def check(content):
    message = email.message_from_bytes(content, policy=email.policy.strict)
    for name in "Message-ID", "Date", "From", "To", "Subject", "MIME-Version", "Content-Type":
        assert len(message.get_all(name, [])) == 1 and not message[name].defects, name
    assert message.get_content() and not re.search(rb"[^\r]\n|\r[^\n]|[^\r\n]{999}", content)


def deliver(recipient, content):
    with open(directory / recipient, "ab") as mailbox:
        mailbox.write(content)


class Handler:
    async def handle_RCPT(self, server, session, envelope, address, options):
        if address.startswith("silent"):
            await asyncio.Event().wait()
        if address.startswith("full") and not (directory / "accept").exists():
            return "452 4.2.2 Mailbox full"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        check(envelope.content)
        await asyncio.to_thread(deliver, envelope.rcpt_tos[0], envelope.content)
        return "250 OK"


async def main():
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: SMTP(Handler(), hostname="mail"), "127.0.0.1", port)
    await server.serve_forever()


asyncio.run(main())

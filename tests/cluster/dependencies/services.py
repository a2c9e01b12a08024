"""A mail server, a syslog server, a webhook, an OIDC provider and a domain controller in one process.

Usage: services.py CERTIFICATE KEY SMTP_PORT SYSLOG_PORT HTTPS_PORT LDAPS_PORT

Each implements only what a healthy server needs. SIGUSR1 makes all of them send a response that never
ends, at one byte per second.
"""

import asyncio
import json
import signal
import ssl
import sys

certificate, key, *ports = sys.argv[1:]
trickling = asyncio.Event()


async def smtp(reader, writer):
    writer.write(b"220 ready\r\n")
    while line := await reader.readline():
        if line.startswith(b"DATA"):
            writer.write(b"354 continue\r\n")
            await reader.readuntil(b"\r\n.\r\n")
        writer.write(b"250 ok\r\n")


async def syslog(reader, _writer):
    await reader.read()


async def https(reader, writer):
    for line in (await reader.readuntil(b"\r\n\r\n")).lower().splitlines():
        if line.startswith(b"content-length:"):
            await reader.readexactly(int(line.split(b":")[1]))
    issuer = f"https://localhost:{ports[2]}"
    body = json.dumps({"issuer": issuer, "jwks_uri": issuer}).encode()
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


async def ldaps(reader, writer):
    await reader.read(4096)
    # A successful SearchResultDone for message 1.
    writer.write(bytes.fromhex("300c02010165070a010004000400"))
    await reader.read()


async def listen(port, answer, endless, tls=None):
    async def serve(reader, writer):
        try:
            if trickling.is_set():
                writer.write(endless)
                while True:
                    await asyncio.sleep(1)
                    writer.write(b"x")
                    await writer.drain()
            await answer(reader, writer)
        except (OSError, asyncio.IncompleteReadError):
            pass  # The server under test has given up, or was stopped.
        writer.close()

    return await asyncio.start_server(serve, "127.0.0.1", port, ssl=tls)


async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, trickling.set)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    await listen(ports[0], smtp, b"220 ")
    await listen(ports[1], syslog, b"")
    await listen(ports[2], https, b"HTTP/1.1 200 OK\r\nContent-Length: 60000\r\n\r\n", tls)
    await listen(ports[3], ldaps, bytes.fromhex("3082ea60"), tls)
    print("ready", flush=True)
    await asyncio.Event().wait()


asyncio.run(main())

#!/usr/bin/env python3
"""Makes the small Hub https://huggingface.co, in a network namespace of a test.

internet.py HUB CERTIFICATE KEY

Goes to the background with a name server on 127.0.0.1, TLS on 127.0.0.99, and a proxy on 127.0.0.1:3128.
"""

import os
import socket
import socketserver
import ssl
import struct
import sys
import threading
from contextlib import suppress
from select import select
from urllib.parse import urlsplit

ADDRESS = "127.0.0.99"
HUB = urlsplit(sys.argv[1])
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
TLS.load_cert_chain(sys.argv[2], sys.argv[3])


def relay(client, address):
    with socket.create_connection(address) as server, suppress(OSError):
        while True:
            for source in select([client, server], [], [])[0]:
                data = source.recv(1 << 16)
                if not data:
                    return
                (server if source is client else client).sendall(data)


class NameServer(socketserver.BaseRequestHandler):
    """All names have the same IPv4 address (RFC 1035, 4.1)."""

    def handle(self):
        query, sock = self.request
        question = query[12 : query.index(0, 12) + 5]
        is_ipv4 = question.endswith(b"\0\1\0\1")
        reply = query[:2] + struct.pack("!5H", 0x8180, 1, is_ipv4, 0, 0) + question
        if is_ipv4:
            reply += struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(ADDRESS)
        sock.sendto(reply, self.client_address)


class Front(socketserver.BaseRequestHandler):
    def handle(self):
        with TLS.wrap_socket(self.request, server_side=True) as client:
            relay(client, (HUB.hostname, HUB.port))


class Proxy(socketserver.StreamRequestHandler):
    """It uses the hosts file."""

    def handle(self):
        host, port = self.rfile.readline().decode().split()[1].split(":")
        while self.rfile.readline().strip():
            pass
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        relay(self.request, (host, int(port)))


servers = [
    socketserver.UDPServer(("127.0.0.1", 53), NameServer),
    socketserver.ThreadingTCPServer((ADDRESS, 443), Front),
    socketserver.ThreadingTCPServer(("127.0.0.1", 3128), Proxy),
]
if os.fork() == 0:
    for one in servers:
        threading.Thread(target=one.serve_forever).start()
    threading.Event().wait()

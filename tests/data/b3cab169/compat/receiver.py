"""Receives notifications at the URL in the first argument. Stores the last POST to /NAME in NAME.body and NAME.headers."""

import http.server
import pathlib
import socketserver
import sys


class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        name = pathlib.PurePath(self.path.partition("?")[0]).name
        pathlib.Path(f"{name}.headers").write_text(str(self.headers).lower())
        pathlib.Path(f"{name}.body").write_bytes(body)
        self.send_response(200)
        self.end_headers()


socketserver.TCPServer.allow_reuse_address = True
socketserver.TCPServer(("127.0.0.1", int(sys.argv[1].rsplit(":", 1)[1])), Receiver).serve_forever()

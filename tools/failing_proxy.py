"""A reverse proxy that loses responses, for the tests of the manual's scripts."""

import contextlib
import http.server
import json
import threading
from collections.abc import Iterator

from daemon_client import Client


@contextlib.contextmanager
def failing_proxy(daemon: Client, page: bytes) -> Iterator[Client]:
    """Forward every request, but replace the first response for each URL with a 502 and `page`."""
    seen: set[str] = set()

    class Handler(http.server.BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))) or None
            response = daemon.request(self.command, self.path, body, key=None, headers=self.headers)
            if self.path in seen:
                status, content = response.status, f"{json.dumps(response.body)}\n".encode()
            else:
                status, content = 502, page
            seen.add(self.path)
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST = do_DELETE = forward

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield Client(server.server_port)
        finally:
            server.shutdown()

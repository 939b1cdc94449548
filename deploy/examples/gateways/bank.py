"""A stand-in for the service behind a gateway, which prints each request. Usage: python bank.py 8081"""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Bank(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        print(f"executed {self.path} {body.decode(errors='replace')}", flush=True)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"executed\n")

    def log_message(self, *_: object) -> None:
        pass


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Bank).serve_forever()

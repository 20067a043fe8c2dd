"""A stand-in for crates.io, with which `cargo xtask release-check package` rehearses a release.

It prints its address, keeps uploads in memory, and redirects requests for all other projects' crates to crates.io. It
applies those rules of crates.io that a large workspace can break, but its rate limit is faster. The protocol is that of
https://doc.rust-lang.org/cargo/reference/registry-web-api.html.
"""

import hashlib
import io
import json
import math
import struct
import tarfile
import time
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

UPSTREAM_INDEX = "https://index.crates.io"
# crates.io accepts five new crates at once, and then one every ten minutes. Here, each further
# crate must wait for a moment from its first attempt, so that the limit also applies on a slow
# machine.
BURST = 5
WAIT_SECONDS = 1
MAX_CRATE_BYTES = 10 * 1024 * 1024
MAX_KEYWORDS = 5
# The upload with this number is stored but answered with an error, as if the publisher had been
# interrupted.
UNCONFIRMED_UPLOAD = 8

# The line of the index and the archive of each uploaded crate, by its name.
entries = {}
archives = {}
# The time from which a crate that the rate limit has refused is accepted, by its name.
allowed_at = {}


def is_ours(name):
    return name.split("-")[0] == "corriere"


def find_problem(metadata, archive):
    """Returns why the upload is refused, or None."""
    name, version = metadata["name"], metadata["vers"]
    if name in entries:
        return f"crate version `{version}` is already uploaded"
    # crates.io would only refuse it again, but the publisher must not rely on that.
    if time.time() < allowed_at.get(name, 0):
        return "the publisher has not waited for the rate limit"
    for field in ["description", "license", "repository"]:
        if not metadata[field]:
            return f"missing or empty metadata fields: {field}"
    if len(metadata["keywords"]) > MAX_KEYWORDS:
        return f"expected at most {MAX_KEYWORDS} keywords per crate"
    if len(archive) > MAX_CRATE_BYTES:
        return f"max upload size is: {MAX_CRATE_BYTES}"
    for dependency in metadata["deps"]:
        if dependency["version_req"] == "*":
            return f"wildcard dependency on `{dependency['name']}`"
        if is_ours(dependency["name"]) and dependency["name"] not in entries:
            return f"no known crate named `{dependency['name']}`"
    # crates.io does not check this, but the Apache License requires it.
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        if f"{name}-{version}/LICENSE" not in files.getnames():
            return "the package has no LICENSE file"
    return None


def index_dependency(dependency):
    entry = {key: dependency[key] for key in ["name", "features", "optional", "default_features", "target", "kind"]}
    entry["req"] = dependency["version_req"]
    if dependency.get("explicit_name_in_toml"):
        entry.update(name=dependency["explicit_name_in_toml"], package=dependency["name"])
    return entry


def index_entry(metadata, archive):
    entry = {key: metadata[key] for key in ["name", "vers", "features", "links", "rust_version"]}
    entry["deps"] = [index_dependency(dependency) for dependency in metadata["deps"]]
    entry["cksum"] = hashlib.sha256(archive).hexdigest()
    return entry


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        _, area, path = self.path.split("/", 2)
        if path == "config.json":
            self.answer(200, json.dumps({"dl": f"{address}/crates", "api": address}).encode())
        elif area == "index":
            self.get_index(path)
        else:
            name, version, _ = path.split("/")
            self.get_archive(name, version)

    def get_index(self, path):
        name = path.split("/")[-1]
        if name in entries:
            self.answer(200, json.dumps(entries[name]).encode())
        elif is_ours(name):
            self.answer(404)
        else:
            self.answer(302, location=f"{UPSTREAM_INDEX}/{path}")

    def get_archive(self, name, version):
        if name in archives:
            self.answer(200, archives[name])
        else:
            self.answer(302, location=f"{upstream_downloads}/{name}/{version}/download")

    def do_PUT(self):
        metadata = json.loads(self.read_part())
        archive = self.read_part()
        if problem := find_problem(metadata, archive):
            return self.refuse(400, problem)
        name = metadata["name"]
        if len(entries) >= BURST and name not in allowed_at:
            allowed_at[name] = math.ceil(time.time()) + WAIT_SECONDS
            date = formatdate(allowed_at[name], usegmt=True)
            return self.refuse(429, f"You have published too many new crates. Please try again after {date}.")
        archives[name] = archive
        entries[name] = index_entry(metadata, archive)
        if len(entries) == UNCONFIRMED_UPLOAD:
            return self.refuse(502, "the stand-in has stored this crate, but does not confirm it")
        self.answer(200, b"{}")

    def read_part(self):
        (length,) = struct.unpack("<I", self.rfile.read(4))
        return self.rfile.read(length)

    def refuse(self, status, detail):
        self.answer(status, json.dumps({"errors": [{"detail": detail}]}).encode())

    def answer(self, status, body=b"", location=None):
        self.send_response(status)
        if location:
            self.send_header("Location", location)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code="-", size="-"):
        """Keeps a thousand successful requests out of the log."""


with urlopen(f"{UPSTREAM_INDEX}/config.json", timeout=60) as response:
    upstream_downloads = json.load(response)["dl"]
server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
address = f"http://127.0.0.1:{server.server_port}"
print(address, flush=True)
server.serve_forever()

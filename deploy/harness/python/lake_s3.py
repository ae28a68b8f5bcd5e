"""A minimal S3 client for the tests of the files sink, independent of the sink's own client.

Usage: lake_s3.py ADDRESS KEY_ID SECRET_KEY BUCKET (create | download PREFIX DIRECTORY)
"""

import hashlib
import hmac
import http.client
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote
from xml.etree import ElementTree

SIGNED_HEADERS = "host;x-amz-content-sha256;x-amz-date"
EMPTY_HASH = hashlib.sha256(b"").hexdigest()


@dataclass
class Bucket:
    address: str
    key_id: str
    secret_key: str
    name: str

    def headers(self, method: str, path: str, query: str) -> dict[str, str]:
        """Returns the headers of AWS Signature Version 4 for a request without a body."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = f"{now[:8]}/us-east-1/s3/aws4_request"
        headers = {
            "host": self.address,
            "x-amz-content-sha256": EMPTY_HASH,
            "x-amz-date": now,
        }
        lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
        request = f"{method}\n{path}\n{query}\n{lines}\n{SIGNED_HEADERS}\n{EMPTY_HASH}"
        text = f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        digest = f"AWS4{self.secret_key}".encode()
        for part in [*scope.split("/"), text]:
            digest = hmac.digest(digest, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self.key_id}/{scope}, "
            f"SignedHeaders={SIGNED_HEADERS}, Signature={digest.hex()}"
        )
        return headers

    def request(
        self, method: str, key: str = "", parameters: dict[str, str] | None = None
    ) -> bytes:
        path = quote(f"/{self.name}/{key}" if key else f"/{self.name}")
        pairs = sorted((parameters or {}).items())
        query = "&".join(f"{name}={quote(value, safe='')}" for name, value in pairs)
        connection = http.client.HTTPConnection(self.address, timeout=30)
        try:
            target = f"{path}?{query}" if query else path
            connection.request(
                method, target, headers=self.headers(method, path, query)
            )
            response = connection.getresponse()
            body = response.read()
        finally:
            connection.close()
        if response.status != http.client.OK and b"BucketAlready" not in body:
            sys.exit(f"{method} {path}: {response.status} {body!r}")
        return body

    def download(self, prefix: str, directory: Path) -> None:
        parameters = {"list-type": "2", "prefix": prefix}
        while True:
            page = ElementTree.fromstring(self.request("GET", parameters=parameters))
            for element in page.iterfind("{*}Contents/{*}Key"):
                key = element.text or ""
                if not key.endswith("/"):
                    path = directory / key.removeprefix(prefix)
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.write_bytes(self.request("GET", key))
            token = page.findtext("{*}NextContinuationToken")
            if not token:
                return
            parameters["continuation-token"] = token


def main() -> None:
    bucket = Bucket(*sys.argv[1:5])
    match sys.argv[5:]:
        case ["create"]:
            bucket.request("PUT")
        case ["download", prefix, directory]:
            bucket.download(f"{prefix}/", Path(directory))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Writes the public CA certificates of the system that builds an image, as one PEM file.

ca_roots.py OUT.crt
"""

import sys
from pathlib import Path

# Debian keeps Mozilla's roots apart from those that an administrator added. Other systems have
# only the combined file.
MOZILLA = Path("/usr/share/ca-certificates/mozilla")
BUNDLES = (Path("/etc/ssl/certs/ca-certificates.crt"), Path("/etc/pki/tls/certs/ca-bundle.crt"))
HEADER = b"# Mozilla's CA certificates, under the Mozilla Public License 2.0.\n"


def main() -> None:
    files = sorted(MOZILLA.glob("*.crt")) or [path for path in BUNDLES if path.is_file()][:1]
    if not files:
        sys.exit("error: this system has no CA certificates: install ca-certificates")
    roots = b"".join(path.read_bytes().rstrip() + b"\n" for path in files)
    Path(sys.argv[1]).write_bytes(HEADER + roots)


if __name__ == "__main__":
    main()

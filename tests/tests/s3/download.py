"""Downloads one object in parts, with retries."""

import sys

from common import client

endpoint, target = sys.argv[1:]
client(endpoint).download_file("models", "weights", target)

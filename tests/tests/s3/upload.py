"""Uploads a file with one request, which must succeed without a retry or a redirect of the client."""

import sys
from pathlib import Path

from common import client

endpoint, bucket, file = sys.argv[1:]
s3 = client(endpoint, "writer", "another secret")
response = s3.put_object(Bucket=bucket, Key="file", Body=Path(file).read_bytes())
assert response["ResponseMetadata"]["RetryAttempts"] == 0, response

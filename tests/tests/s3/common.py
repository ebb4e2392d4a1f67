"""S3 clients and error assertions for the test scripts."""

from collections.abc import Callable
from typing import Any

import boto3
import botocore
from botocore.config import Config


def client(url: str, key: str | None = None, secret: str | None = None) -> Any:
    """A client with these keys. Without keys it takes those of the environment."""
    return boto3.client(
        "s3",
        endpoint_url=url,
        region_name="us-east-1",
        aws_access_key_id=key,
        aws_secret_access_key=secret,
        config=Config(s3={"addressing_style": "path"}, retries={"max_attempts": 5, "mode": "standard"}),
    )


def refused(code: str, call: Callable[..., Any], **arguments: Any) -> None:
    """Checks that a call fails with this code of S3."""
    try:
        call(**arguments)
    except botocore.exceptions.ClientError as error:
        assert error.response["Error"]["Code"] == code, error
    else:
        raise AssertionError(f"{code} was expected")

"""Writes to a name and to a bucket with one program. Only the endpoint and the keys are configured."""

import os
import random
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import botocore.session

endpoint, writer, program = sys.argv[1:]
host = endpoint.removeprefix("http://")
os.environ["AWS_ENDPOINT_URL"] = endpoint
# The current boto3 cannot be installed together with s3fs.
s3 = botocore.session.Session().create_client("s3", "us-east-1", endpoint_url=endpoint)


def run(*arguments: str) -> str:
    result = subprocess.run([program, *arguments], capture_output=True, text=True, check=False)
    # Some programs only warn about a wrong ETag, or succeed after an error.
    has_complained = "MD5" in result.stderr or "ERROR" in result.stderr
    assert result.returncode == 0 and not has_complained, (result.stderr, result.stdout, arguments)
    return result.stdout


def listing(root: str) -> dict[str, object]:
    """Returns the modification time of each object."""
    bucket, prefix = f"{root}/".split("/", 1)
    objects = s3.list_objects_v2(Bucket=bucket, Prefix=prefix).get("Contents", [])
    return {entry["Key"].removeprefix(prefix): entry["LastModified"] for entry in objects}


def check_sync(root: str, sync: Callable[[str], str], move: Callable[[str, str], str]) -> None:
    """Synchronises a folder before and after an edit and a deletion, and renames its large file."""
    bucket, prefix = root.split("/", 1)
    folder = Path.home() / writer / bucket
    (folder / "sub dir").mkdir(parents=True)
    files = {"latest": b"100", "sub dir/a+é": b"a", "empty": b"", "old": b"old"}
    files["large"] = random.Random(1).randbytes(16 << 20)
    for path, content in files.items():
        (folder / path).write_bytes(content)
        os.utime(folder / path, (1e9, 1e9))
    sync(f"{folder}/")
    before = listing(root)
    # The file system's clock is coarse, so the time of the edit is set explicitly.
    files["latest"] = b"200"
    (folder / "latest").write_bytes(files["latest"])
    os.utime(folder / "latest", (time.time(), time.time()))
    (folder / "old").unlink()
    del files["old"]
    s3.put_object(Bucket=bucket, Key=f"{prefix}/unrelated", Body=b"a later write")
    sync(f"{folder}/")
    after = listing(root)
    assert all(before[path] == after[path] for path in files if path != "latest"), (before, after)
    move(f"{root}/large", f"{root}/moved")
    files["moved"] = files.pop("large")
    assert set(listing(root)) == set(files), listing(root)
    for path, content in files.items():
        assert s3.get_object(Bucket=bucket, Key=f"{prefix}/{path}")["Body"].read() == content, path


def with_aws(root: str) -> None:
    check_sync(
        root,
        lambda folder: run("--endpoint-url", endpoint, "s3", "sync", "--delete", folder, f"s3://{root}"),
        lambda old, new: run("--endpoint-url", endpoint, "s3", "mv", f"s3://{old}", f"s3://{new}"),
    )


def with_rclone(root: str) -> None:
    remote = f":s3,provider=Other,env_auth=true,endpoint='{endpoint}':"
    check_sync(
        root,
        lambda folder: run("sync", folder, remote + root) + run("check", folder, remote + root),
        lambda old, new: run("moveto", remote + old, remote + new),
    )


def with_s3cmd(root: str) -> None:
    address = ["--no-ssl", f"--host={host}", f"--host-bucket={host}"]
    check_sync(
        root,
        lambda folder: run(*address, "sync", "--delete-removed", folder, f"s3://{root}/"),
        lambda old, new: run(*address, "mv", f"s3://{old}", f"s3://{new}"),
    )


def with_pyarrow(root: str) -> None:
    import pyarrow as pa
    from pyarrow import dataset, fs

    store = fs.S3FileSystem(endpoint_override=endpoint, region="us-east-1")
    for rows, behavior in ((1000, "error"), (300, "delete_matching")):
        table = pa.table({"day": [row % 5 for row in range(rows)], "value": list(range(rows))})
        layout = {"format": "parquet", "partitioning": ["day"], "partitioning_flavor": "hive"}
        dataset.write_dataset(table, root, filesystem=store, existing_data_behavior=behavior, **layout)
        stored = dataset.dataset(root, filesystem=store, partitioning="hive").to_table()
        assert stored.sort_by("value").to_pydict() == table.to_pydict()
    store.delete_dir(root)
    assert not listing(root)


def with_zarr(root: str) -> None:
    import numpy as np
    import zarr

    for name, side in (("first", 40), ("second", 20)):
        values = np.arange(side * side).reshape(side, side)
        group = zarr.open_group(f"s3://{root}", mode="w")
        group.create_array(name, shape=values.shape, chunks=(10, 10), dtype=values.dtype)[:] = values
        stored = zarr.open_group(f"s3://{root}", mode="r")
        assert list(stored) == [name] and (stored[name][:] == values).all()


def with_duckdb(root: str) -> None:
    import duckdb

    database = duckdb.connect(config={"autoinstall_known_extensions": False})
    database.load_extension(str(next(Path(sys.prefix).rglob("httpfs.duckdb_extension"))))
    keys = f"KEY_ID '{os.environ['AWS_ACCESS_KEY_ID']}', SECRET '{os.environ['AWS_SECRET_ACCESS_KEY']}'"
    database.execute(f"CREATE SECRET (TYPE s3, {keys}, ENDPOINT '{host}', URL_STYLE path, USE_SSL false)")
    for rows, days in ((1000, 5), (300, 2)):
        table = f"SELECT range AS value, range % {days} AS day FROM range({rows})"
        database.execute(f"COPY ({table}) TO 's3://{root}' (FORMAT parquet, PARTITION_BY (day), OVERWRITE)")
        stored = database.execute(f"SELECT sum(value), count(DISTINCT day) FROM 's3://{root}/*/*.parquet'")
        assert stored.fetchone() == (sum(range(rows)), days)


for destination in (f"velo/data/{writer}:v1", f"models/data/{writer}"):
    globals()[f"with_{writer}"](destination)

"""A real S3 server, SeaweedFS, on loopback: with dummy keys, without telemetry."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.timeouts import scaled_timeout

BUCKET, ACCESS_KEY, SECRET_KEY = "bucket", "dummy-access-key", "dummy-secret-key"


def client_variables(port: int) -> dict[str, str]:
    """Returns the environment in which a client asks no address but this port of loopback."""
    endpoint = f"http://127.0.0.1:{port}"
    return {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ENDPOINT_URL_S3": endpoint,
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "127.0.0.1",
    }


@contextmanager
def start_s3_server(directory: Path) -> Iterator[dict[str, str]]:
    """Yields the variables for clients, once the bucket takes objects."""
    s3fs = pytest.importorskip("s3fs", reason="s3fs is not installed (make ci installs it)")
    weed = shutil.which("weed", path=f"{ROOT}/.cache/seaweedfs/bin:{os.environ['PATH']}")
    if weed is None:
        pytest.skip("SeaweedFS is not installed: make ci needs micromamba for it")
    identity = {"name": "test", "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity | {"actions": ["Admin"]}]}))
    with ExitStack() as sockets:
        ports = {
            f"{service}.port{kind}": sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for service in ("master", "volume", "filer", "s3")
            for kind in ("", ".grpc")
        }
    command = [weed, "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-s3"]
    command += ["-s3.config=s3.json", "-s3.port.iceberg=0", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
    command += ["-master.volumeSizeLimitMB=256", "-volume.max=32", "-master.raftHashicorp"]
    command += [f"-{name}={port}" for name, port in ports.items()]
    variables, log_path = client_variables(ports["s3.port"]), directory / "weed.log"
    with log_path.open("wb") as log, pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        server = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
        try:
            until_s = time.monotonic() + scaled_timeout(60)
            while not _is_listening(ports["s3.port"]):
                assert server.poll() is None, log_path.read_text()[-2000:]
                assert time.monotonic() < until_s, log_path.read_text()[-2000:]
                time.sleep(0.1)
            files = s3fs.S3FileSystem(skip_instance_cache=True)
            files.call_s3("create_bucket", Bucket=BUCKET)
            files.pipe_file(f"{BUCKET}/ready", b"1")
            yield variables
        finally:
            server.kill()
            server.wait()
            s3fs.S3FileSystem.clear_instance_cache()


def _is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0

"""Generates a client with openapi-python-client, and uses it. Run by tests/tests/processes/grpc/examples.rs.

Usage: openapi_client.py CA_FILE TOKEN ADDRESS
"""

import io
import ssl
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import httpx

TLS, TOKEN, URL = ssl.create_default_context(cafile=sys.argv[1]), sys.argv[2], f"https://{sys.argv[3]}"


def generate(folder):
    (folder / "openapi.json").write_bytes(httpx.get(f"{URL}/v1/openapi.json", verify=TLS, timeout=60).content)
    (folder / "config.yaml").write_text("post_hooks: []")
    options = "--path openapi.json --config config.yaml --meta none --output-path krita_rest --fail-on-warning"
    command = [sys.executable, "-m", "openapi_python_client", "generate", *options.split()]
    subprocess.run(command, cwd=folder, check=True)
    sys.path.insert(0, str(folder))


def use():
    from krita_rest import AuthenticatedClient, models
    from krita_rest.api.default import batch, get_key, put_key
    from krita_rest.types import File

    client = AuthenticatedClient(URL, token=TOKEN, verify_ssl=TLS, timeout=60)

    def call(endpoint, *arguments, **options):
        """On a busy machine, leaders may change."""
        for _ in range(20):
            response = endpoint.sync_detailed(*arguments, client=client, **options)
            if response.status_code not in (424, 503, 504):
                break
            time.sleep(0.5)
        return response.parsed

    call(put_key, "generated/bytes", body=File(io.BytesIO(b"\0\xff")))
    assert call(get_key, "generated/bytes").payload.read() == b"\0\xff"
    version = call(put_key, "generated/ann", body=models.PutBody(value="10")).version
    assert version > 2**32

    operations = [
        models.PutOperation(op="put", key="generated/ann", value="5", if_version=version),
        models.AddOperation(op="add", key="generated/bob", delta=5),
    ]
    transfer = models.BatchBody(operations=operations, atomic=True)
    assert call(batch, body=transfer, idempotency_key="generated").complete
    assert call(batch, body=transfer).error.name == "CONDITION_FAILED"

    gets = [models.GetOperation(op="get", key=f"generated/{name}") for name in ("ann", "bob", "eve")]
    ann, bob, eve = call(batch, body=models.BatchBody(operations=gets)).results
    assert (ann.value, bob.value, eve.found) == ("5", "5", False)


with tempfile.TemporaryDirectory() as directory:
    generate(Path(directory))
    use()
print("done", flush=True)

"""The contents of the package: its errors, types, documentation and command."""

from __future__ import annotations

import copy
import inspect
import pickle
import re
import subprocess
import sys
import typing
from importlib import metadata
from pathlib import Path

import kritaclient
import pytest
from kritaclient import AsyncKritaClient, KritaClient, KritaError, NotApplied, OutcomeUnknown, _native, errors

HERE = Path(__file__).parent
PROJECT = HERE.parent


def test_every_error_code_has_a_class() -> None:
    rows = _native.error_table()
    assert [row[0] for row in rows] == list(range(1, len(rows) + 1)) and len(rows) >= 14
    for number, name, exit_code, retryable, category, advice in rows:
        found = errors._from_code(number, "why", 1.5, 7, 3)
        assert (found.code, found.name, found.exit_code) == (number, name, exit_code)
        assert (found.retryable, found.advice, found.retry_after) == (retryable, advice, 1.5)
        assert str(found).removesuffix(" (initial=True)") == f"{name}: why" and isinstance(found, KritaError)
        assert not isinstance(found, errors.WriteConditionFailed)
        assert isinstance(found, NotApplied) == (category not in ("Unknown", "Applied"))
        assert isinstance(found, OutcomeUnknown) == (name == "UNKNOWN_OUTCOME")
    assert isinstance(errors._from_code(9999, "of a newer server", None, 0, 0), errors.Internal)


def test_public_objects_can_be_copied_and_pickled() -> None:
    """Covers every public class, except codecs and those that are bound to a connection."""
    bound = {
        *(kritaclient.Watch, kritaclient.AsyncWatch),
        *(KritaClient, kritaclient.Scan, kritaclient.Snapshot, kritaclient.Transaction),
        *(AsyncKritaClient, kritaclient.AsyncScan, kritaclient.AsyncSnapshot, kritaclient.AsyncTransaction),
        *(kritaclient.DistributedLock, kritaclient.AsyncDistributedLock),
        *(getattr(kritaclient, name) for name in kritaclient.__all__ if "Typed" in name),
        *(kritaclient.Query, kritaclient.AsyncQuery),
        *(kritaclient.Queue, kritaclient.AsyncQueue, kritaclient.Receiver, kritaclient.AsyncReceiver),
        *(kritaclient.Job, kritaclient.AsyncJob, kritaclient.JobTransaction, kritaclient.QueueTransaction),
    }
    value, put = kritaclient.Value("v", 7, 9), kritaclient.Put("k", "v")
    failed = errors.ConditionFailed("why", retry_after=1.5, current_version=7, operation=3)
    parts = errors.ManyFailed("1 of 2 failed", [value, failed])
    made: list[object] = [
        kritaclient.IdempotencyKey("k", ttl=60),
        *(value, put, failed, parts, kritaclient.Data(b"k"), kritaclient.Secret("s", "a name")),
        *(kritaclient.Read(value, 9), kritaclient.Item(kritaclient.Data(b"k"), value)),
        *(kritaclient.Delete("k", if_version=7), kritaclient.Get("k"), kritaclient.Result(put, version=7)),
        *(kritaclient.MemberHealth("n1", "n1:8080", error=failed), kritaclient.ShardVersion(7, value, True, False)),
    ]
    lock = kritaclient.Lock(1, "write", 7, 2, 0.5, kritaclient.Data(b"k"), 1, 0)
    made += [lock, kritaclient.LockList([lock], [3], False), kritaclient.Add("k", 2, at_least=0)]
    made += [kritaclient.AddSpread("k", 2)]
    made += [kritaclient.GetForUpdate("k"), kritaclient.GetUnvalidated("k"), kritaclient.ScanRange("k", limit=1)]
    made.append(kritaclient.Shard(3, 0, 9, [1, 2], None))
    made += [kritaclient.Touch("k", 60), kritaclient.Persist("k"), errors.LockLost("why", kritaclient.Data(b"k"))]
    made.append(errors.OutOfBounds("why", key=kritaclient.Data(b"k"), operation=3))
    change = kritaclient.Change("put", kritaclient.Data(b"k"), value, 7, 9, True, False, None, "cursor")
    pause = kritaclient.Pause("why", (3,), failed)
    made += [change, pause, kritaclient.WatchPage([change], "cursor", 7, pause)]
    made += [kritaclient.Patch("k", {"a": 1}), kritaclient.F("a"), kritaclient.F("a") == 1]
    made += [kritaclient.Record(value, 1, 7), kritaclient.QueryPage([value], "cursor"), kritaclient.Explanation()]
    made.append(kritaclient.Index("by_a", value, "a", True, 1.0, 8, 8, []))
    group = kritaclient.Group({"a": 1}, 2, {}, {"b": 3}, {}, {}, {}, [])
    made += [group, kritaclient.Groups([group], kritaclient.Explanation()), kritaclient.Increment(2, at_most=9)]
    settings = kritaclient.QueueSettings(10, 1.0, 900.0, 0, 300.0)
    made += [settings, kritaclient.QueueInfo("q", settings, 1, 2, 3, 4, 5, 0.5, False, 0), kritaclient.NewJob({})]
    made.append(kritaclient.JobInfo("id", kritaclient.Data(b"{}"), 1, None, None, None, 1.0, 2.0))
    made.append(kritaclient.JobStatus("id", kritaclient.Data(b"{}"), 1, None, None, None, 1.0, 2.0, "ready"))
    codecs = {kritaclient.Codec, kritaclient.Json, kritaclient.Protobuf, kritaclient.MessagePack}
    public = {member for member in vars(kritaclient).values() if inspect.isclass(member)}
    classes = {member for member in vars(errors).values() if inspect.isclass(member)}
    of_errors = {member for member in classes if issubclass(member, KritaError)}
    made += [member("why", retry_after=1.5) for member in of_errors - {type(failed), type(parts)}]
    assert {type(one) for one in made} == (public | of_errors) - bound - codecs

    def described(one: object) -> object:
        """Returns a comparable description of an object. Nested exceptions compare by identity, so it uses repr."""
        inner = {name: repr(part) for name, part in getattr(one, "__dict__", {}).items()}
        return type(one), repr(one), str(one), inner

    for one in made:
        copies = [copy.copy(one), copy.deepcopy(one)]
        copies += [pickle.loads(pickle.dumps(one, protocol)) for protocol in range(2, pickle.HIGHEST_PROTOCOL + 1)]
        assert all(described(copied) == described(one) for copied in copies), one


def test_generated_errors_are_up_to_date() -> None:
    made = subprocess.run(
        [sys.executable, str(PROJECT / "generate_errors.py"), "--print"], capture_output=True, text=True, check=True
    )
    installed = inspect.getsource(errors)
    assert made.stdout == installed, "run generate_errors.py"


@pytest.fixture(scope="module")
def mypy(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The command of mypy. Its runs share a new cache, so that each dependency is analyzed once."""
    return [sys.executable, "-m", "mypy", "--strict", "--cache-dir", str(tmp_path_factory.mktemp("mypy"))]


def test_package_passes_strict_mypy(mypy: list[str]) -> None:
    package = Path(kritaclient.__file__).parent
    assert (package / "py.typed").is_file()
    targets = ["-p", "kritaclient"]
    checked = subprocess.run([*mypy, *targets], cwd=HERE, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    programs = [str(PROJECT.parent.parent / path) for path in ("examples/shop/python", "benches")]
    checked = subprocess.run([*mypy, ".", *programs], cwd=HERE, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_mypy_rejects_wrong_types(mypy: list[str]) -> None:
    program = "from kritaclient import KritaClient\nc = KritaClient()\nx: str = c.get(1)\n"
    found = subprocess.run([*mypy, "-c", program], cwd=HERE, capture_output=True, text=True).stdout
    assert "incompatible type" in found and "Incompatible types in assignment" in found, found


def test_stubs_match_the_native_module() -> None:
    stubtest = [sys.executable, "-m", "mypy.stubtest", "kritaclient._native"]
    checked = subprocess.run(stubtest, cwd=HERE, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_both_clients_have_the_same_documented_calls() -> None:
    def calls(client: type) -> dict[str, inspect.Signature]:
        members = inspect.getmembers(client, inspect.isfunction)
        public = {name: member for name, member in members if not name.startswith("_")}
        assert all(member.__doc__ for member in public.values())
        return {name: inspect.signature(member) for name, member in public.items()}

    blocking, asynchronous = calls(KritaClient), calls(AsyncKritaClient)
    assert blocking.keys() == asynchronous.keys()
    for name, signature in blocking.items():
        assert list(signature.parameters) == list(asynchronous[name].parameters), name
    assert inspect.signature(KritaClient).parameters == inspect.signature(AsyncKritaClient).parameters


def test_blocking_methods_are_typed_and_not_coroutines() -> None:
    assert inspect.signature(KritaClient.put) == inspect.signature(AsyncKritaClient.put)
    assert typing.get_type_hints(KritaClient.put)["return"] is int
    assert typing.get_type_hints(KritaClient.count)["return"] is int
    assert inspect.iscoroutinefunction(AsyncKritaClient.put)
    assert not inspect.iscoroutinefunction(inspect.unwrap(KritaClient.put))


def test_everything_public_is_documented() -> None:
    for name in kritaclient.__all__:
        member = getattr(kritaclient, name)
        if not name.startswith("__") and inspect.isclass(member):
            assert inspect.getdoc(member), name
    assert re.fullmatch(r"\d+\.\d+\.\d+", kritaclient.__version__)


def test_package_metadata_has_the_license_author_and_absolute_links() -> None:
    described = metadata.metadata("kritaclient")
    assert (described["License-Expression"], described["Author"]) == ("MIT", "The Krita maintainers")
    licence = next(file for file in metadata.files("kritaclient") or () if file.name == "LICENSE")
    assert "Permission is hereby granted" in licence.read_text()
    # The description is shown outside the repository, so relative links would break.
    page = described["Description"]
    links = re.findall(r"\]\((.*?)\)", page)
    assert "# kritaclient" in page and all(link.startswith("https://") for link in links), links


@pytest.mark.parametrize("block", range(1, 3))
def test_the_examples_of_the_readme_run(block: int, prefix: str, tmp_path: Path) -> None:
    blocks = re.findall(r"```python\n(.*?)```", (PROJECT / "README.md").read_text(), re.DOTALL)
    assert len(blocks) == 2, "the parameters of this test number the blocks"
    # The first block is the front-page example. The test cluster has a different port and name.
    text = blocks[block - 1]
    text = text.replace("host='localhost', port=8080, cluster_name='mycluster'", "")
    ended = subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, timeout=30, cwd=tmp_path)
    assert ended.returncode == 0, ended.stderr
    printed = re.findall(r"# prints (.*)", text)
    assert ended.stdout.splitlines()[: len(printed)] == printed
    if block == 1:
        assert ended.stdout == "testvalue\n"


def test_package_installs_the_command(prefix: str) -> None:
    command = str(Path(sys.executable).parent / "kritaclient")

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([command, *arguments], capture_output=True, text=True, timeout=30)

    put = run("put", prefix + "k", "from the command")
    assert put.returncode == 0, put.stderr
    got = run("get", prefix + "k")
    assert (got.returncode, got.stdout, got.stderr) == (0, "from the command\n", "")
    assert run("get", prefix + "absent").returncode == 3
    assert run("frobnicate").returncode == 2
    assert run("--token", "guess", "get", prefix + "k").returncode == 4
    module = [sys.executable, "-m", "kritaclient", "get", prefix + "k"]
    assert subprocess.run(module, capture_output=True, text=True, timeout=30).stdout == "from the command\n"

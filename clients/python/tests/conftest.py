"""These tests need a cluster with two gateways. `npm test python` starts one, and runs them against the built wheel."""

import os
import uuid
from collections.abc import Iterator

import pytest
from blocking import Blocking, Loop
from faulty_proxy import FaultyProxy

import pgquorum


@pytest.fixture(scope="session", autouse=True)
def no_certificates(tmp_path_factory) -> Iterator[None]:
    """No test uses TLS, but each new client of httpx would parse all trusted certificates."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("SSL_CERT_FILE", raising=False)
        patch.setenv("SSL_CERT_DIR", str(tmp_path_factory.mktemp("certificates")))
        yield


@pytest.fixture(scope="session")
def gateways() -> list[str]:
    return os.environ["GATEWAY_URLS"].split(",")


@pytest.fixture(scope="session")
def direct(gateways):
    """A client that no fault disturbs."""
    with pgquorum.Client(gateways[0]) as client:
        yield client


@pytest.fixture(params=["sync", "async"])
def connect(request):
    """Makes clients. Each test runs with both kinds, and calls the asynchronous one as if it were synchronous."""
    clients = []
    with Loop() as loop:

        def connect(url, **options):
            if request.param == "sync":
                clients.append(pgquorum.Client(url, **options))
            else:
                clients.append(Blocking(pgquorum.AsyncClient(url, **options), loop))
            return clients[-1]

        yield connect
        for client in clients:
            client.close() if request.param == "sync" else client.aclose()


@pytest.fixture
def proxy(gateways) -> Iterator[FaultyProxy]:
    with FaultyProxy(gateways[0]) as proxy:
        yield proxy


@pytest.fixture
def client(connect, proxy):
    return connect(proxy.url)


@pytest.fixture(scope="session")
def shared(direct) -> str:
    return direct.collections.put("shared", 2, metric="l2", index={"type": "none"}, shards=4)["name"]


@pytest.fixture
def docs(direct, shared) -> Iterator[str]:
    """An empty collection with two dimensions."""
    yield shared
    answer = direct.vectors.delete_where(shared, all=True)
    if "job" in answer:
        direct.jobs.wait(answer)


@pytest.fixture
def name() -> str:
    return f"t{uuid.uuid4().hex[:12]}"

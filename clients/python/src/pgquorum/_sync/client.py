# `npm run generate` makes this file from _async/client.py.
"""The client, with its streams and the waiting for jobs."""

from __future__ import annotations

import math
import os
from collections.abc import Generator, Callable, Mapping, Sequence
from contextlib import closing
from time import monotonic
from typing import Any, Literal, Self, TypeVar, Unpack, cast

from .. import types as api
from .._error import error_of, is_busy, is_in_doubt
from .._progress import Progress, Reporter
from .._request import UNSET, CommitOptions, Request, Unset, parsed
from .._results import Change, ChangedTransaction, Clear, ClusterEvent, Readiness
from .._runtime import sleep
from .._settings import Gateways, Settings, pause_seconds
from ..errors import ConnectionFailed, DeadlineExceeded, JobCancelled, NotReady, PgquorumError, PositionExpired
from .calls import Groups, JobsCalls
from .documents import Documents
from .leases import Leases
from .transactions import RETRY_FOR_MS, Transaction, Transactions, run_function
from .transport import Transport
from .vectors import Vectors

T = TypeVar("T")

# The id, the type and the data.
ServerEvent = tuple[str | None, str, Any]

# A gateway sends something on a stream at least every ten seconds.
SILENT_SECONDS = 35
# How many changes are returned at once from a transaction that is too large for memory.
PART_CHANGES = 1000


class Jobs(JobsCalls):
    def wait(
        self, job: str | Mapping[str, Any], *, progress: Progress[api.Job] = False, wait_ms: float = math.inf
    ) -> api.Job:
        """Returns the job when it is done. Raises its error if it has failed, or `JobCancelled`.

        Args:
            job: The id of a job, or the answer that has started it.
            wait_ms: After this time it raises `DeadlineExceeded`. The job goes on.
        """
        id = job if isinstance(job, str) else job["job"]["id"]
        end = monotonic() + wait_ms / 1000
        polls = 0
        with Reporter(progress, "job") as reporter:
            while True:
                now = self.get(id)
                reporter.report(now, now["progress"]["done"], now["progress"]["total"], now["progress"]["unit"])
                if now["state"] == "done":
                    return now
                if now["state"] == "cancelled":
                    raise JobCancelled(f"job {id} is cancelled", body={"job": now})
                if now["state"] == "failed":
                    raise error_of({"code": "internal", **now.get("error", {}), "job": now})
                if monotonic() >= end:
                    raise DeadlineExceeded(f"job {id} is {now['state']}", body={"job": now})
                sleep(max(0, min(pause_seconds(polls, 2), end - monotonic())))
                polls += 1


class Client(Groups):
    """The client for a cluster. It has a method for each operation, in groups such as `collections` and `vectors`.

    Args:
        url: The address of a gateway, or of several, the nearest first. Default: `PGQUORUM_URL`, or else
            `http://127.0.0.1:8080`.
        api_key: A key or a JWT. Default: `PGQUORUM_API_KEY`.
        tenant: Acts as this tenant. A key that is bound to a tenant does not need it.
        deadline_ms: How long a call may take, with its retries. Default: 30 seconds more than its `timeout_ms`.
        retries: The largest number of retries. Default: 4, and for transactions as many as their time allows.
        headers: Sent with each request, for example for a proxy.
        http: Arguments for the client of httpx, such as `verify` and `proxy`.
    """

    vectors: Vectors
    documents: Documents
    transactions: Transactions
    leases: Leases
    jobs: Jobs

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        api_key: str | None = None,
        tenant: str | None = None,
        deadline_ms: float | None = None,
        retries: int | None = None,
        headers: Mapping[str, str] | None = None,
        http: Mapping[str, Any] | None = None,
    ) -> None:
        key = os.environ.get("PGQUORUM_API_KEY") if api_key is None else api_key
        self._use(Transport(Settings(Gateways(url), key, tenant, deadline_ms, retries, headers or {}, http or {})))

    def _use(self, transport: Transport) -> None:
        super().__init__(transport)
        self._transport = transport
        self.vectors = Vectors(transport)
        self.documents = Documents(transport)
        self.transactions = Transactions(transport)
        self.leases = Leases(transport)
        self.jobs = Jobs(transport)

    @classmethod
    def _on(cls, transport: Transport) -> Self:
        client = cls.__new__(cls)
        client._use(transport)
        return client

    def with_options(
        self,
        *,
        api_key: str | None | Unset = UNSET,
        tenant: str | None | Unset = UNSET,
        deadline_ms: float | None | Unset = UNSET,
        retries: int | None | Unset = UNSET,
    ) -> Self:
        """A client with other options that shares the connections of this one. It is cheap enough for one call."""
        given = {"api_key": api_key, "tenant": tenant, "deadline_ms": deadline_ms, "retries": retries}
        return self._on(self._transport.changed(**{name: one for name, one in given.items() if one is not UNSET}))

    def close(self) -> None:
        """Closes the connections. A later call opens new ones."""
        self._transport.pool.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def transaction(self, *, retry_for_ms: float = RETRY_FOR_MS, **options: Unpack[CommitOptions]) -> Transaction:
        """A transaction for a `with` block. It commits at the end of the block, or is rolled back if the block raises.

        A block cannot run again, so a deadlock raises `TransactionAborted`. `run_transaction` retries by itself.

        Args:
            retry_for_ms: How long a commit without an answer is repeated.
            timeout_ms: How long the transaction may stay open.
        """
        return Transaction(self._transport, retry_for_ms, options)

    def run_transaction(
        self,
        work: Callable[[Transaction], T],
        *,
        retry_for_ms: float = RETRY_FOR_MS,
        **options: Unpack[CommitOptions],
    ) -> T:
        """Runs the function in a transaction, commits, and returns its result.

        After a deadlock or the failure of a node the function runs again, so it should have no other effects.

        Args:
            retry_for_ms: No new attempt begins after this time. A commit is repeated for as long again.
        """
        return run_function(self._transport, work, retry_for_ms, options)

    def events(
        self, *, types: Sequence[api.EventType] = (), after: str | None = None
    ) -> Generator[ClusterEvent, None, None]:
        """Events of the cluster, from now on or after the event with this id. It reconnects by itself."""
        query = {"types": ",".join(types) or None}
        with closing(self._server_events("GET", "/v1/events", {}, query, after)) as events:
            for id, _, data in events:
                yield cast(ClusterEvent, {**data, "id": id})

    def changes(
        self,
        collection: str,
        *,
        from_: str | None = None,
        until: Literal["now"] | None = None,
        on_position: Callable[[str], object] | None = None,
        on_waiting: Callable[[Mapping[str, str]], object] | None = None,
    ) -> Generator[Change, None, None]:
        """Every committed change of a collection, at least once. It reconnects by itself.

        Args:
            from_: A position, or `earliest`. Default: from the moment when the iteration begins.
            until: Ends the stream when it has returned everything that was committed before the iteration began.
            on_position: Gets each position that comes without a change, such as that of the end.
            on_waiting: Gets, with each report of progress, the nodes whose changes do not arrive, and the reasons.
        """
        if from_ == "snapshot":
            raise ValueError("to begin with all rows, call copy")
        with closing(self._stream(collection, from_, until, on_position, on_waiting)) as stream:
            for change in stream:
                yield change

    def copy(
        self,
        collection: str,
        *,
        from_: str | None = None,
        until: Literal["now"] | None = None,
        on_position: Callable[[str], object] | None = None,
        on_waiting: Callable[[Mapping[str, str]], object] | None = None,
    ) -> Generator[Change | Clear, None, None]:
        """All that is needed to keep a copy of a collection: `clear`, all rows and tombstones, and then the changes.

        Store a change only if its `order` is greater than that of its key in the copy. Whenever changes are missing,
        it begins again with `clear`. The arguments are those of `changes`, and `from_` continues an earlier copy.
        """
        begin = from_ or "snapshot"
        while True:
            try:
                with closing(self._stream(collection, begin, until, on_position, on_waiting)) as stream:
                    for change in stream:
                        yield change
                return
            except PositionExpired:
                begin = "snapshot"

    def _stream(
        self,
        collection: str,
        from_: str | None,
        until: Literal["now"] | None,
        on_position: Callable[[str], object] | None,
        on_waiting: Callable[[Mapping[str, str]], object] | None,
    ) -> Generator[Change, None, None]:
        with closing(self._changes(collection, {"from": from_, "until": until})) as events:
            for id, type, data in events:
                if type == "position" and on_waiting is not None:
                    on_waiting(data["waiting"])
                if type not in ("position", "end"):
                    yield cast(Change, {**data, "position": id})
                elif on_position is not None and id is not None:
                    on_position(id)
                if type == "end":
                    return

    def changed_transactions(
        self,
        collection: str,
        *,
        from_: str | None = None,
        until: Literal["now"] | None = None,
        on_position: Callable[[str], object] | None = None,
        on_waiting: Callable[[Mapping[str, str]], object] | None = None,
    ) -> Generator[ChangedTransaction, None, None]:
        """Like `changes`, but returns the changes of each transaction together. A very large one comes in parts."""
        begun: dict[str, list[Change]] = {}
        stream = self.changes(collection, from_=from_, until=until, on_position=on_position, on_waiting=on_waiting)
        with closing(stream):
            for change in stream:
                origin, place = change["origin"], change["transaction"]
                # After a reconnect, a transaction that had not ended comes again from its start.
                changes = begun[origin] = [] if place["index"] == 0 else begun.get(origin, [])
                changes.append(change)
                why = place.get("rowByRow")
                if place["last"] or (why == "size" and len(changes) >= PART_CHANGES):
                    del begun[origin]
                    yield {"origin": origin, "changes": changes, "position": change["position"], "rowByRow": why}

    def position(self, collection: str) -> str:
        """The position of now. A later read may lack earlier changes, so use `copy` to keep a copy."""
        with closing(self._changes(collection, {})) as events:
            for id, _, _ in events:
                if id is not None:
                    return id
        raise ConnectionFailed("the stream ended before its first event")

    def ready(self) -> Readiness:
        """Whether the gateway can serve. `cluster.health()` has the state of the cluster."""
        try:
            self._transport.send(Request("GET", "/readyz"))
        except NotReady as error:
            return {"ready": False, "reasons": error.body["reasons"]}
        return {"ready": True, "reasons": []}

    def alive(self) -> None:
        """Returns if the process of a gateway answers."""
        self._transport.send(Request("GET", "/healthz", repeat="always"))

    def metrics(self) -> str:
        """Metrics in the format of Prometheus."""
        return (self._transport.send(Request("GET", "/metrics", repeat="always"))).decode()

    def document(self) -> dict[str, Any]:
        """The OpenAPI document of the gateway."""
        return dict(self._transport.json(Request("GET", "/openapi.json", repeat="always")))

    def _changes(self, collection: str, query: Mapping[str, Any]) -> Generator[ServerEvent, None, None]:
        return self._server_events("GET", "/v1/changes/{collection}", {"collection": collection}, query, None)

    def _server_events(
        self, method: str, path: str, params: Mapping[str, str], query: Mapping[str, Any], last: str | None
    ) -> Generator[ServerEvent, None, None]:
        """Once it has connected, it reconnects for as long as that may help."""
        failures = 0
        failures_max: float = self._transport.retries + len(self._transport.settings.gateways) - 1
        while True:
            headers = {"Accept": "text/event-stream", "Last-Event-ID": last}
            request = Request(method, path, params=params, query=query, headers=headers)
            fields: dict[bytes, bytes] = {}
            try:
                with closing(self._transport.lines(request, SILENT_SECONDS)) as lines:
                    for line in lines:
                        failures_max = math.inf
                        if line:
                            name, _, value = line.partition(b":")
                            fields[name] = value.removeprefix(b" ")
                            continue
                        event, fields = fields, {}
                        if event.get(b"event") == b"error":
                            raise error_of(parsed(event[b"data"]))
                        if b"data" in event:
                            id = event[b"id"].decode() if b"id" in event else None
                            last, failures = id or last, 0
                            yield id, event.get(b"event", b"message").decode(), parsed(event[b"data"])
            except PgquorumError as error:
                if failures >= failures_max or not (is_in_doubt(error) or is_busy(error)):
                    raise
            sleep(pause_seconds(failures))
            failures += 1
